//! Tests for lease freshness and renewal.

use std::{sync::Arc, time::Duration};

use super::*;
use crate::{
    idempotency::{CallerTag, ClaimToken, Fingerprint, RecordId, RouteName, WallMillis},
    proxy::inflight::{ClaimKind, InFlightTable},
    store,
    telemetry::metrics::Metrics,
};

const LEASE: Duration = Duration::from_secs(30);

fn claim() -> Claim {
    Claim {
        id: RecordId([1; 32]),
        token: ClaimToken([2; 16]),
        fingerprint: Fingerprint([3; 32]),
        caller: CallerTag([4; 32]),
        route: RouteName::from("r"),
        started_at: WallMillis(0),
        details: None,
        lease: LEASE,
        retention: 100 * LEASE,
        window: None,
        previous: None,
    }
}

async fn memory_store() -> Arc<Store> {
    store::open(&store::tests::settings()).await.unwrap()
}

fn time_ago(ago: Duration) -> BootTime {
    BootTime::from_millis(BootTime::now().as_millis() - u64::try_from(ago.as_millis()).unwrap())
}

/// Stores [`claim`], then renews it with `token`.
async fn renew(lease: &Lease, token: ClaimToken) -> Renewal {
    let store = memory_store().await;
    store.swap(&claim().id, Expect::Absent, &claim().acquire()).await.unwrap();
    let claim = &Claim { token, ..claim() };
    let in_flight = &Arc::new(InFlightTable::default()).register(claim.id, ClaimKind::New).unwrap();
    Renewer { store: &store, claim, lease, route_metrics: &Metrics::new().no_route(), in_flight }.renew().await
}

#[test]
fn lease_is_fresh_for_half_its_duration() {
    assert!(Lease::new(LEASE, time_ago(LEASE / 2 - Duration::from_secs(1))).is_fresh());
    assert!(!Lease::new(LEASE, time_ago(LEASE / 2)).is_fresh());
}

#[tokio::test]
async fn only_successful_renewal_refreshes_lease() {
    let lease = Lease::new(LEASE, time_ago(LEASE));
    assert!(matches!(renew(&lease, ClaimToken([9; 16])).await, Renewal::Lost));
    assert!(!lease.is_fresh());
    assert!(matches!(renew(&lease, claim().token).await, Renewal::Renewed));
    assert!(lease.is_fresh());
}

#[tokio::test]
async fn delayed_write_flag_survives_renewal() {
    let lease = Lease::new(LEASE, BootTime::now());
    assert!(!lease.may_have_delayed_write());
    lease.set_delayed_write();
    assert!(matches!(renew(&lease, claim().token).await, Renewal::Renewed));
    assert!(lease.may_have_delayed_write());
}
