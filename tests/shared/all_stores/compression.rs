//! Compressing a stored response does not change its replay, with or without encryption.

use oncegate_core::idempotency::record::codec::Encoding;

use super::raw_store::RawStore;
use crate::support::{
    backend::{Backend, each_durable_store, each_store},
    client::Req,
    encryption::{KEY, assert_unreadable, with_keys},
    proxy::{Proxy, ProxyBuilder, stop},
    upstream::{Script, Upstream, compressible_bytes},
};

each_store! {
    compressed_response_is_replayed_exactly => round_trip;
}

each_durable_store! {
    compress_encrypted_can_be_switched_either_way => switch;
    modified_record_is_neither_replayed_nor_executed => modify;
}

/// The first read of a record returns at most this many bytes.
const HEAD_LEN: usize = 16 << 10;

/// The second of these exceeds [`HEAD_LEN`] before compression, and the third also after it.
const BODY_LENGTHS: [usize; 3] = [3_000, 24_000, 60_000];

/// Starts an upstream that takes the length of its response from the key.
fn upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let length = exchange.request.operation().parse().unwrap();
        exchange.respond(201, &[], &compressible_bytes(length));
    }))
}

fn request(length: usize) -> Req {
    Req::pay(&length.to_string())
}

fn encrypting(builder: &ProxyBuilder, compresses: bool) -> ProxyBuilder {
    with_keys(builder.clone(), &format!("{KEY:?}"))
        .set("store", &format!("compress_encrypted = {compresses}"))
}

fn execute_all(proxy: &Proxy, caller: &str) {
    for length in BODY_LENGTHS {
        let first = proxy.send(&request(length).auth(caller));
        assert!(first.assert_executed(201).body == compressible_bytes(length));
    }
}

fn retry_all(proxy: &Proxy, caller: &str) {
    for length in BODY_LENGTHS {
        let retry = request(length).auth(caller);

        let replay = proxy.send(&retry);
        assert!(replay.assert_replayed(201).body == compressible_bytes(length));
        assert_eq!(replay.header("content-length"), Some(&*length.to_string()));

        // This answer needs no response, so only the start of a large record is decoded.
        assert_eq!(proxy.send(&retry.body("another body")).status, 422);
    }
}

fn round_trip(backend: &Backend) {
    let upstream = upstream();
    let proxy = backend.proxy(&upstream).buffer_responses().start();

    execute_all(&proxy, "a");
    retry_all(&proxy, "a");

    assert_eq!(upstream.executions_total(), 3);
}

fn switch(backend: &Backend) {
    let upstream = upstream();
    let builder = backend.proxy(&upstream).buffer_responses();

    execute_all(&encrypting(&builder, false).start(), "a");

    let compressing = encrypting(&builder, true).start();
    execute_all(&compressing, "b");
    retry_all(&compressing, "a");
    retry_all(&compressing, "b");

    // On a store that instances share, the old one keeps running during the deploy.
    match backend {
        Backend::Embedded | Backend::Memory => drop(compressing),
        Backend::Postgres(_) | Backend::Redis(_) => {}
    }
    retry_all(&encrypting(&builder, false).start(), "b");
    assert_eq!(upstream.executions_total(), 6);

    let mut records = RawStore::new(backend, &builder).records();
    records.retain(|(_, bytes)| Encoding::of(bytes) == Some(Encoding::CompressedEncrypted));
    assert_eq!(records.len(), 3);
    records.retain(|(_, bytes)| bytes.len() > HEAD_LEN);
    assert_eq!(records.len(), 1);
}

fn modify(backend: &Backend) {
    let upstream = upstream();
    let builder = encrypting(&backend.proxy(&upstream), true)
        .buffer_responses()
        .defaults("unknown = 'retry'");
    let proxy = builder.start();
    execute_all(&proxy, "a");
    stop(proxy);

    // These bytes are in the uncompressed length, and in the ciphertext.
    for distance_from_end in [1, 4, 100] {
        let flip_bit = || {
            RawStore::new(backend, &builder).edit_records(|bytes| {
                let offset = bytes.len() - distance_from_end;
                bytes[offset] ^= 1;
            });
        };

        flip_bit();
        let proxy = builder.start();
        for length in BODY_LENGTHS {
            assert_unreadable(&proxy, &request(length));
        }
        stop(proxy);
        flip_bit();
    }

    retry_all(&builder.start(), "a");
    assert_eq!(upstream.executions_total(), 3);
}
