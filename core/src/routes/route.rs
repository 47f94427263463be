//! One route: which requests it matches, its place in the [order of routes](super), and how it
//! admits a request.

use std::{borrow::Cow, cmp::Ordering, sync::Arc};

use http::Method;

use super::{
    HostPattern, PathTemplate,
    path::{self, canonical},
    template::Case,
};
use crate::idempotency::{
    Admission, CancelHeader, FieldSource, Fields, Fingerprint, IdempotencyKey, InvalidRequest,
    Message, PassthroughReason, Policy, Rejection, RequestHead, RouteName,
    identity::{key_lookup::leaves_hash_absent, stamp::Insertion},
    policy::{Mode, ReferenceSource, Written, condition::Condition, probe_plan::Placeholder},
    protocol::decide,
};

pub(super) const AMBIGUOUS_PATH: Rejection = Rejection::RequestInvalid(InvalidRequest::Http(
    "the path must not contain a dot segment or %2F",
));

/// One `[[route]]`, or the `[defaults]`.
#[derive(Clone, Debug)]
pub struct Route {
    /// The name used in logs, metrics and records.
    pub name: RouteName,
    /// The path, host and conditions to match.
    pub matcher: Matcher,
    /// The idempotency settings, including the methods to match.
    pub policy: Policy,
    /// The index in [`RouteTable::routes`](super::RouteTable::routes). For `[defaults]`, this is
    /// `routes.len()`.
    pub index: usize,
    /// The route's `reference` and `stamp`, unless it inherits them.
    pub own_fields: OwnFields,
    /// The route's own table in the file, as compact JSON with sorted members. It has each `${…}`
    /// without its value or default, and nothing that the route inherits. Instances compare
    /// [digests](super::RouteDigests) of this, so its format must never change.
    pub written: Arc<str>,
}

/// The `reference` and `stamp` that are set on a route itself instead of inherited, in
/// configuration syntax.
///
/// The route's report warns if its requests never have one of these fields. It does not warn about
/// a field that is inherited from `[defaults]`, which may be meant for other routes.
#[derive(Clone, Debug, Default)]
pub struct OwnFields {
    /// The entries of `reference`.
    pub references: Vec<String>,
    /// The value of `stamp`.
    pub stamp: Option<String>,
}

/// What a route requires of a request, besides its method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Matcher {
    /// The path template.
    pub path: Written<PathTemplate>,
    /// The host pattern, or `None` for any host.
    pub host: Option<Written<HostPattern>>,
    /// Whether the path is matched case-insensitively.
    pub ignore_case: bool,
    /// The conditions that must all hold.
    pub when: Vec<Written<Condition>>,
}

impl Matcher {
    /// Returns a matcher for every path on every host.
    pub fn any() -> Self {
        Self {
            path: PathTemplate::any().into(),
            host: None,
            ignore_case: false,
            when: Vec::new(),
        }
    }

    /// Returns the host pattern, which may hold a secret.
    pub fn expanded_host(&self) -> Option<&HostPattern> {
        self.host.as_ref().map(Written::expanded)
    }

    /// Returns the conditions, which may hold secrets.
    pub fn expanded_when(&self) -> impl Iterator<Item = &Condition> {
        self.when.iter().map(Written::expanded)
    }

    pub(super) fn case(&self) -> Case {
        if self.ignore_case {
            Case::Ignored
        } else {
            Case::Sensitive
        }
    }
}

impl Route {
    /// Returns the path template, or `None` for the defaults. Unlike a request path, it contains no
    /// client data, and nothing that `${…}` has put in it.
    pub fn template(&self) -> Option<&str> {
        if &*self.name.0 == RouteName::DEFAULTS {
            return None;
        }
        let path = &self.matcher.path;
        Some(path.text().unwrap_or(path.expanded().as_str()))
    }

    /// Returns whether the route enforces idempotency for at least one method.
    pub fn is_enforcing(&self) -> bool {
        self.policy.mode == Mode::Enforce && !self.policy.methods.is_empty()
    }

    /// Returns whether the route enforces idempotency for `method`.
    pub fn protects(&self, method: &Method) -> bool {
        self.policy.mode == Mode::Enforce && self.policy.has_method(method)
    }

    /// Returns whether this gets the requests that have no route of their own: it is `[defaults]`,
    /// or a `/{*rest}` that is off.
    pub fn is_fallback(&self) -> bool {
        let is_off_catch_all =
            self.policy.mode == Mode::Off && self.matcher.path.expanded().is_any();
        is_off_catch_all || self.template().is_none()
    }

    /// Reads every field that the route uses, in one pass over `body`.
    pub fn read_fields<'a>(&'a self, head: &RequestHead<'a>, body: &'a [u8]) -> Fields<'a> {
        Fields::read(&Message::request(head, body), self.fields(body))
    }

    /// Returns the fingerprint of a request that has been admitted, and the fields that the route
    /// uses from then on.
    pub fn read_operation<'a>(
        &'a self,
        head: &RequestHead<'a>,
        body: &'a [u8],
    ) -> (Fingerprint, Fields<'a>) {
        let needed = self.operation_fields(body);
        Fingerprint::compute_and_read(&self.policy.fingerprint, head, body, needed)
    }

    /// Returns every field of a request that the route uses.
    pub(super) fn fields(&self, body: &[u8]) -> impl Iterator<Item = Cow<'_, FieldSource>> {
        let when = self.matcher.expanded_when().map(|one| &one.field);
        let admission = when.chain(self.policy.key.fields());
        admission
            .map(Cow::Borrowed)
            .chain(self.operation_fields(body))
    }

    /// Returns the fields that the route uses once a request has been admitted: those of its
    /// caller, fingerprint, echo, stamp, references and probe.
    fn operation_fields(&self, body: &[u8]) -> Vec<Cow<'_, FieldSource>> {
        let policy = &self.policy;
        let mut fields = Vec::new();

        for field in policy.scope.body_fields() {
            fields.push(Cow::Borrowed(field.source()));
        }
        fields.extend(
            Fingerprint::fields(&policy.fingerprint, body)
                .into_iter()
                .map(Cow::Owned),
        );
        fields.extend(
            policy
                .stamp
                .iter()
                .flat_map(Insertion::fields)
                .map(Cow::Owned),
        );
        for source in &policy.reference {
            if let ReferenceSource::Field(field) = source {
                fields.push(Cow::Borrowed(field));
            }
        }
        fields.extend(self.probe_fields().map(Cow::Borrowed));
        fields
    }

    /// Returns the fields that the probe has placeholders for. In a body, `{key}` has the JSON type
    /// of its field, so such a probe needs those of the key too.
    pub fn probe_fields(&self) -> impl Iterator<Item = &FieldSource> {
        let plan = self.policy.probe().into_iter();
        let with_body = plan.clone().filter(|plan| plan.body.is_some());

        plan.flat_map(|plan| plan.all_placeholders())
            .filter_map(|placeholder| {
                let Placeholder::Field(field) = placeholder else {
                    return None;
                };
                Some(field)
            })
            .chain(with_body.flat_map(|_| self.policy.key.fields()))
    }

    /// Decides whether a request on this route is protected. With `key.per_path`, the key is then
    /// tied to the request's path, so that the same key on another path has another record.
    pub fn admit(&self, head: &RequestHead<'_>, body: Option<&Fields<'_>>) -> Admission {
        let mut admission = decide::admit(&self.policy, head, body);
        if self.policy.key.per_path {
            admission = self.apply_per_path(admission, head.target);
        }

        // The body may have been read within the larger limit of another route.
        let limit = self.policy.max_request_body;
        let is_too_large = body.is_some_and(|fields| fields.message.body.len() as u64 > limit);
        if is_too_large && matches!(admission, Admission::Protect(_)) {
            return Admission::Reject(Rejection::RequestTooLarge { limit });
        }
        admission
    }

    fn apply_per_path(&self, admission: Admission, target: &str) -> Admission {
        // A request that is forwarded for another reason than a missing key, such as its method,
        // would not be protected even if it had a key. Its path does not matter.
        if let Admission::Passthrough(reason) = admission
            && !matches!(
                reason,
                PassthroughReason::NoKey | PassthroughReason::NoCaller
            )
        {
            return admission;
        }

        // The upstream may give such a path to another handler, whose response would then be stored
        // under the key of the canonical path. It is rejected even if the request has no key.
        // Shadow mode only records that rejection.
        if path::is_ambiguous(target) {
            return match self.policy.mode {
                Mode::Shadow => Admission::Shadow(Err(AMBIGUOUS_PATH)),
                Mode::Enforce | Mode::Off => Admission::Reject(AMBIGUOUS_PATH),
            };
        }

        match admission {
            Admission::Protect(key) => Admission::Protect(self.key_on_path(key, target)),
            Admission::Shadow(Ok(key)) => Admission::Shadow(Ok(self.key_on_path(key, target))),
            Admission::Passthrough(_)
            | Admission::Reject(_)
            | Admission::Shadow(Err(_))
            | Admission::NeedsBody => admission,
        }
    }

    /// Returns whether a request that was admitted with `key` is forwarded unprotected after all,
    /// because its caller could not be identified for this `cause`. A cancellation never is.
    pub fn forwards_unidentified(
        &self,
        head: &RequestHead<'_>,
        cancel: CancelHeader,
        key: &IdempotencyKey,
        cause: &Rejection,
    ) -> bool {
        // Routing took this request for protected when it compared the readings of `%2F`. The other
        // route might have found a real key.
        let has_other_reading = path::canonical_with_encoded_slashes(head.target).is_some();

        key.is_request_hash()
            && leaves_hash_absent(&self.policy.key, cause)
            && cancel == CancelHeader::Absent
            && !has_other_reading
    }

    /// Ties `key` to the canonical form of `path`, for a route with `key.per_path`.
    pub fn key_on_path(&self, key: IdempotencyKey, path: &str) -> IdempotencyKey {
        let canonical_path = canonical(path);
        let path_in_key = match self.matcher.case() {
            Case::Sensitive => canonical_path.into_owned(),
            Case::Ignored => path::fold_case(&canonical_path),
        };
        key.on_path(path_in_key)
    }

    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.compare_order(other).is_lt()
    }

    /// Compares routes by the order in which they are tried. The lesser is tried first.
    pub(super) fn compare_order(&self, other: &Self) -> Ordering {
        let (ours, theirs) = (self.matcher.path.expanded(), other.matcher.path.expanded());
        let more_specific_first = theirs.compare_specificity(ours);

        // `true` is greater than `false`, so the operands are swapped to put a route with `when`
        // first.
        let conditional_first = other.is_conditional().cmp(&self.is_conditional());
        let file_order = self.index.cmp(&other.index);

        more_specific_first.then(conditional_first).then(file_order)
    }

    pub(super) fn is_conditional(&self) -> bool {
        !self.matcher.when.is_empty()
    }

    pub(super) fn requires_key(&self, method: &Method) -> bool {
        self.policy.key.required && self.protects(method)
    }
}
