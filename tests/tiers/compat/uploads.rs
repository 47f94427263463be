//! File uploads. SDKs add a key to them without being asked, but tus clients send none.

use std::sync::Mutex;

use serde_json::json;

use crate::{
    clients::Client,
    shop::Shop,
    support::{
        proxy::Proxy,
        settings::with_window,
        upstream::{Script, Upstream},
    },
    tools,
};

#[test]
fn stripe_file_of_3_mib_is_protected_by_default() {
    let shop = Shop::start();
    let proxy = shop.proxy().start();
    let call = json!({ "url": format!("http://{}", proxy.address().tcp()), "amount": 3 << 20 });
    assert_eq!(Client::python("stripe.File").pay(&call), "pay_1");
    assert_eq!(proxy.wait_event("request")["outcome"], "executed");
    assert_eq!(shop.executions(), 1);
}

/// The requests that create the two uploads differ only in `Upload-Length`.
#[test]
fn two_tus_uploads_are_both_stored() {
    let files = Mutex::new(0);
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.method == "POST" {
            let mut files = files.lock().unwrap();
            *files += 1;
            return exchange.respond(201, &[("Location", &format!("/files/{files}"))], b"");
        }

        let offset = exchange.request.body.bytes.len().to_string();
        exchange.respond(204, &[("Upload-Offset", &offset)], b"");
    }));
    let proxy = with_window(Proxy::builder(&upstream), "1h").start();

    let url = format!("http://{}/files", proxy.address().tcp());
    let urls =
        tools::stdout(tools::python().args(["clients/tus_upload.py", &url, "one", "second"]));

    assert_eq!(urls, format!("{url}/1\n{url}/2\n"));
    let requests = upstream.requests();
    let received = requests.iter().map(|one| (&*one.target, &*one.body.bytes));
    assert!(received.eq([
        ("/files", &b""[..]),
        ("/files/1", b"one"),
        ("/files", b""),
        ("/files/2", b"second"),
    ]));
}
