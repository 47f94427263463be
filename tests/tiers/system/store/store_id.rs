//! The store's random ID, which shows whether instances share their records.

use crate::support::{
    backend::Backend,
    doctor::{doctor, row},
    proxy::{Proxy, ProxyBuilder},
    upstream::Upstream,
};

/// Returns the label `id` of `oncegate_store_info`, or `None` if there is no such series.
fn store_id(proxy: &Proxy) -> Option<String> {
    let metrics = proxy.admin_get("/metrics").text();
    let series = metrics
        .lines()
        .find(|line| line.starts_with("oncegate_store_info{"))?;
    let (_, rest) = series.split_once("id=\"")?;
    let (id, _) = rest.split_once('"')?;
    Some(id.to_owned())
}

fn lose_settings(backend: &Backend) {
    match backend {
        Backend::Postgres(server) => server.sql("TRUNCATE oncegate.records, oncegate.settings"),
        Backend::Redis(server) => server.command(&["FLUSHALL"]),
        Backend::Memory | Backend::Embedded => unreachable!(),
    };
}

#[test]
fn instances_have_the_same_id_only_if_they_share_a_store_and_a_namespace() {
    let upstream = Upstream::payments();
    for backend in [Backend::postgres(), Backend::redis()] {
        let first = backend.proxy(&upstream).start();
        let second = backend.proxy(&upstream).start();
        let id = store_id(&first).unwrap();
        assert_eq!(store_id(&second).unwrap(), id);

        assert!(first.report(&[]).stdout.contains(&id));
        let json = first.report(&["--format", "json"]).stdout;
        assert!(json.contains(&format!("\"store_id\": \"{id}\"")), "{json}");
        let (_, rows) = doctor(&first.config.file());
        assert!(row(&rows, "store ID").contains(&id), "{rows:?}");

        let other_namespace = backend.proxy(&upstream).set("store", "namespace = 'other'");
        let other = other_namespace.skip_ready_wait().start();
        assert_ne!(store_id(&other).unwrap(), id);
    }
}

#[test]
fn instances_agree_again_after_a_data_loss() {
    let upstream = Upstream::payments();
    for backend in [Backend::postgres(), Backend::redis()] {
        let earlier = backend.proxy(&upstream).start();
        let lost_id = store_id(&earlier);

        // The later instance sets up the store before the earlier one can restore its settings.
        earlier.sigstop();
        lose_settings(&backend);
        let later = backend.proxy(&upstream).skip_ready_wait().start();
        later.wait_until("the store has an ID", || store_id(&later).is_some());
        assert_ne!(store_id(&later), lost_id);

        earlier.sigcont();
        earlier.wait_until("the IDs agree", || store_id(&earlier) == store_id(&later));
    }
}

#[test]
fn file_keeps_its_id_and_the_memory_store_gets_one_at_each_start() {
    let upstream = Upstream::payments();
    let id_after_start = |config: &ProxyBuilder| store_id(&config.start()).unwrap();

    let file = Backend::Embedded.proxy(&upstream);
    assert_eq!(id_after_start(&file), id_after_start(&file));

    let memory = Backend::Memory.proxy(&upstream);
    for config in [memory.clone(), memory.defaults("mode = 'shadow'")] {
        assert_ne!(id_after_start(&config), id_after_start(&config));
    }
}
