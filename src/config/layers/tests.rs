//! Tests of how flags, variables, the file and the defaults combine.

use std::time::Duration;

use http::Method;
use oncegate_core::idempotency::policy::{Anonymous, Mode};

use super::*;
use crate::{
    config::{Diagnostics, LoadedConfig, Severity, render},
    proxy::ListenAddress,
    store::Location,
    upstream::Target,
};

/// The name and value of an environment variable.
type Variable<'a> = (&'a str, &'a str);

const UPSTREAM: Variable = ("ONCEGATE_UPSTREAM", "http://variable");
const CONTAINER: Variable = ("ONCEGATE_DEFAULTS", "container");

/// A file that has only a route.
const ROUTE: &str = "[[route]]\nname = 'pay'\npath = '/pay/{id}'\nretention = '7d'\n";

/// Loads the layers. `text` is the content of `/etc/a.toml`, or `None` to run without a file.
fn load(
    text: Option<&str>,
    variables: &[Variable],
    flags: Flags,
) -> Result<LoadedConfig, Diagnostics> {
    let variables = variables
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let source = ConfigSource {
        file: text.map(|_| "/etc/a.toml".into()),
        flags,
        variables,
    };

    source.load_text(text.unwrap_or_default())
}

/// Loads a file and variables, without flags.
fn load_file(text: &str, variables: &[Variable]) -> Result<LoadedConfig, Diagnostics> {
    load(Some(text), variables, Flags::default())
}

/// Returns `--upstream` with `url`, and a `--require` for each element of `require`.
fn upstream_flag(url: &str, require: &[&str]) -> Flags {
    Flags {
        upstream: Some(url.to_owned()),
        require: require.iter().map(|&text| text.to_owned()).collect(),
        ..Flags::default()
    }
}

fn warnings(loaded: &LoadedConfig) -> Vec<&str> {
    loaded
        .warnings
        .iter()
        .filter(|diagnostic| diagnostic.severity == Severity::Warning)
        .map(|diagnostic| diagnostic.message.as_str())
        .collect()
}

fn token_file(loaded: &LoadedConfig) -> Option<PathBuf> {
    let file = loaded.settings.admin.token_file.as_ref()?;
    Some(file.path.clone())
}

#[test]
fn upstream_flag_alone_protects_post_and_patch() {
    let loaded = load(None, &[], upstream_flag("http://127.0.0.1:9000", &[])).unwrap();

    let settings = &loaded.settings;
    let target = Target::Tcp {
        host: "127.0.0.1".to_owned(),
        port: 9000,
    };
    assert_eq!(settings.upstream.targets, [target]);
    assert_eq!(
        settings.store.location,
        Location::File("oncegate.db".into())
    );
    assert_eq!(token_file(&loaded), Some("oncegate.token".into()));
    assert_eq!(
        settings.proxy.listen,
        ListenAddress::Tcp("127.0.0.1:8080".to_owned())
    );

    let policy = &settings.routes.defaults.policy;
    assert_eq!(policy.mode, Mode::Enforce);
    assert_eq!(policy.scope.anonymous, Anonymous::Reject);
    assert_eq!(policy.methods, [Method::POST, Method::PATCH]);

    assert_eq!(warnings(&loaded), Vec::<&str>::new());
}

#[test]
fn anonymous_callers_are_rejected_whichever_layer_names_the_upstream() {
    for loaded in [
        load(None, &[UPSTREAM], Flags::default()),
        load(None, &[CONTAINER], Flags::default()),
        load(Some(""), &[], upstream_flag("http://a", &[])),
    ] {
        let routes = loaded.unwrap().settings.routes;
        assert_eq!(routes.defaults.policy.scope.anonymous, Anonymous::Reject);
    }
}

#[test]
fn each_layer_overrides_those_below_it() {
    let literal = "server.listen = 'file:1'";
    let reference = "server.listen = '${ONCEGATE_LISTEN:-file:1}'";
    let by_flag = "`server.listen` is overridden by --listen";
    let by_variable = "`server.listen` is overridden by ONCEGATE_LISTEN";

    // Each address is named after the layer that sets it. An empty variable is not set, and an
    // empty warning means that there is none. `0.0.0.0:8080` is the container's default.
    for (file, variable, flag, expected_address, expected_warning) in [
        (literal, "variable:1", Some("flag:1"), "flag:1", by_flag),
        (literal, "variable:1", None, "variable:1", by_variable),
        ("", "not used", Some("flag:1"), "flag:1", ""),
        (literal, "", None, "file:1", ""),
        ("", "", None, "0.0.0.0:8080", ""),
        (reference, "variable:1", None, "variable:1", ""),
    ] {
        let variables = [CONTAINER, ("ONCEGATE_LISTEN", variable)];
        let flags = Flags {
            listen: flag.map(str::to_owned),
            ..Flags::default()
        };

        let loaded = load(Some(file), &variables, flags).unwrap();

        let expected_listen = ListenAddress::Tcp(expected_address.to_owned());
        assert_eq!(loaded.settings.proxy.listen, expected_listen);
        assert_eq!(warnings(&loaded).concat(), expected_warning);
    }
}

#[test]
fn every_variable_sets_its_key_and_is_never_quoted() {
    for (name, key) in VARIABLES {
        // The file's value would fail to expand if it were used. `S3 CRET` stands for a secret. It
        // is not valid for every key, so loading may fail.
        let text = format!("{key} = '${{UNSET}}'");

        let output = match load_file(&text, &[CONTAINER, (name, "S3 CRET")]) {
            Ok(loaded) => render(&loaded.warnings, false),
            Err(diagnostics) => diagnostics.render(false),
        };

        let warning = format!("`{key}` is overridden by {name}");
        assert!(output.contains(&warning), "{output}");

        // The warning's hint says "do not set", which is not an error about `${UNSET}`.
        let without_hint = output.replace("do not set", "");
        // These would show a quoted secret, an unknown variable or key, and a use of the file's
        // value.
        for unexpected in ["S3", "unknown", "not set"] {
            assert!(!without_hint.contains(unexpected), "{output}");
        }
    }
}

#[test]
fn empty_encryption_variable_gets_a_warning_unless_the_file_has_a_key() {
    let variables = [UPSTREAM, ("ONCEGATE_ENCRYPTION_KEY", "")];

    let loaded = load_file("", &variables).unwrap();
    assert_eq!(
        warnings(&loaded),
        ["ONCEGATE_ENCRYPTION_KEY is empty, so responses are stored unencrypted"]
    );

    let (key, hash_key) = ("A".repeat(43), "E".repeat(43));
    let file = format!("[store]\nencryption_key = '{key}'\nhash_key = '{hash_key}'");
    assert_eq!(warnings(&load_file(&file, &variables).unwrap()), [""; 0]);
}

#[test]
fn overridden_secrets_are_not_quoted() {
    let text = "[store]\nurl = 'redis://:S3@a'\npassword = 'S3'\n[admin]\ntoken = 'S3'";
    let variables = [
        CONTAINER,
        ("ONCEGATE_STORE", "redis://localhost"),
        ("ONCEGATE_STORE_PASSWORD", "a@${file:b}/$${c}"),
        ("ONCEGATE_ADMIN_TOKEN", "${d}"),
    ];

    let loaded = load_file(text, &variables).unwrap();

    assert_eq!(warnings(&loaded).len(), 3);
    assert!(!render(&loaded.warnings, false).contains("S3"));

    // References in variables are not expanded.
    let credentials = loaded.settings.store.location.credentials();
    assert_eq!(credentials.password.as_deref(), Some("a@${file:b}/$${c}"));
    assert_eq!(loaded.settings.admin.token.as_deref(), Some("${d}"));
}

#[test]
fn token_file_variable_overrides_the_token_in_the_file() {
    let variables = [UPSTREAM, ("ONCEGATE_ADMIN_TOKEN_FILE", "t")];

    let loaded = load_file("admin.token = 'old'", &variables).unwrap();

    assert_eq!(loaded.settings.admin.token, None);
    assert_eq!(
        warnings(&loaded),
        ["`admin.token` is overridden by ONCEGATE_ADMIN_TOKEN_FILE"]
    );
}

#[test]
fn container_defaults_complete_a_file_of_routes() {
    let loaded = load_file(ROUTE, &[CONTAINER]).unwrap();

    let default_store = Location::File("/var/lib/oncegate/oncegate.db".into());
    assert_eq!(loaded.settings.store.location, default_store);
    assert_eq!(
        token_file(&loaded),
        Some("/var/lib/oncegate/oncegate.token".into())
    );
    assert!(!loaded.has_store_url);
}

#[test]
fn file_overrides_the_store_of_the_container_defaults() {
    let loaded = load_file("store.url = 'file:a.db'", &[CONTAINER]).unwrap();

    assert_eq!(
        loaded.settings.store.location,
        Location::File("/etc/a.db".into())
    );
    assert!(loaded.has_store_url);
}

#[test]
fn unknown_set_of_defaults_is_an_error() {
    let variables = [UPSTREAM, ("ONCEGATE_DEFAULTS", "docker")];

    assert!(load_file(ROUTE, &variables).is_err());
}

#[test]
fn store_and_token_of_a_system_file_are_in_the_state_directory() {
    // Only a file in `/etc/oncegate` is a system file. Any other has the store and the token beside
    // it.
    for (file, expected_dir) in [
        ("/etc/oncegate/oncegate.toml", "/var/lib/oncegate"),
        ("/etc//oncegate/./other.toml", "/var/lib/oncegate"),
        ("/etc/oncegate-2/oncegate.toml", "/etc/oncegate-2"),
        ("oncegate.toml", ""),
    ] {
        let source = ConfigSource {
            file: Some(file.into()),
            ..ConfigSource::default()
        };
        let dir = Path::new(expected_dir);

        let loaded = source.load_text("upstream.url = 'http://a'").unwrap();
        assert_eq!(
            loaded.settings.store.location,
            Location::File(dir.join("oncegate.db"))
        );
        assert_eq!(token_file(&loaded), Some(dir.join("oncegate.token")));
        assert!(!loaded.has_store_url);

        let without_token_file = "upstream.url = 'http://a'\nadmin.token_file = ''";
        let loaded = source.load_text(without_token_file).unwrap();
        assert_eq!(token_file(&loaded), None);
    }
}

#[test]
fn relative_paths_outside_the_file_start_at_the_working_directory() {
    let variables = [
        ("ONCEGATE_STORE", "file:a.db"),
        ("ONCEGATE_ADMIN_TOKEN_FILE", "token"),
    ];
    let flags = upstream_flag("unix:/a, unix:b", &[]);

    let loaded = load(Some(""), &variables, flags).unwrap();

    let dir = std::env::current_dir().unwrap();
    assert_eq!(
        loaded.settings.store.location,
        Location::File(dir.join("a.db"))
    );
    assert_eq!(token_file(&loaded), Some(dir.join("token")));
    assert_eq!(
        loaded.settings.upstream.targets,
        [Target::Unix("/a".into()), Target::Unix(dir.join("b"))]
    );
}

#[test]
fn unknown_variables_get_a_warning() {
    let text = "store.namespace = '${ONCEGATE_NAME}${ONCEGATE_STORE_NAME:-a}'";
    let variables = [
        UPSTREAM,
        // These are unknown.
        ("ONCEGATE_STORES", "redis://a"),
        ("ONCEGATE_PORT", "8080"),
        // These are empty, which means unset.
        ("ONCEGATE_STORE_URL", ""),
        ("ONCEGATE_EMPTY", ""),
        // The file refers to these.
        ("ONCEGATE_STORE_NAME", "used-by-the-file"),
        ("ONCEGATE_NAME", "used-by-the-file"),
        // Kubernetes sets these for Services.
        ("ONCEGATE_STORE_PORT", "tcp://10.0.0.2:6379"),
        ("ONCEGATE_UPSTREAM_SERVICE_HOST", "10.0.0.3"),
        ("ONCEGATE_SERVICE_HOST", "10.0.0.1"),
        ("ONCEGATE_REDIS_SERVICE_PORT", "6379"),
        ("ONCEGATE_REDIS_SERVICE_PORT_REDIS", "6379"),
        ("ONCEGATE_REDIS_PORT", "tcp://10.0.0.2:6379"),
        ("ONCEGATE_REDIS_PORT_6379_TCP", "tcp://10.0.0.2:6379"),
        ("ONCEGATE_REDIS_PORT_6379_TCP_ADDR", "10.0.0.2"),
    ];

    let loaded = load_file(text, &variables).unwrap();

    assert_eq!(
        warnings(&loaded),
        [
            "unknown variable ONCEGATE_PORT is ignored",
            "unknown variable ONCEGATE_STORES is ignored"
        ]
    );
}

#[test]
fn misspelled_variable_gets_a_suggestion() {
    let variables = [("ONCEGATE_UPSTRAEM", "http://a")];

    let errors = load_file("", &variables).unwrap_err().to_string();

    let expected = "ONCEGATE_UPSTRAEM is ignored (did you mean ONCEGATE_UPSTREAM?)";
    assert!(errors.ends_with(expected), "{errors}");
}

#[test]
fn unknown_store_and_upstream_variables_are_errors() {
    // Neither a comment nor an escaped reference uses a variable.
    let text = "# url = '${ONCEGATE_STORE_URL}'\nadmin.token = '$${ONCEGATE_UPSTREAM_URL}'";

    for (name, hint) in [
        ("ONCEGATE_STORE_URL", "did you mean ONCEGATE_STORE?"),
        ("ONCEGATE_UPSTREAM_URL", "did you mean ONCEGATE_UPSTREAM?"),
        (
            "ONCEGATE_STORE_PASSWD",
            "did you mean ONCEGATE_STORE_PASSWORD?",
        ),
        ("ONCEGATE_STORE_HASH_KEY", "did you mean ONCEGATE_HASH_KEY?"),
        ("ONCEGATE_STORE_PORT", "ONCEGATE_STORE for `store.url`"),
        (
            "ONCEGATE_UPSTREAM_HOST",
            "ONCEGATE_UPSTREAM for `upstream.url`",
        ),
    ] {
        let diagnostics = load_file(text, &[UPSTREAM, (name, "S3")]).unwrap_err();
        let errors = diagnostics.render(false);

        let first_line = format!("error: unknown variable {name}\n");
        assert!(errors.starts_with(&first_line), "{errors}");
        assert!(errors.contains(hint), "{errors}");
        assert!(!errors.contains("S3"), "{errors}");
    }
}

#[test]
fn list_flags_are_comma_separated() {
    let flags = |networks: &str| Flags {
        trusted_proxies: Some(networks.to_owned()),
        ..upstream_flag("http://a,http://b", &[])
    };

    let settings = load(None, &[], flags("10.0.0.0/8, ::1")).unwrap().settings;
    assert_eq!(settings.upstream.targets.len(), 2);
    assert_eq!(
        settings.proxy.trusted_proxies,
        ["10.0.0.0/8", "::1/128"].map(|text| text.parse().unwrap())
    );

    let error = load(None, &[], flags("10.0.0.0/8,balancer")).unwrap_err();
    // Each flag is quoted as one line, and `--trusted-proxies` follows `--upstream`.
    let expected = "command line:2:19: `balancer` is not a network";
    assert!(error.to_string().starts_with(expected), "{error}");
}

#[test]
fn require_flag_adds_route() {
    // The last two flags differ only in spacing, so they add one route.
    let flags = upstream_flag("http://a", &["POST /payments/{id}", "PUT  /b", "PUT /b"]);

    let table = load(None, &[], flags).unwrap().settings.routes;

    let [payments, put] = table.routes.as_slice() else {
        panic!("two routes")
    };
    assert_eq!(payments.name.to_string(), "POST /payments/{id}");
    assert_eq!(payments.policy.methods, [Method::POST]);
    assert!(payments.policy.key.required);
    assert_eq!(payments.policy.scope.anonymous, Anonymous::Reject);

    assert_eq!(put.matcher.path.expanded().as_str(), "/b");
    assert_eq!(put.policy.methods, [Method::PUT]);

    // The candidates are the routes that match the method, the host `x` and the path.
    let candidates = table.candidates(&Method::POST, "x", "/payments/1");
    assert!(candidates[0].policy.key.required);
    assert!(!table.defaults.policy.key.required);
}

#[test]
fn require_flag_inherits_the_defaults_of_a_file_but_rejects_its_routes() {
    let flags = || upstream_flag("http://a", &["POST /pay/1"]);

    let loaded = load(Some("defaults.retention = '7d'"), &[], flags()).unwrap();
    let table = &loaded.settings.routes;
    let policy = &table.candidates(&Method::POST, "x", "/pay/1")[0].policy;
    assert!(policy.key.required);
    assert_eq!(policy.retention, Duration::from_secs(7 * 86_400));

    let errors = load(Some(ROUTE), &[], flags()).unwrap_err().to_string();
    let expected = "--require cannot be used with a file that has routes";
    assert!(errors.contains(expected), "{errors}");
}

#[test]
fn diagnostics_name_the_layer_of_each_invalid_value() {
    let variables = [("ONCEGATE_ADMIN_TOKEN", "two words")];
    let flags = Flags {
        listen: Some("8080".to_owned()),
        store: Some("redis://:hunter2@".to_owned()),
        ..upstream_flag("ftp://a", &["/a", "post /b"])
    };

    let diagnostics = load(Some("log.path = 1"), &variables, flags).unwrap_err();

    let expected = "\
error: expected true or false, found integer
 --> /etc/a.toml:1:12
  |
1 | log.path = 1
  |            ^

error: invalid value from `ONCEGATE_ADMIN_TOKEN`: the token contains characters that are not \
allowed in a Bearer token
 --> environment:1:1
  |
1 | ONCEGATE_ADMIN_TOKEN
  | ^^^^^^^^^^^^^^^^^^^^
  |
  = help: use printable ASCII without spaces, such as the output of `openssl rand -hex 32`

error: unsupported URL scheme
 --> command line:1:12
  |
1 | --upstream ftp://a
  |            ^^^^^^^
  |
  = help: use `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`

error: `8080` has no host
 --> command line:2:10
  |
2 | --listen 8080
  |          ^^^^
  |
  = help: use `0.0.0.0:8080` for all interfaces, or `127.0.0.1:8080` for this machine only

error: the URL has no valid HOST:PORT
 --> command line:3:9
  |
3 | --store redis://*********
  |         ^^^^^^^^^^^^^^^^^
  |
  = help: use `redis://HOST:PORT/DB`

error: `/a` is not a method and a path
 --> command line:4:11
  |
4 | --require /a
  |           ^^
  |
  = help: for example --require 'POST /payments'

error: method `post` must be uppercase
 --> command line:5:11
  |
5 | --require post /b
  |           ^^^^^^^
  |
  = help: did you mean `POST`?
";
    assert_eq!(diagnostics.render(false), expected);
}

#[test]
fn wait_replicas_is_read_and_reported_once() {
    let load_store = |store, replicas| {
        let variables = [
            UPSTREAM,
            ("ONCEGATE_STORE", store),
            ("ONCEGATE_WAIT_REPLICAS", replicas),
        ];
        load(None, &variables, Flags::default())
    };

    let loaded = load_store("redis+cluster://localhost", "1").unwrap();
    assert_eq!(loaded.settings.store.wait_replicas, 1);

    // Each case has one mistake: a missing, malformed or too large count, or an unknown scheme.
    for (store, replicas) in [
        ("redis+cluster://localhost", ""),
        ("redis+cluster://localhost", "two"),
        ("redis+sentinel://localhost/a", "101"),
        ("rediz://a", "1"),
    ] {
        let errors = load_store(store, replicas).unwrap_err();
        assert_eq!(errors.0.len(), 1, "{errors}");
    }
}
