//! The document that `GET /report` returns, and that `oncegate report` and the console show.

mod present;

use std::{collections::BTreeMap, time::Duration};

use oncegate_core::idempotency::shadow::ShadowStats;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How long a data loss or a bypass of the store remains a problem.
pub(crate) const INCIDENT_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// The message about a configuration in which every route is off, as a warning and as a note.
pub(crate) const ALL_OFF: &str = "no route enforces or shadows, so nothing is protected";

/// The remedy for [`ALL_OFF`].
pub(crate) const ALL_OFF_REMEDY: &str =
    "set `mode` to `enforce` or `shadow` in `[defaults]` or a `[[route]]`";

/// The remedy for unknown outcomes.
pub(crate) const UNKNOWN_REMEDY: &str =
    "use the console or `oncegate keys` (docs/guides/unknown-outcomes.md)";

/// The minutes that a route's recent answers cover, including the current one.
pub(crate) const RECENT_MINUTES: usize = 15;

/// The report on one instance. `docs/reference/report.md` describes each member.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Report {
    /// When the instance started, in RFC 3339 format.
    #[schemars(extend("format" = "date-time"))]
    pub(crate) since: String,
    /// When the report was made, in RFC 3339 format.
    #[schemars(extend("format" = "date-time"))]
    pub(crate) now: String,
    pub(crate) summary: Summary,
    /// The store's random ID, once it has one.
    pub(crate) store_id: Option<String>,
    /// The number of unknown outcomes in the store, including those of other instances.
    pub(crate) unknown_records: u32,
    pub(crate) problems: Vec<Finding>,
    pub(crate) notes: Vec<Finding>,
    pub(crate) routes: Vec<RouteReport>,
    /// The busiest requests that matched no route, or only an off `/{*rest}`, by method and path.
    /// It is empty unless `log.path` is set.
    pub(crate) unmatched: BTreeMap<String, u64>,
}

/// The recent answers of all routes, grouped and worded for people. The wording may change.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Summary {
    pub(crate) headline: String,
    /// What is wrong now, with the most urgent first. It has each fact once.
    pub(crate) present: Vec<Concern>,
    pub(crate) repeats: Repeats,
    /// The kinds of answers that have occurred, in the order in which a chart stacks them.
    pub(crate) chart: Vec<Series>,
    /// The protected requests that got neither a 2xx nor a form redirect.
    pub(crate) others: Vec<SummaryRow>,
    /// The requests that were not protected, although they had a key or a `request-hash` route.
    pub(crate) unprotected: Vec<SummaryRow>,
    /// One for each shadow route that has had a request to evaluate.
    pub(crate) predictions: Vec<Prediction>,
}

/// A finding that is shown directly after the headline.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Concern {
    #[serde(flatten)]
    pub(crate) finding: Finding,
    /// Null if it concerns the whole instance.
    pub(crate) route: Option<String>,
    /// Whether it stands for a problem, which fails `oncegate report --check`.
    pub(crate) is_problem: bool,
}

/// The repeated requests that were kept from the API.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Repeats {
    pub(crate) count: u64,
    /// What they got instead, such as `3 got a replay`.
    pub(crate) text: String,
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
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Series {
    pub(crate) class: AnswerClass,
    /// The count of each minute. The last one is the current minute.
    pub(crate) by_minute: [u64; RECENT_MINUTES],
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct SummaryRow {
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

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RouteReport {
    pub(crate) name: String,
    #[schemars(extend("enum" = ["enforce", "shadow", "off"]))]
    pub(crate) mode: String,
    /// Whether people are shown the route. One that is off, or an idle `_defaults`, needs a
    /// problem or a note for that.
    pub(crate) listed: bool,
    /// What requests with a key have got in the last 15 minutes, with the largest group first.
    pub(crate) recent: Vec<AnswerGroup>,
    /// Set in enforce mode.
    pub(crate) requests: Option<Requests>,
    /// Set in shadow mode.
    #[schemars(with = "serde_json::Value")]
    #[schemars(extend("oneOf" = [{"$ref": "#/components/schemas/ShadowCounts"}, {"type": "null"}]))]
    pub(crate) shadow: Option<ShadowStats>,
    /// Headers with `idempoten` in their name, of the latest requests without a key.
    pub(crate) key_like_headers: Vec<String>,
    /// What happens to a retry after no answer from the API.
    pub(crate) lost_response: Finding,
    pub(crate) problems: Vec<Finding>,
    pub(crate) notes: Vec<Finding>,
}

/// The recent requests whose access lines have the same `status`, `outcome`, `problem` and `cause`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct AnswerGroup {
    /// Null if the client left before the response.
    pub(crate) status: Option<u16>,
    pub(crate) outcome: Option<String>,
    pub(crate) problem: Option<String>,
    pub(crate) cause: Option<String>,
    /// Whether the client had closed its connection, and so probably did not get the answer.
    pub(crate) client_closed: bool,
    /// Whether these repeated an earlier request, and were kept from the API.
    pub(crate) repeat: bool,
    pub(crate) count: u64,
    /// When the latest of them ended, in RFC 3339 format.
    #[schemars(extend("format" = "date-time"))]
    pub(crate) last_at: String,
    /// The count of each minute. The last one is the current minute.
    pub(crate) by_minute: [u64; RECENT_MINUTES],
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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

/// One statement of the report. `kind` is for scripts, and the rest is for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Finding {
    pub(crate) kind: String,
    pub(crate) message: String,
    pub(crate) remedy: Option<String>,
}

impl Finding {
    pub(crate) fn new(kind: &str, message: impl Into<String>) -> Self {
        Self {
            kind: kind.to_owned(),
            message: message.into(),
            remedy: None,
        }
    }

    /// Adds what the user can do about the finding.
    #[must_use]
    pub(crate) fn remedy(self, remedy: &str) -> Self {
        Self {
            remedy: Some(remedy.to_owned()),
            ..self
        }
    }
}

/// Formats a count as `1 request` or `2 requests`.
pub(crate) fn requests(count: u64) -> String {
    let noun = if count == 1 { "request" } else { "requests" };
    format!("{count} {noun}")
}
