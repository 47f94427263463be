//! Tests for lease freshness and renewal.

use std::{sync::Arc, time::Duration};

use super::*;
use crate::{
    idempotency::{CallerTag, ClaimToken, Fingerprint, Keyring, RecordId, RouteName, WallMillis},
    proxy::inflight::{ClaimKind, InFlightTable},
    store::{self, Location, Settings},
    telemetry::metrics::Metrics,
};

const LEASE: Duration = Duration::from_secs(30);

fn held_claim(sent_at: BootTime, delayed_write: bool) -> HeldClaim {
    let claim = Claim {
        id: RecordId([1; 32]),
        token: ClaimToken([2; 16]),
        fingerprint: Fingerprint([3; 32]),
        caller: CallerTag([4; 32]),
        route: RouteName::from("r"),
        started_at: WallMillis(0),
        lease: LEASE,
        retention: 100 * LEASE,
        previous: None,
    };
    let in_flight = Arc::new(InFlightTable::default()).register(claim.id, ClaimKind::New).unwrap();
    HeldClaim { claim, sent_at, delayed_write, in_flight }
}

async fn memory_store() -> Arc<dyn Store> {
    let settings = Settings {
        location: Location::Memory,
        namespace: "test".to_owned(),
        timeout: Duration::from_secs(5),
        allow_eviction: false,
        keys: Keyring::none(),
        quarantine: store::QUARANTINE,
        tls: None,
        wait_replicas: 0,
        sentinel_auth: None,
        max_size: 1 << 30,
    };
    store::open(&settings).await.unwrap()
}

fn time_ago(ago: Duration) -> BootTime {
    BootTime::from_millis(BootTime::now().as_millis() - u64::try_from(ago.as_millis()).unwrap())
}

#[tokio::test]
async fn lease_is_fresh_for_half_its_duration() {
    let store = memory_store().await;
    let route_metrics = Metrics::new().no_route();
    let fresh = held_claim(time_ago(LEASE / 2 - Duration::from_secs(1)), false);
    assert!(Lease::new(&*store, &fresh, &route_metrics).is_fresh());
    let stale = held_claim(time_ago(LEASE / 2), false);
    assert!(!Lease::new(&*store, &stale, &route_metrics).is_fresh());
}

#[tokio::test]
async fn only_successful_renewal_refreshes_lease() {
    let store = memory_store().await;
    let route_metrics = Metrics::new().no_route();
    let stale = held_claim(time_ago(LEASE), false);
    store.swap(&stale.claim.id, Expect::Absent, &stale.claim.acquire()).await.unwrap();
    let lease = Lease::new(&*store, &stale, &route_metrics);
    assert!(matches!(lease.renew().await, Renewal::Renewed));
    assert!(lease.is_fresh());

    let other = HeldClaim {
        claim: Claim { token: ClaimToken([9; 16]), ..stale.claim.clone() },
        ..held_claim(time_ago(LEASE), false)
    };
    let lost = Lease::new(&*store, &other, &route_metrics);
    assert!(matches!(lost.renew().await, Renewal::Lost));
    assert!(!lost.is_fresh());
}

#[tokio::test]
async fn delayed_write_flag_survives_renewal() {
    let store = memory_store().await;
    let route_metrics = Metrics::new().no_route();
    let held = held_claim(BootTime::now(), true);
    store.swap(&held.claim.id, Expect::Absent, &held.claim.acquire()).await.unwrap();
    let lease = Lease::new(&*store, &held, &route_metrics);
    assert!(matches!(lease.renew().await, Renewal::Renewed));
    assert!(lease.may_have_delayed_write());
    assert!(!Lease::new(&*store, &held_claim(BootTime::now(), false), &route_metrics).may_have_delayed_write());
}
