//! The steps of the guide on HTML forms, and the advice in its last table. The `apps` tier has the
//! same file in front of real applications.

use serde_json::json;

use crate::support::{
    client::Req,
    forms_guide,
    proxy::Proxy,
    repo::{code_blocks, read_repo_file},
    report,
    upstream::{Script, Upstream},
};

const CHECKOUT: &str = "/checkout/preview/";

fn form(session: &str, fields: &str) -> Req {
    Req::new("POST", CHECKOUT)
        .header("Cookie", &format!("sessionid={session}"))
        .header("Content-Type", "application/x-www-form-urlencoded")
        .body(fields)
}

fn shop() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target != CHECKOUT {
            return exchange.respond(200, &[], b"");
        }

        let cookie = format!("order={}", exchange.execute());
        exchange.respond(302, &[("Location", "/done"), ("Set-Cookie", &cookie)], b"");
    }))
}

/// Enforces the guide's route with further settings, each of which the guide must print.
fn enforce_with(shop: &Upstream, settings: &[&str]) -> Proxy {
    let guide = read_repo_file(forms_guide::PAGE);
    for setting in settings {
        assert!(guide.contains(&format!("`{setting}`")), "{setting}");
    }

    let route = forms_guide::route() + &settings.join("\n");
    Proxy::builder(shop).route(&route).start()
}

#[test]
fn example_file_is_the_printed_one() {
    let example = read_repo_file("config/forms.toml");
    let (_comment, file) = example.split_once("\n\n").unwrap();
    assert_eq!(file, forms_guide::file());
}

#[test]
fn shadow_mode_shows_a_missing_cookie_and_an_equal_token() {
    let shop = shop();
    let proxy = Proxy::with_printed_file(&shop.url(), &forms_guide::file());

    for request in [
        form("alice", "token=a"),
        form("bob", "token=b"),
        form("guest", "token=c").without("Cookie"),
        form("alice", "token=equal"),
        form("bob", "token=equal"),
    ] {
        proxy.send(&request).assert_unmarked(302);
    }

    proxy.wait_until("both mistakes are counted", || {
        let shadow = &report::route(&proxy, "checkout")["shadow"];
        shadow["would_execute"] == 3
            && shadow["would_reject"] == json!({"caller-changed": 1, "caller-unknown": 1})
    });
    assert_eq!(shop.executions(CHECKOUT), 5);
}

#[test]
fn reload_enforces_and_only_the_same_session_gets_the_replay_with_its_cookie() {
    let shop = shop();
    let proxy = Proxy::with_printed_file(&shop.url(), &forms_guide::file());

    let reload = proxy.reload_command(&forms_guide::enforcing_file(), &[]);
    assert_eq!(
        reload.stdout,
        "reloaded oncegate.toml\n  route checkout: shadow -> enforce\n  defaults.mode changed\n"
    );

    proxy.send(&form("alice", "token=a")).assert_executed(302);
    let replay = proxy.send(&form("alice", "token=a"));
    replay.assert_replayed(302);
    assert_eq!(replay.header("set-cookie"), Some("order=1"));

    let refusal = proxy.send(&form("bob", "token=a"));
    assert_eq!(refusal.problem_type(), "caller-changed");
    assert_eq!(shop.executions(CHECKOUT), 1);
}

#[test]
fn without_uniqueness_each_cookie_executes_the_same_form() {
    let shop = shop();
    let route = forms_guide::route().replace("key.uniqueness = \"global\"\n", "");
    let proxy = Proxy::builder(&shop).route(&route).start();

    for session in ["alice", "bob"] {
        proxy.send(&form(session, "item=1")).assert_executed(302);
        proxy.send(&form(session, "item=1")).assert_replayed(302);
    }
    assert_eq!(shop.executions(CHECKOUT), 2);
}

#[test]
fn authorize_stops_the_replay_after_a_logout() {
    let shop = shop();
    let proxy = enforce_with(&shop, &[r#"replay.authorize = "GET /accounts/profile/""#]);
    let order = form("alice", "token=a");
    proxy.send(&order).assert_executed(302);
    proxy.send(&order).assert_replayed(302);

    shop.set_script(Script::on_request(|exchange| {
        exchange.respond(302, &[("Location", "/login")], b"");
    }));
    assert_eq!(proxy.send(&order).problem_type(), "caller-unknown");
    assert_eq!(shop.executions(CHECKOUT), 1);
}

#[test]
fn ignored_fields_may_change_but_multipart_is_refused() {
    let shop = shop();
    let settings = [
        r#"fingerprint.body = "form""#,
        r#"fingerprint.ignore = ["x", "y"]"#,
    ];
    let proxy = enforce_with(&shop, &settings);

    proxy.send(&form("alice", "t=a&x=1")).assert_executed(302);
    proxy.send(&form("alice", "t=a&x=2")).assert_replayed(302);

    let body = "--b\r\nContent-Disposition: form-data; name=\"t\"\r\n\r\na\r\n--b--\r\n";
    let multipart = form("alice", body)
        .without("Content-Type")
        .header("Content-Type", "multipart/form-data; boundary=b");
    assert_eq!(proxy.send(&multipart).problem_type(), "key-invalid");
    assert_eq!(shop.executions(CHECKOUT), 1);
}

#[test]
fn when_protects_only_the_last_step() {
    let shop = shop();
    let proxy = enforce_with(&shop, &[r#"when = ["form:action=place_order"]"#]);

    let preview = form("alice", "action=preview");
    proxy.send(&preview).assert_unmarked(302);
    proxy.send(&preview).assert_unmarked(302);

    let order = form("alice", "action=place_order");
    proxy.send(&order).assert_executed(302);
    proxy.send(&order).assert_replayed(302);
    assert_eq!(shop.executions(CHECKOUT), 3);
}

#[test]
fn confirmation_with_307_is_replayed_only_if_it_is_stored() {
    for (settings, orders) in [(&[][..], 2), (&["outcome.store = [307]"], 1)] {
        let shop = Upstream::start(Script::on_request(|exchange| {
            exchange.execute();
            exchange.respond(307, &[("Location", "/done")], b"");
        }));
        let proxy = enforce_with(&shop, settings);

        for _ in 0..2 {
            assert_eq!(proxy.send(&form("alice", "token=a")).status, 307);
        }

        assert_eq!(shop.executions(CHECKOUT), orders);
    }
}

#[test]
fn hidden_field_is_one_order_although_the_shop_rewrites_its_cookie() {
    let shop = shop();
    let files = code_blocks("docs/guides/key-sources.md", "toml");
    let file = files.iter().find(|file| file.contains("submission_id"));
    let file = file.unwrap().replace("/checkout", CHECKOUT);
    let proxy = Proxy::with_printed_file(&shop.url(), &file.replace(":session", ":sessionid"));

    let click = form("first", "submission_id=a");
    proxy.send(&click).assert_executed(302);
    let replay = proxy.send(&click);
    replay.assert_replayed(302);
    assert_eq!(replay.header("set-cookie"), Some("order=1"));

    let late_click = proxy.send(&form("rewritten", "submission_id=a"));
    assert_eq!(late_click.problem_type(), "caller-changed");
    assert_eq!(shop.executions(CHECKOUT), 1);
}
