//! What a failure of PostgreSQL says about a write, and whether it allows a bypass.

use futures_util::poll;
use oncegate::internal::runtime::MemoryBudget;
use tokio::time;

use crate::{
    conformance::fixtures::*,
    support::{
        fault_relay::FaultRelay,
        http1::Address,
        port::ReservedPort,
        postgres::{self, PostgresServer},
    },
};

/// Makes the next new record run `statement` before it is inserted.
fn before_next_insert(server: &PostgresServer, statement: &str) {
    server.sql(&format!(
        "DROP SEQUENCE IF EXISTS inserts; CREATE SEQUENCE inserts; GRANT ALL ON inserts TO app;
         CREATE OR REPLACE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF nextval('public.inserts') = 1 THEN {statement}; END IF;
             RETURN NEW;
         END $$;
         CREATE OR REPLACE TRIGGER fault BEFORE INSERT ON oncegate.records \
         FOR EACH ROW EXECUTE FUNCTION fault()"
    ));
}

#[track_caller]
fn expect_indeterminate(swapped: &Result<SwapResult, StoreError>) {
    assert!(
        matches!(swapped, Err(StoreError::Indeterminate(_))),
        "{swapped:?}"
    );
}

#[tokio::test]
async fn error_that_can_follow_a_commit_is_indeterminate() {
    // A pooler reports a lost server connection with the code 08006.
    let server = PostgresServer::start();
    for statement in [
        "RAISE SQLSTATE '08006'",
        "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60)",
    ] {
        let store = open(postgres_location(&server.url())).await.unwrap();
        before_next_insert(&server, statement);

        let mine = claim(1, 1);
        expect_indeterminate(&store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    }
}

#[tokio::test]
async fn write_that_times_out_after_it_was_sent_is_indeterminate() {
    let server = PostgresServer::start();
    let relay = FaultRelay::start(server.address());
    let url = postgres::url(&[relay.address().port()]);
    let store = open(postgres_location(&url)).await.unwrap();
    let mine = claim(1, 1);
    let write = mine.acquire();

    relay.stall_replies();
    time::pause();
    let mut claiming = Box::pin(store.swap(&mine.id, Expect::Absent, &write));
    assert!(poll!(&mut claiming).is_pending());
    // The write is sent later than it was queued, so its time in the queue ends first.
    time::advance(STORE_TIMEOUT / 2).await;

    expect_indeterminate(&claiming.await);
}

#[tokio::test]
async fn server_is_not_unreachable_while_one_connection_is_open() {
    let (server, dead_port) = (PostgresServer::start(), ReservedPort::new());
    let relay = FaultRelay::start(server.address());
    let url = postgres::url(&[relay.address().port()]) + "?connect_timeout=600";
    let store = open(postgres_location(&url)).await.unwrap();
    let id = record_id(1);

    // This read keeps the only connection, because it is not polled again.
    let mut unfinished = Box::pin(store.read(&id));
    assert!(poll!(&mut unfinished).is_pending());

    relay.stall_requests();
    time::pause();
    let slow_login = store.read(&id).await;
    time::resume();

    relay.balance(&[Address::Tcp(dead_port.address)]);
    let failed_login = store.read(&id).await;

    for read in [slow_login, failed_login] {
        assert!(matches!(read, Err(StoreError::Busy(_))), "{read:?}");
    }
}

#[tokio::test]
async fn dead_host_does_not_hide_that_another_has_rejected_the_login() {
    let (server, dead_port) = (PostgresServer::start(), ReservedPort::new());
    let url = postgres::url(&[dead_port.address.port(), server.port()]);
    let store = open(postgres_location(&url)).await.unwrap();

    server.sql("ALTER ROLE app NOLOGIN");
    server.terminate_sessions();

    let error = poll_until(async || match store.read(&record_id(1)).await {
        // The read has used the old connection.
        Ok(_) | Err(StoreError::Indeterminate(_)) => None,
        Err(error) => Some(error),
    })
    .await;
    assert!(matches!(error, StoreError::Refused(_)), "{error:?}");
}

/// Claims could otherwise alternate between the two servers.
#[tokio::test]
async fn connection_is_not_used_again_after_another_has_reached_a_new_server() {
    let (old, new) = (PostgresServer::start(), PostgresServer::start());
    let on_new_server = open(postgres_location(&new.url())).await.unwrap();
    let id = acquire(&on_new_server, &claim(1, 1)).await;

    let relay = FaultRelay::start(old.address());
    let settings = settings(postgres_location(&postgres::url(&[relay.address().port()])));
    let (budget, no_workers) = (MemoryBudget::new(u64::MAX), Arc::default());
    let store = store::open_with_budget(&settings, &budget, &no_workers)
        .await
        .unwrap();

    assert_eq!(store.read(&id).await.unwrap(), None);

    // This read keeps the only connection, so the next one opens another.
    let mut on_old_connection = Box::pin(store.read(&id));
    assert!(poll!(&mut on_old_connection).is_pending());
    relay.balance(&[new.address()]);
    assert!(store.read(&id).await.unwrap().is_some());
    assert_eq!(on_old_connection.await.unwrap(), None);

    assert!(store.read(&id).await.unwrap().is_some());
}
