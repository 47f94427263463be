//! The parts of the report that people are shown. The server chooses and words them, so that
//! `oncegate report` and the console only lay them out. Texts mark code with backticks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::fault::Party;

/// The minutes that a route's recent answers cover, including the current one.
pub(crate) const RECENT_MINUTES: usize = 15;

/// What people are shown of the whole instance. The wording may change.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Summary {
    /// The clients, oncegate, the store and the API, in this order.
    pub(crate) parties: Vec<PartyState>,
    /// The troubles of all parties, with the most urgent first.
    pub(crate) troubles: Vec<Trouble>,
    /// Unknown outcomes, and the problems that no trouble stands for.
    pub(crate) present: Vec<Line>,
    #[serde(flatten)]
    pub(crate) answers: Answers,
    /// One for each shadow route that has evaluated a request.
    pub(crate) predictions: Vec<Prediction>,
    pub(crate) notes: Vec<Line>,
}

/// How much attention something needs. The console shows these in grey, amber and red.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Severity {
    Note,
    Warning,
    Problem,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PartyState {
    pub(crate) party: Party,
    /// For example, `Redis`.
    pub(crate) name: String,
    /// For example, `12% full`.
    pub(crate) fact: String,
    /// The most urgent of its troubles.
    pub(crate) trouble: Option<Trouble>,
}

/// One fault of one party, on all routes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Trouble {
    pub(crate) party: Party,
    pub(crate) party_name: String,
    pub(crate) kind: String,
    pub(crate) severity: Severity,
    pub(crate) has_ended: bool,
    /// For example, `unreachable`, or `was unreachable` once it has ended.
    pub(crate) title: String,
    /// The recent requests that it has affected.
    pub(crate) count: u64,
    /// What is known about it, such as the count, the routes and the time.
    pub(crate) details: Vec<String>,
    pub(crate) remedy: String,
}

/// A statement that belongs to no party.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Line {
    pub(crate) severity: Severity,
    /// The route that it is about, unless it is on that route's card.
    pub(crate) route: Option<String>,
    pub(crate) message: String,
    pub(crate) remedy: Option<String>,
    /// The console's list of records that takes the place of `remedy`.
    pub(crate) view: Option<View>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum View {
    Unknown,
    Errors,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Answers {
    /// What the counts cover, such as `This instance, in the last 15 minutes`.
    pub(crate) period: String,
    pub(crate) headline: String,
    pub(crate) repeats: Repeats,
    /// The kinds of answers that have occurred, in the order in which a chart stacks them.
    pub(crate) chart: Vec<Series>,
    /// The protected requests that got neither a 2xx nor a form redirect.
    pub(crate) others: Vec<AnswerRow>,
    /// The requests that were not protected, although they had a key or a `request-hash` route.
    pub(crate) unprotected: Vec<AnswerRow>,
}

/// The repeated requests that were kept from the API, except for replays of a 5xx.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Repeats {
    pub(crate) count: u64,
    /// What they got instead, such as `3 got a replay`.
    pub(crate) parts: Vec<String>,
}

/// The kind of an answer, which decides its color in the console.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum AnswerClass {
    Executed,
    Repeat,
    Unprotected,
    Other,
    Unknown,
    ServerError,
    ExecutedTwice,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Series {
    pub(crate) class: AnswerClass,
    /// The count of each minute. The last one is the current minute.
    pub(crate) by_minute: [u64; RECENT_MINUTES],
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct AnswerRow {
    pub(crate) count: u64,
    pub(crate) route: String,
    pub(crate) class: AnswerClass,
    pub(crate) text: String,
    /// The time since the latest of them ended, such as `6 min`.
    pub(crate) age: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Prediction {
    pub(crate) route: String,
    /// What enforcing would have done, such as `would have refused 0 of 2 since the start`.
    pub(crate) text: String,
}

/// What people are shown of one route. It omits counts of zero. The wording may change.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Card {
    /// The requests since the start, apart from those in `predictions`.
    pub(crate) counts: Vec<Count>,
    /// What enforcing would have done with the requests of a shadow route.
    pub(crate) predictions: Vec<Count>,
    /// The retries that shadow mode has forwarded, by the original's result and their own.
    pub(crate) duplicates: Vec<Count>,
    pub(crate) facts: Vec<String>,
    pub(crate) notes: Vec<Line>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Count {
    pub(crate) count: u64,
    pub(crate) label: String,
    pub(crate) class: AnswerClass,
    pub(crate) hint: Option<String>,
}

impl Count {
    /// Returns `None` for a count of zero.
    pub(crate) fn new(
        count: u64,
        label: &str,
        class: AnswerClass,
        hint: Option<&str>,
    ) -> Option<Self> {
        (count > 0).then(|| Self {
            count,
            label: label.to_owned(),
            class,
            hint: hint.map(str::to_owned),
        })
    }
}
