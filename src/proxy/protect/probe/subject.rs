//! The [`Subject`] of a probe: the values that identify the operation to look for. They replace the
//! placeholders in the probe's settings, such as `{key}` in `probe.path`.

use std::{collections::HashMap, sync::Arc};

use http::{HeaderMap, request::Parts};
use oncegate_core::{
    idempotency::{
        FieldSource, IdempotencyKey, Message, RecordId, Stamp, WallMillis,
        policy::{Policy, probe_plan::Placeholder},
        probe::verdict,
        record::FirstAttempt,
    },
    routes::Route,
};

use crate::{proxy::protect::operation::Operation, runtime::blocking, telemetry::timestamp};

/// The operation that a probe looks for.
pub(crate) struct Subject {
    /// The value of each placeholder in the probe's settings, unless it is missing or unreadable.
    pub(crate) values: HashMap<Placeholder, String>,
    /// When the operation's first attempt started.
    pub(super) started_at: WallMillis,
    /// The key as the client sent it, if that is a quoted string and the verdict depends on
    /// `{key}`.
    pub(super) quoted_key: Option<String>,
}

impl Subject {
    /// Reads the values that the probe of `route` needs from a request and its record.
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

        let mut values = HashMap::new();
        for placeholder in placeholders(&route.policy) {
            let value = match placeholder {
                // A `request-hash` key is shared by identical requests, so a probe could mistake an
                // earlier one for this one.
                Placeholder::Key | Placeholder::RecordId if key.is_request_hash() => None,
                // The upstream has never seen the text of a key that combines several fields.
                Placeholder::Key if key.parts().count() != 1 => None,
                Placeholder::Key => Some(key.as_str().to_owned()),
                Placeholder::RecordId => Some(record_id.to_string()),
                Placeholder::Stamp => stamp_value(&route.policy, attempt.stamp),
                Placeholder::Since => {
                    // `{since}` is a few seconds before the start of the first attempt.
                    let since = verdict::since(attempt.started_at);
                    Some(timestamp::rfc3339_seconds(since))
                }
                Placeholder::Parameter(name) => route.matcher.path.parameter(name, head.uri.path()),
                Placeholder::Field(field) => field.scalar(&request),
                // This value is known only after the search.
                Placeholder::Result(_) => None,
            };

            if let Some(value) = value {
                values.insert(placeholder.clone(), value);
            }
        }

        Self {
            values,
            started_at: attempt.started_at,
            quoted_key: quoted_key(&route.policy, &head.headers, key),
        }
    }
}

/// Reads the [`Subject`] of `operation`. The future does not borrow `operation`, and yields `None`
/// if the runtime is shutting down.
pub(super) fn read_subject(
    operation: &Operation<'_>,
    attempt: FirstAttempt,
) -> impl Future<Output = Option<Subject>> + use<> {
    let inbound = Arc::clone(&operation.context.inbound);
    let route = Arc::clone(operation.route);
    let key = operation.key.clone();
    let body = operation.body.clone();
    let record_id = operation.claim_request.id;

    let length = body.len();
    let read = move || Subject::new(&route, &inbound.parts, &body, &key, record_id, attempt);
    async move { blocking::run_for_body(length, read).await.ok() }
}

/// Returns the placeholders that decide the probe's verdict, and those in `probe.fetch`.
fn placeholders(policy: &Policy) -> Vec<&Placeholder> {
    let Some(plan) = policy.probe() else {
        return Vec::new();
    };

    let mut placeholders: Vec<_> = plan.placeholders().collect();
    if let Some(fetch) = plan.fetch() {
        placeholders.extend(fetch.0.placeholders());
    }
    placeholders
}

/// Returns the value of `{stamp}`, if the first attempt was sent with a `stamp` in the field that
/// the route uses now.
fn stamp_value(policy: &Policy, stamp: Option<Stamp>) -> Option<String> {
    let stamp = stamp?;
    let field = policy.stamp.as_ref()?;

    if !stamp.is_in(field) {
        return None;
    }
    Some(stamp.to_string())
}

/// Returns the value for [`Subject::quoted_key`].
fn quoted_key(policy: &Policy, headers: &HeaderMap, key: &IdempotencyKey) -> Option<String> {
    let mut in_verdict = policy.probe()?.placeholders();
    let uses_key = in_verdict.any(|placeholder| *placeholder == Placeholder::Key);
    if !uses_key {
        return None;
    }

    for field in policy.key.fields() {
        if let FieldSource::Header(name) = field
            && let Some(value) = headers.get(name)
            && let Ok(text) = value.to_str().map(str::trim)
            && text.starts_with('"')
            && let Ok(parsed) = IdempotencyKey::parse(text.as_bytes(), &policy.key)
            && parsed.as_str() == key.as_str()
        {
            return Some(text.to_owned());
        }
    }

    None
}
