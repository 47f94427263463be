//! The request and response types that the admin API shares with the CLI.
//!
//! `docs/reference/admin-api.md` describes each member. Timestamps are RFC 3339 in UTC. The
//! comments on a type that derives `JsonSchema` appear in `GET /openapi.json`.

use std::{collections::BTreeMap, time::Duration};

use oncegate_core::idempotency::{protocol::operator, record::UnknownReasonKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use strum::VariantNames;

use super::age::Age;
pub(crate) use crate::store::backend::listing::MAX_PAGE_SIZE;
use crate::store::checks::unresolved::{UnknownCount, UnknownTotals};

/// The longest `reason`, which is text for the audit log.
pub(super) const MAX_REASON_CHARS: usize = 500;

/// The query string of `POST /reload`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReloadQuery {
    #[serde(default)]
    pub(crate) accept_config_change: bool,
}

/// The response to `POST /reload`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Reloaded {
    pub(crate) file: Option<String>,
    pub(crate) file_changed: bool,
    pub(crate) changes: Vec<String>,
    pub(crate) needs_restart: Vec<String>,
    /// The names of the instances that still run other routes, unless they are draining.
    pub(crate) other_instances: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// The response to `GET /unknown-count`. It has the totals of the gauges `oncegate_unknown_*`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct UnknownSummary {
    records: u32,
    expiring_records: u32,
    unreadable_records: u32,
    oldest_age_seconds: u64,
    earliest_expiry_seconds: u64,
    index_complete: bool,
}

impl From<UnknownCount> for UnknownSummary {
    fn from(count: UnknownCount) -> Self {
        Self {
            records: count.totals.count,
            expiring_records: count.totals.expiring,
            unreadable_records: count.unreadable,
            oldest_age_seconds: count.totals.oldest_age.as_secs(),
            earliest_expiry_seconds: count.totals.earliest_expiry.as_secs(),
            index_complete: count.is_complete,
        }
    }
}

impl From<UnknownSummary> for UnknownCount {
    fn from(summary: UnknownSummary) -> Self {
        Self {
            totals: UnknownTotals {
                count: summary.records,
                expiring: summary.expiring_records,
                oldest_age: Duration::from_secs(summary.oldest_age_seconds),
                earliest_expiry: Duration::from_secs(summary.earliest_expiry_seconds),
            },
            unreadable: summary.unreadable_records,
            is_complete: summary.index_complete,
        }
    }
}

/// The response to `POST /drain`.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Draining {
    pub(crate) draining: bool,
    /// Present if the audit log may lack this action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// The response to `POST /records/reindex`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Reindexed {
    /// False if this store's index needs no rebuilding.
    pub(crate) rebuilding: bool,
    /// Present if the audit log may lack this action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// The query string of `GET /records`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListQuery {
    pub(crate) state: Option<RecordState>,
    pub(crate) route: Option<String>,
    pub(crate) search: Option<String>,
    /// Whether `search` omits its [partial matches](RecordPage::partial_matches).
    pub(crate) exact: Option<bool>,
    /// Comma-separated patterns for [`RecordInfo::upstream_status`], such as `404,5xx`.
    pub(crate) status: Option<String>,
    pub(crate) older_than: Option<Age>,
    pub(crate) newer_than: Option<Age>,
    /// Whether completed records get [`RecordInfo::upstream_status`], which costs a read of each.
    pub(crate) upstream_status: Option<bool>,
    pub(crate) cursor: Option<String>,
    pub(crate) limit: Option<usize>,
}

/// The response to `GET /records`. `cursor` is null on the last page.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RecordPage {
    pub(crate) records: Vec<RecordInfo>,
    /// How many of the last `records` have the text of `search` only as a part of a reference or ID.
    pub(crate) partial_matches: usize,
    /// How many records were read for this page, including those that did not match.
    pub(crate) scanned: usize,
    /// How many of them may match the other filters, but have references that cannot be read.
    /// `search` cannot find these records by a reference.
    pub(crate) unreadable_references: usize,
    pub(crate) cursor: Option<String>,
}

/// The state of a record. A claim whose lease has expired is unknown. A duplicate describes a
/// repeat that shadow mode has forwarded, and is listed only if the query asks for that state.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    clap::ValueEnum,
    strum::AsRefStr,
    JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum RecordState {
    Unknown,
    Claimed,
    Completed,
    #[default]
    Unreadable,
    // `keys duplicates` lists these, with other columns.
    #[value(skip)]
    Duplicate,
}

/// A record's metadata. An unreadable record has only `id`, `state` and `problem`, which says why
/// it cannot be decoded.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Record")]
pub(crate) struct RecordInfo {
    #[schemars(extend("$ref" = "#/components/schemas/RecordId"))]
    pub(crate) id: String,
    pub(crate) state: RecordState,
    pub(crate) route: Option<String>,
    /// When the key was claimed, or when the repeat of a duplicate arrived.
    #[schemars(extend("format" = "date-time"))]
    pub(crate) since: Option<String>,
    /// Identifies one claim of the key. This opaque value changes when the key is claimed again or
    /// the record is resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) attempt: Option<String>,
    /// An opaque value that is equal for records with the same credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) caller: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trace_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "uuid"))]
    pub(crate) stamp: Option<String>,
    /// The value of each reference, by where it was read from, such as `json:/order_id`. The values
    /// are strings, in the order of the route's `reference`. Clients choose them, so escape them
    /// for display.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub(crate) references: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("enum" = UnknownReasonKind::VARIANTS))]
    pub(crate) unknown_reason: Option<String>,
    /// The API's status, if it completed the record, left its outcome unknown, or answered the
    /// repeat of a duplicate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) upstream_status: Option<u16>,
    /// In a duplicate, when the request arrived that it repeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub(crate) original_since: Option<String>,
    /// In a duplicate, what had become of that request: a status such as `201`, `running` or
    /// `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) original_outcome: Option<String>,
    /// In a duplicate, what the two outcomes suggest, in the words of the report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) assessment: Option<String>,
    /// In a duplicate, whether the assessment is that the operation has probably executed twice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) probably_executed_twice: Option<bool>,
    /// The status of the stored response. Only the dry run of a purge sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub(crate) changed_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub(crate) lease_expires_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub(crate) expires_at: Option<String>,
    /// Why the record, or only its references, cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
}

impl RecordInfo {
    /// Returns the API's status if the record is a [stored error](operator::Seen::StoredError).
    pub(crate) fn stored_error(&self) -> Option<u16> {
        self.upstream_status
            .filter(|status| self.state == RecordState::Completed && operator::is_error(*status))
    }

    pub(crate) fn reference_values(&self) -> impl Iterator<Item = &str> {
        self.references.values().filter_map(Value::as_str)
    }
}

/// The response to `GET /records/{id}`, unless the record is unreadable.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct RecordDetails {
    #[serde(flatten)]
    pub(crate) info: RecordInfo,
    pub(crate) lease_seconds: f64,
    pub(crate) retention_seconds: f64,
    pub(crate) response: Option<ResponseInfo>,
    /// Whether a cancellation completed the record, so that the operation never ran.
    pub(crate) cancelled: bool,
    pub(crate) resolved_by_operator: bool,
    pub(crate) resolved_by_probe: bool,
    /// Whether the record's route has the `webhook` preset, so that the verdict "executed" needs a
    /// status.
    pub(crate) webhook: bool,
    /// Whether the only key of the record's route is `request-hash`, so that a verdict cannot have
    /// a status. This is false for a webhook.
    pub(crate) keyless: bool,
    /// Whether that route has `request-hash` beside other keys, so that only a retry with a key gets
    /// a verdict's response. This is false for a webhook.
    pub(crate) partly_keyless: bool,
}

/// Describes a record's response, without its headers and body.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct ResponseInfo {
    /// Whether the body was stored.
    pub(crate) stored: bool,
    pub(crate) status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bytes: Option<usize>,
    /// Why the body was not stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
}

/// The response to `GET /records/{id}/response`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ShownResponse {
    pub(crate) status: u16,
    pub(crate) content_type: Option<String>,
    #[serde(flatten)]
    pub(crate) body: ShownBody,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) truncated: bool,
    /// Why the body is shown as it is stored, with its content coding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    /// Present if the audit log may lack this action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ShownBody {
    /// `None` if the body was not stored.
    #[serde(rename = "body")]
    Text(Option<String>),
    #[serde(rename = "body_base64")]
    Base64(String),
}

/// The states in which a record can be resolved. `completed` requires `attempt`, and an
/// `upstream_status` of 400 or above.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SeenState {
    #[default]
    Unknown,
    Completed,
}

/// The body of `POST /records/{id}/resolve`. `status`, `body` and `content_type` describe the
/// response to replay.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResolveRequest {
    /// True completes the record, and false deletes it.
    pub(crate) executed: bool,
    /// If set, the record is resolved only if it still has this `attempt`.
    pub(crate) attempt: Option<String>,
    /// The record is resolved only if it is still in this state.
    #[serde(default)]
    pub(crate) state: SeenState,
    /// Whether to give an operator's earlier verdict another response. It requires `status` and
    /// the record's current `attempt`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replace: bool,
    /// Without it, retries get `response-not-stored`. It is required to replace a stored 4xx, and
    /// refused if the record is `keyless`.
    #[schemars(range(min = 200, max = 599))]
    pub(crate) status: Option<u16>,
    pub(crate) body: Option<String>,
    pub(crate) content_type: Option<String>,
    #[schemars(required, length(min = 1, max = MAX_REASON_CHARS))]
    pub(crate) reason: Option<String>,
}

/// The body of `POST /records/{id}/release`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReleaseRequest {
    /// Whether to also release a live claim or an unreadable record.
    pub(crate) force: Option<bool>,
    #[schemars(required, length(min = 1, max = MAX_REASON_CHARS))]
    pub(crate) reason: Option<String>,
}

/// The response to a resolve or release request. `after` is `free` if the record was deleted.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Transition")]
pub(crate) struct StateChange {
    #[schemars(extend("$ref" = "#/components/schemas/RecordId"))]
    pub(crate) id: String,
    #[schemars(with = "RecordState")]
    pub(crate) before: String,
    #[schemars(extend("enum" = ["completed", "free"]))]
    pub(crate) after: String,
    /// Present if a verdict was replaced, or if the audit log may lack this action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// The response to `POST /records/{id}/compare`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Comparison {
    /// Whether the record agrees with the verdict, and with any response in it.
    pub(crate) already_applied: bool,
    /// Present if the audit log may lack this action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// The body of `POST /records/purge`. A record must match every filter that is set.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PurgeRequest {
    pub(crate) route: Option<String>,
    /// Codes such as `404` or classes such as `4xx`. Cancellations are deleted only if `410` is the
    /// only entry.
    #[serde(default)]
    pub(crate) status: Vec<String>,
    /// Only records that were completed by then.
    pub(crate) older_than: Option<Age>,
    /// Only records whose request arrived after then.
    pub(crate) newer_than: Option<Age>,
    #[serde(default)]
    pub(crate) dry_run: bool,
    #[schemars(length(min = 1, max = MAX_REASON_CHARS))]
    pub(crate) reason: Option<String>,
    pub(crate) cursor: Option<String>,
}

impl PurgeRequest {
    /// Returns whether cancellations are deleted too. That lets a delayed request execute after its
    /// client was told that it never will, so no broader filter selects them.
    pub(crate) fn includes_cancellations(&self) -> bool {
        self.status == ["410"]
    }
}

/// The response to `POST /records/purge`. `cursor` is null once the whole store has been scanned.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PurgePage {
    pub(crate) scanned: usize,
    /// The number of records by route that were deleted, or that a dry run would delete.
    pub(crate) purged: BTreeMap<String, usize>,
    /// For a dry run, those records.
    pub(crate) records: Vec<RecordInfo>,
    pub(crate) cursor: Option<String>,
    /// Present if the audit log may lack this action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}
