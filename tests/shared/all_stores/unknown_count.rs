//! The claims of a killed instance appear in metrics, the log and `doctor` without any retry.

use crate::support::{
    admin::{id_of, list_all},
    backend::{Backend, each_durable_store},
    client::Req,
    doctor::{check_status, doctor, row},
    metrics::Scrape,
    proxy::log_field,
    upstream::Upstream,
};

each_durable_store! {
    claims_of_a_killed_instance_are_reported => after_restart;
}

fn after_restart(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let mut proxy = backend
        .proxy_to_kill(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"")
        .start();
    let _clients = ["k1", "k2", "k3"].map(|key| Req::pay(key).begin(proxy.address()));
    upstream.wait_requests(3);
    proxy.kill_9();
    latch.open();
    proxy.restart();
    let gauge = |name: &str| {
        Scrape::fetch(&proxy).get(&format!("oncegate_unknown_{name}{{route=\"pay\"}}"))
    };
    proxy.wait_until("the claims are counted", || gauge("records") == 3.0);
    assert!(gauge("oldest_age_seconds") > 0.0 && gauge("earliest_expiry_seconds") > 23.0 * 3600.0);
    assert_eq!(gauge("expiring_records"), 0.0);

    let records = list_all(&proxy, "state=unknown");
    assert_eq!(records.len(), 3);
    for id in records.iter().map(id_of) {
        let event = proxy.wait_log("the record", |event| {
            log_field(event, "record_id").is_some_and(|found| *found == id)
        });
        assert!(
            event.to_string().contains("found an expired claim"),
            "{event}"
        );
    }

    let admin = proxy.admin_address();
    let config = proxy
        .config
        .clone()
        .set("admin", &format!("listen = \"{admin}\""));
    config.write();
    let (_, rows) = doctor(&config.file());
    assert_eq!(check_status(&rows, "unknown outcomes"), "warn");
    assert!(
        row(&rows, "unknown outcomes").contains("3 unresolved"),
        "{rows:?}"
    );
    assert!(
        row(&rows, "unknown outcomes").contains("the first expires in 23h"),
        "{rows:?}"
    );
}
