//! File uploads, to which SDKs add a key without being asked.

use serde_json::json;

use crate::{clients::Client, shop::Shop};

#[test]
fn stripe_file_of_3_mib_is_protected_by_default() {
    let shop = Shop::start();
    let proxy = shop.proxy().start();
    let call = json!({ "url": format!("http://{}", proxy.address().tcp()), "amount": 3 << 20 });
    assert_eq!(Client::python("stripe.File").pay(&call), "pay_1");
    assert_eq!(proxy.wait_event("request")["outcome"], "executed");
    assert_eq!(shop.executions(), 1);
}
