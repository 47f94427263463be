//! Validates the `[store]` section and builds the store's settings.

use std::path::Path;

use oncegate_core::idempotency::HashKey;

use super::{
    postgres_tls::{self, PostgresTls},
    tls_section,
};
use crate::{
    config::{file, interpolate::Env, sink::Sink, value::Span},
    store::{Location, PostgresAddress, QUARANTINE, RedisEndpoint, Rotation, Settings, SslMode},
    tls::{self, ClientSettings},
};

/// Builds the store's settings, even if there are errors.
pub(super) fn resolve(
    store: &file::Store,
    rotation: Rotation,
    base_dir: &Path,
    env: Env<'_>,
    sink: &mut Sink,
) -> Settings {
    check_applicable_keys(store, sink);

    let mut location = store.url.value.clone();
    resolve_relative_path(&mut location, base_dir);
    if !sink.is_invalid(&store.url) && !sink.is_invalid(&store.password) {
        add_password(store, &mut location, sink);
        check_user_has_password(store, &location, sink);
    }

    let tls = if sink.is_invalid(&store.url) {
        None
    } else {
        configure_tls(store, &mut location, base_dir, env, sink)
    };
    let hash_key = resolve_hash_key(store, sink);
    let wait_replicas = resolve_wait_replicas(store, sink);

    Settings {
        location,
        namespace: store.namespace.value.0.clone(),
        timeout: store.timeout.value.0,
        allow_eviction: store.allow_eviction.value,
        assume_noeviction: store.assume_noeviction.value,
        assume_durable: store.assume_durable.value,
        keys: store.encryption_key.keyring(),
        compress_encrypted: store.compress_encrypted.value,
        hash_key,
        max_size: store.max_size.value.0,
        quarantine: store.quarantine.value.0,
        tls,
        wait_replicas,
        sentinel_auth: store.sentinel_auth.value.clone(),
        rotation,
    }
}

/// Reports the keys that are set although they apply only to another store. A key that spells out
/// its default is accepted for any store, and so is `wait_replicas = 0`.
fn check_applicable_keys(store: &file::Store, sink: &mut Sink) {
    if sink.is_invalid(&store.url) {
        return;
    }
    let location = &store.url.value;

    if !is_redis(location) {
        let hint = "remove it, or use Redis: `redis://HOST:PORT/DB`";
        if store.wait_replicas.value.0.is_some_and(|count| count > 0) {
            report_unused("wait_replicas", &store.wait_replicas.span, hint, sink);
        }
        if store.assume_noeviction.value {
            report_unused(
                "assume_noeviction",
                &store.assume_noeviction.span,
                hint,
                sink,
            );
        }
        if store.quarantine.value.0 != QUARANTINE {
            report_unused("quarantine", &store.quarantine.span, hint, sink);
        }
    }

    let is_postgres = matches!(location, Location::Postgres(_));
    if store.assume_durable.value && !is_postgres {
        let hint = "remove it, or use PostgreSQL";
        report_unused("assume_durable", &store.assume_durable.span, hint, sink);
    }

    let is_sentinel = matches!(location, Location::Sentinel(_));
    if store.sentinel_auth.value.is_some() && !is_sentinel {
        let hint = "remove it, or use a `redis+sentinel://` or `rediss+sentinel://` URL";
        report_unused("sentinel_auth", &store.sentinel_auth.span, hint, sink);
    }
}

fn is_redis(location: &Location) -> bool {
    match location {
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_) => true,
        Location::Memory | Location::File(_) | Location::Postgres(_) => false,
    }
}

fn report_unused(key: &str, span: &Option<Span>, hint: &str, sink: &mut Sink) {
    let message = format!("`store.{key}` does not apply to this store URL");
    sink.error(span.clone(), message).hint(hint);
}

fn resolve_relative_path(location: &mut Location, base_dir: &Path) {
    match location {
        Location::File(path) => *path = base_dir.join(&path),
        Location::Redis(address) => {
            if let RedisEndpoint::Unix(path) = &mut address.endpoint {
                *path = base_dir.join(&path);
            }
        }
        Location::Memory | Location::Postgres(_) | Location::Sentinel(_) | Location::Cluster(_) => {
        }
    }
}

fn add_password(store: &file::Store, location: &mut Location, sink: &mut Sink) {
    let Some(password) = &store.password.value else {
        return;
    };
    let span = &store.password.span;

    let Some(credentials) = location.credentials_mut() else {
        let hint = "remove it, or use PostgreSQL or Redis";
        report_unused("password", span, hint, sink);
        return;
    };
    if credentials.password.is_some() {
        let message = "both `store.url` and `store.password` have a password";
        sink.error(span.clone(), message).hint("remove the URL's");
        return;
    }

    credentials.password = Some(password.clone());
}

/// Reports a Redis URL that has a user but no password. Redis has no such login, and some clients
/// take the text before the `@` for the password.
fn check_user_has_password(store: &file::Store, location: &Location, sink: &mut Sink) {
    let credentials = location.credentials();

    if is_redis(location) && credentials.username.is_some() && credentials.password.is_none() {
        let message = "the URL has a user but no password";
        let hint = "set `store.password`, or write `:PASSWORD@HOST` or `USER:PASSWORD@HOST`";
        sink.error(store.url.span.clone(), message).hint(hint);
    }
}

/// Returns the store's TLS client if it uses TLS, and reports a `[store.tls]` that would have no
/// effect. A PostgreSQL `location` also gets the `ssl_mode` that applies.
fn configure_tls(
    store: &file::Store,
    location: &mut Location,
    base_dir: &Path,
    env: Env<'_>,
    sink: &mut Sink,
) -> Option<tls::Client> {
    // For Sentinel and Cluster, `[store.tls]` enables TLS by itself. A single Redis needs
    // `rediss://`.
    let uses_tls = match location {
        Location::Postgres(address) => {
            return configure_postgres_tls(store, address, base_dir, env, sink);
        }
        Location::Memory | Location::File(_) => false,
        Location::Redis(address) => matches!(address.endpoint, RedisEndpoint::Tls(..)),
        Location::Sentinel(address) => address.tls || store.tls.is_set(),
        Location::Cluster(address) => address.tls || store.tls.is_set(),
    };
    if !uses_tls {
        reject_tls_section(store, sink);
        return None;
    }

    let settings = ClientSettings::default();
    tls_section::resolve_client(&store.tls, "store.tls", settings, base_dir, sink)
}

fn configure_postgres_tls(
    store: &file::Store,
    address: &mut PostgresAddress,
    base_dir: &Path,
    env: Env<'_>,
    sink: &mut Sink,
) -> Option<tls::Client> {
    match postgres_tls::resolve(store, address, base_dir, env) {
        Ok(PostgresTls::RuledOutByUrl) => {
            reject_tls_section(store, sink);
            None
        }
        Ok(PostgresTls::DisabledByVariable) => {
            address.ssl_mode = Some(SslMode::Disable);
            None
        }
        Ok(PostgresTls::Enabled { mode, settings }) => {
            address.ssl_mode = Some(mode);
            tls_section::resolve_client(&store.tls, "store.tls", settings, base_dir, sink)
        }
        Err(error) => {
            sink.parse_error(store.url.span.clone(), error);
            None
        }
    }
}

/// Reports `[store.tls]` if it is set, for a store whose URL rules out TLS.
fn reject_tls_section(store: &file::Store, sink: &mut Sink) {
    if store.tls.is_set() {
        let hint = "remove it, or connect with TLS: `rediss://HOST:PORT/DB` or \
                    `postgres://HOST/DB?sslmode=verify-full`";
        report_unused("tls", &store.tls.span(), hint, sink);
    }
}

/// An encrypted store requires a key. Without one, anyone who can read the store could hash a guess
/// of a credential or request body, and compare it with the stored hashes.
fn resolve_hash_key(store: &file::Store, sink: &mut Sink) -> HashKey {
    if let Some(secret) = &store.hash_key.value.0 {
        return secret.hash_key();
    }

    let is_encrypted = store.encryption_key.keyring().primary().is_some();
    if is_encrypted && !sink.is_invalid(&store.hash_key) {
        let message = "`store.encryption_key` requires `store.hash_key`";
        let hint = "generate a second key with `openssl rand -base64 32` and set \
                    `hash_key = \"${file:/run/secrets/oncegate-hash.key}\"`, or ONCEGATE_HASH_KEY";
        sink.error(store.hash_key.span.clone(), message).hint(hint);
    }
    HashKey::PLAIN
}

/// Returns `store.wait_replicas`, or 0 if it is not set.
///
/// For Sentinel and Cluster, an unset value is an error, because no default is safe. With 0, a
/// failover can lose records, and their retries execute again. With 1, a primary that has no
/// replica refuses all claims.
fn resolve_wait_replicas(store: &file::Store, sink: &mut Sink) -> u32 {
    if let Some(count) = store.wait_replicas.value.0 {
        return count;
    }

    let has_failover = matches!(
        store.url.value,
        Location::Sentinel(_) | Location::Cluster(_)
    );
    if has_failover && !sink.is_invalid(&store.wait_replicas) {
        let message = "Sentinel and Cluster require `store.wait_replicas`";
        let hint = "set it to the number of replicas per primary: a failover then loses no \
             records, but each write waits for the replicas, and new keys get 503 while one is \
             down. With 0, new keys are accepted without replicas, but a failover can lose \
             records, and their retries execute again. Its variable is ONCEGATE_WAIT_REPLICAS";
        sink.error(store.url.span.clone(), message).hint(hint);
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{config, store::Credentials};

    /// Returns the settings, or one line with the message and hint of each diagnostic.
    fn load(url: &str, lines: &str) -> Result<Settings, String> {
        let text =
            format!("[upstream]\nurl = \"http://127.0.0.1:9\"\n[store]\nurl = \"{url}\"\n{lines}");

        match config::parse(&text, "test.toml", Path::new(""), &|_| None) {
            Ok(loaded) => Ok(loaded.settings.store),
            Err(diagnostics) => Err(diagnostics.to_string()),
        }
    }

    #[test]
    fn sentinel_and_cluster_require_wait_replicas() {
        for url in [
            "redis+sentinel://localhost/mymaster",
            "redis+cluster://localhost",
        ] {
            for unset in ["", "wait_replicas = \"\"", "wait_replicas = \"${UNSET:-}\""] {
                let error = load(url, unset).unwrap_err();
                for part in [
                    "require `store.wait_replicas`",
                    "new keys get 503",
                    "execute again",
                ] {
                    assert!(error.contains(part), "{error}");
                }
            }

            let zero = load(url, "wait_replicas = 0").unwrap();
            assert_eq!(zero.wait_replicas, 0);

            let from_fallback = load(url, "wait_replicas = \"${UNSET:-2}\"").unwrap();
            assert_eq!(from_fallback.wait_replicas, 2);

            // An invalid value is not also reported as missing.
            let errors = load(url, "wait_replicas = 101").unwrap_err();
            assert_eq!(errors.lines().count(), 1);
        }

        assert_eq!(load("redis://localhost", "").unwrap().wait_replicas, 0);
    }

    #[test]
    fn password_is_used_as_it_is_written() {
        for url in [
            "postgres://u@h/db",
            "redis://u@h",
            "redis+unix:/s?user=u",
            "redis+cluster://u@h",
        ] {
            let settings = load(url, "password = 'p@/%zz#?'\nwait_replicas = 0").unwrap();
            let expected = Credentials {
                username: Some("u".to_owned()),
                password: Some("p@/%zz#?".to_owned()),
            };
            assert_eq!(settings.location.credentials(), expected, "{url}");
        }

        for (url, lines, message) in [
            ("redis://hunter2@h", "", "a user but no password"),
            (
                "postgres://u:hunter2@h",
                "password = 'hunter2'",
                "both `store.url` and `store.password`",
            ),
            ("file:a.db", "password = 'hunter2'", "does not apply"),
        ] {
            let error = load(url, lines).unwrap_err();
            assert!(error.contains(message), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn quarantine_cannot_be_disabled() {
        let by_default = load("redis://localhost", "").unwrap();
        assert_eq!(by_default.quarantine, QUARANTINE);

        let error = load("redis://localhost", "quarantine = \"0s\"").unwrap_err();
        assert!(error.contains("at least 1s"));
    }

    #[test]
    fn settings_of_other_stores_are_rejected() {
        for line in [
            "quarantine = \"5m\"",
            "assume_noeviction = true",
            "wait_replicas = 1",
            "assume_durable = true",
        ] {
            let error = load("file:a.db", line).unwrap_err();
            assert!(error.contains("does not apply"), "{line}");
        }
    }
}
