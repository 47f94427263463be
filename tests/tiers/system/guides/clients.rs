//! The guides about callers and clients.

use std::env;

use super::terminal::Terminal;
use crate::support::{
    forms_guide,
    page::{CONFIG_FILE, Page},
};

/// The line of the guide about callers in which a reader puts their own tokens.
const TOKENS: &str = "ALICE=alice ALICE_AGAIN=alice-refreshed BOB=bob";

/// Follows a guide that must make `payments` payments.
fn follow(page: &Page, payments: usize) {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(page);
    terminal.expect_payments(payments);
}

fn terminal_with_jwts() -> Terminal {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(&Page::guide("example-api").section("Sign JWTs"));
    terminal
}

/// Returns the guide about callers with only one of its alternatives.
fn scope_guide(choice: &str) -> Page {
    let other_check = match choice {
        "Globally unique keys" => "With API keys, JWTs or a lookup",
        _ => "With globally unique keys",
    };
    let page = Page::guide("caller-scope").without(other_check);

    ["API keys", "JWTs", "Ask your API", "Globally unique keys"]
        .into_iter()
        .filter(|title| *title != choice)
        .fold(page, |page, title| page.without(title))
}

#[test]
fn api_keys_identify_callers() {
    follow(
        &scope_guide("API keys").replace("alice-refreshed", "alice"),
        2,
    );
}

#[test]
fn jwts_identify_callers() {
    let mut terminal = terminal_with_jwts();
    terminal.follow(&scope_guide("JWTs").replace(TOKENS, ""));
    terminal.expect_payments(2);
}

#[test]
fn lookups_identify_callers() {
    follow(&scope_guide("Ask your API"), 2);
}

#[test]
fn globally_unique_keys_pay_once_after_a_new_login() {
    follow(&scope_guide("Globally unique keys"), 2);
}

#[test]
fn response_says_why_a_jwt_was_refused() {
    let page = scope_guide("JWTs")
        .replace("idp.example", "other.example")
        .replace(TOKENS, "");
    let mut terminal = terminal_with_jwts();

    terminal.follow(&page.replace("```console", "```console fragment"));

    terminal.expect(
        r#"pay "$ALICE""#,
        "HTTP/1.1 401 Unauthorized\n…it is from another issuer…",
    );
    terminal.expect_payments(0);
}

#[test]
fn example_provider_does_not_overwrite_real_keys() {
    let mut terminal = Terminal::open();
    terminal.write("jwks.json", "real keys");

    terminal.expect(
        "! python3 ~/src/oncegate/docs/examples/issue_token.py alice",
        "jwks.json exists…",
    );
    assert_eq!(terminal.file("jwks.json"), "real keys");
}

/// Returns a command that does what the reader does in the browser.
fn press_pay(arguments: &str) -> String {
    let path = env::var("PATH").unwrap();
    let packages = concat!(env!("CARGO_TARGET_TMPDIR"), "/../compat/node/node_modules");
    let script = "$HOME/src/oncegate/tests/tiers/system/guides/press_pay.js";
    format!("PATH='{path}' NODE_PATH='{packages}' node \"{script}\" {arguments}")
}

#[test]
fn checkout_page_pays_once_in_chromium() {
    let page = Page::guide("write-a-client");
    let check = page.section("Check that it works");
    let [drill, verdict] = &check.blocks().collect::<Vec<_>>()[..] else {
        panic!("the check should have two blocks");
    };
    let mut terminal = Terminal::with_own_oncegate();

    terminal.follow(&page.without("Check that it works"));
    terminal.expect(&press_pay("2"), "201 executed …\n201 replayed …");

    terminal.serve("drill", drill.text);
    terminal.expect(
        &press_pay("1 API=http://127.0.0.1:8090 Order=WEB-2"),
        "201 replayed …",
    );
    terminal.follow(&check.replace("server=drill", "fragment"));
    terminal.expect("cat ~/drill.log", verdict.text);
    terminal.expect_payments(2);
}

/// The section of `without-keys.md` that a reader follows instead of its numbered steps.
const ALREADY_ENFORCING: &str = "If you already enforce";

fn without_keys_example() -> Page {
    Page::guide("without-keys").without(ALREADY_ENFORCING)
}

/// Follows `page` of `without-keys.md`, with the example API's retries as the traffic of its trial.
fn follow_with_trial(page: &Page) -> Terminal {
    let (setup, trial) = page.text.split_once("\n## 3. ").unwrap();
    let mut terminal = Terminal::with_own_api();

    terminal.follow(&page.replace(trial, ""));
    terminal.cause("Retries without a key");
    terminal.follow(&page.replace(setup, ""));
    terminal
}

#[test]
fn client_without_a_key_orders_once_after_the_trial() {
    let page = without_keys_example();

    for page in [page.without("Choose what happens after an error"), page] {
        // The trial makes three payments, and the check two.
        follow_with_trial(&page).expect_payments(5);
    }
}

#[test]
fn order_without_a_key_is_refused_after_a_crash_until_its_record_is_released() {
    let page = without_keys_example().without("Choose what happens after an error");
    let after_crash = page.section("After a crash");
    let [list, release] = &after_crash.blocks().collect::<Vec<_>>()[..] else {
        panic!("the section should have two blocks");
    };
    let mut terminal = follow_with_trial(&page);

    // The order's ID adds the member with which the example API drops its response.
    let order = r#"order alice 'A-3", "drop_response": "yes'"#;
    terminal.expect(order, "HTTP/1.1 502 Bad Gateway");
    terminal.expect(order, "HTTP/1.1 409 Conflict");
    terminal.expect_payments(6);

    let records = terminal.run(list.text);
    let record = records.lines().find(|line| line.contains("A-3")).unwrap();
    let (id, _) = record.split_once(' ').unwrap();
    terminal.run(&release.text.replace("RECORD_ID", id));

    terminal.expect(order, "HTTP/1.1 502 Bad Gateway");
    terminal.expect_payments(7);
}

/// Returns a command that pays for `order`. `options` are further arguments for curl.
fn payment(token: &str, order: &str, options: &str) -> String {
    format!(
        r#"curl -si http://127.0.0.1:8080/api/payments -H 'Authorization: Bearer {token}' \
            -d '{{"order_id": "{order}", "amount": 1}}' {options}"#
    )
}

/// Pays for `order`, and retries with the same token and with a new one.
fn expect_one_payment(terminal: &mut Terminal, order: &str, options: &str) {
    for (token, status) in [
        ("alice", "executed"),
        ("alice", "replayed"),
        ("alice-refreshed", "replayed"),
    ] {
        let expected = format!("Idempotency-Status: {status}");
        terminal.expect(&payment(token, order, options), &expected);
    }
}

fn expect_one_payment_with_key(terminal: &mut Terminal, key: &str) {
    expect_one_payment(terminal, key, &format!("-H 'Idempotency-Key: {key}'"));
}

/// The example API, in which a payment with `seconds` runs until the test writes to `~/finish`.
const API_WITH_HELD_PAYMENTS: &str = r#"mkfifo finish && python3 -c '
import runpy, time
time.sleep = lambda seconds: seconds and open("finish").read()
runpy.run_path("src/oncegate/docker/legacy_api.py", run_name="__main__")'"#;

/// Returns a command that sends the payment with `key`, which [`API_WITH_HELD_PAYMENTS`] holds.
fn held_payment(key: &str) -> String {
    let order = format!(r#"{key}", "seconds": "1"#);
    payment("alice", &order, &format!("-H 'Idempotency-Key: {key}'"))
}

/// Runs `oncegate reload`, which must not warn.
fn reload(terminal: &mut Terminal) {
    let output = terminal.run("oncegate reload");
    assert!(!output.contains("warning"), "{output}");
}

/// Returns the lines of `explain` that say where the record of a payment with a key is.
fn record_of_keyed_payment(terminal: &mut Terminal) -> Vec<String> {
    let explanation = terminal.run(
        "oncegate explain POST /api/payments -H 'Authorization: Bearer alice' --identity 1 \
         -H 'Idempotency-Key: K-1'",
    );

    let line_with = |label| explanation.lines().find(|line| line.starts_with(label));
    let lines = ["route", "fingerprint", "record ID"].map(line_with);
    lines.map(|line| line.unwrap().to_owned()).to_vec()
}

#[test]
fn clients_with_keys_stay_protected_while_a_route_without_keys_is_added() {
    let page = Page::guide("without-keys");
    let mut terminal = Terminal::with_own_oncegate();
    terminal.stop("api");
    terminal.serve("api", API_WITH_HELD_PAYMENTS);
    let record = record_of_keyed_payment(&mut terminal);

    expect_one_payment_with_key(&mut terminal, "earlier");
    let earlier_retry = payment("alice", "earlier", "-H 'Idempotency-Key: earlier'");
    terminal.run(&format!("{} >/dev/null &", held_payment("pending")));
    terminal.wait_for(
        "curl -s 'http://127.0.0.1:9000/api/payments?order_id=pending'",
        r#"{"count": 1,…"#,
    );

    terminal.follow(&page.section(ALREADY_ENFORCING));
    reload(&mut terminal);
    terminal.expect(&earlier_retry, "Idempotency-Status: replayed");
    terminal.expect(&payment("alice", "trial", ""), "HTTP/1.1 201 Created");

    let enforcing = page.section("Enforce");
    terminal.follow_block(&enforcing.blocks().next().unwrap());
    reload(&mut terminal);
    terminal.expect(&earlier_retry, "Idempotency-Status: replayed");

    terminal.run("echo > ~/finish");
    terminal.expect(&held_payment("pending"), "Idempotency-Status: replayed");
    assert_eq!(record_of_keyed_payment(&mut terminal), record);
    expect_one_payment(&mut terminal, "without-key", "");

    // The orders are `earlier`, `pending`, `trial` and `without-key`.
    terminal.expect_payments(4);
}

/// Puts `settings` in place of `forward-auth` in `[defaults]`, which would refuse guests.
fn change_defaults(terminal: &mut Terminal, settings: &str) {
    let file = terminal
        .file(CONFIG_FILE)
        .replace(r#"scope = ["forward-auth"]"#, settings)
        .replace("\nforward_auth", "\n# forward_auth");
    terminal.write(CONFIG_FILE, &file);
    terminal.run("oncegate reload --accept-config-change");
}

/// Sends the same order as two guests, who have neither a key nor a credential.
fn expect_a_payment_for_each_guest(terminal: &mut Terminal) {
    let guest = r#"curl -si http://127.0.0.1:8080/api/payments -d '{"amount": 1}'"#;
    terminal.expect(guest, "HTTP/1.1 201 Created");
    terminal.expect(guest, "HTTP/1.1 201 Created");
    terminal.expect_payments(2);
}

#[test]
fn new_route_does_not_inherit_settings_that_lose_or_repeat_an_order() {
    let page = Page::guide("without-keys");
    let mut terminal = Terminal::with_own_oncegate();
    change_defaults(
        &mut terminal,
        "scope = ['header:Authorization']\nanonymous = 'share'\n\
         key.required = true\nunknown = 'retry'",
    );

    terminal.follow(&page.section(ALREADY_ENFORCING));
    terminal.run("oncegate reload");
    terminal.follow(&page.section("Enforce"));

    expect_a_payment_for_each_guest(&mut terminal);

    // The order's ID adds the member with which the example API drops its response.
    let lost = payment("alice", r#"A-1", "drop_response": "yes"#, "");
    terminal.expect(&lost, "HTTP/1.1 502 Bad Gateway");
    terminal.expect(&lost, "HTTP/1.1 409 Conflict");
    terminal.expect_payments(3);
}

#[test]
fn printed_check_finds_a_wrong_condition_before_any_reload() {
    let when = r#"when = ["!header:Idempotency-Key"]"#;

    for wrong in [
        when.replace("Idem", "X-Idem"),
        when.replace('!', ""),
        String::new(),
    ] {
        let section = Page::guide("without-keys").section(ALREADY_ENFORCING);
        let section = section.replace(when, &wrong);
        let [_, route, check] = &section.blocks().collect::<Vec<_>>()[..] else {
            panic!("the section should have three blocks");
        };
        let mut terminal = Terminal::with_own_oncegate();

        terminal.follow_block(route);

        let mut steps = check.text.split("$ ").skip(1);
        let passes = steps.all(|step| {
            let (command, expected) = step.split_once('\n').unwrap();
            terminal.prints(command, expected)
        });
        assert!(!passes, "{wrong}");
    }
}

/// Adds the form's route for `path` as the forms guide tells a reader who already enforces.
fn add_form_route(terminal: &mut Terminal, path: &str) {
    let file = terminal.file(CONFIG_FILE);
    let route = forms_guide::added_route().replace("/checkout/preview/", path);
    terminal.write(CONFIG_FILE, &format!("{file}{route}"));
}

#[test]
fn clients_with_keys_stay_protected_while_a_form_is_added_on_their_path() {
    let mut terminal = Terminal::with_own_oncegate();
    expect_one_payment_with_key(&mut terminal, "earlier");
    let earlier_retry = payment("alice", "earlier", "-H 'Idempotency-Key: earlier'");

    add_form_route(&mut terminal, "/api/payments");
    reload(&mut terminal);
    terminal.expect(&earlier_retry, "Idempotency-Status: replayed");

    terminal.follow(&Page::guide("html-forms").section("Enforce"));
    terminal.expect(&earlier_retry, "Idempotency-Status: replayed");
    let form = payment("alice", "form", "-b sessionid=alice");
    for status in ["executed", "replayed"] {
        terminal.expect(&form, &format!("Idempotency-Status: {status}"));
    }
    terminal.expect_payments(2);
}

#[test]
fn guests_do_not_share_an_added_form() {
    let mut terminal = Terminal::with_own_oncegate();
    change_defaults(
        &mut terminal,
        "scope = ['header:Authorization']\nanonymous = 'share'",
    );

    add_form_route(&mut terminal, "/api/payments");
    terminal.run("oncegate reload");
    terminal.follow(&Page::guide("html-forms").section("Enforce"));

    expect_a_payment_for_each_guest(&mut terminal);
}

#[test]
fn clients_with_keys_stay_protected_while_a_form_is_added() {
    let page = Page::guide("html-forms").replace("pay_3", "pay_…");
    let mut terminal = Terminal::with_own_oncegate();

    add_form_route(&mut terminal, "/checkout/preview/");
    reload(&mut terminal);

    let titles = ["Make a trial", "Enforce", "Check that it works"];
    for (step, title) in titles.into_iter().enumerate() {
        terminal.follow(&page.section(title));
        expect_one_payment_with_key(&mut terminal, &format!("step-{step}"));
    }
    // The guide makes three orders, and each step one payment.
    terminal.expect_payments(6);
}

#[test]
fn cancellation_blocks_only_the_delayed_payment() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(&Page::guide("give-up"));
    terminal.expect_payments(1);
}

#[test]
fn drills_pass_the_correct_client_and_fail_the_faulty_job() {
    let guide = Page::guide("test-your-setup");
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(&guide);
    terminal.expect_payments(3);

    let failure = guide.blocks().find(|block| block.language == "text");
    terminal.expect(
        "oncegate drill --target http://127.0.0.1:8080 --fault unknown --operations 1 \
         -- sh -c 'sh purchase || sh purchase'",
        failure.unwrap().text,
    );
    terminal.expect_payments(5);
}

#[test]
fn retried_job_pays_the_vendor_once() {
    let mut terminal = Terminal::with_own_api();
    terminal.follow(&Page::guide("vendor-apis"));
    terminal.expect_payments(1);
}
