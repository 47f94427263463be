//! Snapshot, default-value and property tests for loading a whole configuration.

use std::{collections::BTreeSet, path::Path, time::Duration};

use oncegate_core::idempotency::policy::{self, Anonymous, InFlight, StatusClass};
use proptest::prelude::*;

use super::*;
use crate::{
    proxy::ListenAddress,
    store::{Location, RedisEndpoint},
    telemetry::log,
    upstream,
};

fn no_env(_: &str) -> Option<String> {
    None
}

const VARIABLES: [(&str, &str); 6] = [
    ("LISTEN", "top-secret"),
    ("MANY", "top-secret"),
    ("NUMBER", "12"),
    ("STORE", "redis://:top-secret@/x"),
    ("YES", "yes"),
    ("TRUE", "true"),
];

fn env(name: &str) -> Option<String> {
    VARIABLES
        .iter()
        .find(|(known, _)| *known == name)
        .map(|(_, value)| (*value).to_owned())
}

fn load(file: &Path) -> Result<LoadedConfig, Diagnostics> {
    let variables = VARIABLES
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
    ConfigSource {
        file: Some(file.to_owned()),
        flags: Flags::default(),
        variables,
    }
    .load()
}

fn load_text(text: &str) -> Result<LoadedConfig, Diagnostics> {
    parse(text, "test.toml", Path::new("/opt/app"), &no_env)
}

fn settings(text: &str) -> Settings {
    load_text(text)
        .unwrap_or_else(|diagnostics| panic!("{diagnostics}"))
        .settings
}

fn messages(text: &str) -> Vec<String> {
    load_text(text)
        .map_or_else(|diagnostics| diagnostics.0, |loaded| loaded.warnings)
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// Compares the diagnostics for `tests/fixtures/config/NAME.toml` with `NAME.txt`. Set
/// `ONCEGATE_BLESS=1` to update the snapshots.
#[test]
fn fixture_diagnostics_match_snapshots() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/config");
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(&folder).unwrap() {
        let path = entry.unwrap().path();
        names.insert(path.file_stem().unwrap().to_str().unwrap().to_owned());
    }
    assert!(names.len() > 15, "{names:?}");
    for name in names {
        let file = folder.join(format!("{name}.toml"));
        let diagnostics =
            load(&file).map_or_else(|diagnostics| diagnostics.0, |loaded| loaded.warnings);
        let rendered = render(&diagnostics, false).replace(&format!("{}/", folder.display()), "");
        assert!(
            !rendered.contains("top-secret"),
            "{name} shows a secret:\n{rendered}"
        );
        let expected = folder.join(format!("{name}.txt"));
        if std::env::var_os("ONCEGATE_BLESS").is_some() {
            std::fs::write(&expected, &rendered).unwrap();
        }
        assert_eq!(
            rendered,
            std::fs::read_to_string(&expected).unwrap(),
            "{name}"
        );
    }
}

const UPSTREAM: &str = "[upstream]\nurl = \"http://127.0.0.1:9000\"\n";

fn with_upstream(rest: &str) -> String {
    format!("{UPSTREAM}{rest}")
}

#[test]
fn minimal_config_has_documented_defaults() {
    let settings = settings(UPSTREAM);
    let proxy = &settings.proxy;
    assert_eq!(
        proxy.listen,
        ListenAddress::Tcp("127.0.0.1:8080".to_owned())
    );
    assert_eq!(proxy.trusted_proxies, []);
    assert_eq!(
        (proxy.max_connections, proxy.max_header_bytes),
        (10_000, 65_536)
    );
    let seconds = Duration::from_secs;
    assert_eq!(
        [
            proxy.header_timeout,
            proxy.body_timeout,
            proxy.idle_timeout,
            proxy.shutdown_delay,
            proxy.shutdown_grace
        ],
        [
            seconds(10),
            seconds(60),
            seconds(75),
            seconds(0),
            seconds(60)
        ]
    );
    assert_eq!(
        (proxy.problem_base.as_str(), proxy.namespace.as_str()),
        ("urn:oncegate:problem:", "oncegate")
    );
    assert_eq!(
        (proxy.body_memory, proxy.waiters, proxy.waiters_per_key),
        (256 << 20, 1024, 32)
    );
    assert_eq!(proxy.store_timeout, Duration::from_millis(250));

    let upstream = &settings.upstream;
    assert_eq!(
        upstream.targets,
        [upstream::Target::Tcp {
            host: "127.0.0.1".to_owned(),
            port: 9000
        }]
    );
    assert_eq!(
        [
            upstream.connect_timeout,
            upstream.response_timeout,
            upstream.max_execution,
            upstream.idle_reuse
        ],
        [seconds(2), seconds(60), seconds(900), seconds(1)]
    );
    assert_eq!(upstream.max_connections, 256);
    assert_eq!(upstream.host, upstream::HostPolicy::Preserve);
    assert_eq!(upstream.forwarded, upstream::ForwardedStyle::XForwarded);

    assert_eq!(
        settings.store.location,
        Location::File("/opt/app/oncegate.db".into())
    );
    assert_eq!(
        (
            settings.store.namespace.as_str(),
            settings.store.allow_eviction
        ),
        ("oncegate", false)
    );
    assert_eq!(
        (settings.store.max_size, settings.store.quarantine),
        (8 << 30, Duration::from_secs(60))
    );
    assert_eq!(settings.store.timeout, Duration::from_millis(250));
    assert_eq!(
        (settings.admin.listen.as_deref(), settings.admin.token),
        (Some("127.0.0.1:9180"), None)
    );
    assert_eq!(
        settings.log,
        log::Settings {
            level: tracing::Level::INFO,
            format: log::Format::Auto
        }
    );

    assert!(settings.routes.routes.is_empty());
    let defaults = &settings.routes.defaults;
    assert_eq!(defaults.name.to_string(), "_defaults");
    let policy = &defaults.policy;
    assert_eq!(policy.mode, policy::Mode::Enforce);
    assert_eq!(policy.methods, [http::Method::POST, http::Method::PATCH]);
    assert_eq!(
        (
            policy.key.headers().next().unwrap().as_str(),
            policy.key.required,
            policy.key.max_length
        ),
        ("idempotency-key", false, 255)
    );
    assert_eq!(policy.key.pattern, None);
    assert_eq!(policy.key, policy::KeyRules::default());
    let sources: Vec<_> = policy
        .scope
        .sources
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(sources, ["header:authorization", "header:x-api-key"]);
    assert_eq!(policy.scope.anonymous, Anonymous::Reject);
    assert_eq!(policy.fingerprint.body, policy::BodyFormat::Auto);
    assert!(policy.fingerprint.ignore.is_empty() && policy.fingerprint.headers.is_empty());
    assert_eq!(policy.in_flight, InFlight::Reject);
    assert_eq!(
        (policy.lease, policy.retention),
        (seconds(30), seconds(86_400))
    );
    assert_eq!(
        (&policy.unknown, policy.store_down),
        (&policy::OnUnknown::Hold, policy::OnStoreDown::Reject)
    );
    assert_eq!(policy.outcome, policy::StatusClasses::default());
    assert_eq!(
        policy.mismatch_status,
        http::StatusCode::UNPROCESSABLE_ENTITY
    );
    assert_eq!(
        (policy.max_request_body, policy.max_response_body),
        (32 << 20, 1 << 20)
    );
    assert!(policy.replay.drop_headers.is_empty() && policy.replay.keep_headers.is_empty());
}

/// Apart from its example route, `config/oncegate.toml` must be equivalent to a minimal file.
#[test]
fn reference_config_shows_defaults() {
    let reference = load_text(include_str!("../../config/oncegate.toml"))
        .unwrap()
        .settings;
    let minimal = settings(UPSTREAM);
    assert_eq!(reference.needs_restart(&minimal), Vec::<&str>::new());
    assert_eq!(
        (&reference.proxy, &reference.upstream),
        (&minimal.proxy, &minimal.upstream)
    );
    assert_eq!(
        (&reference.store, &reference.admin, &reference.log),
        (&minimal.store, &minimal.admin, &minimal.log)
    );
    assert_eq!(
        reference.routes.defaults.policy,
        minimal.routes.defaults.policy
    );
    let [route] = reference.routes.routes.as_slice() else {
        panic!("one route")
    };
    assert_eq!(route.matcher.host, None);
    assert!(!route.matcher.ignore_case);
}

#[test]
fn route_overrides_individual_nested_keys() {
    let settings = settings(&with_upstream(
        r#"
[defaults]
retention = "2d"
in_flight = "wait"
wait_timeout = "3s"
key = { required = true, max_length = 64 }
fingerprint = { body = "json", ignore = ["/a"] }
outcome = { store = [404], release = [500] }
replay = { drop_headers = ["X-A"], keep_headers = ["Set-Cookie"] }

[[route]]
name = "a"
path = "/a"
host = "*.example.com"
ignore_case = true
lease = "10s"
key = { max_length = 10 }
fingerprint = { headers = ["X-B"] }
outcome = { release = [501] }
replay = { keep_headers = [] }

[[route]]
name = "b"
path = "/b"
methods = ["POST", "POST", "PUT"]
fingerprint = { body = "raw", ignore = [] }
outcome = "stripe"
"#,
    ));
    let [a, b] = settings.routes.routes.as_slice() else {
        panic!("two routes")
    };
    assert_eq!(
        (a.name.to_string(), a.matcher.path.as_str()),
        ("a".to_owned(), "/a")
    );
    assert_eq!(
        a.matcher.host.as_ref().map(ToString::to_string),
        Some("*.example.com".to_owned())
    );
    assert!(a.matcher.ignore_case);
    let policy = &a.policy;
    assert_eq!(
        (policy.lease, policy.retention),
        (Duration::from_secs(10), Duration::from_secs(172_800))
    );
    assert_eq!(
        policy.in_flight,
        InFlight::Wait {
            timeout: Duration::from_secs(3)
        }
    );
    assert_eq!((policy.key.required, policy.key.max_length), (true, 10));
    assert_eq!(policy.fingerprint.body, policy::BodyFormat::Json);
    assert_eq!(
        (
            policy.fingerprint.ignore.as_slice(),
            policy.fingerprint.headers.len()
        ),
        (["/a".to_owned()].as_slice(), 1)
    );
    assert_eq!(
        (
            policy.replay.drop_headers.len(),
            policy.replay.keep_headers.len()
        ),
        (1, 0)
    );
    let class = |status| {
        policy.outcome.class(
            http::StatusCode::from_u16(status).unwrap(),
            &http::HeaderMap::new(),
        )
    };
    assert_eq!(
        class(404),
        StatusClass::Store,
        "inherited from the defaults"
    );
    assert_eq!(class(501), StatusClass::Release, "set by the route");
    assert_eq!(
        class(500),
        StatusClass::Store,
        "a list is replaced as a whole"
    );
    assert_eq!(
        b.policy.outcome,
        policy::StatusClasses::from(policy::Preset::Stripe)
    );
    assert_eq!(b.policy.methods, [http::Method::POST, http::Method::PUT]);
    assert_eq!(b.policy.fingerprint.body, policy::BodyFormat::Raw);
}

#[test]
fn preset_replaces_lists_but_lists_cannot_extend_preset() {
    let route = "[[route]]\nname = \"a\"\npath = \"/a\"\n";
    let settings = settings(&with_upstream(&format!(
        "[defaults]\noutcome = {{ store = [401] }}\n{route}outcome = \"stripe\""
    )));
    assert_eq!(
        settings.routes.routes[0].policy.outcome,
        policy::StatusClasses::from(policy::Preset::Stripe)
    );
    let text = with_upstream(&format!("[defaults]\noutcome = \"success-only\"\n{route}"));
    assert_eq!(
        self::settings(&text).routes.routes[0].policy.outcome,
        policy::StatusClasses::from(policy::Preset::SuccessOnly)
    );
    assert_eq!(
        messages(&format!("{text}outcome = {{ store = [401] }}")),
        [
            "test.toml:8:11: status lists cannot extend an inherited `outcome` preset (move the \
             preset from `[defaults]` to the routes that need it)"
        ]
    );
}

#[test]
fn conditions_follow_a_preset_and_are_inherited_with_it() {
    let text = with_upstream(
        "[defaults]\n\
         outcome = ['webhook', { release_if = ['body=fail'], unknown_if = ['body=busy'] }]\n\
         [[route]]\nname = 'a'\npath = '/a'\n\
         [[route]]\nname = 'b'\npath = '/b'\noutcome = 'webhook'",
    );
    let settings = settings(&text);

    let inheriting = &settings.routes.routes[0].policy;
    assert!(inheriting.outcome.is_webhook());
    assert!(inheriting.key.per_path);
    assert_eq!(inheriting.release_if, ["body=fail".parse().unwrap()]);
    assert_eq!(inheriting.unknown_if, ["body=busy".parse().unwrap()]);

    let replacing = &settings.routes.routes[1].policy;
    assert!(replacing.release_if.is_empty());
}

#[test]
fn invalid_preset_with_conditions_gets_one_error() {
    for (outcome, expected) in [
        ("[]", "expected a preset and a table"),
        ("['webhook']", "expected a preset and a table"),
        ("['webhook', {}, {}]", "expected a preset and a table"),
        ("['webhook', 'stripe']", "a table of conditions"),
        ("['webhook', 404]", "a table of conditions"),
        ("['webhok', {}]", "did you mean"),
        ("['webhook', { store = [404] }]", "unknown key `store`"),
        ("['webhook', { release_if = ['a=b'] }]", "invalid condition"),
        ("['webhook', { release_if = ['body'] }]", "requires a value"),
    ] {
        let text = with_upstream(&format!("[defaults]\noutcome = {outcome}"));
        let errors = messages(&text);

        assert_eq!(errors.len(), 1, "{outcome}: {errors:?}");
        assert!(errors[0].contains(expected), "{outcome}: {errors:?}");
    }
}

#[test]
fn other_spellings_of_a_preset_with_conditions_show_the_list() {
    for lines in [
        "outcome = 'webhook'\noutcome.release_if = ['body=fail']",
        "outcome.release_if = ['body=fail']\noutcome = 'webhook'",
        "outcome = 'webhook'\n[defaults.outcome]\nrelease_if = ['body=fail']",
        "outcome = 'webhook'\nrelease_if = ['body=fail']",
        "outcome = { preset = 'webhook', release_if = ['body=fail'] }",
        "outcome.webhook.release_if = ['body=fail']",
    ] {
        let text = with_upstream(&format!("[defaults]\n{lines}"));
        let errors = messages(&text).join("\n");

        assert!(errors.contains(r#"outcome = ["webhook", {"#), "{errors}");
    }
}

#[test]
fn conditions_cannot_extend_an_inherited_preset() {
    for inherited in ["'webhook'", "['webhook', {}]"] {
        let text = with_upstream(&format!(
            "[defaults]\noutcome = {inherited}\n\
             [[route]]\nname = 'a'\npath = '/a'\noutcome.release_if = ['body=fail']"
        ));
        let errors = messages(&text);

        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].contains("name it again"), "{errors:?}");
    }
}

#[test]
fn interpolated_strings_convert_to_numbers_and_booleans() {
    let env = |name: &str| match name {
        "PORT" => Some("9001".to_owned()),
        "MANY" => Some("7".to_owned()),
        "YES" => Some("true".to_owned()),
        _ => None,
    };
    let text = r#"
[server]
max_connections = "${MANY}"
[upstream]
url = "http://${API_HOST:-localhost}:${PORT}"
[store]
allow_eviction = "${YES}"
[defaults]
key = { pattern = "^[a-z]+$" }
mismatch_status = "${STATUS:-409}"
outcome = { store = ["${S:-404}"] }
"#;
    let settings = parse(text, "a", Path::new(""), &env).unwrap().settings;
    assert_eq!(settings.proxy.max_connections, 7);
    assert_eq!(
        settings.upstream.targets,
        [upstream::Target::Tcp {
            host: "localhost".to_owned(),
            port: 9001
        }]
    );
    assert!(settings.store.allow_eviction);
    let policy = &settings.routes.defaults.policy;
    assert_eq!(policy.key.pattern.as_ref().unwrap().source(), "^[a-z]+$");
    assert_eq!(policy.mismatch_status, http::StatusCode::CONFLICT);
    // A literal string is not converted to a number.
    assert_eq!(
        messages(&with_upstream("max_connections = \"7\"")),
        ["test.toml:3:19: expected an integer, found string"]
    );
}

#[test]
fn relative_paths_resolve_against_config_directory() {
    let text = r#"
[server]
listen = "unix:proxy.sock"
[upstream]
url = "unix:../app.sock"
[store]
url = "redis+unix:redis.sock"
"#;
    let settings = settings(text);
    assert_eq!(
        settings.proxy.listen,
        ListenAddress::Unix("/opt/app/proxy.sock".into())
    );
    assert_eq!(
        settings.upstream.targets,
        [upstream::Target::Unix("/opt/app/../app.sock".into())]
    );
    let Location::Redis(address) = settings.store.location else {
        panic!("Redis")
    };
    assert_eq!(
        address.endpoint,
        RedisEndpoint::Unix("/opt/app/redis.sock".into())
    );
    let absolute = self::settings(&with_upstream("[store]\nurl = \"file:/var/lib/a.db\""));
    assert_eq!(
        absolute.store.location,
        Location::File("/var/lib/a.db".into())
    );
}

#[test]
fn debug_output_redacts_secrets() {
    let text =
        with_upstream("[admin]\ntoken = \"hunter2\"\n[store]\nurl = \"redis://:hunter3@redis\"");
    let loaded = load_text(&text).unwrap();
    let output = format!("{loaded:?}");
    assert!(output.contains("***"), "{output}");
    assert!(!output.contains("hunter"), "{output}");
    assert_eq!(loaded.settings.admin.token.as_deref(), Some("hunter2"));
    let diagnostics = load_text(&(text + "x")).unwrap_err();
    assert!(
        !format!(
            "{diagnostics:?} {diagnostics} {}",
            diagnostics.render(false)
        )
        .contains("hunter")
    );
}

#[test]
fn only_listeners_and_the_store_need_a_restart() {
    let old = settings(UPSTREAM);
    let new = |rest: &str| settings(&with_upstream(rest));
    assert_eq!(
        old.needs_restart(&new("[server]\nlisten = \"127.0.0.1:1\"")),
        ["server.listen"]
    );
    assert_eq!(
        old.needs_restart(&new("[admin]\nlisten = \"off\"")),
        ["admin.listen"]
    );
    let key = format!(
        "encryption_key = \"{0}\"\nhash_key = \"{0}\"",
        "A".repeat(43)
    );
    for store in [
        "url = \"memory:\"",
        "namespace = \"x\"",
        "timeout = \"1s\"",
        "allow_eviction = true",
        &key,
    ] {
        assert_eq!(
            old.needs_restart(&new(&format!("[store]\n{store}"))),
            ["[store]"],
            "{store}"
        );
    }
    let all =
        "[server]\nlisten = \"unix:a\"\n[admin]\nlisten = \"off\"\n[store]\nurl = \"memory:\"";
    assert_eq!(
        old.needs_restart(&new(all)),
        ["server.listen", "admin.listen", "[store]"]
    );
    let rest = "[server]\nmax_connections = 1\n[admin]\ntoken = \"x\"\n[log]\nlevel = \"debug\"\n\
         [defaults]\nmode = \"off\"";
    assert_eq!(old.needs_restart(&new(rest)), Vec::<&str>::new());
}

#[test]
fn reports_missing_file_and_directory() {
    let dir = tempfile::tempdir().unwrap();
    let load_error = |path: &Path| {
        let diagnostics = load(path).unwrap_err();
        assert_eq!(diagnostics.0.len(), 1);
        assert_eq!(diagnostics.0[0].span, None);
        diagnostics
            .to_string()
            .replace(&dir.path().display().to_string(), "DIR")
    };
    assert_eq!(
        load_error(&dir.path().join("absent.toml")),
        "DIR/absent.toml: cannot read the file: No such file or directory (os error 2) (check the \
         path and permissions)"
    );
    assert_eq!(
        load_error(dir.path()),
        "DIR: expected a configuration file, found a directory"
    );
    std::fs::write(dir.path().join("oncegate.toml"), UPSTREAM).unwrap();
    assert_eq!(
        load_error(dir.path()),
        "DIR: expected a configuration file, found a directory (did you mean DIR/oncegate.toml?)"
    );
    assert!(load(&dir.path().join("oncegate.toml")).is_ok());
}

#[test]
fn inherited_error_is_reported_once() {
    let route = |name: &str| format!("[[route]]\nname = \"{name}\"\npath = \"/{name}\"\n");
    let text = with_upstream(&format!(
        "[defaults]\nretention = \"1m\"\n{}{}",
        route("a"),
        route("b")
    ));
    assert_eq!(messages(&text).len(), 1, "{:?}", messages(&text));
}

#[test]
fn missing_key_does_not_hide_other_errors() {
    let text = "[server]\nlisten = \"127.0.0.1:1\"\n[admin]\nlisten = \"127.0.0.1:1\"\n[store]\n\
         wait_replicas = 1\n[defaults]\nscope = [\"jwt:sub\"]\n[[route]]\npath = \"/x\"";
    let messages = messages(text).join("\n");
    for part in [
        "upstream",
        "name",
        "both 127.0.0.1:1",
        "wait_replicas",
        "jwks",
    ] {
        assert!(messages.contains(part), "{part}: {messages}");
    }
}

#[test]
fn invalid_value_is_not_also_reported_missing() {
    let cases = [
        "[defaults]\nprobe = { path = \"/x\" }\nunknown = \"probe\"",
        "[defaults]\nprobe = { path = \"${UNSET}\" }\n[[route]]\nname = \"a\"\npath = \"/a\"\n\
         unknown = \"probe\"",
        "[jwt]\njwks = \"x\"\n[defaults]\nscope = [\"jwt:sub\"]",
        "[server]\ntrusted_proxies = [\"10.0.0.0/99\"]\n[defaults]\n\
         scope = [\"trusted-header:X-User\"]",
        "[server]\ntls = { client_auth = \"requierd\" }\n[defaults]\nscope = [\"client-cert\"]",
        "[server.tls]\ncert = \"/dev/null\"\nkey = \"${UNSET}\"",
        "[server]\nlisten = \"0.0.0.0\"",
        "[store]\nurl = \"redis//redis:6379\"\nwait_replicas = 1",
    ];
    for case in cases {
        let errors = messages(&with_upstream(case));
        assert_eq!(errors.len(), 1, "{case}: {errors:#?}");
    }
}

#[test]
fn every_invalid_list_element_is_reported() {
    let route =
        "[[route]]\nname = \"a\"\npath = \"/a\"\nmethods = [1, \"post\", \"${UNSET}\", \"TRACE\"]";
    let diagnostics = load_text(&with_upstream(route)).unwrap_err().0;
    // There is no warning about an empty `methods` list.
    let positions: Vec<_> = diagnostics
        .iter()
        .map(|diagnostic| (diagnostic.line, diagnostic.column))
        .collect();
    assert_eq!(positions, [(6, 12), (6, 15), (6, 24), (6, 35)]);
}

#[test]
fn integer_overflow_does_not_hide_other_errors() {
    let huge = "9".repeat(50);
    let text = with_upstream(&format!(
        "max_connections = {huge}\nzzz = {huge}\n[log]\nlevel = \"x\""
    ));
    let lines: Vec<_> = load_text(&text)
        .unwrap_err()
        .0
        .iter()
        .map(|diagnostic| diagnostic.line)
        .collect();
    assert_eq!(lines, [3, 4, 6]);
}

#[test]
fn expanded_value_of_wrong_type_is_not_quoted() {
    for key in [
        "key",
        "methods",
        "outcome",
        "mode",
        "mismatch_status",
        "key.required",
        "zzz",
    ] {
        for value in ["\"${MANY}\"", "[\"${MANY}\"]", "{ store = [\"${MANY}\"] }"] {
            let text = with_upstream(&format!("[defaults]\n{key} = {value}"));
            let diagnostics = parse(&text, "a", Path::new(""), &env).unwrap_err();
            assert_eq!(diagnostics.0.len(), 1, "{diagnostics}");
            assert!(
                !diagnostics
                    .render(false)
                    .to_lowercase()
                    .contains("top-secret"),
                "{diagnostics}"
            );
        }
    }
}

/// Generates configurations from randomly selected and corrupted lines of the example files.
fn mutated_config() -> impl Strategy<Value = String> {
    let lines: Vec<&'static str> = include_str!("../../config/oncegate.toml")
        .lines()
        .chain(include_str!("../../config/payments.toml").lines())
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .collect();
    let line = (
        prop::sample::select(lines),
        any::<prop::sample::Index>(),
        "[\"'\\[\\]{}=.,${}a-z0-9é\\\\ -]{0,3}",
        0..4u8,
    )
        .prop_map(|(line, offset, insert, cut)| {
            let offset = offset.index(line.len() + 1);
            if !line.is_char_boundary(offset) || cut == 0 {
                return line.to_owned();
            }
            let rest = line
                .get(offset + usize::from(cut) - 1..)
                .unwrap_or_default();
            format!("{}{insert}{rest}", &line[..offset])
        });
    prop::collection::vec(line, 0..25).prop_map(|lines| lines.join("\n"))
}

fn check_diagnostics(text: &str) -> Result<(), TestCaseError> {
    let diagnostics = match load_text(text) {
        Ok(loaded) => loaded.warnings,
        Err(diagnostics) => {
            prop_assert!(
                diagnostics
                    .0
                    .iter()
                    .any(|diagnostic| diagnostic.severity == Severity::Error),
                "loading failed without an error diagnostic"
            );
            diagnostics.0
        }
    };
    for diagnostic in &diagnostics {
        prop_assert!(diagnostic.line >= 1 && diagnostic.column >= 1);
        if let Some(span) = &diagnostic.span {
            prop_assert!(span.start <= span.end && span.end <= text.len());
            // The rendered location must match the `line` and `column` fields.
            let location = format!("test.toml:{}:{}\n", diagnostic.line, diagnostic.column);
            let rendered = diagnostic.render(false);
            prop_assert!(
                rendered.contains(&location),
                "{location:?} not in {rendered}"
            );
        }
    }
    prop_assert_eq!(
        to_json(&diagnostics).as_array().map(Vec::len),
        Some(diagnostics.len())
    );
    Ok(())
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in any::<String>()) {
        check_diagnostics(&text)?;
    }

    #[test]
    fn toml_punctuation_never_panics(text in "[\\[\\]{}=.,\"'#a\n\r\té0-9:$_-]{0,80}") {
        check_diagnostics(&text)?;
    }

    #[test]
    fn mutated_config_never_panics(text in mutated_config()) {
        check_diagnostics(&text)?;
    }
}
