//! Sends marker strings (canaries) in requests and responses, then searches for them in the store,
//! the log and the admin API.

use std::{fs, path::Path, process::Command};

use crate::support::{
    backend::{Backend, each_durable_store},
    client::{HOST, Req},
    encryption::CANARY_KEY,
    http1::{DEADLINE, find},
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder, binary, run_command},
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

        let cookie = [("Set-Cookie", "sid=canary-set-cookie")];
        match exchange.request.target.chars().last() {
            // A 502 makes the outcome unknown, and the response is stored for the operator.
            Some('7') => exchange.respond(502, &cookie, b"canary-response"),
            Some('9') => exchange.close(),
            _ => exchange.respond(201, &cookie, b"canary-response"),
        }
    }))
}

fn canaries_in(bytes: &[u8]) -> Vec<&'static str> {
    CANARIES
        .into_iter()
        .filter(|canary| find(bytes, canary.as_bytes()).is_some())
        .collect()
}

/// Returns the contents of every file under `folder`, except for oncegate's configuration.
fn read_files(folder: &Path) -> Vec<Vec<u8>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_files(&path));
        } else if !path.ends_with("oncegate.toml") {
            files.push(fs::read(&path).unwrap());
        }
    }
    files
}

/// Returns the contents of the store's files. This stops a proxy with an embedded store.
fn store_files(backend: &Backend, proxy: &mut Proxy) -> Vec<Vec<u8>> {
    match backend {
        // The write-ahead log has every version of every row.
        Backend::Postgres(postgres) => read_files(&postgres.dir().join("data/pg_wal")),
        Backend::Redis(redis) => {
            // Compression would hide canaries from a byte search.
            redis.command(&["CONFIG", "SET", "rdbcompression", "no"]);
            assert_eq!(redis.command(&["SAVE"]), "+OK\r\n");

            let folder = redis.command(&["CONFIG", "GET", "dir"]);
            read_files(Path::new(folder.lines().last().unwrap()))
        }
        Backend::Embedded | Backend::Memory => {
            proxy.sigterm();
            assert_eq!(proxy.wait_exit(DEADLINE), 0);
            read_files(proxy.config.dir())
        }
    }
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
        hex::decode(line.split_whitespace().last().unwrap()).unwrap()
    })
}

fn assert_admin_api_leaks_nothing(proxy: &Proxy, keep_path: bool) {
    for path in [
        "/livez",
        "/readyz",
        "/metrics",
        "/records?state=unknown",
        "/records?limit=500",
        "/report",
        "/overview",
        "/",
    ] {
        let response = Req::get(path).auth(ADMIN_TOKEN).send(proxy.admin());
        assert!(response.status < 400, "{path}: {response:?}");

        let shows_path = keep_path && path.starts_with("/records");
        let shown = Vec::from_iter(shows_path.then_some("canary-path"));
        assert_eq!(
            canaries_in(&response.body),
            shown,
            "{path}: {}",
            response.text()
        );

        let head = format!("{:?}", response.head);
        assert!(!head.contains("canary"), "{path}: {head}");
    }
}

fn assert_log_leaks_nothing(proxy: &Proxy) {
    let log = proxy.log_text();
    let lines = log.lines().count();
    assert!(lines >= 2 * REQUESTS, "{lines} lines");

    assert_eq!(canaries_in(log.as_bytes()), Vec::<&str>::new());
    assert!(!log.contains(&CANARY_KEY[..40]), "{log}");
}

/// Sends the requests and asserts that neither the log nor the admin API leaks a canary. Returns
/// the canaries in the store's files, and whether those files contain the unkeyed hashes.
fn scan_for_leaks(backend: &Backend, key: &str, keep_path: bool) -> (Vec<&'static str>, bool) {
    let upstream = upstream();
    let builder = backend
        .proxy(&upstream)
        .set("log", "level = \"debug\"")
        .defaults(&format!("keep_path = {keep_path}"))
        .set("store", &format!("encryption_key = {key:?}"))
        .set("store", &format!("hash_key = {key:?}"));
    let mut proxy = builder.start();

    for number in 0..REQUESTS {
        proxy.send(&request(number));
        proxy.send(&request(number));
    }
    assert_eq!(upstream.executions_total(), REQUESTS);
    assert_admin_api_leaks_nothing(&proxy, keep_path);

    let files = store_files(backend, &mut proxy);
    assert!(
        files.iter().any(|file| file.len() > REQUESTS * 100),
        "the store's files should contain the records"
    );
    assert_log_leaks_nothing(&proxy);

    let stored = files.concat();
    let [has_record_id, has_fingerprint] = unkeyed_hashes(&builder).map(|hash| {
        find(&stored, &hash).is_some() || find(&stored, hex::encode(hash).as_bytes()).is_some()
    });
    assert_eq!(has_record_id, has_fingerprint);

    (canaries_in(&stored), has_record_id)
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
