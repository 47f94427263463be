//! Checks that modules import only from lower layers and without cycles, and that the pure modules
//! have no side effects.

mod cycles;
mod scan;

use std::{collections::BTreeSet, process::Command};

use self::scan::{Path, paths};
use crate::support::repo::{list_files, read_repo_file, repo_root};

/// Each top-level module, and the space-separated modules that it may import.
const LAYERS: &[(&str, &str)] = &[
    ("idempotency", ""),
    ("sys", ""),
    ("host_port", ""),
    ("plural", ""),
    ("file_error", ""),
    ("text_file", ""),
    ("runtime", "sys"),
    ("failpoint", "idempotency"),
    ("tls", "idempotency file_error text_file"),
    ("http_client", "host_port tls"),
    ("routes", "idempotency"),
    ("data_loss", "idempotency"),
    ("fault", "runtime"),
    ("answer", "idempotency fault"),
    (
        "telemetry",
        "idempotency file_error text_file answer tls http_client",
    ),
    (
        "jwt",
        "idempotency file_error text_file tls http_client telemetry",
    ),
    (
        "store",
        "idempotency sys host_port runtime fault failpoint tls routes data_loss telemetry",
    ),
    (
        "upstream",
        "idempotency sys runtime fault failpoint tls telemetry",
    ),
    (
        "proxy",
        "idempotency runtime fault answer failpoint tls routes telemetry jwt store upstream",
    ),
    (
        "report",
        "idempotency plural runtime fault answer routes telemetry store upstream proxy",
    ),
    (
        "server",
        "idempotency sys runtime failpoint tls telemetry proxy",
    ),
    (
        "admin",
        "idempotency file_error text_file runtime fault failpoint tls routes report telemetry jwt \
         store upstream",
    ),
    (
        "config",
        "idempotency host_port file_error text_file tls routes report telemetry jwt store \
         upstream proxy server admin",
    ),
    (
        "app",
        "idempotency sys host_port plural runtime failpoint tls routes report telemetry jwt store \
         upstream proxy server admin config",
    ),
    (
        "cli",
        "idempotency plural text_file failpoint tls http_client routes report jwt admin config app",
    ),
];

/// Returns the top-level module that contains `file`, or `None` for the files that are above all
/// layers.
fn top_module(file: &str) -> Option<&str> {
    let path = file.trim_start_matches("core/").strip_prefix("src/")?;
    let name = path.split('/').next()?.trim_end_matches(".rs");
    (!["lib", "main", "internal"].contains(&name)).then_some(name)
}

/// Returns the imports in `text` that [`LAYERS`] does not allow for `file`.
fn forbidden_imports(file: &str, text: &str) -> BTreeSet<String> {
    let Some(module) = top_module(file) else {
        return BTreeSet::new();
    };
    let Some((_, allowed)) = LAYERS.iter().find(|(name, ..)| *name == module) else {
        return BTreeSet::from([format!("{module} is missing from LAYERS")]);
    };
    let mut forbidden = BTreeSet::new();
    let file_depth = file.trim_start_matches("core/").matches('/').count();
    for Path {
        text: path, scope, ..
    } in paths(text)
    {
        let mut segments = path.split("::").peekable();
        let mut levels_up = 0;
        while segments.next_if_eq(&"super").is_some() {
            levels_up += 1;
        }
        let from_root = levels_up >= file_depth + scope.modules.len()
            || segments
                .next_if(|name| ["crate", "oncegate", "oncegate_core"].contains(name))
                .is_some();
        let Some(target) = segments.next().filter(|_| from_root) else {
            continue;
        };
        let known = LAYERS.iter().any(|(name, ..)| *name == target);
        if target == "*"
            || (known && target != module && !allowed.split(' ').any(|name| name == target))
        {
            forbidden.insert(path.clone());
        }
    }
    forbidden
}

/// Returns the keywords and paths in `text` that a pure module must not use.
fn impurities(text: &str) -> BTreeSet<String> {
    const WORDS: [&str; 10] = [
        "async",
        "await",
        "tokio",
        "Instant",
        "SystemTime",
        "getrandom",
        "rand",
        "rustix",
        "hyper",
        "unsafe",
    ];
    const MODULES: [&str; 7] = [
        "std::net",
        "std::fs",
        "std::env",
        "std::thread",
        "std::process",
        "std::io",
        "std::os",
    ];
    let paths: BTreeSet<_> = paths(text).into_iter().map(|path| path.text).collect();
    let segments: BTreeSet<_> = paths.iter().flat_map(|path| path.split("::")).collect();
    let words = WORDS
        .into_iter()
        .filter(|word| segments.contains(word))
        .map(str::to_owned);
    let roots = ["redis", "rusqlite", "tokio_postgres"]
        .into_iter()
        .filter(|root| {
            paths
                .iter()
                .any(|path| path.starts_with(&format!("{root}::")))
        });
    // IP address types perform no I/O.
    let is_data = |path: &str| {
        [
            "std::net::IpAddr",
            "std::net::Ipv4Addr",
            "std::net::Ipv6Addr",
        ]
        .contains(&path)
    };
    let modules = MODULES.into_iter().filter(|module| {
        let inside = format!("{module}::");
        paths
            .iter()
            .any(|path| path == module || (path.starts_with(&inside) && !is_data(path)))
    });
    words
        .chain(roots.chain(modules).map(str::to_owned))
        .collect()
}

#[test]
fn modules_import_only_from_lower_layers() {
    for file in [list_files("src", "rs"), list_files("core/src", "rs")].concat() {
        assert_eq!(
            forbidden_imports(&file, &read_repo_file(&file)),
            BTreeSet::new(),
            "{file}"
        );
    }
}

#[test]
fn pure_modules_have_no_side_effects() {
    for file in list_files("core/src", "rs") {
        let found = impurities(&read_repo_file(&file));
        assert_eq!(found, BTreeSet::new(), "{file}");
    }
}

#[test]
fn core_depends_on_no_runtime_http_implementation_or_store() {
    let tree = Command::new(env!("CARGO"))
        .current_dir(repo_root())
        .args(["tree", "--frozen", "--package", "oncegate-core"])
        .args(["--edges", "normal", "--prefix", "none"])
        .output()
        .unwrap();
    assert!(tree.status.success(), "{tree:?}");

    let tree = String::from_utf8(tree.stdout).unwrap();
    assert!(tree.contains("sha2 "), "{tree}");
    for forbidden in ["tokio", "hyper", "redis", "sqlite", "postgres"] {
        let is_used = tree.lines().skip(1).any(|line| line.contains(forbidden));
        assert!(!is_used, "{forbidden} is in:\n{tree}");
    }
}

#[test]
fn forbidden_imports_are_detected_in_any_syntax() {
    for (file, text, forbidden) in [
        (
            "src/store/open.rs",
            "use crate::proxy::Settings;",
            "crate::proxy::Settings",
        ),
        (
            "src/store/open.rs",
            "use crate::{idempotency::Record, proxy::{Settings}};",
            "crate::proxy::Settings",
        ),
        (
            "src/store/open.rs",
            "fn f() { crate::admin::run() }",
            "crate::admin::run",
        ),
        (
            "src/store/open.rs",
            "use super::super::proxy::Settings;",
            "super::super::proxy::Settings",
        ),
        (
            "src/store.rs",
            "use super::proxy::Settings;",
            "super::proxy::Settings",
        ),
        (
            "core/src/idempotency/protocol/swap/tests.rs",
            "use crate::store::Store;",
            "crate::store::Store",
        ),
        (
            "src/store.rs",
            "mod tests { use super::super::proxy; }",
            "super::super::proxy",
        ),
        (
            "src/runtime.rs",
            "use oncegate_core::idempotency;",
            "oncegate_core::idempotency",
        ),
        (
            "src/admin.rs",
            "m! { x => crate::proxy::f::<u8>() }",
            "crate::proxy::f",
        ),
        ("src/admin.rs", "use crate::proxy;", "crate::proxy"),
        ("src/proxy.rs", "use crate::report;", "crate::report"),
        ("core/src/routes.rs", "use crate::*;", "crate::*"),
        ("src/unlisted.rs", "", "unlisted is missing from LAYERS"),
    ] {
        assert_eq!(
            forbidden_imports(file, text),
            BTreeSet::from([forbidden.to_owned()]),
            "{file}: {text}"
        );
    }
    for (file, text) in [
        (
            "src/store/open.rs",
            "use crate::{idempotency::Record, store::Store, telemetry::log};",
        ),
        ("src/store/open.rs", "use super::proxy;"),
        (
            "src/store/open.rs",
            "// crate::proxy\nlet x = \"crate::proxy\";",
        ),
        ("src/store.rs", "mod tests { use super::*; }"),
        ("src/app.rs", "use crate::{proxy, admin, config};"),
        ("src/main.rs", "use oncegate::cli::Cli;"),
    ] {
        assert_eq!(
            forbidden_imports(file, text),
            BTreeSet::new(),
            "{file}: {text}"
        );
    }
}

#[test]
fn impurities_are_detected_in_any_syntax() {
    for (text, impure) in [
        ("async fn f() {}", "async"),
        ("x.await", "await"),
        ("use tokio::sync::watch;", "tokio"),
        ("use std::{fmt, net::{IpAddr, TcpStream}};", "std::net"),
        ("use std::net;", "std::net"),
        ("let t = std::fs::read(p);", "std::fs"),
        ("use std::time::{Duration, Instant};", "Instant"),
        ("use std::time::SystemTime as T;", "SystemTime"),
        ("redis::cmd(x)", "redis"),
        ("use std::thread;", "std::thread"),
    ] {
        assert_eq!(
            impurities(text),
            BTreeSet::from([impure.to_owned()]),
            "{text}"
        );
    }
    for text in [
        "// async is not here",
        "/// An `Instant` of tokio.",
        "let asynchronous = \"tokio::spawn\";",
        "redis",
    ] {
        assert_eq!(impurities(text), BTreeSet::new(), "{text}");
    }
}
