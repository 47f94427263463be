//! Validates the `[store]` section.

use std::path::Path;

use oncegate_core::idempotency::{HashKey, StoreKey};

use crate::{
    config::{file, interpolate::Env, report::Report, types::store_url::SSL_MODES, value::Span},
    store::{
        Credentials, Location, PostgresAddress, QUARANTINE, RedisAddress, RedisEndpoint, Rotation,
        Settings, SslMode,
    },
    tls::{self, ClientSettings, Verification},
};

/// Builds the store's settings, even if there are errors. `config::parse` sets `rotation`
/// afterwards.
pub(super) fn resolve(
    store: &file::Store,
    base_dir: &Path,
    env: Env<'_>,
    report: &mut Report,
) -> Settings {
    check_applicable_keys(store, report);
    let mut location = store.url.value.clone();
    if let Location::File(path)
    | Location::Redis(RedisAddress {
        endpoint: RedisEndpoint::Unix(path),
        ..
    }) = &mut location
    {
        *path = base_dir.join(&path);
    }
    resolve_password(store, &mut location, report);
    let tls = resolve_store_tls(store, &mut location, base_dir, env, report);
    Settings {
        location,
        namespace: store.namespace.value.0.clone(),
        timeout: store.timeout.value.0,
        allow_eviction: store.allow_eviction.value,
        assume_noeviction: store.assume_noeviction.value,
        assume_durable: store.assume_durable.value,
        keys: store.encryption_key.keyring(),
        hash_key: resolve_hash_key(store, report),
        max_size: store.max_size.value.0,
        quarantine: store.quarantine.value.0,
        tls,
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
    match (
        location.credentials_mut().map(|login| &mut login.password),
        &store.password.value,
    ) {
        (_, None) => {}
        (None, Some(_)) => report_unused(
            span,
            "password",
            "remove it, or use PostgreSQL or Redis",
            report,
        ),
        (Some(Some(_)), Some(_)) => {
            report
                .error(
                    span,
                    "both `store.url` and `store.password` have a password",
                )
                .hint("remove the URL's");
        }
        (Some(password), Some(_)) => password.clone_from(&store.password.value),
    }
    // Redis has no login without a password, and some clients take the text before the `@` for one.
    let Credentials { username, password } = location.credentials();
    if username.is_some() && password.is_none() && !matches!(location, Location::Postgres(_)) {
        let hint = "set `store.password`, or write `:PASSWORD@HOST` or `USER:PASSWORD@HOST`";
        report
            .error(store.url.span.clone(), "the URL has a user but no password")
            .hint(hint);
    }
}

/// Without a hash key, a reader of an encrypted store could still test guesses of credentials and
/// request bodies.
fn resolve_hash_key(store: &file::Store, report: &mut Report) -> HashKey {
    let secret = store.hash_key.value.0.as_ref();
    if secret.is_none()
        && store.encryption_key.keyring().primary().is_some()
        && !report.is_invalid(&store.hash_key)
    {
        let hint = "generate a second key with `openssl rand -base64 32` and set `hash_key = \
             \"${file:/run/secrets/oncegate-hash.key}\"`, or ONCEGATE_HASH_KEY";
        report
            .error(
                store.hash_key.span.clone(),
                "`store.encryption_key` requires `store.hash_key`",
            )
            .hint(hint);
    }
    secret.map_or(HashKey::PLAIN, StoreKey::hash_key)
}

/// Sentinel and Cluster have no safe default: 0 risks duplicates on failover, and 1 blocks claims
/// without a replica.
fn resolve_wait_replicas(store: &file::Store, report: &mut Report) -> u32 {
    let has_failover = matches!(
        store.url.value,
        Location::Sentinel(_) | Location::Cluster(_)
    );
    if has_failover
        && store.wait_replicas.value.0.is_none()
        && !report.is_invalid(&store.wait_replicas)
    {
        let hint = "set it to the number of replicas per primary: a failover then loses no \
             records, but each write waits for the replicas, and new keys get 503 while one is \
             down. With 0, new keys are accepted without replicas, but a failover can lose \
             records, and their retries execute again. Its variable is ONCEGATE_WAIT_REPLICAS";
        report
            .error(
                store.url.span.clone(),
                "Sentinel and Cluster require `store.wait_replicas`",
            )
            .hint(hint);
    }
    store.wait_replicas.value.0.unwrap_or(0)
}

/// Reports the keys that are set although they apply only to another store.
fn check_applicable_keys(store: &file::Store, report: &mut Report) {
    if report.is_invalid(&store.url) {
        return;
    }
    let is_redis = matches!(
        store.url.value,
        Location::Redis(_) | Location::Sentinel(_) | Location::Cluster(_)
    );
    for (key, span, differs_from_default) in [
        (
            "wait_replicas",
            &store.wait_replicas.span,
            store.wait_replicas.value.0.is_some_and(|count| count > 0),
        ),
        (
            "assume_noeviction",
            &store.assume_noeviction.span,
            store.assume_noeviction.value,
        ),
        (
            "quarantine",
            &store.quarantine.span,
            store.quarantine.value.0 != QUARANTINE,
        ),
    ] {
        if differs_from_default && !is_redis {
            report_unused(
                span.clone(),
                key,
                "remove it, or use Redis: `redis://HOST:PORT/DB`",
                report,
            );
        }
    }
    if store.assume_durable.value && !matches!(store.url.value, Location::Postgres(_)) {
        report_unused(
            store.assume_durable.span.clone(),
            "assume_durable",
            "remove it, or use PostgreSQL",
            report,
        );
    }
    if store.sentinel_auth.value.is_some() && !matches!(store.url.value, Location::Sentinel(_)) {
        let hint = "remove it, or use a `redis+sentinel://` or `rediss+sentinel://` URL";
        report_unused(
            store.sentinel_auth.span.clone(),
            "sentinel_auth",
            hint,
            report,
        );
    }
}

/// Returns the store's TLS client if it uses TLS. Otherwise reports a `[store.tls]` that would have
/// no effect.
fn resolve_store_tls(
    store: &file::Store,
    location: &mut Location,
    base_dir: &Path,
    env: Env<'_>,
    report: &mut Report,
) -> Option<tls::Client> {
    if report.is_invalid(&store.url) {
        return None;
    }
    let tls_span = store.tls.first_set_span();
    let has_tls_keys = tls_span.is_some();
    let uses_tls = match location {
        // A host that starts with `/` is the directory of a Unix socket.
        Location::Postgres(address)
            if address.ssl_mode != Some(SslMode::Disable)
                && address.hosts.iter().any(|(host, _)| !host.starts_with('/')) =>
        {
            return match resolve_postgres_tls(store, address, base_dir, env) {
                Ok(base) => store.tls.build_client("store.tls", base?, base_dir, report),
                Err((message, hint)) => {
                    report.error(store.url.span.clone(), message).hint(hint);
                    None
                }
            };
        }
        Location::Memory | Location::File(_) | Location::Postgres(_) => false,
        Location::Redis(address) => matches!(address.endpoint, RedisEndpoint::Tls(..)),
        Location::Sentinel(address) => address.tls || has_tls_keys,
        Location::Cluster(address) => address.tls || has_tls_keys,
    };
    if uses_tls {
        return store
            .tls
            .build_client("store.tls", ClientSettings::default(), base_dir, report);
    }
    if let Some(span) = tls_span {
        let hint = "remove it, or connect with TLS: `rediss://HOST:PORT/DB` or \
             `postgres://HOST/DB?sslmode=verify-full`";
        report_unused(span, "tls", hint, report);
    }
    None
}

/// Sets `address.ssl_mode` by libpq's rules, and returns the CA and the verification, or `None` if
/// TLS is disabled. An error has a message and a hint.
fn resolve_postgres_tls(
    store: &file::Store,
    address: &mut PostgresAddress,
    base_dir: &Path,
    env: Env<'_>,
) -> Result<Option<ClientSettings>, (String, &'static str)> {
    let variable = |name| env(name).filter(|value| !value.is_empty());
    let has_tls_ca = store.tls.ca.value.is_some();
    // The setting that names the CA, its value, and the directory of a relative path.
    let root_cert = match address.root_cert.clone() {
        Some(_) if has_tls_ca => {
            return Err((
                "both `sslrootcert` and `store.tls.ca` are set".into(),
                "remove one",
            ));
        }
        Some(path) => Some(("sslrootcert", path, base_dir)),
        None => variable("PGSSLROOTCERT")
            .filter(|_| !has_tls_ca)
            .map(|path| ("PGSSLROOTCERT", path, Path::new(""))),
    };
    let uses_system_cas = root_cert
        .as_ref()
        .is_some_and(|(_, path, _)| path == "system");
    let from_variable = variable("PGSSLMODE")
        .filter(|_| address.ssl_mode.is_none())
        .map(|mode| mode.parse());
    let from_variable = from_variable
        .transpose()
        .map_err(|_| ("invalid `PGSSLMODE`".to_owned(), SSL_MODES))?;
    let mode = match (address.ssl_mode, store.tls.first_set_span()) {
        // `[store.tls]` requires TLS, and verifies everything unless the URL says otherwise. The
        // variable may be meant for another program.
        (Some(mode), Some(_)) => mode.max(SslMode::Require),
        (None, Some(_)) => SslMode::VerifyFull,
        (mode, None) => mode.or(from_variable).unwrap_or(if uses_system_cas {
            SslMode::VerifyFull
        } else {
            SslMode::Prefer
        }),
    };
    address.ssl_mode = Some(mode);
    if mode == SslMode::Disable {
        return Ok(None);
    }
    let mut settings = ClientSettings::default();
    if let Some((name, path, directory)) = root_cert.filter(|_| !uses_system_cas) {
        let path = directory.join(path);
        // libpq skips the verification if the file is missing, which would hide a typing error.
        let unusable = |reason| {
            (
                format!("`{name}` ({}) cannot be used: {reason}", path.display()),
                "name a PEM file",
            )
        };
        settings.ca = Some(std::fs::read(&path).map_err(|error| unusable(error.to_string()))?);
        tls::Client::new(settings.clone()).map_err(|error| unusable(error.reason))?;
    }
    let checks_name = mode == SslMode::VerifyFull || store.tls.server_name.value.is_some();
    settings.verification = match (has_tls_ca || settings.ca.is_some(), checks_name) {
        (true, true) => Verification::IssuerAndName,
        (true, false) => Verification::Issuer,
        (false, true) => Verification::Standard,
        // Anyone can get a certificate from a public CA, so its signature alone proves nothing.
        (false, false) if mode == SslMode::VerifyCa || uses_system_cas => {
            let hint = "set `sslrootcert` or `store.tls.ca` to the CA's file, or use \
                 `sslmode=verify-full`";
            return Err((
                "`verify-ca` and other modes that do not check the name need a private CA"
                    .to_owned(),
                hint,
            ));
        }
        (false, false) => Verification::None,
    };
    Ok(Some(settings))
}

fn report_unused(span: Option<Span>, key: &str, hint: &str, report: &mut Report) {
    report
        .error(
            span,
            format!("`store.{key}` does not apply to this store URL"),
        )
        .hint(hint);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    /// Returns the settings, or the messages and hints of all diagnostics.
    fn load(url: &str, lines: &str) -> Result<Settings, String> {
        let text =
            format!("[upstream]\nurl = \"http://127.0.0.1:9\"\n[store]\nurl = \"{url}\"\n{lines}");
        match config::parse(&text, "test.toml", Path::new(""), &|_| None) {
            Ok(loaded) => Ok(loaded.settings.store),
            Err(all) => Err(all
                .0
                .iter()
                .map(|one| format!("{} {:?}", one.message, one.hint))
                .collect::<Vec<_>>()
                .join("\n")),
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
            assert_eq!(load(url, "wait_replicas = 0").unwrap().wait_replicas, 0);
            assert_eq!(
                load(url, "wait_replicas = \"${UNSET:-2}\"")
                    .unwrap()
                    .wait_replicas,
                2
            );
            assert_eq!(
                load(url, "wait_replicas = 101")
                    .unwrap_err()
                    .lines()
                    .count(),
                1
            );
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
            assert!(
                error.contains(message) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }

    #[test]
    fn postgres_tls_comes_from_the_url_then_the_variables() {
        use {SslMode::*, Verification as V};
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.crt").display().to_string();
        std::fs::write(
            &ca,
            rcgen::generate_simple_self_signed([]).unwrap().cert.pem(),
        )
        .unwrap();
        let resolve = |query: &str, tls: &str, mode: &str, root_cert: &str| {
            let text = format!(
                "upstream.url = 'http://h'\n[store]\nurl = 'postgres://db/x?{query}'\n{tls}"
            );
            let variables = [("PGSSLMODE", mode), ("PGSSLROOTCERT", root_cert)];
            let env = |name: &str| {
                variables
                    .iter()
                    .find(|(known, _)| *known == name)
                    .map(|(_, value)| (*value).into())
            };
            let store = config::parse(&text, "", dir.path(), &env)
                .map_err(|all| all.0.iter().map(|one| &*one.message).collect::<String>())?
                .settings
                .store;
            let Location::Postgres(address) = store.location else {
                panic!("{query}")
            };
            Ok::<_, String>((
                address.ssl_mode.unwrap(),
                store.tls.map(|client| client.settings.verification),
            ))
        };
        let tls_ca = "tls.ca = 'ca.crt'";
        for (query, tls, mode, root_cert, expected) in [
            ("", "", "", "", (Prefer, Some(V::None))),
            ("", "", "disable", "missing", (Disable, None)),
            ("sslmode=disable", "", "verify-full", "", (Disable, None)),
            (
                "sslmode=require",
                "",
                "nonsense",
                "",
                (Require, Some(V::None)),
            ),
            ("sslmode=require", "", "", &*ca, (Require, Some(V::Issuer))),
            (
                "sslrootcert=ca.crt",
                "",
                "verify-full",
                "missing",
                (VerifyFull, Some(V::IssuerAndName)),
            ),
            (
                "",
                tls_ca,
                "disable",
                "missing",
                (VerifyFull, Some(V::IssuerAndName)),
            ),
            (
                "",
                tls_ca,
                "require",
                "",
                (VerifyFull, Some(V::IssuerAndName)),
            ),
            ("sslmode=prefer", tls_ca, "", "", (Require, Some(V::Issuer))),
            (
                "sslmode=require",
                "tls.server_name = 'db'",
                "",
                &*ca,
                (Require, Some(V::IssuerAndName)),
            ),
        ] {
            assert_eq!(
                resolve(query, tls, mode, root_cert),
                Ok(expected),
                "{query} {tls} {mode} {root_cert}"
            );
        }
        for (query, tls, mode, root_cert, message) in [
            ("", "", "verify_full", "", "PGSSLMODE"),
            ("", "", "", "missing", "PGSSLROOTCERT"),
            ("sslrootcert=/dev/null", "", "", "", "sslrootcert"),
            ("sslrootcert=ca.crt", tls_ca, "", "", "both"),
            ("sslmode=verify-ca", "", "", "", "need a private CA"),
            (
                "sslmode=require&sslrootcert=system",
                "",
                "",
                "",
                "need a private CA",
            ),
            ("sslmode=disable", tls_ca, "", "", "does not apply"),
        ] {
            let error = resolve(query, tls, mode, root_cert).unwrap_err();
            assert!(error.contains(message), "{query}: {error}");
        }
    }

    #[test]
    fn quarantine_cannot_be_disabled() {
        assert_eq!(
            load("redis://localhost", "").unwrap().quarantine,
            QUARANTINE
        );
        assert!(
            load("redis://localhost", "quarantine = \"0s\"")
                .unwrap_err()
                .contains("at least 1s")
        );
    }

    #[test]
    fn settings_of_other_stores_are_rejected() {
        for line in [
            "quarantine = \"5m\"",
            "assume_noeviction = true",
            "wait_replicas = 1",
            "assume_durable = true",
        ] {
            assert!(
                load("file:a.db", line)
                    .unwrap_err()
                    .contains("does not apply"),
                "{line}"
            );
        }
    }
}
