//! Keeps requests from an address that the API may have given up.
//!
//! Once the API has stopped, another service can get its address, as often happens in Docker. That
//! service's responses would be stored as the API's. After a failed connect, an address of a host
//! name is therefore *in doubt* until it accepts a connection, and a resolution begun afterwards
//! lists it. An earlier resolution proves nothing, because the address can change hands after it.
//!
//! Other addresses need no resolution to connect, so they keep working while DNS is slow or down.
//! The exception is [`Settings::confirms_every_address`].

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use tokio::{sync::watch, time::Instant};

use crate::upstream::{ConnectError, Settings, attempt::Attempt};

/// How long a failure is remembered if DNS no longer lists its address. A server that answers with
/// subsets soon lists it again.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// The addresses of one host name that are in doubt. It outlasts reloads.
///
/// The parent module makes the resolutions, which are numbered from 1 as they begin.
#[derive(Debug, Default)]
pub(in crate::upstream) struct HostName {
    state: watch::Sender<State>,
    confirms_every_address: bool,
}

#[derive(Debug)]
struct State {
    doubts: HashMap<SocketAddr, Doubt>,
    last_begun: u64,
    last_wanted: u64,
    last_ended: u64,
    /// The answer to the resolution `last_ended`.
    answer: Answer,
}

/// The addresses that a resolution has listed, or why it has failed.
pub(super) type Answer = Result<Vec<SocketAddr>, String>;

#[derive(Debug)]
struct Doubt {
    failed_at: Instant,
    /// The first resolution that can end the doubt. `None` until the address accepts a connection.
    first_resolution: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Resolution {
    number: u64,
    /// Whether a connection has asked for it.
    pub(super) is_wanted: bool,
}

impl HostName {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            state: watch::Sender::default(),
            confirms_every_address: settings.confirms_every_address,
        }
    }

    pub(in crate::upstream) fn is_in_doubt(&self, address: SocketAddr) -> bool {
        self.state.borrow().doubts.contains_key(&address)
    }

    /// Runs `connecting`, and then waits for a resolution if `address` is in doubt. The caller
    /// applies `connect_timeout`, which does not cancel the resolution.
    ///
    /// # Errors
    /// Fails if `connecting` does, or if the resolution fails or does not list `address`.
    pub(in crate::upstream) async fn connect<T>(
        &self,
        address: SocketAddr,
        connect_timeout: Duration,
        connecting: impl Future<Output = Result<T, ConnectError>>,
    ) -> Result<T, ConnectError> {
        let started = Instant::now();
        let attempt = Attempt::begin(connect_timeout, || self.record_failure(address));
        let result = connecting.await;
        attempt.end(result.as_ref().is_err_and(|error| !error.is_local()));
        let connection = result?;

        let mut wanted = None;
        self.state.send_if_modified(|state| {
            wanted = state.record_accepted(address, started);
            if self.confirms_every_address {
                state.last_wanted = state.last_begun + 1;
                wanted = Some(state.last_wanted);
            }
            wanted.is_some()
        });
        let Some(wanted) = wanted else {
            return Ok(connection);
        };

        self.wait_until(|state| state.last_ended >= wanted).await;
        match &self.state.borrow().answer {
            Ok(listed) if listed.contains(&address) => Ok(connection),
            Ok(_) => Err(ConnectError::Unlisted),
            Err(reason) => Err(ConnectError::Resolve(reason.clone())),
        }
    }

    fn record_failure(&self, address: SocketAddr) {
        let doubt = Doubt {
            failed_at: Instant::now(),
            first_resolution: None,
        };
        self.state.send_modify(|state| {
            state.doubts.insert(address, doubt);
        });
    }

    pub(super) fn begin_resolution(&self) -> Resolution {
        let mut number = 0;
        self.state.send_modify(|state| {
            state.last_begun += 1;
            number = state.last_begun;
        });

        let is_wanted = self.state.borrow().last_wanted == number;
        Resolution { number, is_wanted }
    }

    pub(super) fn end_resolution(&self, resolution: Resolution, answer: Answer) {
        self.state
            .send_modify(|state| state.record_answer(resolution.number, answer));
    }

    /// Waits until a connection asks for a later resolution than `resolution`.
    pub(super) async fn wanted_after(&self, resolution: Resolution) {
        self.wait_until(|state| state.last_wanted > resolution.number)
            .await;
    }

    async fn wait_until(&self, condition: impl FnMut(&State) -> bool) {
        // `self` holds the sender, so waiting cannot fail.
        let _ = self.state.subscribe().wait_for(condition).await;
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            doubts: HashMap::new(),
            last_begun: 0,
            last_wanted: 0,
            last_ended: 0,
            answer: Ok(Vec::new()),
        }
    }
}

impl State {
    /// Records that `address` has accepted an attempt that `started` then. Returns the resolution
    /// for which the connection must wait, if any.
    fn record_accepted(&mut self, address: SocketAddr, started: Instant) -> Option<u64> {
        let doubt = self.doubts.get_mut(&address)?;
        let next = self.last_begun + 1;

        // An attempt from before the failure may have been the last that the API accepted.
        if started >= doubt.failed_at {
            doubt.first_resolution.get_or_insert(next);
        }

        let wanted = doubt
            .first_resolution
            .unwrap_or(next)
            .max(self.last_ended + 1);
        self.last_wanted = self.last_wanted.max(wanted);
        Some(wanted)
    }

    fn record_answer(&mut self, number: u64, answer: Answer) {
        // After a reload, the resolutions of two configurations can overtake each other.
        if number < self.last_ended {
            return;
        }

        if let Ok(listed) = &answer {
            self.doubts.retain(|address, doubt| {
                if listed.contains(address) {
                    doubt.first_resolution.is_none_or(|first| number < first)
                } else {
                    doubt.failed_at.elapsed() < FORGET_AFTER
                }
            });
        }
        self.last_ended = number;
        self.answer = answer;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        assert_matches,
        future::{pending, ready},
        io,
        net::{IpAddr, Ipv4Addr},
        pin::pin,
    };

    use futures_util::FutureExt;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::upstream::attempt::MIN_ATTEMPT_TIME;

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 80);
    const TIMEOUT: Duration = Duration::from_secs(2);

    async fn refuse(name: &HostName) {
        let error = ConnectError::Connect(io::ErrorKind::ConnectionRefused.into());
        let result = name.connect::<()>(ADDRESS, TIMEOUT, ready(Err(error)));
        result.await.unwrap_err();
    }

    async fn accept(name: &HostName) -> Result<(), ConnectError> {
        name.connect(ADDRESS, TIMEOUT, ready(Ok(()))).await
    }

    fn resolve(name: &HostName, listed: &[SocketAddr]) {
        let resolution = name.begin_resolution();
        name.end_resolution(resolution, Ok(listed.to_vec()));
    }

    #[tokio::test]
    async fn connections_share_a_resolution_begun_after_the_first() {
        let name = HostName::default();
        refuse(&name).await;
        let (mut first, mut second) = (pin!(accept(&name)), pin!(accept(&name)));

        let early = name.begin_resolution();
        assert!(first.as_mut().now_or_never().is_none());
        name.end_resolution(early, Ok(vec![ADDRESS]));
        assert!(first.as_mut().now_or_never().is_none());

        let shared = name.begin_resolution();
        assert!(second.as_mut().now_or_never().is_none());
        name.end_resolution(shared, Ok(vec![ADDRESS]));
        assert_matches!(first.now_or_never(), Some(Ok(())));
        assert_matches!(second.now_or_never(), Some(Ok(())));
        assert!(!name.is_in_doubt(ADDRESS));
    }

    #[tokio::test]
    async fn failure_during_the_resolution_keeps_the_doubt() {
        let name = HostName::default();
        refuse(&name).await;
        assert!(accept(&name).now_or_never().is_none());

        let resolution = name.begin_resolution();
        refuse(&name).await;
        name.end_resolution(resolution, Ok(vec![ADDRESS]));

        assert!(name.is_in_doubt(ADDRESS));
    }

    #[tokio::test(start_paused = true)]
    async fn connection_from_before_the_failure_keeps_the_doubt() {
        let name = HostName::default();
        let overtaken = name.connect(ADDRESS, TIMEOUT, async {
            sleep(Duration::from_millis(1)).await;
            refuse(&name).await;
            Ok(())
        });
        timeout(TIMEOUT, overtaken).await.unwrap_err();

        resolve(&name, &[ADDRESS]);

        assert!(name.is_in_doubt(ADDRESS));
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_attempt_fails_unless_it_is_given_up_at_once() {
        for (patience, is_failure) in [(MIN_ATTEMPT_TIME / 2, false), (MIN_ATTEMPT_TIME, true)] {
            let name = HostName::default();

            let connecting = name.connect::<()>(ADDRESS, TIMEOUT, pending());
            timeout(patience, connecting).await.unwrap_err();

            assert_eq!(name.is_in_doubt(ADDRESS), is_failure);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_forgotten_only_if_it_is_old_and_unlisted() {
        let name = HostName::default();
        refuse(&name).await;

        resolve(&name, &[]);
        sleep(FORGET_AFTER).await;
        resolve(&name, &[ADDRESS]);
        assert!(name.is_in_doubt(ADDRESS));

        resolve(&name, &[]);
        assert!(!name.is_in_doubt(ADDRESS));
    }
}
