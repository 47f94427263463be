//! Chooses how the upstream handles each request. The choice depends only on the seed and the
//! request, so thread scheduling does not affect it.

use std::time::Duration;

use super::{
    history::{Operation, OutcomeClass},
    random::Random,
};

/// A way for the upstream to handle a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Behavior {
    /// Executes and responds with 201.
    Succeed,
    /// Executes and responds after up to 300 ms.
    Slow,
    /// Executes and responds after `response_timeout`.
    Late,
    /// Executes, then sends nothing until after `max_execution`.
    Hang,
    /// Executes and responds with 500, 400 or 302, which the proxy stores.
    Fail,
    /// Executes and sends a response too large to store.
    Large,
    /// Executes, responds, and closes the connection after an idle period.
    CloseIdle,
    /// Executes and closes the connection partway through the response body.
    TruncateBody,
    /// May execute, then closes the connection without responding.
    Close,
    /// May execute, then resets the connection.
    Reset,
    /// May execute, then closes the connection partway through the response head.
    TruncateHead,
    /// May execute, then sends bytes that are not HTTP.
    Garbage,
    /// May execute, then responds with 502, 503 or 504.
    GatewayError,
    /// Responds with 429, 409 or 401 without executing.
    Reject,
    /// Responds with 503 `not-executed` without reading the body, and closes the connection.
    Busy,
}

/// The behaviour chosen for one request, with its random parameters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reaction {
    pub(crate) behavior: Behavior,
    /// The delays before and after the execution.
    pub(crate) delays: [Duration; 2],
    pub(crate) executes: bool,
    pub(crate) status: u16,
    pub(crate) class: OutcomeClass,
    /// The idle timeout for `CloseIdle`.
    pub(crate) idle: Duration,
}

/// The frequency of each behaviour per 1,000 requests. The remainder is `Succeed`.
#[derive(Clone, Debug)]
pub(crate) struct BehaviorMix {
    pub(crate) weights: Vec<(Behavior, u64)>,
    /// The upper bound of ordinary processing delays.
    pub(crate) max_delay: Duration,
    /// The upper bound of the idle timeout for `CloseIdle`.
    pub(crate) max_idle: Duration,
}

impl BehaviorMix {
    /// Every request succeeds immediately.
    pub(crate) fn healthy() -> Self {
        Self {
            weights: Vec::new(),
            max_delay: Duration::ZERO,
            max_idle: Duration::ZERO,
        }
    }

    /// Most requests succeed quickly, and every other behaviour occurs occasionally.
    pub(crate) fn unreliable() -> Self {
        use Behavior::*;
        let weights = vec![
            (Slow, 20),
            (Late, 5),
            (Hang, 5),
            (Fail, 10),
            (Large, 5),
            (CloseIdle, 30),
            (TruncateBody, 5),
            (Close, 5),
            (Reset, 5),
            (TruncateHead, 5),
            (Garbage, 5),
            (GatewayError, 6),
            (Reject, 15),
            (Busy, 10),
        ];
        Self {
            weights,
            max_delay: Duration::from_millis(8),
            max_idle: Duration::from_millis(60),
        }
    }

    /// Every request succeeds, but idle connections are closed at random.
    pub(crate) fn closing_idle() -> Self {
        Self {
            weights: vec![(Behavior::CloseIdle, 300)],
            max_delay: Duration::from_millis(4),
            max_idle: Duration::from_millis(500),
        }
    }

    /// Returns the reaction to the `nth` request for an operation.
    pub(crate) fn reaction(
        &self,
        seed: u64,
        operation: Operation,
        variant: u8,
        nth: u64,
    ) -> Reaction {
        let mut random = Random::new(
            seed,
            &[
                u64::from(operation.caller),
                operation.key,
                u64::from(variant),
                nth,
            ],
        );
        let mut point = random.next() % 1000;
        let mut behavior = Behavior::Succeed;
        for &(candidate, weight) in &self.weights {
            if point < weight {
                behavior = candidate;
                break;
            }
            point -= weight;
        }
        let long_delay = Duration::from_millis(30)..Duration::from_millis(300);
        let short_delay = Duration::ZERO..self.max_delay;
        let before = random.duration(&short_delay);
        let after = match behavior {
            Behavior::Slow => random.duration(&long_delay),
            Behavior::Late => RESPONSE_TIMEOUT + random.duration(&long_delay),
            Behavior::Hang => MAX_EXECUTION + RESPONSE_TIMEOUT,
            Behavior::Succeed
            | Behavior::Fail
            | Behavior::Large
            | Behavior::CloseIdle
            | Behavior::TruncateBody
            | Behavior::Close
            | Behavior::Reset
            | Behavior::TruncateHead
            | Behavior::Garbage
            | Behavior::GatewayError
            | Behavior::Reject
            | Behavior::Busy => random.duration(&short_delay),
        };
        let coin = random.per_mille(500);
        let (executes, status, class) = match behavior {
            Behavior::Succeed
            | Behavior::Slow
            | Behavior::Late
            | Behavior::Hang
            | Behavior::Large
            | Behavior::CloseIdle => (true, 201, OutcomeClass::Store),
            Behavior::TruncateBody => (true, 200, OutcomeClass::Store),
            Behavior::Fail => (true, [500, 400, 302][random.below(3)], OutcomeClass::Store),
            Behavior::Close | Behavior::Reset | Behavior::TruncateHead | Behavior::Garbage => {
                (coin, 0, OutcomeClass::Unknown)
            }
            Behavior::GatewayError => (
                coin,
                [502, 503, 504][random.below(3)],
                OutcomeClass::Unknown,
            ),
            Behavior::Reject => (
                false,
                [429, 409, 401][random.below(3)],
                OutcomeClass::Release,
            ),
            Behavior::Busy => (false, 503, OutcomeClass::Release),
        };
        let idle = random.duration(&(Duration::ZERO..self.max_idle));
        Reaction {
            behavior,
            delays: [before, after],
            executes,
            status,
            class,
            idle,
        }
    }
}

/// The proxies' `upstream.response_timeout`.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);
/// The proxies' `upstream.max_execution`.
pub(crate) const MAX_EXECUTION: Duration = Duration::from_millis(1500);
/// The proxies' `max_response_body`.
pub(crate) const MAX_RESPONSE_BODY: usize = 4096;
