//! The [`Subject`] of a probe: the values that identify the operation to look for. They replace the
//! placeholders in the probe's settings, such as `{key}` in `probe.path`.
//!
//! The probe looks for the *first attempt*, the request that created the record. The record has
//! that attempt's time and stamp. The other values are read from the retry that causes the probe.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use http::{HeaderMap, request::Parts};
use oncegate_core::{
    idempotency::{
        FieldSource, Fields, IdempotencyKey, Message, RecordId, Stamp, WallMillis,
        policy::{Policy, probe_plan::Placeholder},
        probe::verdict,
        record::FirstAttempt,
    },
    routes::Route,
};

use crate::{
    proxy::protect::{operation::Operation, parsed_body::ProbeValues},
    runtime::blocking,
    telemetry::timestamp,
};

pub(crate) struct Subject {
    /// The value of each placeholder in the probe's settings. A placeholder has no entry if its
    /// value is missing, is unreadable or cannot identify the operation.
    pub(crate) values: HashMap<Placeholder, String>,
    /// The placeholders whose value is a JSON number or boolean in the request.
    pub(super) literals: HashSet<Placeholder>,
    pub(super) started_at: WallMillis,
    pub(super) quoted_key: Option<String>,
}

impl Subject {
    pub(crate) fn new(
        route: &Route,
        head: &Parts,
        body: &[u8],
        key: &IdempotencyKey,
        record_id: RecordId,
        attempt: FirstAttempt,
    ) -> Self {
        let request = Message {
            headers: &head.headers,
            query: head.uri.query().unwrap_or_default(),
            body,
        };

        let fields = ProbeValues::new(route, &Fields::read(&request, route.probe_fields()));
        Self::with_values(route, head, &fields, key, record_id, attempt)
    }

    fn with_values(
        route: &Route,
        head: &Parts,
        fields: &ProbeValues,
        key: &IdempotencyKey,
        record_id: RecordId,
        attempt: FirstAttempt,
    ) -> Self {
        let mut values = HashMap::new();
        let mut literals = HashSet::new();
        for placeholder in route
            .policy
            .probe()
            .into_iter()
            .flat_map(|plan| plan.all_placeholders())
        {
            let value = match placeholder {
                // A `request-hash` key is a hash of the request, so identical requests have the
                // same key and record ID. A probe could mistake an earlier one for this one.
                Placeholder::Key | Placeholder::RecordId if key.is_request_hash() => None,
                // The upstream has never seen the text of a key that combines several fields.
                Placeholder::Key if key.parts().count() != 1 => None,
                Placeholder::Key => Some(key.as_str().to_owned()),
                Placeholder::RecordId => Some(record_id.to_string()),
                Placeholder::Stamp => stamp_value(&route.policy, attempt.stamp),
                Placeholder::Since => {
                    // This is a few seconds before the first attempt, to allow for clock skew.
                    let since = verdict::since(attempt.started_at);
                    Some(timestamp::rfc3339_seconds(since))
                }
                Placeholder::Parameter(name) => {
                    let template = route.matcher.path.expanded();
                    template.parameter(name, head.uri.path())
                }
                Placeholder::Field(field) => {
                    let value = fields.get(field);
                    if value.is_some_and(|value| value.is_literal) {
                        literals.insert(placeholder.clone());
                    }
                    value.map(|value| value.text.clone())
                }
                // `{result:/POINTER}` is read later, from the list element that the probe finds.
                Placeholder::Result(_) => None,
            };

            if let Some(value) = value {
                values.insert(placeholder.clone(), value);
            }
        }

        let mut key_values = route
            .policy
            .key
            .fields()
            .filter_map(|field| fields.get(field));
        if key_values
            .find(|value| value.text == key.as_str())
            .is_some_and(|value| value.is_literal)
        {
            literals.insert(Placeholder::Key);
        }

        Self {
            values,
            literals,
            started_at: attempt.started_at,
            quoted_key: quoted_key(&route.policy, &head.headers, key),
        }
    }
}

/// Returns the [`Subject`] of `operation`. The future does not borrow `operation`, and yields
/// `None` if the runtime is shutting down.
pub(super) fn read_subject(
    operation: &Operation<'_>,
    attempt: FirstAttempt,
) -> impl Future<Output = Option<Subject>> + use<> {
    let inbound = Arc::clone(&operation.context.inbound);
    let route = Arc::clone(operation.route);
    let key = operation.request.key.clone();
    let body = operation.body.clone();
    let record_id = operation.claim_request.id;
    let values = operation.probe_values.clone();

    async move {
        if let Some(values) = values {
            let head = &inbound.parts;
            return Some(Subject::with_values(
                &route, head, &values, &key, record_id, attempt,
            ));
        }

        let length = body.len();
        let read = move || Subject::new(&route, &inbound.parts, &body, &key, record_id, attempt);
        blocking::run_parser(length, read).await.ok()
    }
}

fn stamp_value(policy: &Policy, stamp: Option<Stamp>) -> Option<String> {
    let stamp = stamp?;
    let field = policy.stamp.as_ref()?;

    // The route may have been changed to put stamps in another field. A probe would then look in
    // the wrong place, and could report an executed operation as not executed.
    if !stamp.is_in(field) {
        return None;
    }
    Some(stamp.to_string())
}

/// Returns `key` with the quotes that it has in a request header. Returns `None` if it has none
/// there, or if the verdict does not depend on `{key}`.
fn quoted_key(policy: &Policy, headers: &HeaderMap, key: &IdempotencyKey) -> Option<String> {
    let mut verdict_placeholders = policy.probe()?.placeholders();
    let uses_key = verdict_placeholders.any(|placeholder| *placeholder == Placeholder::Key);
    if !uses_key {
        return None;
    }

    // A route can have several key sources, so this finds a header whose value parses to `key`.
    for field in policy.key.fields() {
        if let FieldSource::Header(name) = field
            && let Some(value) = headers.get(name)
            && let Ok(text) = value.to_str().map(str::trim)
            && text.starts_with('"')
            && key.is_in_header(text.as_bytes())
        {
            return Some(text.to_owned());
        }
    }

    None
}
