//! Flask-WTF refuses a stale CSRF header with 400, and the client retries with a new one.

use super::{CHOICE, guide};
use crate::{
    server::Server,
    support::{client::Req, page::enforcing, port::ReservedPort, proxy::Proxy, repo::inline_code},
    tools,
};

/// Returns the setting that the guide offers for CSRF tokens.
fn cure() -> String {
    let section = guide().section("Expired logins and CSRF tokens");
    let setting = inline_code(&section.text).find(|code| code.contains(" = "));
    setting.unwrap().to_owned()
}

fn start_api(port: &ReservedPort) -> Server {
    let mut gunicorn = tools::python();
    gunicorn
        .args(["-m", "gunicorn", "without_keys.flask_api", "--preload"])
        .args(["--no-control-socket", "--log-level=critical"])
        .arg(format!("--bind={}", port.address));
    Server::start(&mut gunicorn, port.address)
}

/// Orders with a stale header, and then twice with a valid one. `setting` is added to the route.
/// Returns each response's status and `Idempotency-Status`, and the number of orders.
fn order_with_stale_header(setting: &str) -> ([String; 3], u64) {
    let port = ReservedPort::new();
    let _api = start_api(&port);

    let file = guide().without(CHOICE).configurations().remove(0);
    let file = enforcing(&file).replace("key.window", &format!("{setting}\nkey.window"));
    let proxy = Proxy::with_printed_file(&format!("http://{}", port.address), &file);

    // Each of these requests starts a session, so the first token is from an earlier one.
    let [stale, current] = [(); 2].map(|()| proxy.send(&Req::get("/token")));
    let set_cookie = current.header("Set-Cookie").unwrap();
    let (cookie, _) = set_cookie.split_once(';').unwrap();

    let results = [&stale, &current, &current].map(|token| {
        let order = Req::post("/api/payments")
            .auth("alice")
            .header("Cookie", cookie)
            .header("X-CSRFToken", &token.text());
        let response = proxy.send(&order);
        format!("{} {}", response.status, response.idempotency_status())
    });

    let orders = proxy.send(&Req::get("/health")).json()["orders"].as_u64();
    (results, orders.unwrap())
}

#[test]
fn corrected_retry_gets_the_refusal_again_by_default() {
    let (results, orders) = order_with_stale_header("");

    assert_eq!(results, ["400 executed", "400 replayed", "400 replayed"]);
    assert_eq!(orders, 0);
}

#[test]
fn corrected_retry_orders_once_with_the_guides_setting() {
    let (results, orders) = order_with_stale_header(&cure());

    assert_eq!(results, ["400 released", "201 executed", "201 replayed"]);
    assert_eq!(orders, 1);
}
