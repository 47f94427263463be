//! The document that `GET /report` returns, and that `oncegate report` and the console show.

mod notice;
mod screen;

use std::{collections::BTreeMap, time::Duration};

use oncegate_core::idempotency::policy::Mode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    notice::{Kind, Notice, Recovery},
    screen::{
        AnswerClass, AnswerRow, Answers, Card, Count, Line, PartyState, Prediction, RECENT_MINUTES,
        Repeats, Series, Severity, Summary, Trouble, View,
    },
};
use crate::{fault::Fault, plural::pluralize};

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

/// What is known about an instance apart from its routes. A report is built from this.
#[derive(Debug)]
pub(crate) struct Checks {
    pub(crate) store_name: &'static str,
    /// The fraction of the store's size limit that is in use, if it has one.
    pub(crate) store_usage: Option<f64>,
    pub(crate) unknown_records: u32,
    pub(crate) is_draining: bool,
    pub(crate) conditions: Vec<Condition>,
    pub(crate) problems: Vec<Notice>,
    pub(crate) notes: Vec<Notice>,
}

/// A fault that a check has found, whether or not a request has met it.
#[derive(Debug)]
pub(crate) struct Condition {
    pub(crate) fault: Fault,
    /// [`Severity::Note`] once the check passes again.
    pub(crate) severity: Severity,
    pub(crate) detail: Option<String>,
}

impl Condition {
    pub(crate) fn is_current(&self) -> bool {
        self.severity > Severity::Note
    }
}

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
    pub(crate) problems: Vec<Notice>,
    pub(crate) notes: Vec<Notice>,
    pub(crate) routes: Vec<RouteReport>,
    /// The busiest requests that matched no route, or only an off `/{*rest}`, by method and path.
    /// It is empty unless `log.path` is set.
    pub(crate) unmatched: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RouteReport {
    pub(crate) name: String,
    #[schemars(with = "String", extend("enum" = ["enforce", "shadow", "off"]))]
    pub(crate) mode: Mode,
    /// Whether people are shown the route. One that is off, or an idle `_defaults`, needs a
    /// problem or a note for that.
    pub(crate) listed: bool,
    pub(crate) card: Card,
    /// What requests with a key have got in the last 15 minutes, with the largest group first.
    pub(crate) recent: Vec<AnswerGroup>,
    /// Set in enforce mode.
    pub(crate) requests: Option<Requests>,
    /// Set in shadow mode.
    pub(crate) shadow: Option<ShadowCounts>,
    /// Headers with `idempoten` in their name, of the latest requests without a key.
    pub(crate) key_like_headers: Vec<String>,
    /// What happens to a retry after no answer from the API.
    pub(crate) lost_response: Notice<Recovery>,
    pub(crate) problems: Vec<Notice>,
    pub(crate) notes: Vec<Notice>,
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
    /// Repeats whose key was a `request-hash`. Each may also be a second, intended operation.
    pub(crate) repeated_hashes: u64,
}

pub(crate) fn requests(count: u64) -> String {
    pluralize(count, "request")
}
