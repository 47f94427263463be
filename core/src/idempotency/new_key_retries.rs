//! Notices a client that misses a result, and then retries with a new key.
//!
//! For example, a client times out on a payment with the key `a`, and sends the same payment with
//! the key `b`. Both are executed, and the route's report counts the first as a *case*.
//!
//! Identical requests with different keys are usually separate operations, so a case needs all of
//! the following:
//!
//! - The request may have been executed, but its client *missed* the result: it got no response
//!   from the upstream.
//! - A later request with the same caller and fingerprint may have succeeded. This is the *retry*.
//! - The first key has not been sent again. A key that is sent again is *repeated*.
//!
//! The report shows cases as a note, or as a problem if enough of them are *certain*. Someone
//! without valid credentials must not be able to cause a problem. A case is therefore certain only
//! if the upstream accepted the credentials of both requests: the retry definitely succeeded, and
//! the first request had the same credentials or definitely succeeded too.
//!
//! The retry with the new key often ends before the first request, and the first key can be
//! repeated at any time. [`RecentKeys`] therefore keeps the evidence, and counts the cases only
//! when the report asks for them:
//!
//! 1. [`RecentKeys::begin`] adds an entry for each request with a new key. If the key has an entry
//!    already, it is repeated, and that entry can no longer be a case.
//! 2. [`RecentKeys::end`] notes a success as a retry of each earlier identical request. It
//!    keeps the request's own entry only if the client has missed a possible execution.
//! 3. [`RecentKeys::cases`] counts the entries that have both a missed result and a retry.

use std::time::Duration;

use http::StatusCode;

use super::{
    CallerTag, Disposition, Fingerprint, Policy, RecordId, WallMillis, identity::caller::CallerId,
};

/// How long after an execution has ended an identical request counts as its retry.
const RETRY_WINDOW: Duration = Duration::from_secs(5 * 60);

/// The number of running requests and missed results that are remembered for one route.
const MAX_ENTRIES: usize = 1024;

/// The number of certain cases from which the report can show a problem. Fewer may be coincidences.
const PROBLEM_CASES: u64 = 3;

/// The first bytes of a SHA-256 hash. They save memory, and a collision only affects a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ShortHash([u8; 8]);

impl ShortHash {
    fn of(hash: [u8; 32]) -> Self {
        let mut start = [0; 8];
        start.copy_from_slice(&hash[..8]);
        Self(start)
    }
}

/// A request with a key, reduced to what is compared.
#[derive(Clone, Copy, Debug)]
pub struct KeyedRequest {
    /// The record ID, which stands for the idempotency key.
    record: ShortHash,
    fingerprint: ShortHash,
    /// Who the request claims to come from. This can stay the same when a token is refreshed.
    caller: ShortHash,
    /// The caller tag, which is a hash of the credentials themselves.
    credentials: ShortHash,
}

impl KeyedRequest {
    /// Keeps the start of each hash.
    pub fn new(
        record: RecordId,
        fingerprint: Fingerprint,
        caller: CallerId,
        credentials: CallerTag,
    ) -> Self {
        Self {
            record: ShortHash::of(record.0),
            fingerprint: ShortHash::of(fingerprint.0),
            caller: ShortHash::of(caller.0),
            credentials: ShortHash::of(credentials.0),
        }
    }
}

/// Whether a response was tested against all conditions in `outcome.release_if` and
/// `outcome.unknown_if`, which recognize a failure that is reported inside a 200.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeCheck {
    /// Every condition was tested, or the route has none.
    Complete,
    /// Some conditions depend on the response body, which was not read.
    BodyNotRead,
}

impl OutcomeCheck {
    /// Returns how far a response can be tested if its body is not available.
    pub fn without_body(policy: &Policy) -> Self {
        if policy.outcome_reads_body() {
            Self::BodyNotRead
        } else {
            Self::Complete
        }
    }
}

/// Whether the upstream accepted a request to which it did not answer with an error. The variants
/// are ordered from the weaker to the stronger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Acceptance {
    /// The response may be a refusal: a redirect, for example to a login page, or a body that could
    /// not be tested against the route's conditions.
    Doubtful,
    /// Nothing suggests that the upstream refused the request.
    Presumed,
}

impl Acceptance {
    /// Judges a response by its `status`, which is not an error, and by how far it was tested.
    pub fn of(status: StatusCode, check: OutcomeCheck) -> Self {
        if status.is_redirection() || check == OutcomeCheck::BodyNotRead {
            Self::Doubtful
        } else {
            Self::Presumed
        }
    }
}

/// How a request's execution has ended, whether or not its client learned of it. The variants are
/// in order of how likely it is that the request succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ending {
    /// The request was not executed, or the upstream answered with an error.
    #[default]
    NoSuccess,
    /// The outcome is unknown.
    Unknown,
    /// The response has no error status, but may be a refusal ([`Acceptance::Doubtful`]).
    PossibleSuccess,
    /// The upstream answered with a 2xx that reports no failure.
    Success,
}

impl Ending {
    /// Classifies an execution by its `disposition`, which says what becomes of its claim.
    pub fn of(disposition: &Disposition, check: OutcomeCheck) -> Self {
        let status = match disposition {
            Disposition::Complete(stored) => stored.status,
            Disposition::Unknown { .. } => return Self::Unknown,
            Disposition::Release => return Self::NoSuccess,
        };

        match status {
            Some(status) if status.is_success() || status.is_redirection() => {
                match Acceptance::of(status, check) {
                    Acceptance::Doubtful => Self::PossibleSuccess,
                    Acceptance::Presumed => Self::Success,
                }
            }
            Some(_) | None => Self::NoSuccess,
        }
    }
}

/// A request's [`Ending`], and whether its client missed it. Both are known once the execution and
/// the client are done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conclusion {
    /// How the execution has ended.
    pub ending: Ending,
    /// Whether the client may have received the upstream's response. If not, it missed the result.
    pub is_delivered: bool,
}

/// What has become of the request of an [`Entry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// The request is running.
    Running,
    /// The request is running, and its key has been repeated, so it cannot become a case.
    RunningWithRepeatedKey,
    /// The request has ended, and its result did not reach the client.
    Missed {
        ending: Ending,
        ended_at: WallMillis,
    },
}

/// A later, identical request of the same caller, from the weakest evidence to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Retry {
    /// The upstream may have refused the later request.
    PossibleSuccess,
    /// The later request succeeded with other credentials, such as a refreshed token.
    OtherCredentials,
    /// The later request succeeded with the same credentials.
    SameCredentials,
}

/// A request that is running, or whose result its client has missed.
#[derive(Debug)]
struct Entry {
    request: KeyedRequest,
    progress: Progress,
    /// The strongest evidence of a retry with a new key so far.
    retry: Option<Retry>,
}

impl Entry {
    fn is_running(&self) -> bool {
        match self.progress {
            Progress::Running | Progress::RunningWithRepeatedKey => true,
            Progress::Missed { .. } => false,
        }
    }

    /// Returns whether an identical request would still count as a retry of this one.
    fn awaits_retry(&self, now: WallMillis) -> bool {
        match self.progress {
            Progress::Running | Progress::RunningWithRepeatedKey => true,
            Progress::Missed { ended_at, .. } => now.since(ended_at) <= RETRY_WINDOW,
        }
    }

    /// Returns what `later`, which ended with `ending`, shows about this request.
    fn retry_evidence(&self, later: &KeyedRequest, ending: Ending) -> Option<Retry> {
        if later.caller != self.request.caller || later.fingerprint != self.request.fingerprint {
            return None;
        }

        match ending {
            Ending::NoSuccess | Ending::Unknown => None,
            Ending::PossibleSuccess => Some(Retry::PossibleSuccess),
            Ending::Success if later.credentials == self.request.credentials => {
                Some(Retry::SameCredentials)
            }
            Ending::Success => Some(Retry::OtherCredentials),
        }
    }
}

/// The cases of one route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cases {
    /// The number of cases.
    pub total: u64,
    /// How many of them are certain.
    certain: u64,
    /// Whether any key has been repeated, which shows that some client retries correctly.
    pub has_repeated_key: bool,
}

impl Cases {
    /// Returns whether the cases are a problem, and not only a note. They stay a note once some
    /// client of the route has been seen to retry correctly.
    pub fn is_problem(self) -> bool {
        self.certain >= PROBLEM_CASES && !self.has_repeated_key
    }

    /// Counts `entry` if it is a case.
    fn add(&mut self, entry: &Entry) {
        let (Progress::Missed { ending, .. }, Some(retry)) = (entry.progress, entry.retry) else {
            return;
        };

        // `ending` is that of the first request. If the retry had other credentials, only the first
        // request's own success shows that its credentials were valid. Having the same caller is
        // not enough, because anyone can name a caller in an unverified token.
        let is_certain = match retry {
            Retry::PossibleSuccess => false,
            Retry::OtherCredentials => ending == Ending::Success,
            Retry::SameCredentials => true,
        };

        self.total += 1;
        if is_certain {
            self.certain += 1;
        }
    }
}

/// One route's running requests and missed results.
#[derive(Debug, Default)]
pub struct RecentKeys {
    /// The entries are in order of arrival, with one for each record. An entry is removed when its
    /// result is delivered, so the list is usually short.
    entries: Vec<Entry>,
    /// The cases whose entries were removed from a full list. Only the two counts are used.
    evicted: Cases,
    /// Whether any key has been repeated.
    has_repeated_key: bool,
}

impl RecentKeys {
    /// Records the arrival of `request`. Returns whether it got a new entry, in which case
    /// [`Self::end`] must be called for it. It gets none if its key already has one, or if the list
    /// is full of running requests.
    #[must_use]
    pub fn begin(&mut self, request: KeyedRequest, now: WallMillis) -> bool {
        if let Some(index) = self.position(&request) {
            self.rule_out_case(index);
            return false;
        }

        self.make_room(now);
        if self.entries.len() == MAX_ENTRIES {
            return false;
        }

        self.entries.push(Entry {
            request,
            progress: Progress::Running,
            retry: None,
        });
        true
    }

    /// Records that the key of the entry at `index` was repeated, so that it is not a case.
    fn rule_out_case(&mut self, index: usize) {
        self.has_repeated_key = true;

        let entry = &mut self.entries[index];
        if entry.is_running() {
            // `end` still needs the entry, and removes it.
            entry.progress = Progress::RunningWithRepeatedKey;
        } else {
            self.entries.remove(index);
        }
    }

    /// Removes the entries that have had no retry and are too old to get one. If the list is still
    /// full, this also evicts the oldest missed result, and keeps its count if it is a case. It
    /// never removes a running request.
    fn make_room(&mut self, now: WallMillis) {
        self.entries
            .retain(|entry| entry.retry.is_some() || entry.awaits_retry(now));
        if self.entries.len() < MAX_ENTRIES {
            return;
        }

        let oldest_missed = self.entries.iter().position(|entry| !entry.is_running());
        if let Some(index) = oldest_missed {
            let entry = self.entries.remove(index);
            self.evicted.add(&entry);
        }
    }

    /// Records that a request found its key in the store. This covers the repeated keys that
    /// [`Self::begin`] cannot notice, because they have no entry.
    pub fn record_repeated_key(&mut self) {
        self.has_repeated_key = true;
    }

    /// Records how a request has ended, after [`Self::begin`] returned `true` for it.
    pub fn end(&mut self, request: &KeyedRequest, conclusion: Conclusion, now: WallMillis) {
        let Some(index) = self.position(request) else {
            return;
        };
        let ending = conclusion.ending;

        // This request may be the retry of any request that arrived before it.
        for earlier in &mut self.entries[..index] {
            if earlier.awaits_retry(now) {
                let evidence = earlier.retry_evidence(request, ending);
                // `None` is less than any `Retry`, so this keeps the strongest evidence.
                earlier.retry = earlier.retry.max(evidence);
            }
        }

        // This request can itself become a case only if its client missed a possible execution.
        let entry = &mut self.entries[index];
        let is_repeated = entry.progress == Progress::RunningWithRepeatedKey;
        if conclusion.is_delivered || is_repeated || ending == Ending::NoSuccess {
            self.entries.remove(index);
        } else {
            entry.progress = Progress::Missed {
                ending,
                ended_at: now,
            };
        }
    }

    /// Counts the cases so far.
    pub fn cases(&self) -> Cases {
        let mut cases = Cases {
            has_repeated_key: self.has_repeated_key,
            ..self.evicted
        };
        for entry in &self.entries {
            cases.add(entry);
        }
        cases
    }

    /// Returns the index of the entry with the same record as `request`.
    fn position(&self, request: &KeyedRequest) -> Option<usize> {
        self.entries
            .iter()
            .position(|entry| entry.request.record == request.record)
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::{
        Ending::{NoSuccess, PossibleSuccess, Success, Unknown},
        *,
    };
    use crate::idempotency::{UnknownReason, shadow::status_only};

    const NOW: WallMillis = WallMillis(0);
    /// [`RETRY_WINDOW`] in milliseconds.
    const FIVE_MINUTES: u64 = 300_000;
    const OTHER: ShortHash = ShortHash([9; 8]);

    /// Returns a request with the key `number`. These requests differ in nothing else.
    fn request(number: usize) -> KeyedRequest {
        let mut record = [0; 32];
        record[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
        KeyedRequest::new(
            RecordId(record),
            Fingerprint([1; 32]),
            CallerId([2; 32]),
            CallerTag([3; 32]),
        )
    }

    fn missed(ending: Ending) -> Conclusion {
        Conclusion {
            ending,
            is_delivered: false,
        }
    }

    fn delivered(ending: Ending) -> Conclusion {
        Conclusion {
            ending,
            is_delivered: true,
        }
    }

    /// Begins and ends `request`.
    fn run(keys: &mut RecentKeys, request: KeyedRequest, conclusion: Conclusion, now: WallMillis) {
        assert!(keys.begin(request, now));
        keys.end(&request, conclusion, now);
    }

    /// Returns a route with `count` certain cases. The results of the keys `0..count` are missed,
    /// and one identical success with the key `count` is the retry of them all.
    fn with_cases(count: usize) -> RecentKeys {
        let mut keys = RecentKeys::default();
        for number in 0..count {
            run(&mut keys, request(number), missed(Success), NOW);
        }
        run(&mut keys, request(count), delivered(Success), NOW);
        keys
    }

    #[test]
    fn ending_follows_the_disposition_and_the_status() {
        use OutcomeCheck::{BodyNotRead, Complete};

        for (status, check, expected) in [
            (200, Complete, Success),
            (299, Complete, Success),
            (200, BodyNotRead, PossibleSuccess),
            (300, Complete, PossibleSuccess),
            (399, Complete, PossibleSuccess),
            (400, Complete, NoSuccess),
            (500, BodyNotRead, NoSuccess),
        ] {
            let stored = status_only(StatusCode::from_u16(status).unwrap());
            let ending = Ending::of(&Disposition::Complete(stored), check);
            assert_eq!(ending, expected, "{status}");
        }

        let unknown = Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        };
        assert_eq!(Ending::of(&unknown, Complete), Unknown);
        assert_eq!(Ending::of(&Disposition::Release, Complete), NoSuccess);
    }

    #[test]
    fn case_needs_a_missed_execution_and_an_identical_success() {
        let same = request(2);
        let other_body = KeyedRequest {
            fingerprint: OTHER,
            ..same
        };
        let other_caller = KeyedRequest {
            caller: OTHER,
            ..same
        };
        let new_token = KeyedRequest {
            credentials: OTHER,
            ..same
        };

        // The columns are how the first request concluded, the second request and how it ended, and
        // the expected numbers of all cases and of certain cases.
        for (first, retry, retry_ending, total, certain) in [
            (missed(Success), same, Success, 1, 1),
            (missed(Unknown), same, Success, 1, 1),
            (missed(Success), new_token, Success, 1, 1),
            (missed(Unknown), new_token, Success, 1, 0),
            (missed(PossibleSuccess), new_token, Success, 1, 0),
            (missed(Success), same, PossibleSuccess, 1, 0),
            (missed(Success), same, Unknown, 0, 0),
            (missed(Success), same, NoSuccess, 0, 0),
            (missed(Success), other_body, Success, 0, 0),
            (missed(Success), other_caller, Success, 0, 0),
            (missed(NoSuccess), same, Success, 0, 0),
            (delivered(Success), same, Success, 0, 0),
            (delivered(Unknown), same, Success, 0, 0),
        ] {
            let mut in_turn = RecentKeys::default();
            run(&mut in_turn, request(1), first, NOW);
            run(&mut in_turn, retry, delivered(retry_ending), NOW);

            let mut overlapping = RecentKeys::default();
            assert!(overlapping.begin(request(1), NOW));
            run(&mut overlapping, retry, delivered(retry_ending), NOW);
            assert_eq!(overlapping.cases().total, 0);
            overlapping.end(&request(1), first, NOW);

            for cases in [in_turn.cases(), overlapping.cases()] {
                let context = format!("{first:?} {retry:?} {retry_ending:?}");
                assert_eq!((cases.total, cases.certain), (total, certain), "{context}");
            }
        }
    }

    #[test]
    fn request_is_no_retry_of_itself_or_of_a_later_one() {
        let mut keys = RecentKeys::default();
        assert!(keys.begin(request(1), NOW));
        run(&mut keys, request(2), missed(Unknown), NOW);
        keys.end(&request(1), missed(Success), NOW);

        assert_eq!(keys.cases().total, 0);
    }

    #[test]
    fn retry_counts_for_five_minutes_and_its_case_stays() {
        for (delay, total) in [(FIVE_MINUTES, 1), (FIVE_MINUTES + 1, 0)] {
            let mut keys = RecentKeys::default();
            run(&mut keys, request(1), missed(Success), NOW);
            assert!(keys.begin(request(2), NOW));
            keys.end(&request(2), delivered(Success), WallMillis(delay));

            let much_later = WallMillis(10 * FIVE_MINUTES);
            // A new arrival removes the entries that are too old for a retry, but keeps a case.
            run(&mut keys, request(3), delivered(NoSuccess), much_later);
            assert_eq!(keys.cases().total, total);
            assert_eq!(keys.entries.len() as u64, total);
        }
    }

    #[test]
    fn failure_does_not_undo_an_earlier_retry() {
        let mut keys = with_cases(1);
        run(&mut keys, request(7), delivered(NoSuccess), NOW);

        assert_eq!(keys.cases().certain, 1);
    }

    #[test]
    fn key_that_comes_back_is_no_case() {
        let mut keys = with_cases(2);
        // Key 0 comes back after its result was missed, which withdraws its case.
        assert!(!keys.begin(request(0), NOW));
        assert_eq!(keys.cases().total, 1);

        // Key 7 comes back while it is running, so the retry with key 8 adds no case.
        assert!(keys.begin(request(7), NOW));
        assert!(!keys.begin(request(7), NOW));
        run(&mut keys, request(8), delivered(Success), NOW);
        keys.end(&request(7), missed(Success), NOW);
        assert_eq!(keys.cases().total, 1);
        assert!(keys.cases().has_repeated_key);
    }

    #[test]
    fn three_cases_are_a_problem_until_a_key_is_repeated() {
        assert!(!with_cases(2).cases().is_problem());

        let mut keys = with_cases(3);
        assert!(keys.cases().is_problem());

        keys.record_repeated_key();
        assert!(!keys.cases().is_problem());
    }

    #[test]
    fn full_list_forgets_missed_results_but_keeps_its_cases_and_running_requests() {
        let mut keys = with_cases(3);
        for number in 10..10 + MAX_ENTRIES {
            assert!(keys.begin(request(number), NOW));
        }

        assert!(!keys.begin(request(9), NOW));
        assert_eq!(keys.entries.len(), MAX_ENTRIES);
        assert_eq!(keys.cases().total, 3);
        assert!(keys.cases().is_problem());
    }
}
