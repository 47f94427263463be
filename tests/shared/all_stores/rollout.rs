//! A rollout from shadow mode, as the report of one instance shows it.

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    doctor::{check_status, doctor},
    proxy::stop,
    report::{report, wait_for_findings},
    shadow::{PAY, admin_json, send_and_count},
    upstream::Upstream,
};

each_store! {
    reload_that_misses_an_instance_is_noticed => missed_instance;
}

fn missed_instance(backend: &Backend) {
    let upstream = Upstream::payments();
    let start = || backend.proxy(&upstream).route(PAY).start();
    let one = start();
    send_and_count(&one, &Req::pay("k1"));
    assert!(!report(&one, &[]).contains("instances"));
    if let Backend::Memory | Backend::Embedded = backend {
        return;
    }

    // A reload makes an instance write its status at once.
    let other = start();
    send_and_count(&other, &Req::pay("k1").body("amount=2"));
    assert_eq!(other.reload_command(&other.config.toml(), &[]).code, 0);
    let text = report(&one, &[]);
    assert!(text.contains("\n2 instances:\n"), "{text}");
    assert!(text.contains("would have refused 1 of 2"), "{text}");

    let instances = admin_json(&one, "/report")["instances"].clone();
    let [own_name, other_name] = [0, 1].map(|index| instances[index]["name"].as_str().unwrap());
    assert!(other_name.ends_with(&format!(":{}", other.port())));

    let enforcing = one.config.toml().replace("\"shadow\"", "\"enforce\"");
    let reloaded = one.reload_command(&enforcing, &[]);
    let line = format!("  {other_name} still runs other routes\n");
    assert!(reloaded.stdout.contains(&line), "{reloaded:?}");
    assert_eq!(reloaded.code, 0);

    let expected = ["warning oncegate instances-differ", "note other-routes"];
    for proxy in [&one, &other] {
        assert_eq!(
            wait_for_findings(proxy, &expected)[0]["details"][0],
            format!("`pay` enforces on {own_name}, but not on {other_name}")
        );
    }
    let (code, rows) = doctor(&one.config.file());
    assert_eq!((code, check_status(&rows, "instances")), (0, "warn"));

    stop(other);
    wait_for_findings(&one, &[]);
    assert!(!report(&one, &[]).contains("instances"));
    assert_eq!(upstream.executions("k1"), 2);
}
