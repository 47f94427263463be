//! The [`Subject`] of a probe: the values that identify the operation to look for. They replace the
//! placeholders in the probe's settings, such as `{key}` in `probe.path`.

use std::{collections::HashMap, sync::Arc};

use http::request::Parts;
use oncegate_core::{
    idempotency::{
        FieldSource, IdempotencyKey, Message, ProbePlan, RecordId, WallMillis,
        policy::probe_plan::Placeholder, probe::verdict, record::FirstAttempt,
    },
    routes::Route,
};

use crate::{proxy::protect::operation::Operation, runtime::blocking, telemetry::timestamp};

/// Reads the [`Subject`] of `operation`. The future yields `None` if the runtime is shutting down.
pub(super) fn read_subject(
    operation: &Operation<'_>,
    attempt: FirstAttempt,
) -> impl Future<Output = Option<Subject>> + use<> {
    let (inbound, route) = (
        Arc::clone(&operation.context.inbound),
        Arc::clone(operation.route),
    );
    let (key, body, record_id) = (
        operation.key.clone(),
        operation.body.clone(),
        operation.claim_request.id,
    );
    let length = body.len();
    let read = move || Subject::new(&route, &inbound.parts, &body, &key, record_id, attempt);
    async move { blocking::run_for_body(length, read).await.ok() }
}

/// The operation that a probe looks for.
pub(crate) struct Subject {
    /// The value of each placeholder in the probe's settings, unless it is missing or unreadable.
    pub(crate) values: HashMap<Placeholder, String>,
    pub(super) started_at: WallMillis,
    /// The key as the client sent it, if that is a quoted string and the verdict depends on
    /// `{key}`.
    pub(super) quoted_key: Option<String>,
}

impl Subject {
    /// Reads the values that the probe of `route` needs from a request and its record.
    pub(crate) fn new(
        route: &Route,
        Parts { headers, uri, .. }: &Parts,
        body: &[u8],
        key: &IdempotencyKey,
        record_id: RecordId,
        FirstAttempt { started_at, stamp }: FirstAttempt,
    ) -> Self {
        let value = |placeholder: &Placeholder| match placeholder {
            // A `request-hash` key is shared by identical requests, so a probe could mistake an
            // earlier one for this.
            Placeholder::Key | Placeholder::RecordId if key.is_request_hash() => None,
            // The upstream has never seen the text of a key that is combined from several fields.
            Placeholder::Key => (key.parts().count() == 1).then(|| key.as_str().to_owned()),
            Placeholder::RecordId => Some(record_id.to_string()),
            Placeholder::Stamp => stamp
                .zip(route.policy.stamp.as_ref())
                .filter(|(stamp, field)| stamp.is_in(field))
                .map(|(stamp, _)| stamp.to_string()),
            Placeholder::Since => Some(timestamp::rfc3339_seconds(verdict::since(started_at))),
            Placeholder::Parameter(name) => route.matcher.path.parameter(name, uri.path()),
            Placeholder::Field(field) => field.scalar(&Message {
                headers,
                query: uri.query().unwrap_or_default(),
                body,
            }),
            Placeholder::Result(_) => None,
        };
        let (plan, rules) = (route.policy.probe(), &route.policy.key);
        let in_verdict = || plan.into_iter().flat_map(ProbePlan::placeholders);
        let in_fetch = plan
            .and_then(ProbePlan::fetch)
            .into_iter()
            .flat_map(|fetch| fetch.0.placeholders());
        let placeholders = in_verdict().chain(in_fetch);
        let values = placeholders
            .filter_map(|placeholder| Some((placeholder.clone(), value(placeholder)?)))
            .collect();
        let quoted_key = rules.fields().find_map(|field| {
            let FieldSource::Header(name) = field else {
                return None;
            };
            let text = headers.get(name)?.to_str().ok()?.trim();
            let is_same =
                IdempotencyKey::parse(text.as_bytes(), rules).ok()?.as_str() == key.as_str();
            let is_used = in_verdict().any(|placeholder| *placeholder == Placeholder::Key);
            (is_same && is_used && text.starts_with('"')).then(|| text.to_owned())
        });
        Self {
            values,
            started_at,
            quoted_key,
        }
    }
}
