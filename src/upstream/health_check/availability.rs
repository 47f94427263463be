//! Which addresses are up according to their health checks, and the queue of requests that wait
//! for one.
//!
//! | An address is | From | Until |
//! |---|---|---|
//! | Unchecked | Its discovery | Its first check ends. |
//! | Down | A check that gets a 5xx, or whose connection fails | A check gets another status. |
//! | Up in spite of its check | A trial that gets a stored 2xx | The check's answer changes. |
//!
//! An *outage* lasts while no address is up. Protected requests then wait, and each leaves the
//! queue with a [`Slot`]:
//!
//! - An address that is up has a few slots, so that an API which has just started does not get all
//!   waiters at once. Requests that have not waited need no slot.
//! - The check itself may be broken. After `try_duration`, an occasional slot therefore leads to an
//!   address that is down. The operation that is sent with it is a *trial*.
//!
//! None of this decides whether a request may execute. That still takes a claim.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use oncegate_core::idempotency::protocol::acquire::{Need, UpstreamAccess};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::{CheckResult, request::Answer};
use crate::upstream::{Destination, Endpoint, Settings};

const SLOTS_PER_ADDRESS: usize = 4;

/// How long a slot stays empty after its request has failed. An API that returns before its
/// database would otherwise store an error for every waiter within moments.
const SLOT_COOLDOWN: Duration = Duration::from_secs(1);

/// The bounds of the time between two trials, which doubles.
const MIN_TRIAL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_TRIAL_INTERVAL: Duration = Duration::from_secs(30);

/// The state of the upstream's addresses, and the waiters. It outlasts reloads.
#[derive(Debug, Default)]
pub(crate) struct Availability {
    state: Mutex<State>,
}

impl Availability {
    pub(crate) fn is_outage(&self) -> bool {
        self.state.lock().outage.is_some()
    }

    /// Returns whether `endpoint` is up. So is one that nothing checks.
    pub(in crate::upstream) fn is_up(&self, endpoint: &Endpoint) -> bool {
        let mut state = self.state.lock();
        state.find(endpoint).is_none_or(|address| address.is_up)
    }

    /// Returns how often any address has gone down so far.
    pub(crate) fn times_down(&self) -> u64 {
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

    /// Replaces the list of addresses. One that was already listed keeps its state.
    pub(super) fn set_addresses(&self, endpoints: &[Arc<Endpoint>], settings: &Settings) {
        self.update(|state| {
            state.try_duration = settings.try_duration;
            state
                .addresses
                .retain(|address| endpoints.contains(&address.endpoint));

            for endpoint in endpoints {
                match state.find(endpoint) {
                    Some(address) => address.endpoint = Arc::clone(endpoint),
                    None => state.addresses.push(Address::new(Arc::clone(endpoint))),
                }
            }

            if settings.health_uri.is_none() {
                for address in &mut state.addresses {
                    address.stop_checking();
                }
            }
        });
    }

    pub(super) fn record_check(&self, endpoint: &Endpoint, answer: Answer) {
        self.update(|state| {
            let Some(address) = state.find(endpoint) else {
                return;
            };

            let was_up = address.is_up;
            address.record_check(answer);
            if was_up && !address.is_up {
                state.times_down += 1;
            }
        });
    }

    /// Records that a request could not connect. The address stays up, but gets no waiter until a
    /// check has ended.
    pub(in crate::upstream) fn record_refusal(&self, endpoint: &Endpoint) {
        if let Some(address) = self.state.lock().find(endpoint) {
            address.is_accepting = false;
        }
    }

    /// Waits for a slot. Requests get theirs in the order in which they `arrived`, so one that has
    /// to wait a second time keeps its position. Dropping the future leaves the queue.
    pub(crate) async fn slot(self: &Arc<Self>, arrived: Instant, need: Need) -> Slot {
        let wakeup = Arc::new(Notify::new());
        let queued = Queued {
            availability: self,
            position: self.state.lock().enqueue(arrived, need, &wakeup),
        };

        loop {
            let offer = self.state.lock().offer(queued.position, Instant::now());
            match offer {
                Offer::Slot { endpoint, trial } => {
                    return Slot {
                        availability: Arc::clone(self),
                        endpoint,
                        trial,
                        result: SlotResult::Unused,
                    };
                }
                Offer::NotBefore(time) => {
                    let _ = timeout_at(time, wakeup.notified()).await;
                }
                Offer::Nothing => wakeup.notified().await,
            }
        }
    }

    /// Applies `change`, begins or ends the outage accordingly, and wakes the waiter that is next.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);

        if state.addresses.iter().any(|address| address.is_up) {
            state.outage = None;
        } else {
            state.outage.get_or_insert_with(Outage::begin);
        }

        if let Some((_, waiter)) = state.next_waiter() {
            waiter.wakeup.notify_one();
        }
    }
}

#[derive(Debug, Default)]
struct State {
    addresses: Vec<Address>,
    times_down: u64,
    outage: Option<Outage>,
    try_duration: Duration,
    queue: BTreeMap<Position, Waiter>,
    next_serial: u64,
}

impl State {
    fn find(&mut self, endpoint: &Endpoint) -> Option<&mut Address> {
        let mut addresses = self.addresses.iter_mut();
        addresses.find(|address| *address.endpoint == *endpoint)
    }

    fn enqueue(&mut self, arrived: Instant, need: Need, wakeup: &Arc<Notify>) -> Position {
        let serial = self.next_serial;
        self.next_serial += 1;

        let position = Position { arrived, serial };
        let wakeup = Arc::clone(wakeup);
        self.queue.insert(position, Waiter { need, wakeup });
        position
    }

    /// Returns the oldest waiter that could use the next slot.
    fn next_waiter(&self) -> Option<(&Position, &Waiter)> {
        self.queue.iter().find(|(_, waiter)| match waiter.need {
            Need::Up => self.outage.is_none(),
            Need::UpOrTrial => true,
        })
    }

    fn offer(&mut self, position: Position, now: Instant) -> Offer {
        if self.next_waiter().is_none_or(|(next, _)| *next != position) {
            return Offer::Nothing;
        }

        match self.outage {
            None => self.offer_slot(now),
            Some(outage) => self.offer_trial(outage, now),
        }
    }

    fn offer_slot(&mut self, now: Instant) -> Offer {
        for address in &mut self.addresses {
            address.cooldowns.retain(|end| *end > now);
        }

        let least_busy = self
            .addresses
            .iter_mut()
            .filter(|address| address.is_up && address.is_accepting)
            .min_by_key(|address| address.unavailable_slots());
        if let Some(address) = least_busy
            && address.unavailable_slots() < SLOTS_PER_ADDRESS
        {
            address.slots_in_use += 1;
            return Offer::Slot {
                endpoint: Arc::clone(&address.endpoint),
                trial: None,
            };
        }

        let cooldowns = self.addresses.iter().flat_map(|address| &address.cooldowns);
        cooldowns
            .min()
            .copied()
            .map_or(Offer::Nothing, Offer::NotBefore)
    }

    fn offer_trial(&mut self, outage: Outage, now: Instant) -> Offer {
        let due = outage
            .next_trial
            .unwrap_or(outage.started + self.try_duration);
        if now < due {
            return Offer::NotBefore(due);
        }

        // The addresses take turns. Where a check cannot even connect, a trial could not either.
        let reachable: Vec<_> = self
            .addresses
            .iter()
            .filter_map(Address::result)
            .filter(|result| !result.answer.is_unreachable())
            .collect();
        let Some(index) = outage.trials.checked_rem(reachable.len()) else {
            return Offer::Nothing;
        };
        let CheckResult { endpoint, answer } = reachable[index].clone();

        let after = outage.with_trial(now);
        self.outage = Some(after);
        Offer::Slot {
            endpoint,
            trial: Some(Box::new(Trial {
                answer,
                before: outage,
                after,
            })),
        }
    }

    fn return_slot(&mut self, endpoint: &Endpoint, result: SlotResult) {
        let Some(address) = self.find(endpoint) else {
            return;
        };

        // DNS may have removed the address and added it again, which resets the count.
        address.slots_in_use = address.slots_in_use.saturating_sub(1);
        if result == SlotResult::Failed {
            address.cooldowns.push(Instant::now() + SLOT_COOLDOWN);
        }
    }

    fn end_trial(&mut self, endpoint: &Endpoint, trial: &Trial, result: SlotResult) {
        // A slow trial says nothing about a later outage, such as that of the next deploy.
        let Some(outage) = self
            .outage
            .filter(|now| now.started == trial.before.started)
        else {
            return;
        };

        match result {
            SlotResult::Unused if outage == trial.after => self.outage = Some(trial.before),
            SlotResult::Unused | SlotResult::Failed | SlotResult::Answered => {}
            SlotResult::Succeeded => {
                if let Some(address) = self.find(endpoint) {
                    address.overrule(&trial.answer);
                }
            }
        }
    }
}

#[derive(Debug)]
struct Address {
    endpoint: Arc<Endpoint>,
    is_up: bool,
    /// The latest answer other than a timeout, or the one that a trial has overruled since.
    answer: Option<Answer>,
    has_timed_out: bool,
    /// Whether no request has failed to connect since the latest check ended.
    is_accepting: bool,
    slots_in_use: usize,
    /// When each slot whose request has failed can be used again.
    cooldowns: Vec<Instant>,
}

impl Address {
    fn new(endpoint: Arc<Endpoint>) -> Self {
        Self {
            endpoint,
            is_up: false,
            answer: None,
            has_timed_out: false,
            is_accepting: true,
            slots_in_use: 0,
            cooldowns: Vec::new(),
        }
    }

    fn unavailable_slots(&self) -> usize {
        self.slots_in_use + self.cooldowns.len()
    }

    /// Returns the result of the latest check, if there has been one.
    fn result(&self) -> Option<CheckResult> {
        let answer = if self.has_timed_out {
            Answer::TimedOut
        } else {
            self.answer.clone()?
        };

        let endpoint = Arc::clone(&self.endpoint);
        Some(CheckResult { endpoint, answer })
    }

    fn stop_checking(&mut self) {
        *self = Self {
            is_up: true,
            slots_in_use: self.slots_in_use,
            ..Self::new(Arc::clone(&self.endpoint))
        };
    }

    fn record_check(&mut self, answer: Answer) {
        self.is_accepting = true;
        self.has_timed_out = answer == Answer::TimedOut;

        if self.has_timed_out {
            // Nothing has marked an unchecked address down.
            self.is_up |= self.answer.is_none();
        } else if self.answer.as_ref() != Some(&answer) {
            self.log_change(&answer);
            self.is_up = !answer.is_failure();
            self.answer = Some(answer);
        }
    }

    fn log_change(&self, answer: &Answer) {
        let address = &self.endpoint;
        let was_down = !self.is_up && self.answer.is_some();
        let was_passing = self.answer.as_ref().is_none_or(Answer::is_success);

        if answer.is_failure() {
            if !was_down {
                tracing::warn!(%address, health_check = %answer, "an upstream address is down");
            }
        } else if !answer.is_success() {
            tracing::warn!(
                %address, health_check = %answer, remedy = answer.remedy(),
                "an upstream address is up, but its health check gets no 2xx"
            );
        } else if !was_passing {
            tracing::info!(%address, health_check = %answer, "an upstream address is up");
        }
    }

    /// Marks the address up, if its check still gets the `answer` that a trial has disproved.
    fn overrule(&mut self, answer: &Answer) {
        if self.result().is_none_or(|latest| latest.answer != *answer) {
            return;
        }

        // After a timeout, even the failure that marked the address down counts as a change.
        self.answer = Some(answer.clone());
        self.is_up = true;
        tracing::warn!(
            address = %self.endpoint, health_check = %answer,
            "an upstream address is up, because it executed a trial although its health check \
             fails; check upstream.health_uri"
        );
    }
}

/// A period in which no address is up, with the schedule of its trials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outage {
    started: Instant,
    trials: usize,
    /// `None` before the first trial, which is due after `try_duration`.
    next_trial: Option<Instant>,
    trial_interval: Duration,
}

impl Outage {
    fn begin() -> Self {
        Self {
            started: Instant::now(),
            trials: 0,
            next_trial: None,
            trial_interval: MIN_TRIAL_INTERVAL,
        }
    }

    fn with_trial(self, now: Instant) -> Self {
        Self {
            trials: self.trials + 1,
            next_trial: Some(now + self.trial_interval),
            trial_interval: MAX_TRIAL_INTERVAL.min(self.trial_interval * 2),
            ..self
        }
    }
}

#[derive(Debug)]
struct Trial {
    /// The check's answer when the trial began.
    answer: Answer,
    /// The schedule without and with this trial. An unused trial restores the first.
    before: Outage,
    after: Outage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    arrived: Instant,
    /// Tells apart requests that arrived at the same instant.
    serial: u64,
}

#[derive(Debug)]
struct Waiter {
    need: Need,
    wakeup: Arc<Notify>,
}

/// Keeps a waiter in the queue until it is dropped.
struct Queued<'a> {
    availability: &'a Availability,
    position: Position,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.availability.update(|state| {
            state.queue.remove(&self.position);
        });
    }
}

enum Offer {
    Slot {
        endpoint: Arc<Endpoint>,
        trial: Option<Box<Trial>>,
    },
    /// There may be a slot at this time, or after a change of the state.
    NotBefore(Instant),
    /// There can be a slot only after a change of the state.
    Nothing,
}

/// The right of a request that has waited to use one address. Dropping it lets the next waiter go.
#[derive(Debug)]
#[must_use]
pub(crate) struct Slot {
    availability: Arc<Availability>,
    endpoint: Arc<Endpoint>,
    trial: Option<Box<Trial>>,
    pub(crate) result: SlotResult,
}

/// What became of the request that holds a [`Slot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotResult {
    /// The operation was not sent, and none of its lookups and probes has failed.
    Unused,
    /// The operation, a lookup or a probe got a 5xx or no answer.
    Failed,
    /// The operation got a response that is neither a 5xx nor a stored 2xx.
    Answered,
    /// The operation got a 2xx, which is stored.
    Succeeded,
}

impl Slot {
    pub(crate) fn access(&self) -> UpstreamAccess {
        if self.trial.is_some() {
            UpstreamAccess::Trial
        } else if self.availability.is_up(&self.endpoint) {
            UpstreamAccess::Resumed
        } else {
            UpstreamAccess::Down
        }
    }

    pub(crate) fn destination(&self) -> Destination {
        let endpoint = Arc::clone(&self.endpoint);
        match self.trial {
            Some(_) => Destination::Trial(endpoint),
            None => Destination::Address(endpoint),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.availability.update(|state| match &self.trial {
            Some(trial) => state.end_trial(&self.endpoint, trial, self.result),
            None => state.return_slot(&self.endpoint, self.result),
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, future::BoxFuture};
    use http::uri::PathAndQuery;
    use tokio::time::sleep;

    use super::*;
    use crate::upstream::{HealthUri, Target, tests::settings};

    const SECOND: Duration = Duration::from_secs(1);

    struct Api {
        availability: Arc<Availability>,
        endpoints: Vec<Arc<Endpoint>>,
    }

    impl Api {
        /// Returns an API with unchecked addresses, and a `try_duration` of 8 seconds.
        fn unchecked(addresses: usize) -> Self {
            let target = |index: usize| Target::Unix(index.to_string().into());
            let settings = Settings {
                health_uri: Some(HealthUri {
                    target: PathAndQuery::from_static("/"),
                    origin: None,
                }),
                ..settings(target(0))
            };
            let endpoints: Vec<_> = (0..addresses)
                .map(|index| Endpoint::new(&target(index), None, &settings).into())
                .collect();

            let availability = Arc::new(Availability::default());
            availability.set_addresses(&endpoints, &settings);
            Self {
                availability,
                endpoints,
            }
        }

        fn answering(statuses: &[u16]) -> Self {
            let api = Self::unchecked(statuses.len());
            for (index, code) in statuses.iter().enumerate() {
                api.check(index, status(*code));
            }
            api
        }

        fn check(&self, index: usize, answer: Answer) {
            self.availability
                .record_check(&self.endpoints[index], answer);
        }

        fn slot(&self, need: Need) -> BoxFuture<'_, Slot> {
            self.availability.slot(Instant::now(), need).boxed()
        }

        fn free_slots(&self) -> Vec<Slot> {
            std::iter::from_fn(|| self.slot(Need::UpOrTrial).now_or_never()).collect()
        }
    }

    fn status(code: u16) -> Answer {
        Answer::Status(code.try_into().unwrap())
    }

    fn end(mut slot: Slot, result: SlotResult) {
        slot.result = result;
        drop(slot);
    }

    #[test]
    fn only_a_5xx_or_a_failed_connection_marks_an_address_down() {
        let api = Api::unchecked(1);
        assert!(api.availability.is_outage());

        for (answer, is_down) in [
            (Answer::TimedOut, false),
            (status(500), true),
            (Answer::TimedOut, true),
            (status(404), false),
            (Answer::TimedOut, false),
            (Answer::ConnectionLost, true),
            (status(301), false),
            (Answer::Unreachable(String::new()), true),
            (status(200), false),
        ] {
            api.check(0, answer.clone());
            assert_eq!(api.availability.is_outage(), is_down, "{answer}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_address_that_is_up_and_accepting_has_four_slots() {
        let api = Api::answering(&[200, 503, 200]);
        assert_eq!(api.free_slots().len(), 8);

        api.availability.record_refusal(&api.endpoints[0]);
        assert!(api.availability.is_up(&api.endpoints[0]));
        assert_eq!(api.free_slots().len(), 4);

        api.check(0, status(200));
        assert_eq!(api.free_slots().len(), 8);
    }

    #[tokio::test(start_paused = true)]
    async fn slot_stays_empty_for_a_second_after_a_failure() {
        let api = Api::answering(&[200]);
        let mut slots = api.free_slots();

        for (result, delay) in [
            (SlotResult::Answered, Duration::ZERO),
            (SlotResult::Failed, SECOND),
        ] {
            let ended = Instant::now();
            end(slots.pop().unwrap(), result);

            slots.push(api.slot(Need::Up).await);
            assert_eq!(ended.elapsed(), delay);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_request_goes_first_even_if_it_queues_last() {
        let api = Api::answering(&[200]);
        let mut slots = api.free_slots();

        let mut older = api.slot(Need::Up);
        sleep(SECOND).await;
        let mut newer = api.slot(Need::Up);
        assert!((&mut newer).now_or_never().is_none());
        assert!((&mut older).now_or_never().is_none());

        slots.pop();
        assert!((&mut newer).now_or_never().is_none());
        assert!(older.now_or_never().is_some());
        assert!(newer.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn trials_take_turns_at_intervals_that_double() {
        let api = Api::answering(&[503, 503, 503]);
        api.check(1, Answer::Unreachable(String::new()));
        let started = Instant::now();

        // An older request that cannot be a trial does not hold up the others.
        let mut takeover = api.slot(Need::Up);
        for (second, index) in [(8, 0), (10, 2), (14, 0), (22, 2), (38, 0), (68, 2), (98, 0)] {
            assert!((&mut takeover).now_or_never().is_none());

            let trial = api.slot(Need::UpOrTrial).await;
            assert_eq!(started.elapsed(), SECOND * second);
            assert_eq!(trial.endpoint, api.endpoints[index]);
            end(trial, SlotResult::Answered);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unused_trial_goes_to_the_next_request() {
        let api = Api::answering(&[503]);

        let trial = api.slot(Need::UpOrTrial).await;
        assert_eq!(api.free_slots().len(), 0);

        end(trial, SlotResult::Unused);
        assert_eq!(api.free_slots().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn successful_trial_overrules_the_check_until_its_answer_changes() {
        let api = Api::answering(&[500]);
        end(api.slot(Need::UpOrTrial).await, SlotResult::Succeeded);

        for answer in [status(500), Answer::TimedOut, status(500)] {
            api.check(0, answer);
            assert!(!api.availability.is_outage());
        }

        api.check(0, status(502));
        assert!(api.availability.is_outage());
    }

    #[tokio::test(start_paused = true)]
    async fn address_whose_check_hangs_after_a_restart_gets_a_trial() {
        let api = Api::unchecked(1);
        let refused = Answer::Unreachable(String::new());
        api.check(0, refused.clone());
        api.check(0, Answer::TimedOut);

        sleep(SECOND * 8).await;
        end(api.free_slots().pop().unwrap(), SlotResult::Succeeded);
        api.check(0, Answer::TimedOut);
        assert!(!api.availability.is_outage());

        api.check(0, refused);
        assert!(api.availability.is_outage());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_trial_does_not_overrule_a_later_failure() {
        for later_answers in [[200, 503], [503, 502]] {
            let api = Api::answering(&[503]);
            let trial = api.slot(Need::UpOrTrial).await;

            for code in later_answers {
                api.check(0, status(code));
            }
            end(trial, SlotResult::Succeeded);

            assert!(api.availability.is_outage());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_outage_admits_only_requests_that_arrived_early() {
        let api = Api::answering(&[503]);
        let started = Instant::now();

        assert!(api.availability.admits_waiter(started + SECOND * 7));
        assert!(!api.availability.admits_waiter(started + SECOND * 8));
    }
}
