//! Reads a protected request into an [`Operation`].

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Version};
use oncegate_core::{
    idempotency::{
        Caller, ClaimRequest, Fingerprint, IdempotencyKey, Intent, Message, RecordId, Rejection,
        RequestDetails, Stamp,
        identity::{echo::Echo, stamp::Insertion},
        policy::{BodyFormat, FingerprintRules},
        record::{details::References, reference},
    },
    routes::Route,
};
use tokio::time::Instant;

use crate::{
    proxy::{
        access_log::AccessLog,
        body::{self, Upload},
        random::random_token,
        reply::{self, Trailers},
        request::{RequestContext, request_head},
    },
    runtime::blocking,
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
    pub(super) key: &'a IdempotencyKey,
    /// Whether the client wants the operation to be executed or cancelled.
    pub(super) intent: Intent,
    /// What a claim for this request stores.
    pub(super) claim_request: ClaimRequest,
    pub(super) body: Bytes,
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
    pub(super) is_caller_verified: bool,
}

impl<'a> Operation<'a> {
    /// Buffers the body, and derives from the request everything that its claim and its execution
    /// need. Does not access the store.
    ///
    /// The steps that only some routes need are boxed, so that their state does not enlarge the
    /// future of every request. Steps that parse a large body run on the blocking thread pool,
    /// which is why they are async and clone their inputs.
    ///
    /// `buffered` is the body, if it was already read to find the route or the key.
    pub(super) async fn read(
        context: &'a RequestContext,
        route: &'a Arc<Route>,
        key: &'a IdempotencyKey,
        caller: &Caller,
        upload: &mut impl Upload,
        buffered: Option<Bytes>,
        access: &mut AccessLog,
    ) -> Result<Self, Rejection> {
        let policy = &route.policy;
        let proxy = &context.proxy;

        // This fails if the request has an `Idempotency-Cancel` header that cannot be honoured.
        let intent = context.cancel.intent(policy, key, caller)?;

        // `keyed` replaces a hash with its HMAC if `store.hash_key` is set.
        let namespace = &context.config.settings.namespace;
        let id = RecordId::derive(namespace, caller, key).keyed(&proxy.hash_key);
        access.record_id = Some(id);

        let body = match buffered {
            Some(body) => body,
            None => read_body(context, policy.max_request_body, upload, access).await?,
        };

        let prepared_stamp = if policy.stamp.is_some() {
            Box::pin(prepare_stamp(context, route, &body)).await
        } else {
            None
        };
        let (stamp, stamp_insertion) = prepared_stamp.unzip();

        let fingerprint = fingerprint(context, &policy.fingerprint, &body).await;
        let caller_tag = caller.tag_for(key, &policy.scope, &context.inbound.parts.headers);
        let claim_request = ClaimRequest {
            id,
            fingerprint: fingerprint.keyed(&proxy.hash_key),
            caller: caller_tag.keyed(&proxy.hash_key),
            route: route.name.clone(),
            started_at: timestamp::now(),
            details: Some(collect_details(context, route, key, &body, stamp, access).await),
            lease: policy.lease,
            retention: policy.retention,
            // The completed record of a `request-hash` key is kept for `key.window` instead.
            window: key.window(&policy.key),
        };

        let echo = if policy.fingerprint.echo.is_some() {
            Box::pin(find_echo(context, route, &body)).await?
        } else {
            None
        };

        let ignores_body = policy.fingerprint.body == BodyFormat::None;
        let body_hash = if ignores_body {
            Box::pin(ignored_body_hash(context, route, &body)).await
        } else {
            None
        };

        Ok(Self {
            context,
            route,
            key,
            intent,
            claim_request,
            body,
            body_hash,
            echo,
            stamp_insertion,
            is_caller_verified: caller.is_verified(),
        })
    }

    /// Returns the metrics of the request's route.
    pub(super) fn metrics(&self) -> &'a RouteMetrics {
        self.context.config.route_metrics(self.route)
    }

    /// Returns the hash of [`Self::echo`], which is stored with the response.
    pub(super) fn echo_hash(&self) -> Option<HeaderValue> {
        let echo = self.echo.as_ref()?;
        Some(echo.hash(&self.context.proxy.hash_key))
    }

    /// Returns whether response trailers are sent to the client.
    pub(super) fn trailer_handling(&self) -> Trailers {
        let parts = &self.context.inbound.parts;
        if parts.version > Version::HTTP_10 && reply::wants_trailers(&parts.headers) {
            Trailers::Send
        } else {
            Trailers::Omit
        }
    }
}

/// Buffers the request body, of at most `limit` bytes.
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

    body
}

/// Returns a new stamp and the edit that adds it to the body, or `None` if it cannot be added. The
/// request is then forwarded without a stamp.
async fn prepare_stamp(
    context: &RequestContext,
    route: &Route,
    body: &Bytes,
) -> Option<(Stamp, Insertion)> {
    let field = route.policy.stamp.clone()?;
    let stamp = Stamp::new(&field, random_token().0);

    let inbound = Arc::clone(&context.inbound);
    let content = body.clone();
    let find = move || Insertion::find(&field, &request_head(&inbound), &content);
    let found = blocking::run_for_body(body.len(), find).await.ok()?;

    match found {
        Ok(insertion) => Some((stamp, insertion)),
        Err(error) => {
            tracing::debug!(route = %route.name, %error, "cannot stamp the request");
            None
        }
    }
}

/// Returns the request's fingerprint under `rules`.
///
/// Large bodies are hashed on the blocking thread pool. Hashing takes milliseconds per MiB, which
/// would delay the worker's other requests and lease renewals.
async fn fingerprint(
    context: &RequestContext,
    rules: &FingerprintRules,
    body: &Bytes,
) -> Fingerprint {
    let inbound = Arc::clone(&context.inbound);
    let owned_rules = rules.clone();
    let content = body.clone();
    let compute = move || Fingerprint::compute(&owned_rules, &request_head(&inbound), &content);
    let computed = blocking::run_for_body(body.len(), compute).await;

    // The blocking pool is unavailable while the runtime shuts down, so this thread hashes instead.
    computed.unwrap_or_else(|_| Fingerprint::compute(rules, &request_head(&context.inbound), body))
}

/// Returns what is stored so that operators can identify the request: its method, correlation IDs
/// and references. References that cannot be read because the runtime is shutting down are omitted.
async fn collect_details(
    context: &RequestContext,
    route: &Arc<Route>,
    key: &IdempotencyKey,
    body: &Bytes,
    stamp: Option<Stamp>,
    access: &AccessLog,
) -> Arc<RequestDetails> {
    let mut references = if route.policy.reference.is_empty() {
        Vec::new()
    } else {
        let length = body.len();
        let inbound = Arc::clone(&context.inbound);
        let route = Arc::clone(route);
        let key = key.clone();
        let body = body.clone();
        let collect = move || {
            let head = request_head(&inbound);
            reference::collect(&route.policy.reference, &head, &body, &key)
        };

        let collected = blocking::run_for_body(length, collect).await;
        collected.unwrap_or_default()
    };

    let head = &context.inbound.parts;
    if route.policy.keep_path {
        references.push(reference::kept_path(head.uri.path()));
    }

    let method = if head.method.as_str().len() <= MAX_METHOD_LEN {
        Some(head.method.clone())
    } else {
        None
    };

    Arc::new(RequestDetails {
        method,
        request_id: access.request_id().map(str::to_owned),
        trace_id: access.trace_id().map(|id| id.0),
        references: References::Plain(references),
        stamp,
        ..RequestDetails::default()
    })
}

/// Returns the request's value of the field in `replay.echo`.
///
/// # Errors
/// Fails if the runtime is shutting down.
async fn find_echo(
    context: &RequestContext,
    route: &Arc<Route>,
    body: &Bytes,
) -> Result<Option<Box<Echo>>, Rejection> {
    let inbound = Arc::clone(&context.inbound);
    let route = Arc::clone(route);
    let content = body.clone();
    let find = move || {
        let pointer = route.policy.fingerprint.echo.as_ref()?;
        let request = Message::request(&request_head(&inbound), &content);
        Echo::find(pointer, &request).map(Box::new)
    };

    let found = blocking::run_for_body(body.len(), find).await;
    found.map_err(|_shutting_down| Rejection::Draining)
}

/// Returns [`Operation::body_hash`]: the start of a second fingerprint, which does cover the body.
async fn ignored_body_hash(
    context: &RequestContext,
    route: &Route,
    body: &Bytes,
) -> Option<HeaderValue> {
    let rules = FingerprintRules {
        body: BodyFormat::Auto,
        ignore: Vec::new(),
        headers: Vec::new(),
        detects_json: false,
        echo: route.policy.fingerprint.echo.clone(),
    };

    let hash = fingerprint(context, &rules, body)
        .await
        .keyed(&context.proxy.hash_key);
    hex::encode(&hash.0[..BODY_HASH_BYTES]).parse().ok()
}
