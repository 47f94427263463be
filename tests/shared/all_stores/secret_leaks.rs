//! Sends marker strings (canaries) in requests and responses, then searches for them in the store,
//! the log and the admin API.

use std::{fs, path::Path, process::Command};

use crate::support::{
    backend::{Backend, each_durable_store},
    client::{HOST, Req, Response},
    encryption::CANARY_KEY,
    http1::{DEADLINE, find},
    proxy::{ADMIN_TOKEN, ProxyBuilder, binary, run_command},
    upstream::{Script, Upstream},
};

const REQUESTS: usize = 100;

/// One marker for each sensitive part of a request or response.
const CANARIES: [&str; 9] = [
    "canary-credential",
    "canary-api-key",
    "canary-cookie",
    "canary-key",
    "canary-path",
    "canary-query",
    "canary-body",
    "canary-set-cookie",
    "canary-response",
];

fn request(number: usize) -> Req {
    Req::post(&format!("/pay/canary-path?canary-query={number}"))
        .auth("canary-credential")
        .header("X-API-Key", "canary-api-key")
        .header("Cookie", "sid=canary-cookie")
        .key(&format!("canary-key-{number}"))
        .body(format!("{{\"card\":\"canary-body-{number}\"}}"))
}

/// The body of the first request.
const BODY_0: &str = "{\"card\":\"canary-body-0\"}";

fn upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let target = exchange.request.target.clone();
        if target.ends_with('7') {
            // A 502 makes the outcome unknown, and the response is stored for the operator.
            exchange.respond(
                502,
                &[("Set-Cookie", "sid=canary-set-cookie")],
                b"canary-response",
            );
        } else if target.ends_with('9') {
            exchange.close();
        } else {
            exchange.respond(
                201,
                &[("Set-Cookie", "sid=canary-set-cookie")],
                b"canary-response",
            );
        }
    }))
}

fn canaries_in(bytes: &[u8]) -> Vec<&'static str> {
    CANARIES
        .into_iter()
        .filter(|canary| find(bytes, canary.as_bytes()).is_some())
        .collect()
}

/// Returns the path and contents of every file under `folder`, except those named `skip`.
fn read_files(folder: &Path, skip: &str) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_files(&path, skip));
        } else if !path.ends_with(skip) {
            files.push((path.display().to_string(), fs::read(&path).unwrap()));
        }
    }
    files
}

/// Returns the record ID and fingerprint that an attacker without the hash key would compute for
/// the first request.
fn unkeyed_hashes(builder: &ProxyBuilder) -> [Vec<u8>; 2] {
    let builder = builder
        .clone()
        .set("store", "encryption_key = \"\"")
        .set("store", "hash_key = \"\"");
    let file = builder.dir().join("guess.toml");
    fs::write(&file, builder.toml()).unwrap();
    let arguments = [
        "explain",
        "--config",
        file.to_str().unwrap(),
        "POST",
        "/pay/canary-path?canary-query=0",
    ];
    let headers = [
        format!("Host: {HOST}"),
        "Content-Type: application/json".to_owned(),
        "Authorization: Bearer canary-credential".to_owned(),
        "X-API-Key: canary-api-key".to_owned(),
        "Cookie: sid=canary-cookie".to_owned(),
        "Idempotency-Key: canary-key-0".to_owned(),
    ];
    let mut command = Command::new(binary());
    command
        .args(arguments)
        .args(headers.iter().flat_map(|line| ["-H", line]))
        .args(["-d", BODY_0]);
    let report = run_command(&mut command).stdout;
    fs::remove_file(&file).unwrap();

    ["record ID", "fingerprint"].map(|name| {
        let line = report
            .lines()
            .find(|line| line.starts_with(name))
            .unwrap_or_else(|| panic!("{report}"));
        let hex = line.split_whitespace().last().unwrap();
        (0..32)
            .map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap())
            .collect()
    })
}

/// Sends the requests and asserts that neither the log nor the admin API leaks a canary. Returns
/// the canaries in the store's files, and whether those files contain the unkeyed hashes.
fn scan_for_leaks(backend: &Backend, key: &str, keep_path: bool) -> (Vec<&'static str>, bool) {
    let upstream = upstream();
    let builder = backend
        .proxy(&upstream)
        .set("log", "level = \"debug\"")
        .defaults(&format!("keep_path = {keep_path}"));
    let builder = builder
        .set("store", &format!("encryption_key = {key:?}"))
        .set("store", &format!("hash_key = {key:?}"));
    let mut proxy = builder.start();
    for number in 0..REQUESTS {
        proxy.send(&request(number));
        proxy.send(&request(number));
    }
    assert_eq!(upstream.executions_total(), REQUESTS);
    for path in [
        "/livez",
        "/readyz",
        "/metrics",
        "/records?state=unknown",
        "/records?limit=500",
        "/",
    ] {
        let admin_request = Req::get(path).auth(ADMIN_TOKEN);
        let Response { body, head, .. } = admin_request.send(proxy.admin());
        let shown =
            Vec::from_iter((keep_path && path.starts_with("/records")).then_some("canary-path"));
        assert_eq!(
            canaries_in(&body),
            shown,
            "{path}: {}",
            String::from_utf8_lossy(&body)
        );
        assert!(!format!("{head:?}").contains("canary"), "{path}: {head:?}");
    }
    let files = match backend {
        // The write-ahead log has every version of every row.
        Backend::Postgres(postgres) => read_files(&postgres.dir().join("data/pg_wal"), "none"),
        Backend::Redis(redis) => {
            // Compression would hide canaries from a byte search.
            redis.command(&["CONFIG", "SET", "rdbcompression", "no"]);
            assert_eq!(redis.command(&["SAVE"]), "+OK\r\n");
            let folder = redis.command(&["CONFIG", "GET", "dir"]);
            let folder = folder.lines().last().unwrap().to_owned();
            read_files(Path::new(&folder), "none")
        }
        Backend::Embedded | Backend::Memory => {
            proxy.sigterm();
            assert_eq!(proxy.wait_exit(DEADLINE), 0);
            read_files(builder.dir(), "oncegate.toml")
        }
    };
    assert!(
        files.iter().any(|(_, bytes)| bytes.len() > REQUESTS * 100),
        "the store's files should contain the records"
    );
    let log = proxy.log_text();
    assert!(
        log.lines().count() >= 2 * REQUESTS,
        "{} lines",
        log.lines().count()
    );
    assert_eq!(canaries_in(log.as_bytes()), Vec::<&str>::new());
    assert!(!log.contains(&CANARY_KEY[..40]), "{log}");
    let mut leaked: Vec<_> = files
        .iter()
        .flat_map(|(_, bytes)| canaries_in(bytes))
        .collect();
    leaked.sort_unstable();
    leaked.dedup();
    let hex = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    let store_contains = |hash: &[u8]| {
        files.iter().any(|(_, bytes)| {
            find(bytes, hash).is_some() || find(bytes, hex(hash).as_bytes()).is_some()
        })
    };
    let [record_id, fingerprint] = unkeyed_hashes(&builder);
    assert_eq!(store_contains(&record_id), store_contains(&fingerprint));
    (leaked, store_contains(&record_id))
}

fn with_encryption(backend: &Backend) {
    assert_eq!(
        scan_for_leaks(backend, CANARY_KEY, true),
        (Vec::new(), false)
    );
}

fn without_encryption(backend: &Backend) {
    assert_eq!(
        scan_for_leaks(backend, "", false),
        (vec!["canary-response"], true)
    );
}

each_durable_store! {
    encrypted_store_contains_no_secrets => with_encryption;
    unencrypted_store_contains_only_responses => without_encryption;
}
