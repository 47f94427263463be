//! Chromium uses Redmine's web interface through oncegate, with the route from the guide on HTML
//! forms.

use serde_json::Value;

use crate::{
    redmine::{self, Redmine},
    server::Server,
    support::{forms_guide, port::ReservedPort, proxy::ProxyBuilder, tls::TestCa},
    tools,
};

fn route() -> String {
    forms_guide::route()
        .replace("/checkout/preview/", "/projects/{project}/issues")
        .replace("sessionid", "Redmine")
}

/// Runs `browser.js`. Returns its report and the number of issues that it created.
fn browse(redmine: &Redmine, url: &str, subject: &str) -> (Value, usize) {
    let report =
        tools::stdout(tools::node("../apps/browser.js").args([url, &redmine::api_key(0), subject]));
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
        let (report, issues) = browse(&instances[0], &url, subject);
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
