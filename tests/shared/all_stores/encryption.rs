//! Rotating, removing and disabling `store.encryption_key`.

use crate::support::{
    admin::{expect_problem, get, id_of, single_record},
    backend::{Backend, each_durable_store},
    client::Req,
    doctor::{check_status, doctor, row},
    encryption::{
        KEY, OTHER, assert_unreadable, proxy_with_replaced_keys, secret_upstream, with_keys,
    },
    proxy::{Proxy, ProxyBuilder},
};

/// Restarts the proxy on the same store with different encryption keys.
fn restart_with_keys(builder: &ProxyBuilder, proxy: Proxy, keys: &str) -> Proxy {
    drop(proxy);
    with_keys(builder.clone(), keys).start()
}

fn show_response(backend: &Backend) {
    let upstream = secret_upstream();
    let builder = backend.proxy(&upstream);
    let first = with_keys(builder.clone(), &format!("{KEY:?}")).start();
    first.send(&Req::pay("k1")).assert_executed(201);
    let path = format!("/records/{}/response", id_of(&single_record(&first, "")));

    let builder = builder.set("admin", "show_responses = true");
    let showing = restart_with_keys(&builder, first, &format!("{KEY:?}"));
    assert_eq!(get(&showing, &path).json()["body"], "secret of Bearer a");

    let without_key = restart_with_keys(&builder, showing, &format!("{OTHER:?}"));
    expect_problem(get(&without_key, &path), 409, "cannot be read");
}

fn rotate_keys(backend: &Backend) {
    let upstream = secret_upstream();
    let builder = backend.proxy(&upstream);
    let request = Req::pay("k1");
    let first = with_keys(builder.clone(), &format!("{KEY:?}")).start();
    first.send(&request).assert_executed(201);
    first.send(&request).assert_replayed(201);

    // After a rotation, the old key still decrypts.
    let rotated = restart_with_keys(&builder, first, &format!("[{OTHER:?}, {KEY:?}]"));
    rotated.send(&request).assert_replayed(201);
    rotated.send(&Req::pay("k2")).assert_executed(201);

    // Turn encryption off and on again.
    let off = restart_with_keys(&builder, rotated, &format!("[\"\", {KEY:?}, {OTHER:?}]"));
    off.send(&request).assert_replayed(201);
    off.send(&Req::pay("k2")).assert_replayed(201);
    off.send(&Req::pay("k3")).assert_executed(201);
    let on = restart_with_keys(&builder, off, &format!("[{KEY:?}, {OTHER:?}, \"\"]"));
    for key in ["k1", "k2", "k3"] {
        on.send(&Req::pay(key)).assert_replayed(201);
        assert_eq!(upstream.executions(key), 1);
    }
}

fn remove_key(backend: &Backend) {
    let upstream = secret_upstream();
    // Even `retry` must not re-execute: another instance may be able to read the record.
    let builder = backend.proxy(&upstream).defaults("unknown = \"retry\"");
    let old = with_keys(builder.clone(), &format!("{OTHER:?}")).start();
    let both = restart_with_keys(&builder, old, &format!("[{KEY:?}, {OTHER:?}]"));
    both.send(&Req::pay("k1")).assert_executed(201);
    let without = restart_with_keys(&builder, both, &format!("{OTHER:?}"));
    assert_unreadable(&without, &Req::pay("k1"));
    without.wait_log_text("which is not listed in store.encryption_key");
    let back = restart_with_keys(&builder, without, &format!("[{KEY:?}, {OTHER:?}]"));
    back.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

fn unencrypted_record(backend: &Backend) {
    let upstream = secret_upstream();
    let builder = backend.proxy(&upstream);
    let encrypting = with_keys(builder.clone(), &format!("{KEY:?}")).start();
    let plain = restart_with_keys(&builder, encrypting, &format!("[\"\", {KEY:?}]"));
    plain.send(&Req::pay("k1")).assert_executed(201);
    let strict = restart_with_keys(&builder, plain, &format!("{KEY:?}"));
    assert_unreadable(&strict, &Req::pay("k1"));
    strict.wait_log_text("the stored response is not encrypted");
    let lenient = restart_with_keys(&builder, strict, &format!("[{KEY:?}, \"\"]"));
    lenient.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

fn other_key(backend: &Backend) {
    let upstream = secret_upstream();
    let builder = backend.proxy(&upstream);
    let right = with_keys(builder.clone(), &format!("{KEY:?}")).start();
    right.send(&Req::pay("k1")).assert_executed(201);
    right.send(&Req::pay("k2")).assert_executed(201);

    let mut proxy = restart_with_keys(&builder, right, &format!("[{OTHER:?}, {KEY:?}]"));
    let (_, rows) = doctor(&proxy.config.file());
    assert!(
        rows.iter().all(|row| row["check"] != "store encryption"),
        "{rows:?}"
    );

    for wrong_key in [OTHER, ""] {
        proxy = restart_with_keys(&builder, proxy, &format!("{wrong_key:?}"));

        assert_unreadable(&proxy, &Req::pay("k1"));
        let cause = proxy.wait_event("request")["cause"].to_string();
        assert!(cause.contains("store.encryption_key"), "{cause}");

        let (_, rows) = doctor(&proxy.config.file());
        assert_eq!(check_status(&rows, "store encryption"), "warn");
        assert!(row(&rows, "store encryption").contains("cannot decrypt 2 of 2"));
    }
    assert_eq!(upstream.executions_total(), 2);
}

/// Two runs of `oncegate init` differ in both keys.
fn other_hash_key(backend: &Backend) {
    let upstream = secret_upstream();
    let proxy = proxy_with_replaced_keys(backend, &upstream);

    let warning = row(&doctor(&proxy.config.file()).1, "store encryption");
    assert!(
        warning.contains("another store.hash_key, their retries execute again"),
        "{warning}"
    );

    proxy.send(&Req::pay("order-8"));
    assert_eq!(upstream.executions("order-8"), 2);
}

each_durable_store! {
    doctor_says_that_retries_execute_again_with_another_hash_key => other_hash_key;
    log_and_doctor_name_another_encryption_key => other_key;
    operator_reads_the_decrypted_response => show_response;
    records_survive_key_rotation => rotate_keys;
    undecryptable_record_is_neither_replayed_nor_executed => remove_key;
    unencrypted_record_is_rejected_unless_allowed => unencrypted_record;
}
