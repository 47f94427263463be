//! Command-line behaviour of a live process: `explain` agrees with the proxy.

use crate::support::{
    client::Req,
    proxy::{Proxy, run_cli},
    upstream::Upstream,
};

#[test]
fn explain_prints_the_record_id_that_the_proxy_logs() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let request = Req::pay("k1").host("api.test").body("{}");
    proxy.send(&request).assert_executed(201);
    let event = proxy.wait_log("the request", |event| event["message"] == "request");
    let logged = event["record_id"].as_str().unwrap().to_owned();
    assert!(logged.len() >= 8, "{event}");

    let file = proxy.config.file();
    let mut arguments = vec![
        "explain".to_owned(),
        "--config".to_owned(),
        file.to_str().unwrap().to_owned(),
    ];
    arguments.extend([
        "POST".to_owned(),
        "/pay".to_owned(),
        "-d".to_owned(),
        "{}".to_owned(),
    ]);
    let head = String::from_utf8(request.head_bytes()).unwrap();
    for line in head.lines().skip(1).filter(|line| !line.is_empty()) {
        arguments.extend(["-H".to_owned(), line.to_owned()]);
    }
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let output = run_cli(&arguments);
    assert_eq!(output.code, 0, "{output:?}");
    let record_id = output
        .stdout
        .lines()
        .find_map(|line| line.strip_prefix("record ID "))
        .unwrap()
        .trim()
        .to_owned();
    assert_eq!(record_id.len(), 64, "{record_id}");
    assert!(record_id.starts_with(&logged), "{record_id} {logged}");
}
