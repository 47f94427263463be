//! Rotating, removing and disabling `store.encryption_key`.

use crate::support::{
    admin::{expect_problem, get, id_of, single_record},
    backend::{Backend, each_durable_store},
    client::Req,
    encryption::{KEY, OTHER, assert_unreadable, secret_upstream, with_keys},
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

each_durable_store! {
    operator_reads_the_decrypted_response => show_response;
    records_survive_key_rotation => rotate_keys;
    undecryptable_record_is_neither_replayed_nor_executed => remove_key;
    unencrypted_record_is_rejected_unless_allowed => unencrypted_record;
}
