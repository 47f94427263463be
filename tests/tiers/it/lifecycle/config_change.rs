//! A change to a setting that determines record IDs is refused at startup and by SIGHUP, unless it
//! is accepted.

use crate::support::{
    backend::Backend,
    client::Req,
    encryption::{HASH_KEY, KEY, OTHER, with_keys},
    proxy::{Proxy, ProxyBuilder, run_cli},
    upstream::{Script, Upstream},
};

const ACCEPT_FLAG: &str = "--accept-config-change";
const ROLLBACK: &str = "returning to the previous settings";
const FORWARD_AUTH: &str =
    "scope = [\"forward-auth\"]\nforward_auth = { request = \"GET /me\", identity = \"json:/id\" }";
const PARTNER: &str = "scope = [\"header:X-Partner\"]";
const SHADOW: &str = "mode = \"shadow\"";

fn order(key: &str) -> Req {
    Req::post("/orders")
        .auth("a")
        .header("X-Partner", "p")
        .key(key)
        .body("{ \"id\": 7 }")
}

/// Adds the route `orders` with the settings in `lines`.
fn orders(builder: &ProxyBuilder, lines: &[&str]) -> ProxyBuilder {
    builder.clone().route(&format!(
        "name = \"orders\"\npath = \"/orders\"\n{}",
        lines.join("\n")
    ))
}

/// Asserts that the start fails with a message that contains `change`, the consequence and the
/// flag.
#[track_caller]
fn expect_refused(builder: &ProxyBuilder, change: &str) -> String {
    let (code, log) = builder.start_expecting_exit();
    assert_eq!(code, 78, "{log}");
    assert!(
        [change, "can execute again", ACCEPT_FLAG]
            .iter()
            .all(|text| log.contains(text)),
        "{change}: {log}"
    );
    log
}

#[test]
fn each_setting_is_refused_by_a_reload_and_at_startup() {
    let hash = "key = { sources = [\"request-hash\"], window = \"10m\" }";
    let (other_field, other_path) = (
        FORWARD_AUTH.replace("/id", "/name"),
        FORWARD_AUTH.replace("/me", "/you"),
    );

    let cases: [(&[&str], &[&str], &str); 13] = [
        (&[], &[PARTNER], "scope"),
        (&[PARTNER], &[], "scope"),
        (&[], &["key.header = \"X-Request-Key\""], "key.sources"),
        (&[], &["key.uniqueness = \"global\""], "key.uniqueness"),
        (&[], &["key.per_path = true"], "key.per_path"),
        (&[], &["outcome = 'webhook'"], "key.per_path"),
        (
            &[hash],
            &[hash, "fingerprint.body = \"json\""],
            "fingerprint.body",
        ),
        (
            &[hash],
            &[hash, "fingerprint = { body = 'json', ignore = ['/*/a'] }"],
            "* in fingerprint.ignore",
        ),
        (&[FORWARD_AUTH], &[&other_field], "forward_auth.identity"),
        (&[FORWARD_AUTH], &[&other_path], "forward_auth.request"),
        (&[PARTNER], &[PARTNER, "methods = [\"PATCH\"]"], "methods"),
        (&[PARTNER], &[PARTNER, "ignore_case = true"], "ignore_case"),
        (&[PARTNER], &[PARTNER, "host = \"api.test\""], "host"),
    ];
    let upstream = Upstream::payments();

    for (before, after, setting) in cases {
        let builder = Backend::Embedded.proxy(&upstream);
        let (change, after) = (
            format!("route `orders`: `{setting}`"),
            orders(&builder, after),
        );
        let error = orders(&builder, before).start().reload(&after).unwrap_err();

        assert!(
            error.contains(&change) && error.contains(ACCEPT_FLAG),
            "{error}"
        );
        expect_refused(&after, &change);
    }
}

#[test]
fn each_of_many_changes_has_its_own_line() {
    const ROUTES: usize = 30;
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    let with_routes = |line: &str| {
        (0..ROUTES).fold(builder.clone(), |builder, number| {
            builder.route(&format!("name = 'r{number}'\npath = '/r{number}'\n{line}"))
        })
    };
    let (before, after) = (with_routes(""), with_routes(PARTNER));
    let expect_list = |text: &str| {
        let changes = text.lines().filter(|line| line.contains("`scope` changes"));
        assert_eq!(changes.count(), ROUTES, "{text}");
        assert!(text.contains("can execute again"), "{text}");
    };
    let expect_events = |log: &str| {
        expect_list(log);
        assert!(log.contains("30 changes, logged above"), "{log}");
        for line in log.lines() {
            serde_json::from_str::<serde_json::Value>(line).unwrap();
            assert!(!line.contains("\\n"), "{line}");
        }
    };

    let proxy = before.start();
    let refused = proxy.reload_command(&after.toml(), &[]);
    assert_eq!(refused.code, 78);
    expect_list(&refused.stderr);
    proxy.wait_log_text("reload --accept-config-change");
    expect_events(&proxy.log_text());
    drop(proxy);

    expect_events(&expect_refused(&after, "route `r29`"));
    expect_list(&run_cli(&["doctor", "--config", after.file().to_str().unwrap()]).stdout);

    let proxy = before.start();
    let accepted = proxy.reload_command(&after.toml(), &[ACCEPT_FLAG]);
    assert_eq!(accepted.code, 0);
    expect_list(&accepted.stderr);
    proxy.wait_event("reloaded");
    expect_events(&proxy.log_text());
}

#[test]
fn refused_reload_applies_nothing() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let proxy = builder.start();

    proxy.send(&order("k")).assert_executed(201);
    let error = proxy
        .reload(&builder.defaults(PARTNER).defaults("mismatch_status = 409"))
        .unwrap_err();
    assert!(error.contains("[defaults]: `scope`"), "{error}");

    proxy.send(&order("k")).assert_replayed(201);
    proxy
        .send(&order("k").body("other"))
        .assert_problem(422, "key-reused", "mismatch");
}

#[test]
fn flag_accepts_one_reload_and_a_restart_needs_none() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    let proxy = builder.start();
    proxy.send(&Req::pay("old")).assert_executed(201);
    let webhook = orders(&builder, &["outcome = 'webhook'"]);

    let refused = proxy.reload_command(&webhook.toml(), &[]);
    assert_eq!(refused.code, 78);
    assert!(refused.stderr.contains("reload --accept-config-change"));

    let accepted = proxy.reload_command(&webhook.toml(), &[ACCEPT_FLAG]);
    assert_eq!(accepted.code, 0, "{accepted:?}");
    assert!(accepted.stderr.contains("route `orders`: `key.per_path`"));
    proxy.wait_event("reloaded");
    proxy.send(&order("new")).assert_executed(201);

    let next = orders(&builder, &[PARTNER]);
    proxy.reload(&next).unwrap_err();
    assert_eq!(proxy.reload_command(&next.toml(), &[]).code, 78);
    drop(proxy);

    let proxy = webhook.start();
    assert_eq!(proxy.log_count("record IDs"), 0);
    proxy.send(&Req::pay("old")).assert_replayed(201);
    proxy.send(&order("new")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn flag_of_a_reload_never_accepts_store_settings() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    builder.start().send(&order("k")).assert_executed(201);

    for line in [&format!("hash_key = {OTHER:?}"), "namespace = 'two'"] {
        let changed = builder.clone().set("store", line).defaults(PARTNER);
        // The instance in shadow mode already runs with the setting, so only the store differs.
        for running in [builder.clone(), changed.clone().defaults(SHADOW)] {
            let output = running
                .start()
                .reload_command(&changed.toml(), &[ACCEPT_FLAG]);
            assert_eq!(output.code, 78, "{output:?}");
            assert!(output.stderr.contains("restart with"), "{output:?}");
        }
    }

    let proxy = builder.start();
    assert_eq!(proxy.log_count("record IDs"), 0);
    proxy.send(&order("k")).assert_replayed(201);
}

#[test]
fn flag_of_a_reload_is_refused_while_nothing_enforces() {
    let builder = Backend::Embedded.proxy(&Upstream::payments());
    let proxy = builder.start();
    let changed = builder.defaults(PARTNER);
    let in_shadow = changed.clone().defaults(SHADOW).toml();

    let refused = proxy.reload_command(&in_shadow, &[ACCEPT_FLAG]);
    assert_eq!(refused.code, 78, "{refused:?}");
    assert!(refused.stderr.contains("no route enforces"), "{refused:?}");

    assert_eq!(proxy.reload_command(&in_shadow, &[]).code, 0);
    assert_eq!(
        proxy.reload_command(&changed.toml(), &[ACCEPT_FLAG]).code,
        0
    );
}

#[test]
fn reload_warns_when_requests_lose_their_protection() {
    const WARNING: &str = "lose their protection";
    let builder = Proxy::builder(&Upstream::payments());
    let proxy = builder.start();

    let to_other_route = Some("if they now go to route `orders`, which is in shadow mode");
    let in_shadow = Some("route `orders` lose their protection, because it is now in shadow mode");
    for (config, cause) in [
        (orders(&builder, &[SHADOW]), to_other_route),
        (orders(&builder, &[SHADOW]), None),
        (orders(&builder, &[]), None),
        (orders(&builder, &[SHADOW]), in_shadow),
        (orders(&builder, &["methods = ['PUT']"]), None),
        (builder.clone(), Some("PUT requests of route `orders`")),
        (builder.defaults("mode = 'off'"), Some("in off mode")),
    ] {
        let output = proxy.reload_command(&config.toml(), &[]);

        assert_eq!(output.code, 0, "{output:?}");
        assert_eq!(
            output.stderr.contains(WARNING),
            cause.is_some(),
            "{output:?}"
        );
        if let Some(cause) = cause {
            assert!(output.stderr.contains(cause), "{output:?}");
            proxy.wait_log_text(cause);
        }
    }
}

#[test]
fn only_routes_that_change_an_id_count_as_a_change() {
    let upstream = Upstream::payments();
    let base = Backend::Embedded.proxy(&upstream);
    let partners = format!("name = \"partners\"\npath = \"/partners/{{*rest}}\"\n{PARTNER}");
    let builder = base.clone().route(&partners);

    orders(&builder, &[])
        .start()
        .send(&order("k"))
        .assert_executed(201);

    let renamed = builder
        .clone()
        .route("name = \"sales\"\npath = \"/orders\"\nkey = { required = true }");
    let reordered = builder
        .clone()
        .defaults("scope = [\"header:X-API-Key\", \"header:Authorization\"]");
    for unchanged in [
        renamed,
        reordered
            .defaults("retention = \"3d\"")
            .defaults("unknown = \"retry\""),
    ] {
        let proxy = unchanged.start();
        proxy.send(&order("k")).assert_replayed(201);
        assert_eq!(proxy.log_count("record IDs"), 0);
    }

    expect_refused(&base, "route `partners`: `scope`");
    expect_refused(
        &base.route(&partners.replace("\"partners\"", "\"other\"")),
        "route `other`: `scope`",
    );
    // It has the settings of `[defaults]`, but takes requests from a route that does not.
    expect_refused(
        &builder.route("name = \"nested\"\npath = \"/partners/orders\""),
        "`overlapping routes`",
    );
}

#[test]
fn only_the_immediately_previous_settings_start_without_the_flag() {
    let upstream = Upstream::payments();
    let first = Backend::Embedded.proxy(&upstream);
    let (second, third) = (orders(&first, &[PARTNER]), orders(&first, &["scope = []"]));
    first.start().send(&order("k")).assert_executed(201);
    let accepted = second.clone().flag(ACCEPT_FLAG).start();
    accepted.wait_log_text("accepted by --accept-config-change");
    // The documented cost of the change.
    accepted.send(&order("k")).assert_executed(201);
    drop(accepted);

    // Every switch is logged, and a restart with the same settings is not.
    for (builder, warnings) in [(&second, 0), (&first, 1), (&first, 0), (&second, 1)] {
        let proxy = builder.start();
        assert_eq!(proxy.log_count(ROLLBACK), warnings);
        proxy.send(&order("k")).assert_replayed(201);
    }
    drop(third.flag(ACCEPT_FLAG).start());
    expect_refused(&first, "route `orders`: `scope`");
    second.start().wait_log_text(ROLLBACK);
    assert_eq!(upstream.executions("k"), 2);
}

#[test]
fn route_keeps_its_settings_while_it_is_in_shadow_mode() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    let proxy = builder.start();
    let (shadow, enforce) = (
        orders(&builder, &[PARTNER, SHADOW]),
        orders(&builder, &[PARTNER]),
    );
    for step in [&shadow, &enforce] {
        proxy.reload(step).unwrap();
    }
    proxy.send(&order("k")).assert_executed(201);

    proxy
        .reload(&orders(&builder, &["scope = []", SHADOW]))
        .unwrap();
    let changed = orders(&builder, &["scope = []"]);
    assert!(
        proxy
            .reload(&changed)
            .unwrap_err()
            .contains("route `orders`: `scope`")
    );
    drop(proxy);
    expect_refused(&changed, "route `orders`: `scope`");
    enforce.start().send(&order("k")).assert_replayed(201);
}

#[test]
fn route_with_the_default_settings_keeps_them_in_shadow_mode() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    let (proxy, changed) = (orders(&builder, &[]).start(), orders(&builder, &[PARTNER]));

    proxy.send(&order("k")).assert_executed(201);
    proxy.reload(&orders(&builder, &[PARTNER, SHADOW])).unwrap();
    assert!(
        proxy
            .reload(&changed)
            .unwrap_err()
            .contains("route `orders`: `scope`")
    );

    drop(proxy);
    drop(orders(&builder, &["mode = 'off'"]).start());
    expect_refused(&changed, "route `orders`: `scope`");

    orders(&builder, &[])
        .start()
        .send(&order("k"))
        .assert_replayed(201);
}

#[test]
fn route_cannot_return_to_the_default_settings_through_shadow_mode() {
    let upstream = Upstream::payments();

    // The route's settings are either the only ones in the store, or replace previous ones that a
    // restart accepts.
    for has_previous in [false, true] {
        let builder = Backend::Embedded.proxy(&upstream);
        let (per_path, key) = (
            orders(&builder, &["key.per_path = true"]),
            has_previous.to_string(),
        );
        if has_previous {
            drop(builder.start());
        }
        let proxy = per_path.clone().flag(ACCEPT_FLAG).start();

        proxy.send(&order(&key)).assert_executed(201);
        proxy.reload(&orders(&builder, &[SHADOW])).unwrap();
        for changed in [orders(&builder, &[]), builder.clone()] {
            assert!(
                proxy
                    .reload(&changed)
                    .unwrap_err()
                    .contains("route `orders`: `key.per_path`")
            );
        }

        proxy.reload(&per_path).unwrap();
        proxy.send(&order(&key)).assert_replayed(201);
        assert_eq!(upstream.executions(&key), 1);
    }
}

#[test]
fn route_cannot_give_up_its_requests_while_it_enters_shadow_mode() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    let proxy = orders(&builder, &["key.per_path = true"]).start();

    proxy.send(&order("k")).assert_executed(201);

    // `/orders` would fall to `[defaults]`, which enforces with other IDs.
    let moved = builder.clone().route(&format!(
        "name = 'orders'\npath = '/v2/orders'\nkey.per_path = true\n{SHADOW}"
    ));
    assert!(
        proxy
            .reload(&moved)
            .unwrap_err()
            .contains("route `orders`: `path`")
    );
    proxy.send(&order("k")).assert_replayed(201);

    drop(proxy);
    expect_refused(&moved, "route `orders`: `path`");

    drop(moved.clone().flag(ACCEPT_FLAG).start());
    drop(moved.start());
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn reload_refuses_store_settings_with_which_a_restart_would_fail() {
    let upstream = Upstream::payments();

    let changes = [
        (format!("hash_key = {OTHER:?}"), "`hash_key`"),
        ("namespace = 'two'".into(), "`namespace`"),
    ];
    for mode in ["mode = 'enforce'", SHADOW] {
        let builder = Backend::Embedded.proxy(&upstream);
        let proxy = builder.clone().defaults(mode).start();
        for (line, change) in &changes {
            assert!(
                proxy
                    .reload(&builder.clone().set("store", line))
                    .unwrap_err()
                    .contains(change)
            );
        }
    }
}

#[test]
fn ignore_case_is_a_change_if_the_path_is_in_the_id() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded
        .proxy(&upstream)
        .defaults("key.per_path = true");
    drop(orders(&builder, &[]).start());
    expect_refused(
        &orders(&builder, &["ignore_case = true"]),
        "route `orders`: `ignore_case`",
    );
}

#[test]
fn shadow_only_instance_is_checked_when_it_starts_to_enforce() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded.proxy(&upstream);
    let changed = builder.clone().defaults(PARTNER);

    // Not even the flag makes it write its settings.
    let shadow = changed.clone().defaults(SHADOW).flag(ACCEPT_FLAG);
    drop(shadow.start());
    builder.start().send(&order("k")).assert_executed(201);

    let proxy = shadow.start();
    assert!(
        proxy
            .reload(&changed)
            .unwrap_err()
            .contains("[defaults]: `scope`")
    );

    proxy.reload(&builder).unwrap();
    proxy.send(&order("k")).assert_replayed(201);
}

#[test]
fn hash_key_and_namespace_are_checked_and_the_key_is_not_stored() {
    let upstream = Upstream::payments();
    let plain = Backend::Embedded.proxy(&upstream);
    let builder = with_keys(plain.clone(), &format!("{KEY:?}"));

    builder.start().send(&order("k")).assert_executed(201);
    let log = expect_refused(
        &builder
            .clone()
            .set("store", &format!("hash_key = {OTHER:?}")),
        "[store]: `hash_key`",
    );
    let file = String::from_utf8_lossy(&std::fs::read(builder.dir().join("records.db")).unwrap())
        .into_owned();
    assert!(file.contains("hash_key") && !log.contains(&OTHER[..40]));

    // The second text is the decoded key.
    for secret in [&HASH_KEY[..40], "@ABCDEFGHIJKLMNO"] {
        assert!(!log.contains(secret) && !file.contains(secret));
    }
    expect_refused(&plain, "[store]: `hash_key`");
    expect_refused(
        &builder.clone().set("store", "namespace = \"two\""),
        "[store]: `namespace`",
    );

    let (code, log) = builder
        .clone()
        .set("store", "hash_key = \"\"")
        .start_expecting_exit();
    assert!(
        code == 78 && log.contains("`store.encryption_key` requires `store.hash_key`"),
        "{log}"
    );
    builder.start().send(&order("k")).assert_replayed(201);
}

#[test]
fn dropping_the_hash_key_is_never_a_rollback() {
    let upstream = Upstream::payments();
    let builder = Backend::Embedded
        .proxy(&upstream)
        .set("store", "hash_key = '${HASH_KEY:-}'");
    let plain = builder.set("store", "encryption_key = '${KEY:-}'");
    let encrypted = plain.clone().env("HASH_KEY", HASH_KEY).env("KEY", KEY);

    drop(plain.start());
    encrypted
        .clone()
        .flag(ACCEPT_FLAG)
        .start()
        .send(&order("k"))
        .assert_executed(201);
    for _ in 0..3 {
        expect_refused(&plain, "[store]: `hash_key`");
        encrypted.start().send(&order("k")).assert_replayed(201);
    }
    assert_eq!(upstream.executions("k"), 1);
    plain
        .flag(ACCEPT_FLAG)
        .start()
        .wait_log_text("accepted by --accept-config-change");
}

#[test]
fn equal_id_from_another_forward_auth_field_gets_no_replay() {
    let api = |me: &'static [u8]| {
        Script::on_request(move |exchange| match exchange.request.target.as_str() {
            "/me" => exchange.respond(200, &[("Content-Type", "application/json")], me),
            _ => exchange.pay(),
        })
    };

    for uniqueness in ["caller", "global"] {
        let before = format!("{FORWARD_AUTH}\nkey.uniqueness = {uniqueness:?}");
        let upstream = Upstream::start(api(br#"{"id":1}"#));
        let builder = Backend::Embedded.proxy(&upstream);

        builder
            .clone()
            .defaults(&before)
            .start()
            .send(&order("k"))
            .assert_executed(201);

        upstream.set_script(api(br#"{"id":2,"account":1}"#));
        let proxy = builder
            .defaults(&before.replace("/id", "/account"))
            .flag(ACCEPT_FLAG)
            .start();
        let response = proxy.send(&order("k").without("Authorization").auth("b"));
        assert_eq!(
            (
                response.problem_type().as_str(),
                upstream.executions_total()
            ),
            ("caller-changed", 1)
        );
    }
}
