//! Reads a protected request into an [`Operation`].

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Version};
use oncegate_core::{
    idempotency::{
        ClaimRequest, IdentifiedRequest, Intent, Rejection, RequestDetails, Stamp,
        identity::{echo::Echo, stamp::Insertion},
        record::{
            details::{Reference, References},
            reference,
        },
    },
    routes::Route,
};
use tokio::time::Instant;

use super::parsed_body::{ParsedBody, ProbeValues};
use crate::{
    proxy::{
        access_log::AccessLog,
        body::{self, Upload},
        random::random_token,
        reply::{self, Trailers},
        request::RequestContext,
    },
    telemetry::{metrics::RouteMetrics, timestamp},
};

/// A longer HTTP method is not stored. A listing of records reads only the start of each, and the
/// [`RequestDetails`] must fit in that part.
const MAX_METHOD_LEN: usize = 64;

/// The length of [`Operation::body_hash`] before hex encoding. It can be short, because a collision
/// affects no response.
const BODY_HASH_BYTES: usize = 4;

/// A protected request whose body has been read completely.
pub(super) struct Operation<'a> {
    pub(super) context: &'a RequestContext,
    pub(super) route: &'a Arc<Route>,
    pub(super) request: IdentifiedRequest<'a>,
    pub(super) intent: Intent,
    pub(super) claim_request: ClaimRequest,
    pub(super) body: Bytes,
    /// `None` if the values are too long to keep. A probe then reads them from the body again.
    pub(super) probe_values: Option<ProbeValues>,
    /// Set if the route's fingerprint ignores the body, so that a retry with another body gets a
    /// replay. To count such retries, this hash of the body is kept in a header of the stored
    /// response.
    pub(super) body_hash: Option<HeaderValue>,
    /// The request's value of the field in `replay.echo`, such as a JSON-RPC `id`, if it has a
    /// usable one. A replay puts this value into the stored response.
    pub(super) echo: Option<Box<Echo>>,
    /// The edit that adds the stamp to the body, if the route has a `stamp` and this request can
    /// carry it. The stamp itself is in `claim_request.details`.
    pub(super) stamp_insertion: Option<Insertion>,
}

impl<'a> Operation<'a> {
    /// Buffers the body, and derives from the request everything that its claim and its execution
    /// need. Does not access the store.
    ///
    /// `parsed` is the body, if it was already read to find the route or the key.
    pub(super) async fn read(
        context: &'a RequestContext,
        route: &'a Arc<Route>,
        request: IdentifiedRequest<'a>,
        upload: &mut impl Upload,
        parsed: Option<Box<ParsedBody>>,
        access: &mut AccessLog,
    ) -> Result<Self, Rejection> {
        let policy = &route.policy;
        let proxy = &context.proxy;

        let intent = context.cancel.intent(policy, request.key, request.caller)?;
        access.record_id = Some(request.id);

        let parsed = match parsed {
            Some(parsed) => *parsed,
            None => {
                let body = read_body(context, policy.max_request_body, upload, access).await?;
                ParsedBody::parse(context, route, request.key, body).await?
            }
        };
        let ParsedBody {
            bytes: body,
            credentials: _,
            fingerprint,
            fingerprint_with_body,
            references,
            echo,
            stamp_insertion,
            probe_values,
            upload_time,
        } = parsed;

        let stamped_field = policy.stamp.as_ref().filter(|_| stamp_insertion.is_some());
        let stamp = stamped_field.map(|field| Stamp::new(field, random_token().0));

        let claim_request = ClaimRequest {
            details: Some(collect_details(context, route, references, stamp, access)),
            upload_time,
            ..ClaimRequest::new(request, fingerprint, route.name.clone(), timestamp::now())
        };
        proxy.log_parts(
            &context.config,
            route,
            &context.inbound,
            request,
            &claim_request,
        );

        let body_hash = fingerprint_with_body.and_then(|fingerprint| {
            let hash = fingerprint.keyed(&proxy.hash_key);
            hex::encode(&hash.0[..BODY_HASH_BYTES]).parse().ok()
        });

        Ok(Self {
            context,
            route,
            request,
            intent,
            claim_request,
            body,
            probe_values,
            body_hash,
            echo,
            stamp_insertion,
        })
    }

    pub(super) fn metrics(&self) -> &'a RouteMetrics {
        self.context.config.route_metrics(self.route)
    }

    /// Returns the hash of [`Self::echo`], which is stored with the response.
    pub(super) fn echo_hash(&self) -> Option<HeaderValue> {
        let echo = self.echo.as_ref()?;
        Some(echo.hash(&self.context.proxy.hash_key))
    }

    pub(super) fn trailer_handling(&self) -> Trailers {
        let parts = &self.context.inbound.parts;
        if parts.version > Version::HTTP_10 && reply::wants_trailers(&parts.headers) {
            Trailers::Send
        } else {
            Trailers::Omit
        }
    }
}

pub(crate) async fn read_body(
    context: &RequestContext,
    limit: u64,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Result<Bytes, Rejection> {
    let timeout = context.config.settings.body_timeout;

    let started = Instant::now();
    let body = body::buffer_request(upload, limit, timeout, &context.proxy.memory).await;
    access.timings.upload = started.elapsed();
    access.request_bytes = body.as_ref().ok().map(Bytes::len);

    body
}

/// Returns what is stored so that operators can identify the request.
fn collect_details(
    context: &RequestContext,
    route: &Route,
    references: Vec<Reference>,
    stamp: Option<Stamp>,
    access: &AccessLog,
) -> Arc<RequestDetails> {
    let head = &context.inbound.parts;
    let kept_path = route
        .policy
        .keep_path
        .then(|| reference::kept_path(head.uri.path()));
    let method = (head.method.as_str().len() <= MAX_METHOD_LEN).then(|| head.method.clone());

    Arc::new(RequestDetails {
        method,
        request_id: access.client_ids.request_id.clone(),
        trace_id: access.trace_id().map(|id| id.0),
        references: References::Plain(references.into_iter().chain(kept_path).collect()),
        stamp,
        ..RequestDetails::default()
    })
}

#[cfg(test)]
pub(super) mod tests {
    use oncegate_core::idempotency::{
        HashKey, RecordId, StoreKey, message::JsonPointer, policy::BodyFormat, samples,
    };

    use super::*;
    use crate::proxy::{
        body::CheckedBody,
        samples::{Fixture, Options, head},
    };

    /// Returns a request without a body for the record of [`samples::claim`].
    pub(in crate::proxy::protect) fn operation(fixture: &Fixture) -> Operation<'_> {
        Operation {
            request: fixture.identified(fixture.route()),
            context: &fixture.context,
            probe_values: None,
            route: fixture.route(),
            intent: Intent::Execute,
            claim_request: samples::claim_request(&fixture.route().policy),
            body: Bytes::new(),
            body_hash: None,
            echo: None,
            stamp_insertion: None,
        }
    }

    async fn read<'a>(fixture: &'a Fixture, route: &'a Arc<Route>) -> Operation<'a> {
        let body = body::full(Bytes::from_static(br#"{"id":1}"#));
        let upload = &mut CheckedBody::new(body, Version::HTTP_11);
        let (request, access) = (fixture.identified(route), &mut AccessLog::default());

        let operation = Operation::read(&fixture.context, route, request, upload, None, access);
        operation.await.unwrap()
    }

    /// Returns the name and the value of each hash that is stored for a fixed request.
    async fn stored_hashes(hash_key: HashKey) -> [(&'static str, Vec<u8>); 5] {
        let options = Options {
            hash_key: Some(hash_key),
            ..Options::default()
        };
        let fixture = Fixture::with_options(head(), options).await;

        let mut route = Route::clone(fixture.route());
        route.policy.fingerprint.body = BodyFormat::None;
        route.policy.fingerprint.echo = Some(JsonPointer::parse("/id").unwrap());
        let route = Arc::new(route);

        let operation = read(&fixture, &route).await;
        let request = &operation.claim_request;
        let to_vec = |hash: Option<HeaderValue>| hash.unwrap().as_bytes().to_vec();
        [
            ("record ID", request.id.0.to_vec()),
            ("fingerprint", request.fingerprint.0.to_vec()),
            ("caller", request.caller.0.to_vec()),
            ("body", to_vec(operation.body_hash.clone())),
            ("echo", to_vec(operation.echo_hash())),
        ]
    }

    /// A plain hash would let a reader of the store test guesses at a credential or a body.
    #[tokio::test]
    async fn every_stored_hash_depends_on_the_hash_key() {
        let plain = stored_hashes(HashKey::PLAIN).await;
        assert_eq!(stored_hashes(HashKey::PLAIN).await, plain);

        let keyed = stored_hashes(StoreKey::new([1; 32]).hash_key()).await;
        for (plain, keyed) in plain.iter().zip(&keyed) {
            assert_ne!(plain, keyed);
        }
    }

    /// With another ID, a retry would not find the record that an earlier version has stored.
    #[tokio::test]
    async fn record_id_is_derived_from_the_namespace() {
        let fixture = Fixture::new(head()).await;
        let operation = read(&fixture, fixture.route()).await;

        let namespace = &fixture.context.config.settings.namespace;
        let id = RecordId::derive(namespace, &fixture.caller, &fixture.key);
        assert_eq!(operation.claim_request.id, id);
    }
}
