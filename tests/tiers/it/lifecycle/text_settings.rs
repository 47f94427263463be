//! Puts a value from `${…}` in every text setting of a route, and looks for it in every output.

use std::{collections::BTreeSet, fs};

use serde_json::Value;

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder, run_cli, run_cli_in, stop},
    upstream::{Exchange, Script, Upstream},
};

/// The text settings. Each `@` stands for a reference to a value of the setting's own.
const CONCEALED: [(&str, &str); 24] = [
    ("path", "'/@'"),
    ("host", "'@'"),
    ("when", "['header:@=@', '!query:@']"),
    ("key.header", "'@'"),
    ("key.sources", "[['json:/@', 'header:@']]"),
    ("scope", "['forward-auth', 'cookie:@', 'query:@']"),
    ("forward_auth.request", "'GET /me?app=@'"),
    ("forward_auth.identity", "'header:@'"),
    ("forward_auth.headers", "['@']"),
    ("caller_headers.include", "['@']"),
    ("caller_headers.exclude", "['@']"),
    ("caller_headers.from_body.X-Token", "'json:/@'"),
    ("fingerprint.ignore", "['/@']"),
    ("fingerprint.headers", "['@']"),
    ("probe.path", "'/find?api_key=@&stamp={stamp}'"),
    ("probe.body.app", "'@'"),
    ("probe.match.'/state'", "'@'"),
    ("probe.fetch", "'/get/{result:/id}?api_key=@'"),
    ("stamp", "'json:/@'"),
    ("reference", "['json:/@']"),
    ("replay.authorize", "'GET /me?app=@'"),
    ("replay.echo", "'json:/@'"),
    ("error_json.app", "'@'"),
    ("probe.response.app", "'@'"),
];

/// The other settings that take a string, apart from choices, durations and sizes. The reference
/// says that their values can be printed.
const PRINTED: &str = "name methods key.pattern forward_auth.body probe.upstream probe.results \
    probe.timestamp probe.total probe.executed probe.not_executed \
    outcome.store outcome.release outcome.unknown outcome.release_if outcome.unknown_if \
    replay.drop_headers replay.keep_headers";

/// Every value starts with this, and no other output has it.
const CANARY: &str = "zq-";

/// Adds the dotted name of each setting in `schema` that takes arbitrary text.
fn find_text_settings(schema: &Value, name: &str, found: &mut BTreeSet<String>) {
    let forms = schema["anyOf"].as_array().into_iter().flatten();
    // The last form of many settings only allows a reference.
    for form in forms.filter(|form| form["pattern"] != r"\$\{.*\}") {
        find_text_settings(form, name, found);
    }
    for (key, nested) in schema["properties"].as_object().into_iter().flatten() {
        find_text_settings(nested, format!("{name}.{key}").trim_prefix('.'), found);
    }
    if let Some(element) = schema.get("items") {
        find_text_settings(element, name, found);
    }

    let is_text = schema["type"] == "string" && schema.get("enum").is_none();
    if (is_text && schema.get("x-type").is_none()) || schema["x-type"] == "table" {
        found.insert(name.to_owned());
    }
}

#[test]
fn every_text_setting_is_either_concealed_or_known_to_be_printed() {
    let schema: Value = serde_json::from_str(&run_cli(&["schema"]).stdout).unwrap();
    let mut unlisted = BTreeSet::new();
    find_text_settings(&schema["properties"]["route"], "", &mut unlisted);
    assert!(unlisted.contains("probe.path"), "{unlisted:?}");

    unlisted.retain(|name| {
        !CONCEALED.iter().any(|(key, _)| key.starts_with(name))
            && !PRINTED.split(' ').any(|key| key == name)
    });
    assert!(unlisted.is_empty(), "{unlisted:?}");
}

/// One route with every text setting but those `omitted`, whose values end in `suffix`.
struct Sweep {
    omitted: [&'static str; 2],
    suffix: &'static str,
}

impl Sweep {
    fn value(&self, setting: &str) -> String {
        let mut keys = CONCEALED.iter();
        let index = keys.position(|(key, _)| key.starts_with(setting)).unwrap();
        format!("{CANARY}{index}{}", self.suffix)
    }

    fn config(&self, upstream: &Upstream) -> ProxyBuilder {
        let base = Proxy::builder(upstream).set("log", "level = 'trace'");
        let mut route = "name = 'pay'\nunknown = 'probe'\nfingerprint.body = 'json'\n\
                         probe.match.'/stamp' = '{stamp}'\nprobe.verify = false\n"
            .to_owned();

        for (index, (key, text)) in CONCEALED.into_iter().enumerate() {
            if !self.omitted.contains(&key) {
                fs::write(base.dir().join(index.to_string()), self.value(key)).unwrap();
                let text = text.replace('@', &format!("${{file:{index}}}"));
                route += &format!("{key} = {text}\n");
            }
        }
        base.route(&route)
    }

    fn headers(&self) -> Vec<(String, String)> {
        let mut headers = vec![
            ("Content-Type".to_owned(), "application/json".to_owned()),
            ("Cookie".to_owned(), format!("{}=1", self.value("scope"))),
            (self.value("when"), self.value("when")),
        ];
        for setting in [
            "key.header",
            "key.sources",
            "forward_auth.headers",
            "caller_headers.include",
            "caller_headers.exclude",
            "fingerprint.headers",
        ] {
            if !self.omitted.contains(&setting) {
                headers.push((self.value(setting), "1".to_owned()));
            }
        }
        headers
    }

    fn body(&self) -> String {
        let members = ["key.sources", "caller_headers.from_body", "reference"];
        Value::from_iter(members.map(|setting| (self.value(setting), "1"))).to_string()
    }

    /// Returns an API that identifies every caller, and whose first search finds another state.
    fn api(&self) -> Upstream {
        let (identity, state) = (
            self.value("forward_auth.identity"),
            self.value("probe.match"),
        );
        Upstream::start(Script::on_request(move |exchange: &mut Exchange| {
            let is_done = exchange.request.target.contains("stamp=done");
            let (stamp, state) = if is_done {
                ("done", &*state)
            } else {
                ("open", "other")
            };
            let body = if exchange.request.target.starts_with("/find") {
                format!(r#"{{"id":1,"stamp":"{stamp}","state":"{state}"}}"#)
            } else {
                "{}".to_owned()
            };
            exchange.respond(200, &[(&identity, "7")], body.as_bytes());
        }))
    }

    /// Returns what the commands print.
    fn commands(&self, config: &ProxyBuilder) -> String {
        let run = |args: &[&str]| {
            let output = run_cli_in(config.dir(), args);
            output.stdout + &output.stderr
        };

        let url = format!("http://{}/{}", self.value("host"), self.value("path"));
        let body = self.body();
        let headers = self.headers().into_iter();
        let headers = Vec::from_iter(headers.map(|(name, value)| format!("-H{name}: {value}")));
        let explain = |header_count: usize, more: &[&str]| {
            let mut args = vec!["explain", "POST", &url, "--data", &body, "--identity", "7"];
            args.extend(headers[..header_count].iter().map(String::as_str));
            run(&[&args, more].concat())
        };

        [
            run(&["check"]),
            run(&["doctor"]),
            // These requests fail `when`, and lack a key.
            explain(2, &[]),
            explain(3, &[]),
            explain(headers.len(), &["--probe", "--stamp", "open"]),
            explain(headers.len(), &["--probe", "--stamp", "done"]),
            run(&["keys", "show", "--route", "pay", "--key", "a\tb"]),
            run(&["keys", "show", "--route=pay", "--key=k", "--identity=7"]),
        ]
        .concat()
    }

    /// Returns what a proxy shows after a request, its replay and one that fails `when`.
    fn served(&self, config: &ProxyBuilder) -> String {
        let proxy = config.start();
        let target = format!("/{}", self.value("path"));
        let mut request = Req::post(&target)
            .host(&self.value("host"))
            .body(self.body());
        // The body has brought its own `Content-Type`.
        for (name, value) in &self.headers()[1..] {
            request = request.header(name, value);
        }

        assert_eq!(proxy.send(&request).status, 200);
        proxy.send(&request).assert_replayed(200);
        proxy.wait_log_text("identified the request");

        let mut text = proxy.report(&[]).stdout + &proxy.log_text();
        for path in ["/overview", "/report", "/metrics"] {
            text += &Req::get(path).auth(ADMIN_TOKEN).send(proxy.admin()).text();
        }
        text + &self.commands(config)
    }
}

#[test]
fn no_output_has_the_value_of_a_text_setting() {
    const FETCH: &str = "/get/1?api_key=${file:17}";
    const RESPONSE: &str = r#"a retry would get 200 {"app":"${file:23}"}"#;

    // A route has only one of `key.header` and `key.sources`, and one of `fetch` and `response`.
    for (omitted, suffix, replay) in [
        (["key.header", "probe.response.app"], "", FETCH),
        (["key.sources", "probe.response.app"], "", FETCH),
        (["key.header", "probe.response.app"], "-long-enough", FETCH),
        (["key.header", "probe.fetch"], "-long-enough", RESPONSE),
    ] {
        let sweep = Sweep { omitted, suffix };
        let output = sweep.served(&sweep.config(&sweep.api()));

        for expected in [
            "probe POST /find?api_key=${file:14}&stamp={stamp}",
            r#"/find?api_key=${file:14}&stamp=done {"app":"${file:15}"}"#,
            r#"expected "${file:16}""#,
            r#"error_json {"app":"${file:22}"}"#,
            replay,
        ] {
            assert!(output.contains(expected), "{expected}: {output}");
        }
        let leaks = output.lines().filter(|line| line.contains(CANARY));
        assert_eq!(Vec::from_iter(leaks), [""; 0]);
    }
}

#[test]
fn explain_prints_a_value_that_looks_like_a_placeholder_as_it_is_sent() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).defaults(
        "unknown = 'probe'\n\
         probe = { path = '/rpc', match.'/a' = '{key}', \
         body = { a = '{json:/a}', app = '${APP:-x}', key = '{key}' } }",
    );
    config.write();

    let request = [
        "explain",
        "POST",
        "/",
        "--probe",
        "--data",
        r#"{"a":"{key}"}"#,
    ];
    let headers = ["-HIdempotency-Key: k", "-HAuthorization: Bearer a"];
    let output = run_cli_in(config.dir(), &[&request[..], &headers].concat());

    let body = r#"/rpc {"a":"{key}","app":"${APP}","key":"k"}"#;
    assert!(output.stdout.contains(body), "{}", output.stdout);
}

#[test]
fn diagnostic_does_not_quote_a_short_name() {
    for settings in [
        "key.header = '@'\nscope = ['header:@']",
        "key.sources = ['form:@']\nscope = ['form:@']",
        "scope = ['jwt:@']",
        "key.header = '@'\n[[route]]\nname = 'keyless'\npath = '/'\nwhen = ['!header:A']\n\
         key.sources = ['request-hash']",
        "when = ['json:/@=1', 'json:/@=2']",
        "when = ['header:@~=1']",
        "unknown = 'probe'\nprobe = { path = '/', match.'/a' = '{key}', body.a = '{@}' }",
    ] {
        let settings = settings.replace('@', "${file:name}");
        let config = ProxyBuilder::new("http://127.0.0.1:9")
            .route(&format!("name = 'pay'\npath = '/'\n{settings}"));
        config.write();
        fs::write(config.dir().join("name"), CANARY).unwrap();

        let errors = run_cli_in(config.dir(), &["check"]).stderr;
        let is_message = |line: &&str| line.starts_with("error") || line.starts_with("warning");
        let mut messages = errors.lines().filter(is_message);
        assert!(
            messages.any(|line| line.contains("${file:name}")),
            "{errors}"
        );
        assert!(!errors.contains(CANARY), "{errors}");
    }
}

#[test]
fn refused_reload_does_not_quote_a_header_of_when() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).route(
        "name = 'pay'\npath = '/'\nwhen = ['header:${file:name}']\nkey.sources = ['request-hash']",
    );
    fs::write(config.dir().join("name"), "zq-first").unwrap();
    let proxy = config.start();

    fs::write(config.dir().join("name"), "zq-second").unwrap();
    let log = proxy.reload(&config).unwrap_err();

    assert!(log.contains("`fingerprint.headers` changes"), "{log}");
    assert!(!log.contains(CANARY), "{log}");
    stop(proxy);
}
