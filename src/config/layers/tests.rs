//! Tests of how flags, variables, the file and the defaults combine.

use std::time::Duration;

use oncegate_core::idempotency::policy::{Anonymous, Mode};

use super::*;
use crate::{
    config::{Diagnostics, LoadedConfig, Severity},
    proxy::ListenAddress,
    store::Location,
    upstream::Target,
};

const UPSTREAM: (&str, &str) = ("ONCEGATE_UPSTREAM", "http://variable");
const CONTAINER: (&str, &str) = ("ONCEGATE_DEFAULTS", "container");
const ROUTE: &str = "[[route]]\nname = 'pay'\npath = '/pay/{id}'\nretention = '7d'\n";

/// Loads the layers. `text` is the content of `/etc/a.toml`.
fn load(
    text: Option<&str>,
    variables: &[(&str, &str)],
    flags: Flags,
) -> Result<LoadedConfig, Diagnostics> {
    let variables = variables
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    ConfigSource {
        file: text.map(|_| "/etc/a.toml".into()),
        flags,
        variables,
    }
    .load_text(text.unwrap_or_default())
}

fn upstream_flag(url: &str, require: &[&str]) -> Flags {
    let require = require.iter().map(|&text| text.to_owned()).collect();
    Flags {
        upstream: Some(url.to_owned()),
        require,
        ..Flags::default()
    }
}

fn warnings(loaded: &LoadedConfig) -> Vec<&str> {
    let warnings = loaded
        .warnings
        .iter()
        .filter(|diagnostic| diagnostic.severity == Severity::Warning);
    warnings
        .map(|diagnostic| diagnostic.message.as_str())
        .collect()
}

#[test]
fn upstream_flag_alone_protects_post_and_patch() {
    let loaded = load(None, &[], upstream_flag("http://127.0.0.1:9000", &[])).unwrap();
    let settings = &loaded.settings;
    assert_eq!(
        settings.upstream.targets,
        [Target::Tcp {
            host: "127.0.0.1".to_owned(),
            port: 9000
        }]
    );
    assert_eq!(
        settings.store.location,
        Location::File("oncegate.db".into())
    );
    assert_eq!(
        settings.admin.token_file.clone().map(|file| file.path),
        Some("oncegate.token".into())
    );
    assert_eq!(
        settings.proxy.listen,
        ListenAddress::Tcp("127.0.0.1:8080".to_owned())
    );
    let policy = &settings.routes.defaults.policy;
    assert_eq!(
        (policy.mode, policy.scope.anonymous),
        (Mode::Enforce, Anonymous::Share)
    );
    assert_eq!(policy.methods, [Method::POST, Method::PATCH]);
    assert_eq!(warnings(&loaded), [""; 0]);
}

#[test]
fn anonymous_callers_are_rejected_outside_the_quick_start() {
    for loaded in [
        load(None, &[UPSTREAM], Flags::default()),
        load(None, &[CONTAINER], Flags::default()),
        load(Some(""), &[], upstream_flag("http://a", &[])),
    ] {
        assert_eq!(
            loaded
                .unwrap()
                .settings
                .routes
                .defaults
                .policy
                .scope
                .anonymous,
            Anonymous::Reject
        );
    }
}

#[test]
fn each_layer_overrides_those_below_it() {
    let listen = |file, variable, flag: Option<&str>| {
        let flags = Flags {
            listen: flag.map(str::to_owned),
            ..Flags::default()
        };
        let loaded = load(
            Some(file),
            &[CONTAINER, ("ONCEGATE_LISTEN", variable)],
            flags,
        )
        .unwrap();
        let ListenAddress::Tcp(address) = &loaded.settings.proxy.listen else {
            panic!("a TCP address")
        };
        format!("{address} {}", warnings(&loaded).concat())
    };
    let file = "server.listen = 'file:1'";
    assert_eq!(
        listen(file, "variable:1", Some("flag:1")),
        "flag:1 `server.listen` is overridden by --listen"
    );
    assert_eq!(
        listen(file, "variable:1", None),
        "variable:1 `server.listen` is overridden by ONCEGATE_LISTEN"
    );
    assert_eq!(listen("", "not used", Some("flag:1")), "flag:1 ");
    assert_eq!(listen(file, "", None), "file:1 ");
    assert_eq!(listen("", "", None), "0.0.0.0:8080 ");
    assert_eq!(
        listen(
            "server.listen = '${ONCEGATE_LISTEN:-file:1}'",
            "variable:1",
            None
        ),
        "variable:1 "
    );
}

#[test]
fn every_variable_sets_its_key_and_is_never_quoted() {
    for (name, key) in VARIABLES {
        let text = format!("{key} = '${{UNSET}}'");
        let output = match load(
            Some(&text),
            &[CONTAINER, (name, "S3 CRET")],
            Flags::default(),
        ) {
            Ok(loaded) => crate::config::render(&loaded.warnings, false),
            Err(diagnostics) => diagnostics.render(false),
        };
        assert!(
            output.contains(&format!("`{key}` is overridden by {name}")),
            "{output}"
        );
        for unexpected in ["S3", "unknown", "not set"] {
            assert!(
                !output.replace("do not set", "").contains(unexpected),
                "{output}"
            );
        }
    }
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
    let loaded = load(Some(text), &variables, Flags::default()).unwrap();
    assert_eq!(warnings(&loaded).len(), 3);
    assert!(!crate::config::render(&loaded.warnings, false).contains("S3"));
    // References in variables are not expanded.
    assert_eq!(
        loaded
            .settings
            .store
            .location
            .credentials()
            .password
            .as_deref(),
        Some("a@${file:b}/$${c}")
    );
    assert_eq!(loaded.settings.admin.token.as_deref(), Some("${d}"));
}

#[test]
fn token_file_variable_overrides_the_token_in_the_file() {
    let variables = [UPSTREAM, ("ONCEGATE_ADMIN_TOKEN_FILE", "t")];
    let loaded = load(Some("admin.token = 'old'"), &variables, Flags::default()).unwrap();
    assert_eq!(loaded.settings.admin.token, None);
    assert_eq!(
        warnings(&loaded),
        ["`admin.token` is overridden by ONCEGATE_ADMIN_TOKEN_FILE"]
    );
}

#[test]
fn container_defaults_complete_a_file_of_routes() {
    let loaded = load(Some(ROUTE), &[CONTAINER], Flags::default()).unwrap();
    assert_eq!(
        loaded.settings.store.location,
        Location::File("/var/lib/oncegate/oncegate.db".into())
    );
    assert_eq!(
        loaded.settings.admin.token_file.map(|file| file.path),
        Some("/var/lib/oncegate/oncegate.token".into())
    );
    assert!(!loaded.has_store_url);
    let loaded = load(
        Some("store.url = 'file:a.db'"),
        &[CONTAINER],
        Flags::default(),
    )
    .unwrap();
    assert_eq!(
        (loaded.settings.store.location, loaded.has_store_url),
        (Location::File("/etc/a.db".into()), true)
    );
    assert!(
        load(
            Some(ROUTE),
            &[UPSTREAM, ("ONCEGATE_DEFAULTS", "docker")],
            Flags::default()
        )
        .is_err()
    );
}

#[test]
fn store_and_token_of_a_system_file_are_in_the_state_directory() {
    for (file, dir) in [
        ("/etc/oncegate/oncegate.toml", "/var/lib/oncegate"),
        ("/etc//oncegate/./other.toml", "/var/lib/oncegate"),
        ("/etc/oncegate-2/oncegate.toml", "/etc/oncegate-2"),
        ("oncegate.toml", ""),
    ] {
        let source = ConfigSource {
            file: Some(file.into()),
            ..ConfigSource::default()
        };
        let loaded = source.load_text("upstream.url = 'http://a'").unwrap();
        assert_eq!(
            loaded.settings.store.location,
            Location::File(Path::new(dir).join("oncegate.db"))
        );
        assert_eq!(
            loaded.settings.admin.token_file.map(|file| file.path),
            Some(Path::new(dir).join("oncegate.token"))
        );
        assert!(!loaded.has_store_url);
        let loaded = source
            .load_text("upstream.url = 'http://a'\nadmin.token_file = ''")
            .unwrap();
        assert_eq!(loaded.settings.admin.token_file, None);
    }
}

#[test]
fn relative_paths_outside_the_file_start_at_the_working_directory() {
    let variables = [
        ("ONCEGATE_STORE", "file:a.db"),
        ("ONCEGATE_ADMIN_TOKEN_FILE", "token"),
    ];
    let settings = load(Some(""), &variables, upstream_flag("unix:/a, unix:b", &[]))
        .unwrap()
        .settings;
    let dir = std::env::current_dir().unwrap();
    assert_eq!(settings.store.location, Location::File(dir.join("a.db")));
    assert_eq!(
        settings.admin.token_file.map(|file| file.path),
        Some(dir.join("token"))
    );
    assert_eq!(
        settings.upstream.targets,
        [Target::Unix("/a".into()), Target::Unix(dir.join("b"))]
    );
}

#[test]
fn unknown_variables_get_a_warning() {
    let variables = [
        UPSTREAM,
        ("ONCEGATE_STORES", "redis://a"),
        ("ONCEGATE_STORE_URL", ""),
        ("ONCEGATE_STORE_NAME", "used-by-the-file"),
        ("ONCEGATE_STORE_PORT", "tcp://10.0.0.2:6379"),
        ("ONCEGATE_UPSTREAM_SERVICE_HOST", "10.0.0.3"),
        ("ONCEGATE_PORT", "8080"),
        ("ONCEGATE_EMPTY", ""),
        ("ONCEGATE_NAME", "used-by-the-file"),
        ("ONCEGATE_SERVICE_HOST", "10.0.0.1"),
        ("ONCEGATE_REDIS_SERVICE_PORT", "6379"),
        ("ONCEGATE_REDIS_SERVICE_PORT_REDIS", "6379"),
        ("ONCEGATE_REDIS_PORT", "tcp://10.0.0.2:6379"),
        ("ONCEGATE_REDIS_PORT_6379_TCP", "tcp://10.0.0.2:6379"),
        ("ONCEGATE_REDIS_PORT_6379_TCP_ADDR", "10.0.0.2"),
    ];
    let loaded = load(
        Some("store.namespace = '${ONCEGATE_NAME}${ONCEGATE_STORE_NAME:-a}'"),
        &variables,
        Flags::default(),
    )
    .unwrap();
    assert_eq!(
        warnings(&loaded),
        [
            "unknown variable ONCEGATE_PORT is ignored",
            "unknown variable ONCEGATE_STORES is ignored"
        ]
    );
    let errors = load(
        Some(""),
        &[("ONCEGATE_UPSTRAEM", "http://a")],
        Flags::default(),
    )
    .unwrap_err()
    .to_string();
    assert!(
        errors.ends_with("ONCEGATE_UPSTRAEM is ignored (did you mean ONCEGATE_UPSTREAM?)"),
        "{errors}"
    );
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
        let errors = load(Some(text), &[UPSTREAM, (name, "S3")], Flags::default())
            .unwrap_err()
            .render(false);
        assert!(
            errors.starts_with(&format!("error: unknown variable {name}\n")),
            "{errors}"
        );
        assert!(errors.contains(hint) && !errors.contains("S3"), "{errors}");
    }
}

#[test]
fn list_flags_are_comma_separated() {
    let load = |networks: &str| {
        let trusted_proxies = Some(networks.to_owned());
        load(
            None,
            &[],
            Flags {
                trusted_proxies,
                ..upstream_flag("http://a,http://b", &[])
            },
        )
    };
    let LoadedConfig { settings, .. } = load("10.0.0.0/8, ::1").unwrap();
    assert_eq!(settings.upstream.targets.len(), 2);
    assert_eq!(
        settings.proxy.trusted_proxies,
        ["10.0.0.0/8", "::1/128"].map(|text| text.parse().unwrap())
    );
    let error = load("10.0.0.0/8,balancer").unwrap_err().to_string();
    assert!(
        error.starts_with("command line:2:19: `balancer` is not a network"),
        "{error}"
    );
}

#[test]
fn require_flag_adds_route() {
    let flags = upstream_flag("http://a", &["POST /payments/{id}", "PUT  /b", "PUT /b"]);
    let LoadedConfig { settings, .. } = load(None, &[], flags).unwrap();
    let [payments, put] = settings.routes.routes.as_slice() else {
        panic!("two routes")
    };
    assert_eq!(payments.name.to_string(), "POST /payments/{id}");
    assert_eq!(payments.policy.methods, [Method::POST]);
    assert!(payments.policy.key.required);
    assert_eq!(payments.policy.scope.anonymous, Anonymous::Share);
    assert_eq!(
        (put.matcher.path.as_str(), put.policy.methods.as_slice()),
        ("/b", [Method::PUT].as_slice())
    );
    assert!(!settings.routes.defaults.policy.key.required);
    assert!(
        settings
            .routes
            .candidates(&Method::POST, "x", "/payments/1")[0]
            .policy
            .key
            .required
    );
}

#[test]
fn require_flag_inherits_the_defaults_of_a_file_but_refuses_its_routes() {
    let flags = || upstream_flag("http://a", &["POST /pay/1"]);
    let loaded = load(Some("defaults.retention = '7d'"), &[], flags()).unwrap();
    let policy = &loaded
        .settings
        .routes
        .candidates(&Method::POST, "x", "/pay/1")[0]
        .policy;
    assert_eq!(
        (policy.key.required, policy.retention),
        (true, Duration::from_secs(7 * 86_400))
    );
    let errors = load(Some(ROUTE), &[], flags()).unwrap_err().to_string();
    assert!(
        errors.contains("--require cannot be used with a file that has routes"),
        "{errors}"
    );
}

#[test]
fn diagnostics_name_the_layer_of_each_invalid_value() {
    let flags = Flags {
        listen: Some("8080".to_owned()),
        store: Some("redis://:hunter2@".to_owned()),
        ..upstream_flag("ftp://a", &["/a", "post /b"])
    };
    let diagnostics = load(
        Some("log.path = 1"),
        &[("ONCEGATE_ADMIN_TOKEN", "two words")],
        flags,
    )
    .unwrap_err();
    let expected = "\
error: expected true or false, found integer
 --> /etc/a.toml:1:12
  |
1 | log.path = 1
  |            ^

error: invalid value from `ONCEGATE_ADMIN_TOKEN`: the token contains characters that are not allowed in a Bearer token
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
  = help: did you mean `127.0.0.1:8080`?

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
    let load = |store, replicas| {
        load(
            None,
            &[
                UPSTREAM,
                ("ONCEGATE_STORE", store),
                ("ONCEGATE_WAIT_REPLICAS", replicas),
            ],
            Flags::default(),
        )
    };
    assert_eq!(
        load("redis+cluster://localhost", "1")
            .unwrap()
            .settings
            .store
            .wait_replicas,
        1
    );
    for (store, replicas) in [
        ("redis+cluster://localhost", ""),
        ("redis+cluster://localhost", "two"),
        ("redis+sentinel://localhost/a", "101"),
        ("rediz://a", "1"),
    ] {
        let errors = load(store, replicas).unwrap_err();
        assert_eq!(errors.0.len(), 1, "{errors}");
    }
}
