//! Takes everything that a route needs from a protected request's body, so that it is parsed once.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::{
    idempotency::{
        FieldSource, Fields, Fingerprint, IdempotencyKey, Rejection, RequestHead,
        identity::{
            caller::{BodyCredentialError, BodyCredentials},
            echo::Echo,
            fingerprint,
            stamp::Insertion,
        },
        policy::{BodyFormat, FingerprintRules},
        record::{details::Reference, reference},
    },
    routes::Route,
};

use crate::{
    proxy::request::{RequestContext, request_head},
    runtime::blocking,
    telemetry::LogLimiter,
};

/// A complete request body, and the values that depend on it.
pub(crate) struct ParsedBody {
    pub(super) bytes: Bytes,
    /// `None` if the route reads none. The box keeps the futures of other requests small.
    pub(super) credentials: Result<Option<Box<BodyCredentials>>, BodyCredentialError>,
    pub(super) fingerprint: Fingerprint,
    /// A second fingerprint that covers the body, if the route's does not.
    pub(super) fingerprint_with_body: Option<Fingerprint>,
    pub(super) references: Vec<Reference>,
    pub(super) echo: Option<Box<Echo>>,
    pub(super) stamp_insertion: Option<Insertion>,
    pub(super) probe_values: Option<ProbeValues>,
    /// How long the body took to arrive, if it was read to find the route or the key.
    pub(crate) upload_time: Duration,
}

impl ParsedBody {
    /// Parses the body of a request that was admitted by its head alone.
    ///
    /// # Errors
    /// Fails if the runtime is shutting down.
    pub(super) async fn parse(
        context: &RequestContext,
        route: &Arc<Route>,
        key: &IdempotencyKey,
        bytes: Bytes,
    ) -> Result<Self, Rejection> {
        let inbound = Arc::clone(&context.inbound);
        let route = Arc::clone(route);
        let key = key.clone();

        blocking::run_parser(bytes.len(), move || {
            let head = request_head(&inbound);
            let (fingerprint, fields) = route.read_operation(&head, &bytes);
            Self::new(&route, &head, &key, bytes.clone(), fingerprint, &fields)
        })
        .await
        .map_err(|_| Rejection::Draining)
    }

    /// Takes the values from `fields`, which have been read from `bytes` for `route`.
    pub(crate) fn new(
        route: &Route,
        head: &RequestHead<'_>,
        key: &IdempotencyKey,
        bytes: Bytes,
        fingerprint: Fingerprint,
        fields: &Fields<'_>,
    ) -> Self {
        let policy = &route.policy;
        let rules = &policy.fingerprint;

        if key.is_request_hash() {
            warn_if_oversize(route, &bytes);
        }

        let fingerprint_with_body = (rules.body == BodyFormat::None).then(|| {
            let rules = FingerprintRules {
                body: BodyFormat::Auto,
                ignore: Vec::new(),
                headers: Vec::new(),
                detects_json: false,
                echo: rules.echo.clone(),
                credentials: rules.credentials.clone(),
            };
            Fingerprint::from_fields(&rules, head, fields)
        });

        let read_credentials = || BodyCredentials::read(&policy.scope, key, fields).map(Box::new);
        let credentials = policy.scope.reads_body().then(read_credentials);

        let insertion = policy
            .stamp
            .as_ref()
            .map(|field| Insertion::from_fields(field, fields));
        if let Some(Err(error)) = &insertion {
            tracing::debug!(route = %route.name, %error, "cannot stamp the request");
        }

        Self {
            bytes,
            credentials: credentials.transpose(),
            fingerprint,
            fingerprint_with_body,
            references: reference::collect(&policy.reference, head, fields, key),
            echo: rules
                .echo
                .as_ref()
                .and_then(|pointer| Echo::from_fields(pointer, fields).map(Box::new)),
            stamp_insertion: insertion.and_then(Result::ok),
            probe_values: Some(ProbeValues::new(route, fields)).filter(ProbeValues::is_short),
            upload_time: Duration::ZERO,
        }
    }
}

/// Warns of a webhook's body that is its own key, but too large to normalize. Other routes have
/// refused such a body.
fn warn_if_oversize(route: &Route, body: &[u8]) {
    static WARNINGS: LogLimiter<60> = LogLimiter::new();

    if let Some(size) = fingerprint::oversize(&route.policy.fingerprint, body)
        && WARNINGS.allow()
    {
        tracing::warn!(
            route = %route.name, %size,
            "comparing a large webhook byte for byte, so a redelivery that differs in an ignored \
             field runs again; make the sender's batches smaller (logged once per minute)"
        );
    }
}

/// A request's values of the fields that its route's probe has placeholders for.
#[derive(Clone)]
pub(super) struct ProbeValues(Vec<ProbeValue>);

#[derive(Clone)]
pub(super) struct ProbeValue {
    field: FieldSource,
    pub(super) text: String,
    /// Whether it is a JSON number or boolean.
    pub(super) is_literal: bool,
}

impl ProbeValues {
    pub(super) fn new(route: &Route, fields: &Fields<'_>) -> Self {
        let with_value = |field: &FieldSource| {
            Some(ProbeValue {
                field: field.clone(),
                text: fields.scalar(field)?,
                is_literal: fields.is_json_literal(field),
            })
        };
        Self(route.probe_fields().filter_map(with_value).collect())
    }

    pub(super) fn get(&self, field: &FieldSource) -> Option<&ProbeValue> {
        self.0.iter().find(|value| value.field == *field)
    }

    /// Returns whether every request may keep such values, which `limits.body_memory` does not
    /// count.
    fn is_short(&self) -> bool {
        const MAX_BYTES: usize = 4 << 10;

        self.0.iter().map(|value| value.text.len()).sum::<usize>() <= MAX_BYTES
    }
}
