//! With each file that we print or ship for payments, an operator finds a payment after a crash.

use serde_json::json;

use super::docs::pages;
use crate::support::{
    client::Req,
    encryption::write_key_files,
    keys::{expect_success, keys},
    page::starter,
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
    repo::{code_blocks, list_files, read_repo_file},
    upstream::{Script, Upstream},
};

const KEY: &str = "7f3c1a52-9d4e-4b6a-8c21-5e0f7a9b3d14";
const ORDER: &str = "A-1017";

/// Returns the name and the text of each file, including those that a page writes with `cat`.
fn all_files() -> Vec<(String, String)> {
    let mut files = Vec::new();
    let shipped = ["config", "docker"].map(|dir| list_files(dir, "toml"));
    for name in shipped.concat() {
        files.push((name.clone(), read_repo_file(&name)));
    }

    for page in pages() {
        for block in code_blocks(&page, "toml") {
            files.push((page.clone(), block));
        }
        for block in code_blocks(&page, "sh") {
            if let Some((_, rest)) = block.split_once("cat > oncegate.toml <<'END'\n") {
                let (text, _) = rest.split_once("\nEND\n").unwrap();
                files.push((page.clone(), text.to_owned()));
            }
        }
    }
    files
}

/// Returns the path of the file's route for payments, if it has one.
fn payment_path(file: &str) -> Option<&'static str> {
    ["/payments", "/api/payments"].into_iter().find(|path| {
        let setting = format!("path = {path:?}");
        file.lines().any(|line| line.starts_with(&setting))
    })
}

/// Starts an API that knows its user, and crashes during each payment.
fn crashing_api() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "POST" {
            exchange.execute();
            exchange.close();
        } else {
            exchange.respond(
                200,
                &[("Content-Type", "application/json")],
                br#"{"id": 1}"#,
            );
        }
    }))
}

/// Runs `file` in enforcing mode, on free ports and the memory store.
fn start(file: &str, upstream: &Upstream) -> Proxy {
    let config = Proxy::builder(upstream)
        .env("ONCEGATE_UPSTREAM", &upstream.url())
        .env("ONCEGATE_STORE", "memory:")
        .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN);
    let lines: Vec<_> = file
        .lines()
        .filter(|line| !line.starts_with("mode = \"shadow\"") && !line.starts_with("password"))
        .collect();
    std::fs::write(config.file(), lines.join("\n")).unwrap();
    write_key_files(config.dir());

    let args = ["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    let proxy = Proxy::spawn_with(&config, &args);
    proxy.wait_ready();
    proxy
}

fn crash_during_payment(proxy: &Proxy, upstream: &Upstream, path: &str) {
    let body = json!({ "order_id": ORDER }).to_string();
    let response = proxy.send(&Req::post(path).auth("a").key(KEY).body(body));

    assert_eq!(response.idempotency_status(), "unknown", "{response:?}");
    assert_eq!(upstream.executions_total(), 1);
}

/// Whether a search for `text` prints an unknown outcome.
fn search_finds(proxy: &Proxy, text: &str) -> bool {
    let table = expect_success(keys(proxy, &["list", "--search", text]));
    table.contains(" unknown ")
}

#[test]
fn search_finds_the_payment_after_a_crash() {
    let mut files = all_files();
    files.retain(|(_, file)| payment_path(file).is_some());
    for expected in ["config/payments.toml", "README.md"] {
        assert!(files.iter().any(|(name, _)| name == expected), "{expected}");
    }
    files.push(("init".to_owned(), starter()));

    let mut failures = Vec::new();
    for (name, file) in files {
        println!("{name}");
        let upstream = crashing_api();
        let proxy = start(&file, &upstream);
        crash_during_payment(
            &proxy,
            &upstream,
            payment_path(&file).unwrap_or("/payments"),
        );

        let reads_no_key = file.contains(r#"key.sources = ["request-hash"]"#);
        if !reads_no_key && !search_finds(&proxy, KEY) {
            failures.push(format!("{name}: add \"key\" to `reference`"));
        }
        let names_the_order = |line: &str| !line.starts_with('#') && line.contains("/order_id");
        if file.lines().any(names_the_order) && !search_finds(&proxy, ORDER) {
            failures.push(format!("{name}: the order is not found"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn empty_search_says_what_is_searched() {
    let upstream = crashing_api();
    let proxy = ProxyBuilder::new(&upstream.url()).start();
    crash_during_payment(&proxy, &upstream, "/payments");
    let hint = "only references and IDs are searched";

    for format in ["text", "json", "csv"] {
        let search = keys(&proxy, &["list", "--search", KEY, "--format", format]);
        assert!(
            search.code == 0 && search.stderr.contains(hint),
            "{search:?}"
        );
    }

    let found = keys(&proxy, &["list", "--search", ""]);
    assert!(
        found.stdout.contains(" unknown ") && found.stderr.is_empty(),
        "{found:?}"
    );
}
