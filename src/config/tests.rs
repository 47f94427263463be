//! Snapshot, default-value and property tests for loading a whole configuration.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use http::{HeaderMap, Method, StatusCode};
use oncegate_core::idempotency::policy::{
    self, Anonymous, InFlight, Preset, StatusClass, StatusClasses,
};
use proptest::{prelude::*, sample::Index};

use super::*;
use crate::{
    proxy::ListenAddress,
    store::{Location, RedisEndpoint},
    telemetry::log,
    upstream,
};

/// The smallest valid file.
const UPSTREAM: &str = "[upstream]\nurl = \"http://127.0.0.1:9000\"\n";

/// The environment of the fixtures. No diagnostic may show `top-secret`.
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

/// Loads `file` with [`VARIABLES`] as the environment.
fn load(file: &Path) -> Result<LoadedConfig, Diagnostics> {
    let variables = VARIABLES.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let source = ConfigSource {
        file: Some(file.to_owned()),
        flags: Flags::default(),
        variables: variables.into(),
    };
    source.load()
}

/// Loads `text` as `/opt/app/test.toml`, with an empty environment.
fn load_text(text: &str) -> Result<LoadedConfig, Diagnostics> {
    parse(text, "test.toml", Path::new("/opt/app"), &|_| None)
}

fn with_upstream(rest: &str) -> String {
    format!("{UPSTREAM}{rest}")
}

fn settings_of(text: &str) -> Settings {
    match load_text(text) {
        Ok(loaded) => loaded.settings,
        Err(diagnostics) => panic!("{diagnostics}"),
    }
}

/// Returns the errors and warnings, whether or not the configuration is valid.
fn diagnostics_of(result: Result<LoadedConfig, Diagnostics>) -> Vec<Diagnostic> {
    match result {
        Ok(loaded) => loaded.warnings,
        Err(Diagnostics(diagnostics)) => diagnostics,
    }
}

/// Returns one line for each error and warning of `text`.
fn messages(text: &str) -> Vec<String> {
    let diagnostics = diagnostics_of(load_text(text));
    diagnostics.iter().map(ToString::to_string).collect()
}

/// Compares the diagnostics for `tests/fixtures/config/NAME.toml` with `NAME.txt`.
#[test]
fn fixture_diagnostics_match_snapshots() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/config");
    let folder_prefix = format!("{}/", folder.display());

    let mut names = BTreeSet::new();
    for entry in fs::read_dir(&folder).unwrap() {
        let path = entry.unwrap().path();
        names.insert(path.file_stem().unwrap().to_str().unwrap().to_owned());
    }
    // The test must not pass merely because it has found no fixtures.
    assert!(names.len() > 15, "{names:?}");

    for name in names {
        let file = folder.join(format!("{name}.toml"));
        let diagnostics = diagnostics_of(load(&file));
        let rendered = render(&diagnostics, false).replace(&folder_prefix, "");
        assert!(
            !rendered.contains("top-secret"),
            "{name} shows a secret:\n{rendered}"
        );

        let snapshot = folder.join(format!("{name}.txt"));
        if std::env::var_os("ONCEGATE_BLESS").is_some() {
            fs::write(&snapshot, &rendered).unwrap();
        }
        assert_eq!(
            rendered,
            fs::read_to_string(&snapshot).unwrap(),
            "{name}.txt differs; if that is intended, run \
             `ONCEGATE_BLESS=1 cargo test --lib fixture_diagnostics`"
        );
    }
}

#[test]
fn minimal_config_has_documented_defaults() {
    let settings = settings_of(UPSTREAM);

    let proxy = &settings.proxy;
    assert_eq!(
        proxy.listen,
        ListenAddress::Tcp("127.0.0.1:8080".to_owned())
    );
    assert_eq!(proxy.trusted_proxies, []);
    assert_eq!(proxy.max_connections, 10_000);
    assert_eq!(proxy.max_header_bytes, 65_536);
    assert_eq!(proxy.header_timeout, Duration::from_secs(10));
    assert_eq!(proxy.body_timeout, Duration::from_secs(60));
    assert_eq!(proxy.idle_timeout, Duration::from_secs(75));
    assert_eq!(proxy.shutdown_delay, Duration::ZERO);
    assert_eq!(proxy.shutdown_grace, Duration::from_secs(60));
    assert_eq!(proxy.problem_base.as_str(), "urn:oncegate:problem:");
    assert_eq!(proxy.namespace.as_str(), "oncegate");
    assert_eq!(proxy.body_memory, 256 << 20);
    assert_eq!(proxy.waiters, 1024);
    assert_eq!(proxy.waiters_per_key, 32);
    assert_eq!(proxy.store_timeout, Duration::from_secs(1));

    let upstream = &settings.upstream;
    let target = upstream::Target::Tcp {
        host: "127.0.0.1".to_owned(),
        port: 9000,
    };
    assert_eq!(upstream.targets, [target]);
    assert_eq!(upstream.connect_timeout, Duration::from_secs(2));
    assert_eq!(upstream.response_timeout, Duration::from_secs(60));
    assert_eq!(upstream.max_execution, Duration::from_secs(900));
    assert_eq!(upstream.http, upstream::HttpVersion::Http1);
    assert_eq!(upstream.idle_reuse, Duration::ZERO);
    assert_eq!(upstream.max_connections, 256);
    assert_eq!(upstream.host, upstream::HostPolicy::Preserve);
    assert_eq!(upstream.forwarded, upstream::ForwardedStyle::XForwarded);

    let store = &settings.store;
    assert_eq!(
        store.location,
        Location::File("/opt/app/oncegate.db".into())
    );
    assert_eq!(store.namespace.as_str(), "oncegate");
    assert!(!store.allow_eviction);
    assert_eq!(store.max_size, 8 << 30);
    assert_eq!(store.quarantine, Duration::from_secs(60));
    assert_eq!(store.timeout, Duration::from_secs(1));

    assert_eq!(settings.admin.listen.as_deref(), Some("127.0.0.1:9180"));
    assert_eq!(settings.admin.token, None);

    assert_eq!(settings.log.level, tracing::Level::INFO);
    assert_eq!(settings.log.format, log::Format::Auto);
}

#[test]
fn minimal_config_has_documented_default_rules() {
    let table = settings_of(UPSTREAM).routes;
    assert!(table.routes.is_empty());
    assert_eq!(table.defaults.name.to_string(), "_defaults");

    let policy = &table.defaults.policy;
    assert_eq!(policy.mode, policy::Mode::Enforce);
    assert_eq!(policy.methods, [Method::POST, Method::PATCH]);

    let key = &policy.key;
    assert_eq!(key.headers().next().unwrap().as_str(), "idempotency-key");
    assert!(!key.required);
    assert_eq!(key.max_length, 255);
    assert_eq!(key.pattern, None);
    assert_eq!(*key, policy::KeyRules::default());

    let scope = &policy.scope;
    let sources: Vec<_> = scope.sources.iter().map(ToString::to_string).collect();
    assert_eq!(sources, ["header:authorization", "header:x-api-key"]);
    assert_eq!(scope.anonymous, Anonymous::Reject);

    assert_eq!(policy.fingerprint.body, policy::BodyFormat::Auto);
    assert!(policy.fingerprint.ignore.is_empty());
    assert!(policy.fingerprint.headers.is_empty());

    assert_eq!(policy.in_flight, InFlight::Reject);
    assert_eq!(policy.lease, Duration::from_secs(30));
    assert_eq!(policy.retention, Duration::from_secs(86_400));
    assert_eq!(policy.unknown, policy::OnUnknown::Hold);
    assert_eq!(policy.store_down, policy::OnStoreDown::Reject);
    assert_eq!(policy.outcome, StatusClasses::default());
    assert_eq!(policy.mismatch_status, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(policy.max_request_body, 32 << 20);
    assert_eq!(policy.max_response_body, 1 << 20);

    assert!(policy.replay.drop_headers.is_empty());
    assert!(policy.replay.keep_headers.is_empty());
}

/// Apart from its example route, `config/reference.toml` must be equivalent to a minimal file.
#[test]
fn reference_config_shows_defaults() {
    let reference = settings_of(include_str!("../../config/reference.toml"));
    let minimal = settings_of(UPSTREAM);

    assert_eq!(reference.needs_restart(&minimal), Vec::<&str>::new());
    assert_eq!(reference.proxy, minimal.proxy);
    assert_eq!(reference.upstream, minimal.upstream);
    assert_eq!(reference.store, minimal.store);
    assert_eq!(reference.admin, minimal.admin);
    assert_eq!(reference.log, minimal.log);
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
    let text = r#"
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
"#;

    let settings = settings_of(&with_upstream(text));
    let [first, second] = settings.routes.routes.as_slice() else {
        panic!("two routes")
    };

    let host = first.matcher.host.as_ref().unwrap();
    assert_eq!(first.name.to_string(), "a");
    assert_eq!(first.matcher.path.expanded().as_str(), "/a");
    assert_eq!(host.to_string(), "*.example.com");
    assert!(first.matcher.ignore_case);

    // The first route sets these.
    let policy = &first.policy;
    assert_eq!(policy.lease, Duration::from_secs(10));
    assert_eq!(policy.key.max_length, 10);
    assert_eq!(policy.fingerprint.headers.len(), 1);
    assert_eq!(policy.replay.keep_headers.len(), 0);

    // It inherits these.
    let timeout = Duration::from_secs(3);
    assert_eq!(policy.in_flight, InFlight::Wait { timeout });
    assert_eq!(policy.retention, Duration::from_secs(2 * 86_400));
    assert!(policy.key.required);
    assert_eq!(policy.fingerprint.body, policy::BodyFormat::Json);
    assert_eq!(policy.fingerprint.ignore, ["/a"]);
    assert_eq!(policy.replay.drop_headers.len(), 1);

    for (status, expected, reason) in [
        (404, StatusClass::Store, "inherited from the defaults"),
        (501, StatusClass::Release, "set by the route"),
        (500, StatusClass::Store, "a list is replaced as a whole"),
    ] {
        let status = StatusCode::from_u16(status).unwrap();
        let class = policy.outcome.class(status, &HeaderMap::new());
        assert_eq!(class, expected, "{reason}");
    }

    assert_eq!(second.policy.outcome, StatusClasses::from(Preset::Stripe));
    assert_eq!(second.policy.methods, [Method::POST, Method::PUT]);
    assert_eq!(second.policy.fingerprint.body, policy::BodyFormat::Raw);
}

#[test]
fn preset_replaces_lists_but_lists_cannot_extend_preset() {
    let file = |in_defaults: &str, in_route: &str| {
        let route = format!("[[route]]\nname = 'a'\npath = '/a'\n{in_route}");
        with_upstream(&format!("[defaults]\n{in_defaults}\n{route}"))
    };
    let outcome_of = |text: &str| settings_of(text).routes.routes[0].policy.outcome.clone();

    let replacing = file("outcome = { store = [401] }", "outcome = 'stripe'");
    assert_eq!(outcome_of(&replacing), StatusClasses::from(Preset::Stripe));

    let inheriting = file("outcome = 'success-only'", "");
    assert_eq!(
        outcome_of(&inheriting),
        StatusClasses::from(Preset::SuccessOnly)
    );

    let extending = file("outcome = 'success-only'", "outcome = { store = [401] }");
    let expected = "test.toml:8:11: status lists cannot extend an inherited `outcome` preset (move \
                    the preset from `[defaults]` to the routes that need it)";
    assert_eq!(messages(&extending), [expected]);
}

#[test]
fn conditions_follow_a_preset_and_are_inherited_with_it() {
    let text = with_upstream(
        "[defaults]\n\
         outcome = ['webhook', { release_if = ['body=fail'], unknown_if = ['body=busy'] }]\n\
         [[route]]\nname = 'a'\npath = '/a'\n\
         [[route]]\nname = 'b'\npath = '/b'\noutcome = 'webhook'",
    );
    let settings = settings_of(&text);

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
fn route_keeps_its_own_table_without_the_values_of_references() {
    let text = r#"
upstream.url = "http://127.0.0.1:9000"
defaults.lease = "${LEASE:-40s}"
[[route]]
path = "/hook/${TOKEN:-hunter2}"
name = "hook"
key = { required = true, max_length = 40 }
"#;
    let routes = load_text(text).unwrap().settings.routes;

    assert_eq!(&*routes.defaults.written, r#"{"lease":"${LEASE}"}"#);
    assert_eq!(
        &*routes.routes[0].written,
        r#"{"key":{"max_length":40,"required":true},"name":"hook","path":"/hook/${TOKEN}"}"#
    );
}

/// Instances of other builds compare these.
#[test]
fn route_digests_are_frozen() {
    let digests = |store: &str, token: &str| {
        let text = format!(
            r#"
upstream.url = "http://127.0.0.1:9000"
{store}
defaults = {{ mode = "shadow", retention = "48h" }}
[[route]]
name = "pay"
path = "/pay/${{TOKEN:-{token}}}"
mode = "enforce"
key = {{ required = true, max_length = 40 }}
"#
        );
        let settings = load_text(&text).unwrap().settings;
        let digests = settings.routes.digests(&settings.store.hash_key);
        [digests.enforcing_digest, digests.routes_digest]
    };
    let with_key = format!("store.hash_key = \"{}\"", "A".repeat(43));

    assert_eq!(
        digests("", "one"),
        [
            "5485523907d2e9c6c1d4d5991c701f82",
            "1035909b609a0665652533d02dfe99b1"
        ]
    );
    assert_eq!(digests("", "other"), digests("", "one"));
    assert_eq!(
        digests(&with_key, "one"),
        [
            "1202d86385e261f6648bcae6870b6cca",
            "a9fdc1b7fb34f16d51ee00d5a6a45231"
        ]
    );
}

/// Returns the digests of a file in which each variable ends with `suffix`.
fn protection(store: &str, suffix: &str) -> String {
    let text = r#"
upstream.url = "http://127.0.0.1:9000"
STORE
defaults.key.header = "${H:-hSUFFIX}"
[[route]]
name = "a"
path = "/{id}/${P:-pSUFFIX}"
host = "${O:-oSUFFIX}"
when = ["query:t=${Q:-qSUFFIX}"]
scope = ["forward-auth"]
forward_auth = { request = "GET /me?t=${R:-rSUFFIX}", identity = "json:/${I:-iSUFFIX}" }
caller_headers.from_body.X-Token = "json:/${T:-tSUFFIX}"
[[route]]
name = "b"
path = "/b"
mode = "shadow"
when = ["header:${W:-wSUFFIX}"]
scope = ["header:${S:-sSUFFIX}"]
key.sources = ["request-hash"]
"#;
    let text = text.replace("STORE", store).replace("SUFFIX", suffix);
    let settings = load_text(&text).unwrap().settings;

    let protection = settings.routes.protection(&settings.store.hash_key);
    serde_json::json!([protection.table, protection.routes]).to_string()
}

#[test]
fn protection_digests_are_frozen_and_depend_on_variables_only_with_a_hash_key() {
    let with_key = format!("store.hash_key = \"{}\"", "A".repeat(43));

    assert_eq!(
        protection("", "1"),
        concat!(
            r#"[{"hash_key":"","defaults":"487c505f","#,
            r#""digest":"9631d350a8d096224278536300875046"},[{"ids":"389efb74","#,
            r#""requests":"73a35bf5"},{"ids":"ff29fa54"},{"requests":"99e1a569"}]]"#
        )
    );
    assert_eq!(protection("", "2"), protection("", "1"));
    assert_eq!(
        protection(&with_key, "1"),
        concat!(
            r#"[{"hash_key":"0f1f20b4fa276493","defaults":"a5eec006","#,
            r#""digest":"293bf7828b4ea769c37f73713b7459f9"},[{"ids":"3db33bf5","#,
            r#""requests":"ca747c50"},{"ids":"352976dd"},{"requests":"cba1ac0b"}]]"#
        )
    );
    assert_ne!(protection(&with_key, "2"), protection(&with_key, "1"));
}

#[test]
fn stored_names_of_text_settings_are_frozen() {
    let text = r#"
upstream.url = "http://127.0.0.1:9000"
store.namespace = "${N:-n}"
defaults.key.header = "${H:-h}"
[[route]]
name = "a"
path = "/${P:-p}"
host = "${H:-h}"
when = ["query:${Q:-q}"]
scope = ["${S:-forward-auth}"]
forward_auth = { request = "${R:-GET /}", identity = "${I:-json:/i}", headers = ["${A:-a}"] }
caller_headers.from_body.X-Token = "${T:-json:/t}"
fingerprint = { body = "json", ignore = ["${G:-/g}"], headers = ["${F:-f}"] }
replay.authorize = "${R:-GET /}"
probe = { path = "/${P:-p}", body.a = "${B:-b}" }
"#;
    let stored = serde_json::json!(load_text(text).unwrap().settings.id_settings());

    let names = "caller_headers.from_body fingerprint.headers fingerprint.ignore \
                 forward_auth.headers forward_auth.identity forward_auth.request host key.sources \
                 namespace path probe.body replay.authorize scope when";
    assert_eq!(
        stored["expanded"],
        serde_json::Value::from_iter(names.split(' '))
    );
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

    let target = upstream::Target::Tcp {
        host: "localhost".to_owned(),
        port: 9001,
    };
    assert_eq!(settings.proxy.max_connections, 7);
    assert_eq!(settings.upstream.targets, [target]);
    assert!(settings.store.allow_eviction);

    let policy = &settings.routes.defaults.policy;
    assert_eq!(policy.key.pattern.as_ref().unwrap().source(), "^[a-z]+$");
    assert_eq!(policy.mismatch_status, StatusCode::CONFLICT);
}

#[test]
fn literal_string_is_not_converted_to_a_number() {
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

    let settings = settings_of(text);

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

    let absolute = settings_of(&with_upstream("[store]\nurl = \"file:/var/lib/a.db\""));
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

    // Diagnostics hold the text of the file, so they must hide the secrets too.
    let with_syntax_error = text + "x";
    let diagnostics = load_text(&with_syntax_error).unwrap_err();
    let output = format!(
        "{diagnostics:?} {diagnostics} {}",
        diagnostics.render(false)
    );
    assert!(!output.contains("hunter"), "{output}");
}

#[test]
fn only_listeners_and_the_store_need_a_restart() {
    let old = settings_of(UPSTREAM);
    let needs_restart = |change: &str| old.needs_restart(&settings_of(&with_upstream(change)));

    assert_eq!(
        needs_restart("[server]\nlisten = '127.0.0.1:1'"),
        ["server.listen"]
    );
    assert_eq!(needs_restart("[admin]\nlisten = 'off'"), ["admin.listen"]);

    // These are 32 bytes in base64.
    let key = "A".repeat(43);
    let keys = format!("encryption_key = '{key}'\nhash_key = '{key}'");
    for line in [
        "url = 'memory:'",
        "namespace = 'x'",
        "timeout = '2s'",
        "allow_eviction = true",
        &keys,
    ] {
        let change = format!("[store]\n{line}");
        assert_eq!(needs_restart(&change), ["[store]"], "{line}");
    }

    let all = "[server]\nlisten = 'unix:a'\n[admin]\nlisten = 'off'\n[store]\nurl = 'memory:'";
    assert_eq!(
        needs_restart(all),
        ["server.listen", "admin.listen", "[store]"]
    );

    let reloadable = "[server]\nmax_connections = 1\n\
                      [admin]\ntoken = 'x'\n\
                      [log]\nlevel = 'debug'\n\
                      [defaults]\nmode = 'off'";
    assert_eq!(needs_restart(reloadable), Vec::<&str>::new());
}

#[test]
fn reports_missing_file_and_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir_name = dir.path().display().to_string();
    let load_error = |path: &Path| {
        let diagnostics = load(path).unwrap_err();
        assert_eq!(diagnostics.0.len(), 1);
        assert_eq!(diagnostics.0[0].span, None);
        diagnostics.to_string().replace(&dir_name, "DIR")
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

    let file = dir.path().join("oncegate.toml");
    fs::write(&file, UPSTREAM).unwrap();
    assert_eq!(
        load_error(dir.path()),
        "DIR: expected a configuration file, found a directory (did you mean DIR/oncegate.toml?)"
    );
    assert!(load(&file).is_ok());
}

#[test]
fn inherited_error_is_reported_once() {
    // The retention is shorter than `upstream.max_execution`.
    let text = with_upstream(
        "[defaults]\nretention = '1m'\n\
         [[route]]\nname = 'a'\npath = '/a'\n\
         [[route]]\nname = 'b'\npath = '/b'\n",
    );

    let errors = messages(&text);

    assert_eq!(errors.len(), 1, "{errors:?}");
}

#[test]
fn missing_key_does_not_hide_other_errors() {
    // The file lacks `upstream.url` and the route's `name`.
    let text = "[server]\nlisten = '127.0.0.1:1'\n\
                [admin]\nlisten = '127.0.0.1:1'\n\
                [store]\nwait_replicas = 1\n\
                [defaults]\nscope = ['jwt:sub']\n\
                [[route]]\npath = '/x'";

    let errors = messages(text).join("\n");

    for part in [
        "upstream",
        "name",
        "both 127.0.0.1:1",
        "wait_replicas",
        "jwks",
    ] {
        assert!(errors.contains(part), "{part}: {errors}");
    }
}

#[test]
fn invalid_value_is_not_also_reported_missing() {
    // Each case has one invalid value, on which another setting depends.
    let cases = [
        "[defaults]\nprobe = { path = '/x' }\nunknown = 'probe'",
        "[defaults]\nprobe = { path = '${UNSET}' }\n[[route]]\nname = 'a'\npath = '/a'\n\
         unknown = 'probe'",
        "[jwt]\njwks = 'x'\n[defaults]\nscope = ['jwt:sub']",
        "[server]\ntrusted_proxies = ['10.0.0.0/99']\n[defaults]\n\
         scope = ['trusted-header:X-User']",
        "[server]\ntls = { client_auth = 'requierd' }\n[defaults]\nscope = ['client-cert']",
        "[server.tls]\ncert = '/dev/null'\nkey = '${UNSET}'",
        "[server]\nlisten = '0.0.0.0'",
        "[store]\nurl = 'redis//redis:6379'\nwait_replicas = 1",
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

    let Diagnostics(diagnostics) = load_text(&with_upstream(route)).unwrap_err();

    // There is no warning about an empty `methods` list.
    let positions: Vec<_> = diagnostics
        .iter()
        .map(|diagnostic| (diagnostic.line, diagnostic.column))
        .collect();
    // These are the line and column of each of the four elements.
    assert_eq!(positions, [(6, 12), (6, 15), (6, 24), (6, 35)]);
}

#[test]
fn integer_overflow_does_not_hide_other_errors() {
    let huge = "9".repeat(50);
    let text = with_upstream(&format!(
        "max_connections = {huge}\nzzz = {huge}\n[log]\nlevel = \"x\""
    ));

    let Diagnostics(errors) = load_text(&text).unwrap_err();

    let lines: Vec<_> = errors.iter().map(|error| error.line).collect();
    // The errors are the overflow, the unknown key `zzz` and the invalid log level.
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

            let rendered = diagnostics.render(false).to_lowercase();
            assert_eq!(diagnostics.0.len(), 1, "{diagnostics}");
            assert!(!rendered.contains("top-secret"), "{diagnostics}");
        }
    }
}

/// Generates configurations from randomly selected and corrupted lines of the example files.
fn mutated_config() -> impl Strategy<Value = String> {
    let examples = [
        include_str!("../../config/reference.toml"),
        include_str!("../../config/payments.toml"),
    ];
    let example_lines: Vec<&'static str> = examples
        .into_iter()
        .flat_map(str::lines)
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .collect();

    let line = prop::sample::select(example_lines).prop_flat_map(|line| {
        prop_oneof![
            // The numbers are weights: three of four lines are corrupted.
            1 => Just(line.to_owned()),
            3 => corrupted(line),
        ]
    });
    prop::collection::vec(line, 0..25).prop_map(|lines| lines.join("\n"))
}

/// Generates `line` with up to two bytes replaced by up to three characters.
fn corrupted(line: &'static str) -> impl Strategy<Value = String> {
    let position = any::<Index>();
    let removed_length = 0..=2usize;
    let inserted = "[\"'\\[\\]{}=.,${}a-z0-9é\\\\ -]{0,3}";

    (position, removed_length, inserted).prop_map(move |(position, removed_length, inserted)| {
        let offset = position.index(line.len() + 1);
        let Some(before) = line.get(..offset) else {
            return line.to_owned();
        };

        let after = line.get(offset + removed_length..).unwrap_or_default();
        format!("{before}{inserted}{after}")
    })
}

/// Loads `text`, and checks that every diagnostic has a valid location and can be printed.
fn check_diagnostics(text: &str) -> Result<(), TestCaseError> {
    let result = load_text(text);
    let has_failed = result.is_err();
    let diagnostics = diagnostics_of(result);

    if has_failed {
        let has_error = diagnostics
            .iter()
            .any(|diagnostic| diagnostic.severity == Severity::Error);
        prop_assert!(has_error, "loading failed without an error diagnostic");
    }

    for diagnostic in &diagnostics {
        prop_assert!(diagnostic.line >= 1 && diagnostic.column >= 1);
        let Some(span) = &diagnostic.span else {
            continue;
        };
        prop_assert!(span.start <= span.end && span.end <= text.len());

        // The rendered location must match the `line` and `column` fields.
        let location = format!("test.toml:{}:{}\n", diagnostic.line, diagnostic.column);
        let rendered = diagnostic.render(false);
        prop_assert!(
            rendered.contains(&location),
            "{location:?} not in {rendered}"
        );
    }

    let json_length = to_json(&diagnostics).as_array().map(Vec::len);
    prop_assert_eq!(json_length, Some(diagnostics.len()));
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
