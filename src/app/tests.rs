//! Tests for starting, reloading and stopping an instance.

use std::path::Path;

use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::{config, store::OpenError};

fn settings(extra_toml: &str) -> Settings {
    let text = format!(
        "[server]\nlisten = \"127.0.0.1:0\"\n[admin]\nlisten = \"127.0.0.1:0\"\n[upstream]\n\
         url = \"http://127.0.0.1:9\"\n[store]\nurl = \"memory:\"\n{extra_toml}"
    );
    config::parse(&text, "test.toml", Path::new(""), &|_| None).expect("a valid configuration").settings
}

async fn is_open(address: &str) -> bool {
    TcpStream::connect(address).await.is_ok()
}

#[tokio::test]
async fn stop_closes_both_listeners() {
    let app = App::start(settings("")).await.expect("app starts");
    let address = app.address().to_owned();
    let admin = app.admin_address().expect("an admin listener").to_string();
    assert!(is_open(&address).await);
    assert!(is_open(&admin).await);
    app.stop(Duration::from_secs(5)).await.expect("clean shutdown");
    assert!(!is_open(&address).await);
    assert!(!is_open(&admin).await);
}

#[tokio::test]
async fn bind_error_includes_config_key_and_hint() {
    let taken = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = taken.local_addr().expect("an address").to_string();
    let mut proxy = settings("");
    proxy.proxy.listen = crate::proxy::ListenAddress::Tcp(address.clone());
    let mut admin = settings("");
    admin.admin.listen = Some(address.clone());
    for (settings, key) in [(proxy, "server.listen"), (admin, "admin.listen")] {
        let failure = App::start(settings).await.expect_err("the address is taken").to_string();
        assert!(failure.starts_with(&format!("cannot listen on {address} ({key}): ")), "{failure}");
        assert!(
            failure.ends_with(
                ". Stop the process that is using this address, or choose another address in the configuration file \
                 or with --listen or --admin"
            ),
            "{failure}"
        );
    }
}

#[tokio::test]
async fn reload_skips_and_reports_restart_only_settings() {
    let mut app = App::start(settings("")).await.expect("app starts");
    let mut new = settings("namespace = \"other\"\ntimeout = \"100ms\"\n[defaults]\nretention = \"48h\"");
    new.proxy.listen = crate::proxy::ListenAddress::Tcp("127.0.0.1:1".to_owned());
    new.admin.listen = None;
    let old = app.settings.clone();
    assert_eq!(app.apply_settings(new), ["server.listen", "admin.listen", "[store]"]);
    assert_eq!(app.settings.store, old.store);
    assert_eq!(app.settings.proxy, old.proxy);
    assert_eq!(app.settings.admin, old.admin);
    assert_eq!(app.settings.routes.defaults.policy.retention, Duration::from_secs(48 * 3600));
    app.stop(Duration::ZERO).await.expect("clean shutdown");
}

#[tokio::test]
async fn reload_keeps_pool_if_upstream_is_unchanged() {
    let mut app = App::start(settings("")).await.expect("app starts");
    let pool = Arc::clone(&app.upstream);
    assert!(app.apply_settings(settings("[defaults]\nretention = \"48h\"")).is_empty());
    assert!(Arc::ptr_eq(&pool, &app.upstream));
    let mut new = settings("");
    new.upstream.idle_reuse = Duration::from_secs(9);
    assert!(app.apply_settings(new).is_empty());
    assert!(!Arc::ptr_eq(&pool, &app.upstream));
    assert_eq!(app.upstream.settings().idle_reuse, Duration::from_secs(9));
    app.stop(Duration::ZERO).await.expect("clean shutdown");
}

#[test]
fn store_open_errors_map_to_app_errors() {
    let file = std::path::PathBuf::from("oncegate.db");
    assert!(matches!(AppError::from(OpenError::Unusable("evicts".to_owned())), AppError::StoreUnusable(_)));
    assert!(matches!(AppError::from(OpenError::InUse(file.clone())), AppError::StoreFile(_)));
    let broken = OpenError::File { path: file, source: "broken".into() };
    let AppError::StoreFile(text) = AppError::from(broken) else { panic!("expected a store file error") };
    assert_eq!(text, "the store oncegate.db (store.url) cannot be opened: broken");
}
