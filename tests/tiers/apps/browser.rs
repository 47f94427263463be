//! Chromium uses Redmine's web interface through oncegate, with the route from the guide on HTML
//! forms.

use serde_json::Value;

use crate::{
    redmine::{self, Redmine},
    server::Server,
    support::{port::ReservedPort, proxy::ProxyBuilder, repo::read_repo_file, tls::TestCa},
    tools,
};

/// Returns the guide's route, with the name that Debian's package gives the session cookie.
fn route() -> String {
    let guide = read_repo_file("docs/guides/html-forms.md");
    let route = guide
        .split_once("[[route]]\n")
        .unwrap()
        .1
        .split_once("```")
        .unwrap()
        .0;
    route.replace("cookie:_redmine_session", "cookie:Redmine")
}

/// Runs a scenario of `browser.js`. Returns its report and the number of issues that it created.
fn browse(redmine: &Redmine, scenario: &str, url: &str, subject: &str) -> (Value, usize) {
    let report = tools::stdout(tools::node("../apps/browser.js").args([
        scenario,
        url,
        &redmine::api_key(0),
        subject,
    ]));
    let issues = redmine
        .issues()
        .values()
        .filter(|other| *other == subject)
        .count();
    println!("{subject}: {issues} issues, {}", report.trim());
    (serde_json::from_str(&report).unwrap(), issues)
}

#[test]
fn browser_works_behind_a_tls_load_balancer_with_two_instances() {
    let instances = Redmine::start_pair();
    let proxy = ProxyBuilder::new("")
        .set(
            "upstream",
            &format!("url = {:?}", instances.each_ref().map(Redmine::url)),
        )
        .set("server", "trusted_proxies = ['127.0.0.1']")
        .route(&route())
        .start();
    let (ca, port) = (TestCa::new(), ReservedPort::new());
    ca.issue("nginx", "127.0.0.1");
    let site = format!(
        "server {{
            listen {} ssl http2;
            ssl_certificate nginx.crt;
            ssl_certificate_key nginx.key;
            client_max_body_size 32m;
            location / {{
                proxy_pass http://{};
                proxy_set_header Host $http_host;
                proxy_set_header X-Forwarded-For $remote_addr;
                proxy_set_header X-Forwarded-Proto https;
                # Rewriting `Location` would hide a redirect to `http://`.
                proxy_redirect off;
            }}
        }}",
        port.address,
        proxy.address().tcp()
    );
    let _nginx = Server::start(&mut tools::nginx(&ca.path(""), &site), port.address);
    let url = format!("https://{}", port.address);
    let create_issue = |subject: &str| {
        let (report, issues) = browse(&instances[0], "upload", &url, subject);
        assert_eq!((issues, &report["status"]), (1, &"executed".into()));
        assert!(
            report["url"]
                .as_str()
                .unwrap()
                .starts_with(&format!("{url}/issues/")),
            "{report}"
        );
    };

    create_issue("two instances");
    for instance in &instances {
        assert!(
            instance.output().matches("\"GET /").count() > 5,
            "{}",
            instance.output()
        );
    }
    instances[0].stop();
    create_issue("one instance stopped");
    proxy.wait_event("skipping an unreachable upstream address");
    proxy.expect_no_problem();
}

#[test]
fn resent_form_creates_one_issue() {
    let redmine = Redmine::start();
    let start = |route: &str| ProxyBuilder::new(&redmine.url()).route(route).start();
    let proxies = [
        start(&route()),
        start(&route().replace("\"global\"", "\"caller\"")),
    ];
    let [global, per_caller] = proxies
        .each_ref()
        .map(|proxy| format!("http://{}", proxy.address().tcp()));

    // The number of resends depends on how many idle connections Chromium has. One submission and
    // one reload make two.
    let (report, issues) = browse(&redmine, "resend", &redmine.url(), "without oncegate");
    assert!(issues > 2 && report["posts"] == issues, "{report}");

    for (subject, url, scenario, expected, shows) in [
        ("global", &global, "resend", 1, "global"),
        (
            "per caller, other tab",
            &per_caller,
            "resend-after-other-tab",
            2,
            "per caller, other tab",
        ),
        (
            "global, other tab",
            &global,
            "resend-after-other-tab",
            1,
            "urn:oncegate:problem:caller-changed",
        ),
    ] {
        let (report, issues) = browse(&redmine, scenario, url, subject);
        assert!(report["posts"].as_u64().unwrap() > 2, "{report}");
        assert_eq!(
            (issues, &report["shows"]),
            (expected, &shows.into()),
            "{subject}"
        );
    }
    proxies[0].expect_no_problem();
}
