//! The steps of the guide on HTML forms, and the advice in its last table. The `apps` tier has the
//! same file in front of real applications.

use std::fs;

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    encryption::write_key_files,
    forms_guide, keys,
    proxy::{Proxy, run_cli_in},
    repo::{code_blocks, inline_code, read_repo_file},
    report,
    upstream::{Script, Upstream},
};

const CHECKOUT: &str = "/checkout/preview/";
const ADD_PRODUCT: &str = "/index.php?main_page=product_info";
const PLACE_ORDER: &str = "/index.php?main_page=checkout_process";
const BLOCK_CHECKOUT: &str = "/wp-json/wc/store/v1/checkout";

fn form(session: &str, fields: &str) -> Req {
    form_to(CHECKOUT, session, fields)
}

fn form_to(target: &str, session: &str, fields: &str) -> Req {
    Req::new("POST", target)
        .header("Cookie", &format!("sessionid={session}"))
        .header("Content-Type", "application/x-www-form-urlencoded")
        .body(fields)
}

fn shop() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "GET" {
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
    let command = format!("<<'END'\n{}END\n", forms_guide::file());
    assert!(read_repo_file(forms_guide::PAGE).contains(&command));
}

/// Sends `forms` in shadow mode, and waits until the report has exactly `first_uses` and `repeats`.
fn expect_trial(file: &str, forms: &[Req], first_uses: u64, repeats: u64) {
    let shop = shop();
    let proxy = Proxy::with_printed_file(&shop.url(), file);
    for form in forms {
        proxy.send(form).assert_unmarked(302);
    }
    assert_eq!(shop.executions_total(), forms.len());

    proxy.wait_until("the trial is counted", || {
        let shadow = shadow_counts(&proxy);
        let count = |name| shadow[name].as_u64().unwrap();
        count("would_execute") == first_uses
            && count("would_replay") + count("would_block") == repeats
    });
}

fn shadow_counts(proxy: &Proxy) -> Value {
    report::route(proxy, "checkout")["shadow"].clone()
}

/// Returns the printed file with the guide's second kind of address.
fn with_query_condition(file: &str) -> String {
    let condition = forms_guide::QUERY_CONDITION;
    assert!(read_repo_file(forms_guide::PAGE).contains(condition));

    file.replace(
        &format!("{CHECKOUT}\""),
        &format!("/index.php\"\n{condition}"),
    )
}

/// Returns `file` with the settings in the guide's row for one of WooCommerce's checkouts.
fn for_woocommerce(file: &str, checkout: &str) -> String {
    let guide = read_repo_file(forms_guide::PAGE);
    let title = format!("| WooCommerce's {checkout} checkout |");
    let row = guide.lines().find(|line| line.contains(&title)).unwrap();

    let settings: Vec<_> = inline_code(row).collect();
    file.replace(&format!("path = \"{CHECKOUT}\""), &settings.join("\n"))
}

fn block_order(session: &str) -> Req {
    Req::post(BLOCK_CHECKOUT)
        .header("Cookie", &format!("sessionid={session}"))
        .body(r#"{"billing_address": {"city": "Oslo"}, "payment_method": "cod"}"#)
}

/// The block checkout posts this change to the same path as the order.
fn choose_payment_method(method: &str) -> Req {
    Req::post(&format!("{BLOCK_CHECKOUT}?__experimental_calc_totals=true"))
        .header("Cookie", "sessionid=alice")
        .header("X-HTTP-Method-Override", "PUT")
        .body(json!({"payment_method": method}).to_string())
}

#[test]
fn check_has_no_warning_for_any_form_of_the_file() {
    let dir = tempfile::tempdir().unwrap();
    write_key_files(dir.path());

    let file = forms_guide::enforcing_file();
    for file in [
        forms_guide::with_optional_step(&file),
        with_query_condition(&file),
        for_woocommerce(&file, "classic"),
        for_woocommerce(&file, "block"),
        file,
    ] {
        fs::write(dir.path().join("oncegate.toml"), file).unwrap();
        let check = run_cli_in(dir.path(), &["check"]);
        assert_eq!((check.code, check.stderr.as_str()), (0, ""));
    }
}

#[test]
fn trial_has_no_first_use_with_a_wrong_path_method_or_cookie() {
    let other_path = form_to("/checkout/", "carol", "");
    let other_method = Req::new("DELETE", CHECKOUT).header("Cookie", "sessionid=carol");
    let other_cookie = Req::new("POST", CHECKOUT).header("Cookie", "sid=carol");

    // Counting is asynchronous, so each trial ends with one request that the wrong file does match.
    for (right, wrong, matched) in [
        (CHECKOUT, "/checkout/", other_path),
        ("POST", "DELETE", other_method),
        ("sessionid", "sid", other_cookie),
    ] {
        let file = forms_guide::file().replace(right, wrong);
        let forms = [form("alice", "item=1"), form("bob", "item=1"), matched];
        expect_trial(&file, &forms, 1, 0);
    }
}

#[test]
fn trial_has_one_first_use_with_a_shared_or_missing_cookie() {
    let shared = [form("en", "item=1"), form("en", "item=1")];
    expect_trial(&forms_guide::file(), &shared, 1, 1);

    let guest = form("", "item=1").without("Cookie");
    expect_trial(&forms_guide::file(), &[guest, form("bob", "item=1")], 1, 0);
}

#[test]
fn trial_has_more_first_uses_if_the_route_is_too_wide() {
    let forms = [
        form_to(ADD_PRODUCT, "alice", "item=1"),
        form_to(ADD_PRODUCT, "bob", "item=1"),
        form_to(PLACE_ORDER, "alice", "token=a"),
        form_to(PLACE_ORDER, "bob", "token=b"),
    ];

    let file = forms_guide::file();
    expect_trial(&file.replace(CHECKOUT, "/index.php"), &forms, 4, 0);
    expect_trial(&with_query_condition(&file), &forms, 2, 0);
}

#[test]
fn trial_has_more_first_uses_if_the_route_matches_a_change_of_the_payment_method() {
    let requests = [
        choose_payment_method("cod"),
        block_order("alice"),
        block_order("bob"),
    ];

    let file = forms_guide::file();
    expect_trial(&file.replace(CHECKOUT, BLOCK_CHECKOUT), &requests, 3, 0);
    expect_trial(&for_woocommerce(&file, "block"), &requests, 2, 0);
}

#[test]
fn double_click_is_one_first_use_unless_a_field_or_the_query_changes() {
    let file = forms_guide::file();
    let click = |query, fields| form_to(&format!("{CHECKOUT}?{query}"), "alice", fields);

    expect_trial(&file, &[click("t=1", "t=1"), click("t=1", "t=1")], 1, 1);
    expect_trial(&file, &[click("t=1", "t=1"), click("t=1", "t=2")], 2, 0);
    expect_trial(&file, &[click("t=1", "t=1"), click("t=2", "t=1")], 2, 0);
}

#[test]
fn trial_of_the_optional_step_shows_a_token_that_is_not_in_the_body() {
    let shop = shop();
    let proxy = Proxy::with_printed_file(&shop.url(), &forms_guide::file());
    let file = forms_guide::with_optional_step(&forms_guide::file());
    keys::expect_success(proxy.reload_command(&file, &[]));

    for session in ["alice", "bob"] {
        let order = form(session, "item=1").header("X-CSRF-Token", session);
        proxy.send(&order).assert_unmarked(302);
    }
    proxy.wait_until("the second order is counted", || {
        shadow_counts(&proxy)["would_reject"] == json!({"caller-changed": 1})
    });

    keys::expect_success(proxy.reload_command(&forms_guide::enforcing_file(), &[]));
    for session in ["alice", "bob"] {
        proxy.send(&form(session, "item=1")).assert_executed(302);
    }
}

#[test]
fn reload_enforces_and_each_cookie_gets_its_own_replay() {
    let shop = shop();
    let proxy = Proxy::with_printed_file(&shop.url(), &forms_guide::file());

    let reload = proxy.reload_command(&forms_guide::enforcing_file(), &[]);
    assert_eq!(
        reload.stdout,
        "reloaded oncegate.toml\n  route checkout: shadow -> enforce\n  defaults.mode changed\n"
    );

    for (session, cookie) in [("alice", "order=1"), ("bob", "order=2")] {
        proxy.send(&form(session, "item=1")).assert_executed(302);
        let replay = proxy.send(&form(session, "item=1"));
        replay.assert_replayed(302);
        assert_eq!(replay.header("set-cookie"), Some(cookie));
    }
    assert_eq!(shop.executions(CHECKOUT), 2);
}

#[test]
fn optional_step_refuses_a_rewritten_cookie() {
    let shop = shop();
    let proxy = Proxy::with_printed_file(&shop.url(), &forms_guide::file());
    let file = forms_guide::with_optional_step(&forms_guide::enforcing_file());
    keys::expect_success(proxy.reload_command(&file, &[]));

    proxy.send(&form("first", "token=a")).assert_executed(302);
    proxy.send(&form("first", "token=a")).assert_replayed(302);

    let late_click = proxy.send(&form("rewritten", "token=a"));
    assert_eq!(late_click.problem_type(), "caller-changed");
    assert_eq!(shop.executions(CHECKOUT), 1);
}

#[test]
fn crash_blocks_only_that_customer_until_the_record_is_released() {
    let shop = Upstream::start(Script::on_request(|exchange| {
        if exchange.execute() == 1 {
            return exchange.close();
        }
        exchange.respond(302, &[("Location", "/done")], b"");
    }));
    let proxy = enforce_with(&shop, &[]);

    let order = form("alice", "item=1");
    assert_eq!(proxy.send(&order).problem_type(), "outcome-unknown");
    let refusal = proxy.send(&order);
    assert_eq!(refusal.problem_type(), "outcome-unknown");
    proxy.send(&form("bob", "item=1")).assert_executed(302);

    let refusal = refusal.json();
    let record_id = refusal["record_id"].as_str().unwrap();
    proxy.wait_log_text(record_id);

    let commands = code_blocks(forms_guide::PAGE, "sh fragment").pop().unwrap();
    let output = keys::run_shell(&proxy, &commands.replace("RECORD_ID", record_id));
    keys::expect_success(output);

    proxy.send(&order).assert_executed(302);
    assert_eq!(shop.executions(CHECKOUT), 3);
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
    let file = with_query_condition(&forms_guide::enforcing_file());
    let proxy = Proxy::with_printed_file(&shop.url(), &file);

    let product = form_to(ADD_PRODUCT, "alice", "item=1");
    proxy.send(&product).assert_unmarked(302);
    proxy.send(&product).assert_unmarked(302);

    let order = form_to(PLACE_ORDER, "alice", "token=a");
    proxy.send(&order).assert_executed(302);
    proxy.send(&order).assert_replayed(302);
    assert_eq!(shop.executions_total(), 3);
}

#[test]
fn block_checkout_replays_the_order_but_no_change_of_the_payment_method() {
    let shop = shop();
    let file = for_woocommerce(&forms_guide::enforcing_file(), "block");
    let proxy = Proxy::with_printed_file(&shop.url(), &file);

    for method in ["cheque", "cod", "cheque"] {
        let change = choose_payment_method(method);
        proxy.send(&change).assert_unmarked(302);
    }

    proxy.send(&block_order("alice")).assert_executed(302);
    proxy.send(&block_order("alice")).assert_replayed(302);
    assert_eq!(shop.executions_total(), 4);
}

#[test]
fn classic_checkout_replays_the_order_but_no_change_of_the_payment_method() {
    let shop = shop();
    let file = for_woocommerce(&forms_guide::enforcing_file(), "classic");
    let proxy = Proxy::with_printed_file(&shop.url(), &file);

    for method in ["cheque", "cod", "cheque"] {
        let fields = format!("payment_method={method}");
        let change = form_to("/?wc-ajax=update_order_review", "alice", &fields);
        proxy.send(&change).assert_unmarked(302);
    }

    let order = form_to("/?wc-ajax=checkout", "alice", "payment_method=cheque");
    proxy.send(&order).assert_executed(302);
    proxy.send(&order).assert_replayed(302);
    assert_eq!(shop.executions_total(), 4);
}

#[test]
fn answer_500_is_not_held_beyond_the_window() {
    let shop = Upstream::start(Script::on_request(|exchange| {
        let status = if exchange.execute() == 1 { 500 } else { 302 };
        exchange.respond(status, &[], b"");
    }));
    let route = forms_guide::route() + "key.window = '1s'";
    let proxy = Proxy::builder(&shop).route(&route).start();

    let order = form("alice", "item=1");
    proxy.send(&order).assert_executed(500);

    proxy.wait_until("a resend executes", || proxy.send(&order).status == 302);
    assert_eq!(shop.executions(CHECKOUT), 2);
}

#[test]
fn confirmation_with_307_is_replayed_only_if_it_is_stored() {
    for (settings, orders) in [(&[][..], 2), (&["outcome.store = [307, 308]"], 1)] {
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
    let file = read_repo_file("docs/examples/hidden-field.toml").replace("/checkout", CHECKOUT);
    let proxy = Proxy::with_printed_file(&shop.url(), &file);

    let click = form("first", "submission_id=a");
    proxy.send(&click).assert_executed(302);
    let replay = proxy.send(&click);
    replay.assert_replayed(302);
    assert_eq!(replay.header("set-cookie"), Some("order=1"));

    let late_click = proxy.send(&form("rewritten", "submission_id=a"));
    assert_eq!(late_click.problem_type(), "caller-changed");

    let without_field = proxy.send(&form("first", "item=1"));
    assert_eq!(without_field.problem_type(), "key-missing");
    assert_eq!(shop.executions(CHECKOUT), 1);
}

/// Starts `hidden-field.toml` with a further setting, which its comment must offer.
fn hidden_field_with(shop: &Upstream, setting: Option<&str>) -> Proxy {
    let mut file = read_repo_file("docs/examples/hidden-field.toml").replace("/checkout", CHECKOUT);
    if let Some(setting) = setting {
        assert!(file.contains(&format!("`{setting}`")), "{setting}");
        file += setting;
    }
    Proxy::with_printed_file(&shop.url(), &file)
}

/// Shows the form again if it has a typo, and answers an order with `status`.
fn validating_shop(status: u16) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.header("X-Typo").is_some() {
            return exchange.respond(200, &[], b"Check your address");
        }

        exchange.execute();
        exchange.respond(status, &[("Location", "/done")], b"");
    }))
}

const RELEASE_ERROR_PAGE: Option<&str> = Some("outcome.release = [200]");

#[test]
fn hidden_field_accepts_a_corrected_form_only_if_the_error_page_is_released() {
    let typo = form("alice", "submission_id=a&city=Olso").header("X-Typo", "1");
    let corrected = form("alice", "submission_id=a&city=Oslo");

    let shop = validating_shop(302);
    let proxy = hidden_field_with(&shop, None);
    proxy.send(&typo).assert_executed(200);
    let refusal = proxy.send(&corrected);
    assert_eq!(refusal.status, 422);
    assert_eq!(refusal.problem_type(), "key-reused");
    assert_eq!(shop.executions(CHECKOUT), 0);

    let proxy = hidden_field_with(&shop, RELEASE_ERROR_PAGE);
    proxy.send(&typo).assert_released(200);
    proxy.send(&corrected).assert_executed(302);
    proxy.send(&corrected).assert_replayed(302);

    let edited_after_the_order = form("alice", "submission_id=a&city=Bergen");
    assert_eq!(proxy.send(&edited_after_the_order).status, 422);
    assert_eq!(shop.executions(CHECKOUT), 1);
}

#[test]
fn released_page_orders_twice_on_a_shop_that_confirms_with_200() {
    for (setting, orders) in [(None, 1), (RELEASE_ERROR_PAGE, 2)] {
        let shop = validating_shop(200);
        let proxy = hidden_field_with(&shop, setting);

        for _ in 0..2 {
            assert_eq!(proxy.send(&form("alice", "submission_id=a")).status, 200);
        }

        assert_eq!(shop.executions(CHECKOUT), orders);
    }
}

#[test]
fn double_click_in_two_encodings_orders_twice_unless_the_form_has_a_hidden_field() {
    let encoded = form("alice", "submission_id=a");
    let body = "--b\r\nContent-Disposition: form-data; name=\"submission_id\"\r\n\r\n\
                a\r\n--b--\r\n";
    let multipart = form("alice", body)
        .without("Content-Type")
        .header("Content-Type", "multipart/form-data; boundary=b");

    let shop = shop();
    let proxy = enforce_with(&shop, &[]);
    proxy.send(&encoded).assert_executed(302);
    proxy.send(&multipart).assert_executed(302);
    assert_eq!(shop.executions(CHECKOUT), 2);

    let proxy = hidden_field_with(&shop, None);
    proxy.send(&encoded).assert_executed(302);
    assert!(proxy.send(&multipart).status >= 400);
    assert_eq!(shop.executions(CHECKOUT), 3);
}

#[test]
fn inertia_redirect_is_replayed_with_its_location() {
    let shop = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(409, &[("X-Inertia-Location", "/done")], b"");
    }));
    let proxy = enforce_with(&shop, &["outcome.store = [409]"]);
    let click = form("alice", "item=1");

    proxy.send(&click).assert_executed(409);
    let replay = proxy.send(&click);

    replay.assert_replayed(409);
    assert_eq!(replay.header("X-Inertia-Location"), Some("/done"));
    assert_eq!(shop.executions(CHECKOUT), 1);
}
