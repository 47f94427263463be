//! Tests for JWKS caching and refresh, using files and paused time.

use http::HeaderValue;
use serde_json::json;
use tempfile::TempDir;

use super::*;

const JWKS: &str =
    r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"a","x":"BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc"}]}"#;

fn start_cache(dir: &TempDir) -> Arc<KeyCache> {
    KeyCache::start(JwksSource::File(dir.path().join("jwks.json")))
}

fn write(dir: &TempDir, text: &str) {
    std::fs::write(dir.path().join("jwks.json"), text).unwrap();
}

/// Triggers a refresh and waits for it to finish.
async fn refresh(cache: &KeyCache) {
    let mut loads = cache.shared.loads.subscribe();
    let before = *loads.borrow_and_update();
    cache.refresh_now();
    loads.wait_for(|loads| *loads > before).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn cached_keys_expire_after_a_day_without_refresh() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, JWKS);
    let cache = start_cache(&dir);
    cache.wait_for_first_load().await;
    assert!(cache.cached().is_some() && !cache.is_failing());
    std::fs::remove_file(dir.path().join("jwks.json")).unwrap();
    refresh(&cache).await;
    assert!(cache.is_failing());
    // Hold the lock so that no load runs while the clock advances.
    let state = cache.shared.state.lock().await;
    tokio::time::advance(MAX_KEY_AGE - Duration::from_secs(60)).await;
    assert!(cache.cached().is_some());
    tokio::time::advance(Duration::from_secs(120)).await;
    assert!(cache.cached().is_none());
    drop(state);
    write(&dir, JWKS);
    refresh(&cache).await;
    assert!(cache.cached().is_some() && !cache.is_failing());
}

#[tokio::test(start_paused = true)]
async fn on_demand_refresh_is_rate_limited() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, JWKS);
    let cache = start_cache(&dir);
    cache.wait_for_first_load().await;
    let first = cache.cached().unwrap();
    // Stop periodic refreshes.
    cache.task.abort();
    tokio::task::yield_now().await;
    cache.refresh_on_demand(&first).await.unwrap();
    let second = cache.cached().unwrap();
    assert!(!Arc::ptr_eq(&first, &second));
    for _ in 0..3 {
        cache.refresh_on_demand(&first).await.unwrap();
        cache.refresh_on_demand(&second).await.unwrap();
        assert!(Arc::ptr_eq(&cache.cached().unwrap(), &second));
    }
    tokio::time::advance(ON_DEMAND_INTERVAL).await;
    cache.refresh_on_demand(&second).await.unwrap();
    assert!(!Arc::ptr_eq(&cache.cached().unwrap(), &second));
}

#[tokio::test]
async fn rejects_oversized_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("jwks.json");
    let padded = |length: usize| format!("{JWKS}{}", " ".repeat(length - JWKS.len()));
    write(&dir, &padded(MAX_JWKS_BYTES));
    assert_eq!(read_file(&path).await.unwrap().len(), MAX_JWKS_BYTES);
    write(&dir, &padded(MAX_JWKS_BYTES + 1));
    assert!(matches!(read_file(&path).await, Err(LoadError::TooLarge)));
}

#[tokio::test(start_paused = true)]
async fn empty_jwks_clears_cache_but_malformed_jwks_does_not() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, JWKS);
    let cache = start_cache(&dir);
    cache.wait_for_first_load().await;
    write(&dir, "half a fi");
    refresh(&cache).await;
    assert!(cache.cached().is_some() && cache.is_failing());
    write(&dir, &json!({"keys": []}).to_string());
    refresh(&cache).await;
    assert!(cache.cached().is_none() && cache.is_failing());
}

fn ttl_seconds(lines: &[&'static str]) -> u64 {
    let line = |value: &&'static str| (header::CACHE_CONTROL, HeaderValue::from_static(value));
    cache_ttl(&lines.iter().map(line).collect()).as_secs()
}

#[test]
fn ttl_follows_max_age_within_bounds() {
    assert_eq!(ttl_seconds(&[]), 300);
    assert_eq!(ttl_seconds(&["public, max-age=120, must-revalidate"]), 120);
    assert_eq!(ttl_seconds(&["Max-Age=\"120\""]), 120);
    assert_eq!(ttl_seconds(&["max-age=1"]), 60);
    assert_eq!(ttl_seconds(&["max-age=86400"]), 600);
    assert_eq!(ttl_seconds(&["max-age=86400", "no-cache"]), 60);
    assert_eq!(ttl_seconds(&["no-store"]), 60);
    assert_eq!(ttl_seconds(&["max-age=-1"]), 300);
    assert_eq!(ttl_seconds(&["max-age=99999999999999999999"]), 300);
    assert_eq!(ttl_seconds(&["s-maxage=70, max-age=500, max-age=90"]), 90);
}
