//! Runs the proxy on a store that the test controls.

use std::{path::Path, sync::Arc};

use oncegate::internal::{
    app::Workers,
    config,
    proxy::{ConfigSnapshot, ListenAddress, Proxy},
    runtime::{MemoryBudget, Phase, Shutdown},
    server::{Listener, Server},
    store::Store,
    telemetry::{Metrics, Tracer},
    upstream::Upstream as Pool,
};

use crate::support::http1::Address;

/// A proxy that runs in the test's process, so that the test can supply its store.
pub(super) struct InProcessProxy {
    pub(super) runtime: tokio::runtime::Runtime,
    pub(super) shutdown: Shutdown,
    pub(super) pool: Arc<Pool>,
    pub(super) address: Address,
}

impl InProcessProxy {
    /// `upstream` is the `[upstream]` section of the configuration, and `extra` continues its
    /// `[defaults]` section.
    pub(super) fn start(upstream: &str, store: Arc<Store>, extra: &str) -> Self {
        let text = format!(
            "[upstream]\n{upstream}\n[store]\nurl = \"memory:\"\ntimeout = \"400ms\"\n[defaults]\n\
             {extra}\n"
        );
        let settings = config::parse(&text, "test", Path::new("/"), &|_| None)
            .expect("a valid file")
            .settings;
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let shutdown = Shutdown::default();
        let bound = runtime
            .block_on(Listener::bind(&ListenAddress::Tcp(
                "127.0.0.1:0".to_owned(),
            )))
            .unwrap();
        let address = Address::Tcp(bound.local_address().parse().unwrap());
        let _entered = runtime.enter();
        let hash_key = settings.store.hash_key.clone();
        let pool = Arc::new(Pool::new(settings.upstream));
        let metrics = Metrics::new();
        let snapshot = ConfigSnapshot::new(
            settings.proxy,
            settings.routes,
            Arc::clone(&pool),
            None,
            Tracer::default(),
            &metrics,
        );
        let proxy = Proxy::new(
            snapshot,
            store,
            hash_key,
            shutdown.clone(),
            metrics,
            MemoryBudget::new(u64::MAX),
        );
        runtime.spawn(Server::new(proxy).serve(bound, Arc::new(Workers::start(1).unwrap())));
        drop(_entered);
        Self {
            runtime,
            shutdown,
            pool,
            address,
        }
    }
}

impl Drop for InProcessProxy {
    fn drop(&mut self) {
        self.shutdown.advance(Phase::GraceExpired);
    }
}
