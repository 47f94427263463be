//! Configures the old and the new binary for one store.

use std::{env, fs, path::PathBuf};

use crate::{
    requests::with_routes,
    support::{
        backend::Backend,
        encryption::{KEY, with_keys},
        proxy::{ProxyBuilder, binary},
        upstream::{Exchange, Script, Upstream},
    },
};

/// Two binaries with the same configuration file and records. On the embedded store, only one may
/// run at a time.
pub(crate) struct Deployment {
    pub(crate) backend: Backend,
    pub(crate) upstream: Upstream,
    /// The binary that finds the store empty.
    pub(crate) first: ProxyBuilder,
    pub(crate) second: ProxyBuilder,
}

/// Returns a script that answers the lookups of `forward-auth`, and passes the rest to `operation`.
pub(crate) fn api(operation: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Script {
    Script::on_request(move |exchange| match exchange.request.target.as_str() {
        "/me" => exchange.respond(200, &[], br#"{"id":"7"}"#),
        _ => operation(exchange),
    })
}

/// Runs `test` with either binary as the first, with and without encryption. `unknown` is the value
/// of that setting.
pub(crate) fn each_deployment(
    new_backend: fn() -> Backend,
    unknown: &str,
    test: impl Fn(&Deployment),
) {
    for [first, second] in [[old_binary(), binary()], [binary(), old_binary()]] {
        for is_encrypted in [false, true] {
            println!("first: {}, encrypted: {is_encrypted}", first.display());

            // Each deployment gets its own server, so that the first binary creates the schema.
            let backend = new_backend();
            let upstream = Upstream::start(api(|exchange| exchange.pay()));
            let mut config = with_routes(backend.proxy_to_kill(&upstream))
                .defaults(&format!("unknown = '{unknown}'"))
                .defaults("reference = ['json:/amount']");
            if is_encrypted {
                config = with_keys(config, &format!("{KEY:?}"));
            }

            let with_binary = |path: &PathBuf| {
                let mut config = config.clone();
                config.binary.clone_from(path);
                config
            };
            test(&Deployment {
                backend,
                upstream,
                first: with_binary(&first),
                second: with_binary(&second),
            });
        }
    }
}

pub(crate) fn old_binary() -> PathBuf {
    let path = env::var_os("ONCEGATE_TEST_OLD_BINARY")
        .expect("ONCEGATE_TEST_OLD_BINARY should be set; `tests/run upgrade` does that");
    fs::canonicalize(path).expect("ONCEGATE_TEST_OLD_BINARY should name a file")
}
