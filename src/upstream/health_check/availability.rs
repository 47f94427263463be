//! The shared state of the health checks: the addresses, the current outage and the waiters.
//!
//! Probes rely on `times_down`, so it must count every way in which an address goes down.

pub(super) mod trial;

use std::{mem::DropGuard, sync::Arc, time::Duration};

use oncegate_core::idempotency::protocol::acquire::UpstreamNeed;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use self::trial::{Trial, TrialResult};
use super::{
    WaitState,
    address::Address,
    outage::Outage,
    request::{CheckAnswer, CheckResult},
    wait::{Position, Queue},
};
use crate::upstream::{Endpoint, HealthUri, Settings};

/// How long one address's checks must all get a 2xx to end the overruling. A single 2xx is not
/// enough, because a broken check may pass now and then.
const CHECK_WORKS_AFTER: Duration = Duration::from_secs(8);

/// Which addresses are up, and who waits for one. It outlasts reloads.
#[derive(Debug, Default)]
pub(crate) struct Availability {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    health_uri: Option<HealthUri>,
    try_duration: Duration,
    addresses: Vec<Address>,
    /// The failing answer that a trial has disproved. It applies to every address, because one that
    /// gets it later would have no trial while the others are up.
    overruled: Option<CheckAnswer>,
    /// Rotates the addresses among waiters and trials.
    turn: usize,
    times_down: u64,
    outage: Option<Outage>,
    /// When a check last left no address up.
    last_all_down: Option<Instant>,
    queue: Queue,
}

/// What a waiter does next.
enum Next {
    GoOn(WaitState),
    /// Look again at this time, or after a change of the state.
    WaitUntil(Instant),
    WaitForChange,
}

impl Availability {
    pub(crate) fn is_outage(&self) -> bool {
        self.state.lock().outage.is_some()
    }

    pub(crate) fn outage_duration(&self) -> Option<Duration> {
        Some(self.state.lock().outage?.started.elapsed())
    }

    /// Returns the time since the latest failed check of an outage.
    pub(crate) fn time_since_outage(&self) -> Option<Duration> {
        self.state.lock().last_all_down.map(|time| time.elapsed())
    }

    /// Returns whether `endpoint` is up. So is one that nothing checks.
    pub(in crate::upstream) fn is_up(&self, endpoint: &Endpoint) -> bool {
        let state = self.state.lock();
        let address = state
            .addresses
            .iter()
            .find(|address| *address.endpoint == *endpoint);
        address.is_none_or(|address| address.is_up(state.overruled.as_ref()))
    }

    /// Returns the addresses that are up, beginning with another one each time.
    pub(in crate::upstream) fn up_in_turn(&self) -> Vec<Arc<Endpoint>> {
        let mut state = self.state.lock();
        let up = state
            .up()
            .map(|address| Arc::clone(&address.endpoint))
            .collect();
        state.in_turn(up)
    }

    /// Returns how often any address has gone down so far.
    pub(in crate::upstream) fn times_down(&self) -> u64 {
        self.state.lock().times_down
    }

    /// Returns whether waiting is worthwhile for a request that `arrived` then. It is not in an
    /// outage that had already lasted for `try_duration`.
    pub(crate) fn admits_waiter(&self, arrived: Instant) -> bool {
        let state = self.state.lock();
        state
            .outage
            .is_none_or(|outage| arrived < outage.started + state.try_duration)
    }

    /// Returns the latest result of each address that has been checked.
    pub(crate) fn results(&self) -> Vec<CheckResult> {
        let state = self.state.lock();
        state.addresses.iter().filter_map(Address::result).collect()
    }

    /// Replaces the list of addresses. One that was already listed stays up or down.
    pub(super) fn set_addresses(&self, endpoints: &[Arc<Endpoint>], settings: &Settings) {
        self.update(|state| {
            state
                .addresses
                .retain(|address| endpoints.contains(&address.endpoint));

            for endpoint in endpoints {
                match state.find(endpoint) {
                    Some(address) => address.endpoint = Arc::clone(endpoint),
                    None => state.addresses.push(Address::new(Arc::clone(endpoint))),
                }
            }

            let is_checked = settings.health_uri.is_some();
            let has_new_uri = is_checked && settings.health_uri != state.health_uri;
            if has_new_uri {
                state.end_overruling();
            }
            if has_new_uri || !is_checked {
                for address in &mut state.addresses {
                    address.reset(is_checked);
                }
            }

            state.health_uri.clone_from(&settings.health_uri);
            state.try_duration = settings.try_duration;
        });
    }

    /// Records what a check of `endpoint` has got after running for `elapsed`.
    pub(super) fn record_check(&self, endpoint: &Endpoint, answer: CheckAnswer, elapsed: Duration) {
        self.update(|state| {
            let overruled = state.overruled.clone();
            let Some(address) = state.find(endpoint) else {
                return;
            };

            let is_success = answer.is_success();
            let was_up = address.is_up(overruled.as_ref());
            address.record(answer, elapsed, overruled.as_ref());

            if was_up && !address.is_up(overruled.as_ref()) {
                state.times_down += 1;
            } else if is_success && address.passing_for() >= CHECK_WORKS_AFTER {
                state.end_overruling();
            }

            // An API that starts after oncegate has not gone down.
            if state.times_down > 0 && state.up().next().is_none() {
                state.last_all_down = Some(Instant::now());
            }
        });
    }

    /// Waits until a request that `arrived` then may go on. Dropping the future leaves the queue.
    pub(crate) async fn wait(self: &Arc<Self>, arrived: Instant, need: UpstreamNeed) -> WaitState {
        let wakeup = Arc::new(Notify::new());
        let position = self.state.lock().queue.insert(arrived, need, &wakeup);
        let _queued = DropGuard::new(position, |position| {
            self.update(|state| state.queue.remove(position));
        });

        loop {
            match self.next_for(position, Instant::now()) {
                Next::GoOn(state) => return state,
                Next::WaitUntil(time) => {
                    let _ = timeout_at(time, wakeup.notified()).await;
                }
                Next::WaitForChange => wakeup.notified().await,
            }
        }
    }

    fn next_for(self: &Arc<Self>, position: Position, now: Instant) -> Next {
        let mut state = self.state.lock();

        let Some(outage) = state.outage else {
            return match state.queue.resume_at(position) {
                Some(time) if now < time => Next::WaitUntil(time),
                Some(_) | None => Next::GoOn(WaitState::Resumed),
            };
        };

        let candidate = state.queue.trial_candidate();
        if candidate.is_none_or(|(oldest, _)| oldest != position) {
            return Next::WaitForChange;
        }
        let due = outage.trial_due(state.try_duration);
        if now < due {
            return Next::WaitUntil(due);
        }

        let disputable = state
            .addresses
            .iter()
            .filter_map(|address| {
                let answer = address.disputable_answer()?;
                Some((Arc::clone(&address.endpoint), answer.clone()))
            })
            .collect();
        let Some((endpoint, answer)) = state.in_turn(disputable).into_iter().next() else {
            return Next::WaitForChange;
        };

        let after = outage.with_trial(now);
        state.outage = Some(after);
        Next::GoOn(WaitState::Trial(Box::new(Trial {
            availability: Arc::clone(self),
            endpoint,
            answer,
            before: outage,
            after,
            result: TrialResult::Unused,
        })))
    }

    fn end_trial(&self, trial: &Trial) {
        self.update(|state| {
            // A slow trial says nothing about a later outage, such as that of the next deploy.
            let is_same = |outage: &Outage| outage.started == trial.before.started;
            let Some(outage) = state.outage.filter(is_same) else {
                return;
            };

            match trial.result {
                TrialResult::Unused if outage == trial.after => state.outage = Some(trial.before),
                TrialResult::Unused | TrialResult::Failed => {}
                TrialResult::Succeeded => state.overrule(&trial.answer),
            }
        });
    }

    /// Applies `change`, begins or ends the outage accordingly, and wakes the waiters concerned.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);

        if let Some(answer) = &state.overruled
            && state.failing_with(answer).next().is_none()
        {
            state.overruled = None;
        }

        let now = Instant::now();
        if state.up().next().is_none() {
            state.outage.get_or_insert(Outage::begin(now));
            if let Some((_, wakeup)) = state.queue.trial_candidate() {
                wakeup.notify_one();
            }
        } else if state.outage.is_some() {
            state.outage = None;
            state.queue.schedule(now);
        }
    }
}

impl State {
    fn find(&mut self, endpoint: &Endpoint) -> Option<&mut Address> {
        let mut addresses = self.addresses.iter_mut();
        addresses.find(|address| *address.endpoint == *endpoint)
    }

    fn up(&self) -> impl Iterator<Item = &Address> {
        self.addresses
            .iter()
            .filter(|address| address.is_up(self.overruled.as_ref()))
    }

    fn failing_with(&self, answer: &CheckAnswer) -> impl Iterator<Item = &Address> {
        self.addresses
            .iter()
            .filter(|address| address.fails_with(answer))
    }

    fn overrule(&mut self, answer: &CheckAnswer) {
        for address in self.failing_with(answer) {
            address.log_overruled(answer);
        }
        self.overruled = Some(answer.clone());
    }

    /// Lets the addresses that get the overruled answer go down.
    fn end_overruling(&mut self) {
        let Some(answer) = self.overruled.take() else {
            return;
        };

        for address in &self.addresses {
            if address.fails_with(&answer) {
                address.log_down(&answer);
                self.times_down += 1;
            }
        }
    }

    /// Rotates a selection of the addresses, so that it begins with another one each time.
    fn in_turn<T>(&mut self, mut selected: Vec<T>) -> Vec<T> {
        if let Some(first) = self.turn.checked_rem(selected.len()) {
            selected.rotate_left(first);
            self.turn = self.turn.wrapping_add(1);
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures_util::FutureExt;
    use http::{StatusCode, uri::PathAndQuery};
    use tokio::{net::UnixListener, task::JoinHandle, time::sleep};

    use super::*;
    use crate::upstream::{
        ConnectError, ConnectionPurpose, Destination, Freshness, LastAddress, Target, Upstream,
        tests::settings,
    };

    const SECOND: Duration = Duration::from_secs(1);

    struct Api {
        availability: Arc<Availability>,
        endpoints: Vec<Arc<Endpoint>>,
        started: Instant,
    }

    impl Api {
        /// Returns an API with an address for each status, and a `try_duration` of 8 seconds.
        fn answering(statuses: &[u16]) -> Self {
            let target = |index: usize| Target::Unix(index.to_string().into());
            let settings = checking(Some("/"));

            let api = Self {
                availability: Arc::default(),
                endpoints: (0..statuses.len())
                    .map(|index| Endpoint::new(&target(index), None, &settings).into())
                    .collect(),
                started: Instant::now(),
            };
            api.availability.set_addresses(&api.endpoints, &settings);

            for (index, code) in statuses.iter().enumerate() {
                api.check(index, status(*code));
            }
            api
        }

        fn check(&self, index: usize, answer: CheckAnswer) {
            self.availability
                .record_check(&self.endpoints[index], answer, Duration::ZERO);
        }

        /// Starts a waiter that arrived this many milliseconds after the start. Its task returns
        /// when it went on, in the same unit.
        fn waiter(&self, arrived: u64) -> JoinHandle<u128> {
            let (availability, started) = (Arc::clone(&self.availability), self.started);
            tokio::spawn(async move {
                let arrived = started + Duration::from_millis(arrived);
                availability.wait(arrived, UpstreamNeed::Up).await;
                started.elapsed().as_millis()
            })
        }

        async fn trial(&self) -> Box<Trial> {
            let waiting = self
                .availability
                .wait(Instant::now(), UpstreamNeed::UpOrTrial);
            waiting.await.take_trial().unwrap()
        }

        fn is_trial_due(&self) -> bool {
            self.trial().now_or_never().is_some()
        }
    }

    fn checking(path: Option<&'static str>) -> Settings {
        Settings {
            health_uri: path.map(|path| HealthUri {
                target: PathAndQuery::from_static(path),
                origin: None,
            }),
            ..settings(Target::Unix("api".into()))
        }
    }

    fn status(code: u16) -> CheckAnswer {
        CheckAnswer::Status(code.try_into().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_go_on_at_20_a_second_or_as_fast_as_they_came() {
        for (arrivals, expected) in [
            ([900, 100, 500, 300], [1150, 1000, 1100, 1050]),
            ([100, 110, 120, 900], [1000, 1010, 1020, 1150]),
        ] {
            let api = Api::answering(&[503]);
            let waiters = arrivals.map(|arrived| api.waiter(arrived));

            sleep(SECOND).await;
            api.check(0, status(200));

            for (waiter, expected) in waiters.into_iter().zip(expected) {
                assert_eq!(waiter.await.unwrap(), expected);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn next_outage_holds_the_remaining_waiters_and_numbers_them_again() {
        let api = Api::answering(&[503]);
        let waiters = [0, 200, 400, 600].map(|arrived| api.waiter(arrived));

        for (milliseconds, code) in [(1000, 200), (70, 503), (930, 200)] {
            sleep(Duration::from_millis(milliseconds)).await;
            api.check(0, status(code));
        }

        for (waiter, expected) in waiters.into_iter().zip([1000, 1050, 2000, 2050]) {
            assert_eq!(waiter.await.unwrap(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_waits_250_ms_while_an_address_is_up() {
        let api = Api::answering(&[200]);

        assert_eq!(api.waiter(0).await.unwrap(), 250);
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_take_turns_among_the_addresses_that_are_up() {
        let api = Api::answering(&[200, 503, 200]);

        for order in [[0, 2], [2, 0], [0, 2]] {
            let expected = order.map(|index| Arc::clone(&api.endpoints[index]));
            assert_eq!(api.availability.up_in_turn(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn trials_take_turns_at_intervals_that_double() {
        let api = Api::answering(&[503, 503, 503]);
        api.check(1, CheckAnswer::Unreachable(String::new()));

        // An older request that cannot be a trial does not hold up the others.
        let takeover = api.waiter(0);
        for (second, index) in [(8, 0), (10, 2), (14, 0), (22, 2), (38, 0), (68, 2), (98, 0)] {
            let trial = api.trial().await;
            assert_eq!(api.started.elapsed(), SECOND * second);
            assert_eq!(trial.endpoint, api.endpoints[index]);
            trial.finish(TrialResult::Failed);
        }
        assert!(!takeover.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn unused_trial_goes_to_the_next_request_and_the_next_address() {
        let api = Api::answering(&[503, 503]);

        let trial = api.trial().await;
        assert!(!api.is_trial_due());

        drop(trial);
        let next = api.trial().now_or_never().unwrap();
        assert_eq!(next.endpoint, api.endpoints[1]);
    }

    #[tokio::test(start_paused = true)]
    async fn release_uses_up_a_trial_unless_its_4xx_differs_from_the_check() {
        let api = Api::answering(&[200]);
        api.check(0, status(404));
        let trial = api.trial().await;

        for (status, expected) in [
            (StatusCode::UNAUTHORIZED, TrialResult::Unused),
            (StatusCode::NOT_FOUND, TrialResult::Failed),
            (StatusCode::SERVICE_UNAVAILABLE, TrialResult::Failed),
        ] {
            assert_eq!(trial.result_of_release(status), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn successful_trial_overrules_every_address_with_the_same_answer() {
        let api = Api::answering(&[503, 502, 503]);

        api.trial().await.finish(TrialResult::Succeeded);

        let is_up = |endpoint: &Arc<Endpoint>| api.availability.is_up(endpoint);
        assert!(api.endpoints.iter().map(is_up).eq([true, false, true]));
    }

    #[tokio::test(start_paused = true)]
    async fn answer_stays_overruled_while_any_address_keeps_it() {
        let api = Api::answering(&[503, 503]);
        api.trial().await.finish(TrialResult::Succeeded);

        for (index, code, is_up) in [
            (0, 502, false),
            (0, 503, true),
            (0, 200, true),
            (1, 200, true),
            (0, 503, false),
        ] {
            api.check(index, status(code));
            assert_eq!(api.availability.is_up(&api.endpoints[index]), is_up);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overruling_ends_once_an_address_has_got_only_2xx_for_8_seconds() {
        let api = Api::answering(&[503, 503, 503]);
        api.trial().await.finish(TrialResult::Succeeded);

        for (seconds, code) in [(0, 200), (7, 503), (1, 200), (7, 301), (1, 200), (7, 204)] {
            sleep(SECOND * seconds).await;
            api.check(0, status(code));
        }
        sleep(SECOND).await;
        api.check(0, CheckAnswer::Slow);
        assert_eq!(api.availability.up_in_turn().len(), 3);
        assert_eq!(api.availability.times_down(), 0);

        api.check(0, status(200));
        api.check(1, status(503));
        assert_eq!(api.availability.up_in_turn(), api.endpoints[..1]);
        assert_eq!(api.availability.times_down(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn overruled_addresses_go_down_if_a_reload_sets_another_uri() {
        for (path, times_down) in [(Some("/"), 0), (Some("/other"), 2), (None, 0)] {
            let api = Api::answering(&[503, 503]);
            api.trial().await.finish(TrialResult::Succeeded);

            api.availability
                .set_addresses(&api.endpoints, &checking(path));

            assert_eq!(api.availability.times_down(), times_down);
            assert_eq!(api.availability.is_outage(), times_down > 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overruling_ends_when_its_last_address_is_removed() {
        let api = Api::answering(&[503, 502]);
        api.trial().await.finish(TrialResult::Succeeded);

        api.availability
            .set_addresses(&api.endpoints[1..], &checking(Some("/")));
        api.check(1, status(503));

        assert!(api.availability.is_outage());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_trial_does_not_overrule_a_later_failure() {
        for later_answers in [[200, 503], [503, 502]] {
            let api = Api::answering(&[503]);
            let trial = api.trial().await;

            for code in later_answers {
                api.check(0, status(code));
            }
            trial.finish(TrialResult::Succeeded);

            assert!(api.availability.is_outage());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_outage_admits_only_requests_that_arrived_early() {
        let api = Api::answering(&[503]);

        assert!(api.availability.admits_waiter(api.started + SECOND * 7));
        assert!(!api.availability.admits_waiter(api.started + SECOND * 8));
    }

    #[tokio::test]
    async fn address_that_goes_down_while_a_request_connects_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("api.sock");
        let _listener = UnixListener::bind(&path).unwrap();
        let upstream = Upstream::new(Settings {
            targets: vec![Target::Unix(path)],
            ..checking(Some("/"))
        });
        let endpoints = upstream.balancer.resolver.all();
        let availability = upstream.availability().unwrap();
        availability.set_addresses(&endpoints, upstream.settings());
        availability.record_check(&endpoints[0], status(200), Duration::ZERO);

        let last_address = LastAddress::default();
        let mut connecting = Box::pin(upstream.checkout_at(
            &Destination::Up,
            Freshness::New,
            ConnectionPurpose::Protected,
            &last_address,
        ));
        assert!((&mut connecting).now_or_never().is_none());
        availability.record_check(&endpoints[0], status(503), Duration::ZERO);

        assert_matches!(connecting.await, Err(ConnectError::Down));
    }
}
