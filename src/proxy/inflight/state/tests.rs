//! Tests for on-demand lease renewal.

use std::sync::Arc;

use tokio::time::Instant;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn renew_now_waits_for_store_ack() {
    let state = Arc::new(InFlightState::new());
    let renewal = tokio::spawn({
        let state = Arc::clone(&state);
        async move { state.renew_now(TIMEOUT).await }
    });
    state.renewal_requested().await;
    assert!(!renewal.is_finished() && state.holds_claim());
    let before = Instant::now();
    state.confirm_renewal();
    renewal.await.unwrap();
    assert_eq!(before.elapsed(), Duration::ZERO);
    // Without an acknowledgement, the call times out.
    state.renew_now(TIMEOUT).await;
    assert_eq!(before.elapsed(), TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn renew_now_waits_while_persisting_but_not_after_claim_loss() {
    let persisting = Arc::new(InFlightState::new());
    persisting.mark_persisting();
    assert!(persisting.holds_claim());
    let renewal = tokio::spawn({
        let persisting = Arc::clone(&persisting);
        async move { persisting.renew_now(TIMEOUT).await }
    });
    persisting.renewal_requested().await;
    persisting.confirm_renewal();
    tokio::task::yield_now().await;
    assert!(!renewal.is_finished());
    let before = Instant::now();
    persisting.mark_finished();
    renewal.await.unwrap();
    let lost = InFlightState::new();
    lost.mark_claim_lost();
    lost.renew_now(TIMEOUT).await;
    assert_eq!(before.elapsed(), Duration::ZERO);
    assert!(!persisting.holds_claim() && !lost.holds_claim());
    lost.mark_persisting();
    assert!(!lost.holds_claim(), "a lost claim must stay lost");
}
