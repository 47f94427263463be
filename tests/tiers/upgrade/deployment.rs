//! Configures the old and the new binary for one store.

use std::{env, fs, path::PathBuf};

use crate::support::{
    backend::Backend,
    encryption::{KEY, with_keys},
    proxy::{ProxyBuilder, binary},
    settings::with_window,
    upstream::Upstream,
};

/// Two binaries with the same configuration file and records. Only one may run at a time.
pub(crate) struct Deployment {
    pub(crate) upstream: Upstream,
    /// The binary that finds the store empty.
    pub(crate) first: ProxyBuilder,
    pub(crate) second: ProxyBuilder,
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
            let upstream = Upstream::payments();
            let mut config = with_window(backend.proxy_to_kill(&upstream), "1h")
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
                upstream,
                first: with_binary(&first),
                second: with_binary(&second),
            });
        }
    }
}

fn old_binary() -> PathBuf {
    let path = env::var_os("ONCEGATE_TEST_OLD_BINARY")
        .expect("ONCEGATE_TEST_OLD_BINARY should be set; `tests/run upgrade` does that");
    fs::canonicalize(path).expect("ONCEGATE_TEST_OLD_BINARY should name a file")
}
