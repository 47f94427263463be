//! Bodies that are expensive to parse keep the process within twice `limits.body_memory`, and spare
//! other clients.
//!
//! The sizes are a quarter of the defaults, because unoptimized builds parse slowly.

use crate::support::{
    bystander::Bystander,
    client::{Req, parallel},
    proxy::Proxy,
    upstream::Upstream,
};

const MIB: usize = 1 << 20;
const FORM: &str = "application/x-www-form-urlencoded";
const JSON: &str = "application/json";
const MULTIPART: &str = "multipart/form-data; boundary=b";

/// Sends four requests of `size` bytes at once, and expects each to be executed. A body consists of
/// `start`, copies of `unit`, and `end`, in which `KEY` stands for its key.
fn attack(rules: &str, content_type: &str, size: usize, [start, unit, end]: [&str; 3]) {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .env("TOKIO_WORKER_THREADS", "4")
        .set("limits", "body_memory = '64MiB'")
        .defaults("max_request_body = '8MiB'")
        .route("name = 'pay'\npath = '/pay'")
        .route(&format!("name = 'upload'\npath = '/upload'\n{rules}"))
        .start();
    let bystander = Bystander::start(&[proxy.address()]);
    let filler = unit.repeat((size - start.len() - end.len()) / unit.len());
    parallel(4, |index| {
        let key = format!("k{index}");
        let request = Req::new("POST", "/upload")
            .auth("invented")
            .key(&key)
            .header("Content-Type", content_type);
        proxy
            .send(&request.body([start, &filler, &end.replace("KEY", &key)].concat()))
            .assert_executed(201);
        assert_eq!(upstream.executions(&key), 1);
    });
    bystander.finish(&upstream);
    let peak = proxy.peak_memory() >> 20;
    assert!(peak <= 128, "peak memory was {peak} MiB with {rules}");
}

#[test]
fn fingerprints_need_bounded_memory() {
    for size in [MIB, 8 * MIB] {
        attack("fingerprint.body = 'form'", FORM, size, ["", "b&a&", ""]);
        attack(
            "fingerprint.body = 'json'",
            JSON,
            size,
            ["{", r#""":0,"#, r#""":0}"#],
        );
    }
    attack("", MULTIPART, 8 * MIB, ["", "--b\r\n\r\n", "--b--"]);
}

#[test]
fn key_is_found_in_bounded_memory() {
    let field = "--b\r\nContent-Disposition: form-data; name=";

    let (file, key) = (
        format!("{field}file\r\n\r\n"),
        format!("\r\n{field}id\r\n\r\nKEY\r\n--b--"),
    );
    attack(
        "key.sources = ['form:id']",
        MULTIPART,
        8 * MIB,
        [&file, "x", &key],
    );
    attack(
        "key.sources = ['form:id']",
        FORM,
        8 * MIB,
        ["", "+", "&id=KEY"],
    );
    attack(
        "key.sources = ['json:/id']",
        JSON,
        8 * MIB,
        ["{\"", "name\\n", r#"":0,"id":"KEY"}"#],
    );
    attack("reference = ['json:/id']", JSON, 8 * MIB, ["", "[", ""]);
}

/// The limit is what the reference advises for this budget.
#[test]
fn flat_objects_stay_within_the_advised_memory() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .env("TOKIO_WORKER_THREADS", "8")
        .set("limits", "body_memory = '64MiB'")
        .defaults("fingerprint.body = 'json'")
        .defaults("reference = ['json:/0']")
        .start();

    let members = (0..104_000).rev().map(|name| format!(r#""{name:x}":0"#));
    let body = format!("{{{}}}", Vec::from_iter(members).join(","));
    assert!(body.len() <= MIB);

    let statuses = parallel(100, |index| {
        let request = Req::pay(&format!("k{index}")).body(body.clone());
        proxy.send(&request).status
    });

    let executed = statuses.iter().filter(|&&status| status == 201).count();
    assert!(executed > 0 && statuses.iter().all(|status| [201, 503].contains(status)));
    assert_eq!(upstream.executions_total(), executed);

    // The code of an unoptimized build is left out. That of a release takes under 32 MiB.
    let code = proxy.status_field("RssFile");
    let code_kib: u64 = code.trim_suffix("kB").trim().parse().unwrap();
    let peak = (proxy.peak_memory() >> 20) - (code_kib >> 10);
    assert!(peak + 32 <= 192, "peak memory was {peak} MiB");
}
