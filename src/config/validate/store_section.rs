//! Validates the `[store]` section.

use std::path::Path;

use crate::{
    config::{file, report::Report, value::Span},
    idempotency::{HashKey, StoreKey},
    store::{Credentials, Location, PostgresTls, QUARANTINE, RedisEndpoint, Rotation, Settings},
    tls,
};

/// Builds the store's settings, even if there are errors. `config::parse` sets `rotation` afterwards.
pub(super) fn resolve(store: &file::Store, base_dir: &Path, report: &mut Report) -> Settings {
    check_redis_only_keys(store, report);
    let mut location = resolve_location(&store.url.value, base_dir);
    resolve_password(store, &mut location, report);
    Settings {
        location,
        namespace: store.namespace.value.0.clone(),
        timeout: store.timeout.value.0,
        allow_eviction: store.allow_eviction.value,
        assume_noeviction: store.assume_noeviction.value,
        keys: store.encryption_key.keyring(),
        hash_key: resolve_hash_key(store, report),
        max_size: store.max_size.value.0,
        quarantine: store.quarantine.value.0,
        tls: resolve_store_tls(store, base_dir, report),
        wait_replicas: resolve_wait_replicas(store, report),
        sentinel_auth: store.sentinel_auth.value.clone(),
        rotation: Rotation::default(),
    }
}

/// Adds `store.password` to `location`.
fn resolve_password(store: &file::Store, location: &mut Location, report: &mut Report) {
    if report.is_invalid(&store.url) || report.is_invalid(&store.password) {
        return;
    }
    let span = store.password.span.clone();
    match (location.password_mut(), &store.password.value) {
        (_, None) => {}
        (None, Some(_)) => report_unused(span, "password", "remove it, or use PostgreSQL or Redis", report),
        (Some(Some(_)), Some(_)) => {
            report.error(span, "both `store.url` and `store.password` have a password").hint("remove the URL's");
        }
        (Some(password), Some(_)) => password.clone_from(&store.password.value),
    }
    // Redis has no login without a password, and some clients take the text before the `@` for one.
    let Credentials { username, password } = location.credentials();
    if username.is_some() && password.is_none() && !matches!(location, Location::Postgres(_)) {
        let hint = "set `store.password`, or write `:PASSWORD@HOST` or `USER:PASSWORD@HOST`";
        report.error(store.url.span.clone(), "the URL has a user but no password").hint(hint);
    }
}

/// Without a hash key, a reader of an encrypted store could still test guesses of credentials and request bodies.
fn resolve_hash_key(store: &file::Store, report: &mut Report) -> HashKey {
    let secret = store.hash_key.value.0.as_ref();
    if secret.is_none() && store.encryption_key.keyring().primary().is_some() && !report.is_invalid(&store.hash_key) {
        let hint = "generate a second key with `openssl rand -base64 32` and set `hash_key = \
             \"${file:/run/secrets/oncegate-hash.key}\"`, or ONCEGATE_HASH_KEY";
        report.error(store.hash_key.span.clone(), "`store.encryption_key` requires `store.hash_key`").hint(hint);
    }
    secret.map_or(HashKey::PLAIN, StoreKey::hash_key)
}

/// Sentinel and Cluster have no safe default: 0 risks duplicates on failover, and 1 blocks claims without a replica.
fn resolve_wait_replicas(store: &file::Store, report: &mut Report) -> u32 {
    let has_failover = matches!(store.url.value, Location::Sentinel(_) | Location::Cluster(_));
    if has_failover && store.wait_replicas.value.0.is_none() && !report.is_invalid(&store.wait_replicas) {
        let hint = "set it to the number of replicas per primary: a failover then loses no records, but each write \
             waits for the replicas, and new keys get 503 while one is down. With 0, new keys are accepted without \
             replicas, but a failover can lose records, and their retries execute again. Its variable is \
             ONCEGATE_WAIT_REPLICAS";
        report.error(store.url.span.clone(), "Sentinel and Cluster require `store.wait_replicas`").hint(hint);
    }
    store.wait_replicas.value.0.unwrap_or(0)
}

fn resolve_location(location: &Location, base_dir: &Path) -> Location {
    match location {
        Location::Memory => Location::Memory,
        Location::File(path) => Location::File(base_dir.join(path)),
        Location::Postgres(_) | Location::Sentinel(_) | Location::Cluster(_) => location.clone(),
        Location::Redis(address) => {
            let mut address = address.clone();
            if let RedisEndpoint::Unix(path) = &address.endpoint {
                address.endpoint = RedisEndpoint::Unix(base_dir.join(path));
            }
            Location::Redis(address)
        }
    }
}

/// Reports the keys that are set although they apply only to Redis, or only to Sentinel.
fn check_redis_only_keys(store: &file::Store, report: &mut Report) {
    if report.is_invalid(&store.url) {
        return;
    }
    let is_redis = matches!(store.url.value, Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_));
    for (key, span, differs_from_default) in [
        ("wait_replicas", &store.wait_replicas.span, store.wait_replicas.value.0.is_some_and(|count| count > 0)),
        ("assume_noeviction", &store.assume_noeviction.span, store.assume_noeviction.value),
        ("quarantine", &store.quarantine.span, store.quarantine.value.0 != QUARANTINE),
    ] {
        if differs_from_default && !is_redis {
            report_unused(span.clone(), key, "remove it, or use Redis: `redis://HOST:PORT/DB`", report);
        }
    }
    if store.sentinel_auth.value.is_some() && !matches!(store.url.value, Location::Sentinel(_)) {
        let hint = "remove it, or use a `redis+sentinel://` or `rediss+sentinel://` URL";
        report_unused(store.sentinel_auth.span.clone(), "sentinel_auth", hint, report);
    }
}

/// Returns the store's TLS client if it uses TLS. Otherwise reports a `[store.tls]` that would have no effect.
fn resolve_store_tls(store: &file::Store, base_dir: &Path, report: &mut Report) -> Option<tls::Client> {
    if report.is_invalid(&store.url) {
        return None;
    }
    let tls_span = store.tls.first_set_span();
    let has_tls_keys = tls_span.is_some();
    let uses_tls = match &store.url.value {
        Location::Memory | Location::File(_) => false,
        Location::Postgres(address) => {
            // A host that starts with `/` is the directory of a Unix socket.
            let has_tcp = address.hosts.iter().any(|(host, _)| !host.starts_with('/'));
            has_tcp && (address.tls == PostgresTls::Verify || (address.tls == PostgresTls::Prefer && has_tls_keys))
        }
        Location::Redis(address) => matches!(address.endpoint, RedisEndpoint::Tls(..)),
        Location::Sentinel(address) => address.tls || has_tls_keys,
        Location::Cluster(address) => address.tls || has_tls_keys,
    };
    if uses_tls {
        return store.tls.build_client("store.tls", base_dir, report);
    }
    if let Some(span) = tls_span {
        let hint =
            "remove it, or connect with TLS: `rediss://HOST:PORT/DB` or `postgres://HOST/DB?sslmode=verify-full`";
        report_unused(span, "tls", hint, report);
    }
    None
}

fn report_unused(span: Option<Span>, key: &str, hint: &str, report: &mut Report) {
    report.error(span, format!("`store.{key}` does not apply to this store URL")).hint(hint);
}

#[cfg(test)]
mod tests {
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
        }
        assert_eq!(load("redis://localhost", "").unwrap().wait_replicas, 0);
    }

    #[test]
    fn password_is_used_as_it_is_written() {
        for url in ["postgres://u@h/db", "redis://u@h", "redis+unix:/s?user=u", "redis+cluster://u@h"] {
            let settings = load(url, "password = 'p@/%zz#?'\nwait_replicas = 0").unwrap();
            let expected = Credentials { username: Some("u".to_owned()), password: Some("p@/%zz#?".to_owned()) };
            assert_eq!(settings.location.credentials(), expected, "{url}");
        }
        for (url, lines, message) in [
            ("redis://hunter2@h", "", "a user but no password"),
            ("postgres://u:hunter2@h", "password = 'hunter2'", "both `store.url` and `store.password`"),
            ("file:a.db", "password = 'hunter2'", "does not apply"),
        ] {
            let error = load(url, lines).unwrap_err();
            assert!(error.contains(message) && !error.contains("hunter2"), "{error}");
        }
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
}
