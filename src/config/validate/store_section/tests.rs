//! Tests for the constraints on the `[store]` section.

use super::*;
use crate::config;

/// Returns the settings, or the messages and hints of all diagnostics.
fn load(url: &str, lines: &str) -> Result<Settings, String> {
    let text = format!("[upstream]\nurl = \"http://127.0.0.1:9\"\n[store]\nurl = \"{url}\"\n{lines}");
    match config::parse(&text, "test.toml", Path::new(""), &|_| None) {
        Ok(loaded) => Ok(loaded.settings.store),
        Err(all) => {
            Err(all.0.iter().map(|one| format!("{} {:?}", one.message, one.hint)).collect::<Vec<_>>().join("\n"))
        }
    }
}

#[test]
fn sentinel_and_cluster_require_wait_replicas() {
    for url in ["redis+sentinel://localhost/mymaster", "redis+cluster://localhost"] {
        for unset in ["", "wait_replicas = \"\"", "wait_replicas = \"${UNSET:-}\""] {
            let error = load(url, unset).unwrap_err();
            for part in ["require `store.wait_replicas`", "new keys get 503", "execute again"] {
                assert!(error.contains(part), "{error}");
            }
        }
        assert_eq!(load(url, "wait_replicas = 0").unwrap().wait_replicas, 0);
        assert_eq!(load(url, "wait_replicas = \"${UNSET:-2}\"").unwrap().wait_replicas, 2);
        assert_eq!(load(url, "wait_replicas = 101").unwrap_err().lines().count(), 1);

        let from_flags = |value: Option<&str>| {
            let env = |name: &str| value.filter(|_| name == "ONCEGATE_WAIT_REPLICAS").map(str::to_owned);
            let loaded = config::from_flags("http://127.0.0.1:9", None, None, Some(url), None, &[], &env);
            loaded.ok().map(|loaded| loaded.settings.store.wait_replicas)
        };
        assert_eq!((from_flags(None), from_flags(Some("1"))), (None, Some(1)));
    }
    assert_eq!(load("redis://localhost", "").unwrap().wait_replicas, 0);
}

#[test]
fn quarantine_cannot_be_disabled() {
    assert_eq!(load("redis://localhost", "").unwrap().quarantine, QUARANTINE);
    assert!(load("redis://localhost", "quarantine = \"0s\"").unwrap_err().contains("at least 1s"));
}

#[test]
fn redis_settings_are_rejected_for_other_stores() {
    for line in ["quarantine = \"5m\"", "assume_noeviction = true", "wait_replicas = 1"] {
        assert!(load("file:a.db", line).unwrap_err().contains("does not apply"), "{line}");
    }
}
