//! Runs the proxy on a store that the test controls.

use std::{path::Path, sync::Arc};

use oncegate::internal::{
    app::Workers,
    config,
    proxy::{ConfigSnapshot, ListenAddress, Proxy},
    runtime::{MemoryBudget, Phase, Shutdown},
    server::{Listener, Server},
    store::{Backend, Store},
    telemetry::{Metrics, Tracer},
    upstream::Upstream as Pool,
};

use crate::{
    conformance::fixtures::intercepted,
    support::{http1::Address, panics::PanicCheck},
};

/// A proxy that runs in the test's process, so that the test can supply its store.
pub(super) struct InProcessProxy {
    pub(super) runtime: tokio::runtime::Runtime,
    pub(super) shutdown: Shutdown,
    pub(super) pool: Arc<Pool>,
    pub(super) address: Address,
    /// This comes last, so that it is dropped after the runtime has stopped.
    _panics: PanicCheck,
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
        let panics = PanicCheck::new();
        let runtime = panics.runtime();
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
            _panics: panics,
        }
    }
}

impl Drop for InProcessProxy {
    fn drop(&mut self) {
        self.shutdown.advance(Phase::GraceExpired);
    }
}

#[test]
#[should_panic(expected = "a task of this test panicked")]
fn panic_in_a_task_fails_the_test() {
    let store = intercepted(Arc::default(), |backend, id, when, change| {
        backend.write(id, when, change)
    });
    let proxy = InProcessProxy::start("url = \"http://127.0.0.1:1\"", store, "");

    let task = proxy.runtime.spawn(async { panic!("an assertion failed") });
    let _ = proxy.runtime.block_on(task);
}
