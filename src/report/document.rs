//! The report's JSON. The server words it, so that `oncegate report` and the console only lay it
//! out. Texts mark code with backticks.

use std::collections::BTreeMap;

use oncegate_core::idempotency::policy::Mode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::proxy::observe::tally::RECENT_MINUTES;

/// The report of one instance, with what it knows of the others. `docs/reference/report.md`
/// explains it.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Report {
    /// When the instance started, in RFC 3339 format.
    #[schemars(extend("format" = "date-time"))]
    pub(crate) since: String,
    /// When the report was made, in RFC 3339 format.
    #[schemars(extend("format" = "date-time"))]
    pub(crate) now: String,
    /// The most urgent finding comes first.
    pub(crate) findings: Vec<FindingReport>,
    pub(crate) summary: Summary,
    /// The live instances that share the store and the namespace. This one comes first.
    pub(crate) instances: Vec<InstanceReport>,
    /// The store's random ID, once it has one.
    pub(crate) store_id: Option<String>,
    /// The number of unknown outcomes in the store, including those of other instances.
    pub(crate) unknown_records: u32,
    pub(crate) routes: Vec<RouteReport>,
    /// The busiest requests that matched no route, or only an off `/{*rest}`, by method and path.
    /// It is empty unless `log.path` is set.
    pub(crate) unmatched: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct InstanceReport {
    /// Random, and new at each start.
    pub(crate) id: String,
    /// The host's name and the listening address, such as `web-1 at 0.0.0.0:8080`.
    pub(crate) name: String,
    pub(crate) build: String,
    pub(crate) is_this: bool,
    pub(crate) draining: bool,
    /// The time since it wrote its status, by the store's clock.
    pub(crate) age_seconds: u64,
    /// The kinds of its own findings that fail `--check`.
    pub(crate) errors: Vec<String>,
    /// How many routes did not fit in its status, so that their counts are missing.
    pub(crate) omitted_routes: u32,
    /// What people are shown beside the name. The wording may change.
    pub(crate) text: String,
}

/// Something that an operator should know. The wording of its texts may change.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct FindingReport {
    pub(crate) kind: String,
    pub(crate) severity: Severity,
    pub(crate) party: Option<Party>,
    /// A finding without a party has at most one route.
    pub(crate) routes: Vec<String>,
    pub(crate) has_ended: bool,
    /// True for an error, and for a past cause of a route that still counts as failing.
    pub(crate) fails_check: bool,
    /// This follows the party's name, if there is a party. For example, `unreachable`.
    pub(crate) title: String,
    pub(crate) details: Vec<String>,
    pub(crate) remedy: Option<String>,
}

/// How much attention something needs. The console shows these in grey, amber and red.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Severity {
    Note,
    Warning,
    Error,
}

/// The parties to a request, in the order in which it reaches them.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    JsonSchema,
    strum::Display,
    strum::EnumString,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Party {
    Clients,
    Oncegate,
    Store,
    Api,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RouteReport {
    pub(crate) name: String,
    #[schemars(with = "String", extend("enum" = ["enforce", "shadow", "off"]))]
    pub(crate) mode: Mode,
    /// The first five instances that may not recognize the retries of this enforcing route, such as
    /// those in shadow mode. It is absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) differs_on: Vec<String>,
    /// Whether people are shown the route. One that is off, or an idle `_defaults`, needs a
    /// finding of its own for that.
    pub(crate) listed: bool,
    pub(crate) card: Card,
    /// What requests with a key have got in the last 15 minutes, with the largest group first.
    pub(crate) recent: Vec<AnswerGroup>,
    /// This instance's counts in enforce mode.
    pub(crate) requests: Option<Requests>,
    /// This instance's counts in shadow mode.
    pub(crate) shadow: Option<ShadowCounts>,
    pub(crate) all_instances: RouteTotals,
    /// The median time of this instance's `forward-auth` lookups in the last 15 minutes, to within
    /// 7%. It is absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) median_lookup_seconds: Option<f64>,
    /// Headers with `idempoten` in their name, of the latest requests without a key.
    pub(crate) key_like_headers: Vec<String>,
    /// What happens to a retry after no answer from the API.
    pub(crate) lost_response: LostResponse,
}

/// The sums over the live instances, each since its start.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RouteTotals {
    /// Set if the route enforces on any instance.
    pub(crate) requests: Option<Requests>,
    /// Set if the route is in shadow mode on any instance.
    pub(crate) shadow: Option<ShadowCounts>,
}

/// The recent requests whose access lines have the same `status`, `outcome`, `problem` and `cause`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct AnswerGroup {
    /// Null if the client left before the response.
    pub(crate) status: Option<u16>,
    pub(crate) outcome: String,
    pub(crate) problem: Option<String>,
    pub(crate) cause: Option<String>,
    /// Whether the client had closed its connection, and so probably did not get the answer.
    pub(crate) client_closed: bool,
    /// Whether these repeated an earlier request, and were not executed again.
    pub(crate) repeat: bool,
    pub(crate) count: u64,
    /// When the latest of them ended, in RFC 3339 format.
    #[schemars(extend("format" = "date-time"))]
    pub(crate) last_at: String,
    /// The count of each minute. The last one is the current minute.
    pub(crate) by_minute: [u64; RECENT_MINUTES],
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Requests {
    pub(crate) executed: u64,
    pub(crate) server_errors: u64,
    pub(crate) replayed: u64,
    pub(crate) released: u64,
    pub(crate) unknown: u64,
    pub(crate) cancelled: u64,
    /// Counts by problem type.
    pub(crate) rejected: BTreeMap<String, u64>,
    pub(crate) without_key: u64,
}

/// What enforce mode would have done with the requests of a shadow route.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ShadowCounts {
    pub(crate) would_execute: u64,
    pub(crate) would_replay: u64,
    pub(crate) would_block: u64,
    /// Counts by problem type.
    pub(crate) would_reject: BTreeMap<String, u64>,
    pub(crate) without_key: u64,
    pub(crate) not_observed: u64,
    /// Counts by original and duplicate result, such as `201 -> 201`.
    pub(crate) duplicates: BTreeMap<String, u64>,
    /// The duplicates that `GET /records?state=duplicate` leaves out, by reason.
    pub(crate) unlisted: BTreeMap<String, u64>,
    /// Repeats whose key was a `request-hash`. Each may also be a second, intended operation.
    pub(crate) repeated_hashes: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LostResponse {
    pub(crate) kind: Recovery,
    pub(crate) message: String,
    pub(crate) remedy: Option<String>,
}

/// What a retry gets while the outcome of the first attempt is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Recovery {
    Unprotected,
    Operator,
    ExecutesAgain,
    Unchecked,
    ConfirmsOnly,
    Automatic,
}

/// What people are shown of the whole instance. The wording may change.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Summary {
    /// The clients, oncegate, the store and the API, in this order.
    pub(crate) parties: Vec<PartyState>,
    #[serde(flatten)]
    pub(crate) answers: Answers,
    /// One for each shadow route that has evaluated a request.
    pub(crate) predictions: Vec<Prediction>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PartyState {
    pub(crate) party: Party,
    /// For example, `Redis`.
    pub(crate) name: String,
    /// For example, `12% full`.
    pub(crate) fact: String,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Answers {
    /// What the counts cover, such as `This instance, in the last 15 minutes`.
    pub(crate) period: String,
    pub(crate) headline: String,
    pub(crate) repeats: Repeats,
    /// The kinds of answers that have occurred, in the order in which a chart stacks them.
    pub(crate) chart: Vec<Series>,
    /// The protected requests that got no success.
    pub(crate) others: Vec<AnswerRow>,
    /// The unprotected requests with a key or a `request-hash` route, unless a finding has them.
    pub(crate) unprotected: Vec<AnswerRow>,
}

/// The repeated requests that were not executed again.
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
    /// The time since the latest of them ended, such as `6 min 30 s`.
    pub(crate) age: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Prediction {
    pub(crate) route: String,
    /// What enforcing would have done, such as `would have refused 0 of 2 since the start`.
    pub(crate) text: String,
}

/// What people are shown of one route, on all instances. It omits counts of zero. The wording may
/// change.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Card {
    /// The requests since the start, apart from those in `predictions`.
    pub(crate) counts: Vec<Count>,
    /// What enforcing would have done with the requests of a shadow route.
    pub(crate) predictions: Vec<Count>,
    /// The retries that shadow mode has forwarded, by the original's result and their own.
    pub(crate) duplicates: Vec<Count>,
    pub(crate) facts: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Count {
    pub(crate) count: u64,
    pub(crate) label: String,
    pub(crate) class: AnswerClass,
    pub(crate) hint: Option<String>,
}
