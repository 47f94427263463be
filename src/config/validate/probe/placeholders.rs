//! Checks the placeholders of a probe, such as `{key}` in `probe.path = "/orders/{key}"`.
//!
//! A placeholder is rejected if it would have no value, or not the one that the upstream saw in the
//! original request. The probe would then look for another operation.

use oncegate_core::{
    idempotency::{
        FieldSource,
        policy::{
            KeySource,
            json_template::JsonTemplate,
            probe_plan::{Placeholder, ProbePath},
        },
    },
    routes::PathTemplate,
};

use crate::config::{
    file::Rules,
    sink::Sink,
    validate::{fields::is_fingerprinted, key_sources::only_source},
    value::{Located, Span},
};

/// A setting that can contain placeholders.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// `probe.path` and `probe.body`, which make up the first request.
    Path,
    /// `probe.match`, which recognizes the operation in the response to that request.
    Match,
    /// `probe.fetch`, which is requested after the operation has been found.
    Fetch,
}

/// The settings of a route that determine which placeholders its probe can use.
struct PlaceholderChecker<'r> {
    rules: &'r Rules,
    route_path: Option<&'r PathTemplate>,
    key_sources: &'r [Located<KeySource>],
    /// Whether the route has no `stamp` setting. One that failed to parse counts as present,
    /// because it has already been reported.
    lacks_stamp: bool,
}

/// Checks the placeholders in `probe.match`, `probe.path`, `probe.fetch` and the probe's `body`.
pub(super) fn check(
    rules: &Rules,
    body: Option<&JsonTemplate>,
    route_path: Option<&PathTemplate>,
    key_sources: &[Located<KeySource>],
    sink: &mut Sink,
) {
    let checker = PlaceholderChecker {
        rules,
        route_path,
        key_sources,
        lacks_stamp: rules.stamp.value.is_none() && !sink.is_invalid(&rules.stamp),
    };
    let probe = &rules.probe;

    for condition in probe.conditions.values() {
        checker.check(
            condition.value.named_placeholders(),
            Place::Match,
            &condition.span,
            sink,
        );
    }
    if let Some(ProbePath(template)) = &probe.path.value {
        checker.check(
            template.named_placeholders(),
            Place::Path,
            &probe.path.span,
            sink,
        );
    }
    if let Some(ProbePath(template)) = &probe.fetch.value {
        checker.check(
            template.named_placeholders(),
            Place::Fetch,
            &probe.fetch.span,
            sink,
        );
    }

    let slots = body.into_iter().flat_map(JsonTemplate::slots);
    let in_body = slots.map(|slot| (slot.name.as_str(), &slot.placeholder));
    checker.check(in_body, Place::Path, &probe.body.0.span, sink);
}

impl PlaceholderChecker<'_> {
    fn check<'t>(
        &self,
        placeholders: impl Iterator<Item = (&'t str, &'t Placeholder)>,
        place: Place,
        span: &Option<Span>,
        sink: &mut Sink,
    ) {
        for (name, placeholder) in placeholders {
            if let Err(problem) = self.check_placeholder(name, placeholder, place) {
                let message = format!("`{{{name}}}` {}", problem.description);
                sink.error(span.clone(), message).hint(problem.hint);
            }
        }
    }

    /// Returns the first problem of `placeholder`. `name` is the text between its braces.
    fn check_placeholder(
        &self,
        name: &str,
        placeholder: &Placeholder,
        place: Place,
    ) -> Result<(), Problem> {
        // On a route with the path `/items/{key}`, `{key}` could mean the parameter or the
        // idempotency key. It is then rejected as ambiguous, and so are the other built-in names.
        let is_route_parameter = self.route_path.is_some_and(|path| path.has_parameter(name));

        // A `request-hash` key is a hash of the request, so neither it nor the record ID can tell
        // two identical operations apart.
        let has_only_request_hash = only_source(self.key_sources) == Some(&KeySource::RequestHash);

        match placeholder {
            Placeholder::Key => {
                let is_withheld = self.withheld_headers().count() > 0;
                reject_if(is_withheld, WITHHELD)?;
                reject_if(is_route_parameter, AMBIGUOUS_NAME)?;
                reject_if(has_only_request_hash, NO_CLIENT_KEY)?;
                reject_if(self.has_combined_key(), COMBINED_KEY)
            }
            Placeholder::RecordId => {
                reject_if(is_route_parameter, AMBIGUOUS_NAME)?;
                reject_if(has_only_request_hash, NO_CLIENT_KEY)
            }
            Placeholder::Stamp => {
                reject_if(is_route_parameter, AMBIGUOUS_NAME)?;
                reject_if(self.lacks_stamp, NO_STAMP)
            }
            Placeholder::Since => reject_if(is_route_parameter, AMBIGUOUS_NAME),
            Placeholder::Parameter(_) => reject_if(!is_route_parameter, NOT_A_PARAMETER),
            Placeholder::Result(_) => reject_if(place != Place::Fetch, ONLY_IN_FETCH),
            Placeholder::Field(field) => {
                let is_withheld = self.withheld_headers().any(|header| header == field);
                reject_if(is_withheld, WITHHELD)?;
                reject_if(self.may_differ_in_retry(field), NOT_FINGERPRINTED)
            }
        }
    }

    /// Returns the headers that carry the key but never reach the upstream. `key.forward = false`
    /// removes all such headers from the request. It does not affect a key in the query or body.
    fn withheld_headers(&self) -> impl Iterator<Item = &FieldSource> {
        let is_forwarded = self.rules.key.forward.value;
        let withheld_sources = if is_forwarded { &[] } else { self.key_sources };

        withheld_sources
            .iter()
            .flat_map(|source| source.value.fields())
            .filter(|field| matches!(field, FieldSource::Header(_)))
    }

    /// Returns whether a key source joins several fields into one key. The upstream sees only the
    /// separate fields, and so cannot look up the joined key.
    fn has_combined_key(&self) -> bool {
        self.key_sources
            .iter()
            .any(|source| source.value.fields().len() > 1)
    }

    /// Returns whether a retry can have another value in `field`, and still be accepted as a retry.
    /// That is so unless the field is part of the key or of the fingerprint.
    fn may_differ_in_retry(&self, field: &FieldSource) -> bool {
        // If the key always comes from this field, another value gives another key. With several
        // key sources, the key may have come from a different one.
        if let Some(source) = only_source(self.key_sources)
            && source.fields().contains(field)
        {
            return false;
        }

        !is_fingerprinted(field, self.rules)
    }
}

struct Problem {
    /// The rest of a message that starts with the placeholder.
    description: &'static str,
    hint: &'static str,
}

const WITHHELD: Problem = Problem {
    description: "never reaches the upstream, because `key.forward` is false",
    hint: "every probe would miss; use `{stamp}` or `{record_id}`",
};

const AMBIGUOUS_NAME: Problem = Problem {
    description: "is also a parameter of the route",
    hint: "rename the parameter in the route's `path`",
};

const NO_CLIENT_KEY: Problem = Problem {
    description: "requires a key that the client sends",
    hint: "identical requests share a request hash; use `{stamp}`, or set `unknown = \"hold\"` on \
           the route with `request-hash`",
};

const NO_STAMP: Problem = Problem {
    description: "requires the route's `stamp` setting",
    hint: "name a spare field, as in `stamp = \"json:/reference\"`",
};

const COMBINED_KEY: Problem = Problem {
    description: "cannot stand for a combined key",
    hint: "use its fields, such as `{form:txn_id}`",
};

const NOT_A_PARAMETER: Problem = Problem {
    description: "is not a parameter of the route",
    hint: "use `{stamp}`, `{key}`, a one-segment parameter of `path`, or a source \
           like `{json:/order_id}`",
};

const ONLY_IN_FETCH: Problem = Problem {
    description: "is allowed only in `probe.fetch` and `probe.response`",
    hint: "use a value in the request, such as `{json:/order_id}`",
};

const NOT_FINGERPRINTED: Problem = Problem {
    description: "is not covered by the fingerprint",
    hint: "a retry could change it and probe for another operation; include it in \
           `fingerprint`",
};

fn reject_if(has_problem: bool, problem: Problem) -> Result<(), Problem> {
    if has_problem { Err(problem) } else { Ok(()) }
}
