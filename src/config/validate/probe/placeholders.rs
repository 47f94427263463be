//! Checks the placeholders of a probe, such as `{key}` in `probe.path = "/orders/{key}"`.
//!
//! A probe fills them in from a retry and its record. Each must have a value then, and it must be
//! the value that the upstream saw in the original request. Otherwise the probe would look for
//! another operation.
//!
//! Three settings can contain placeholders:
//!
//! - `probe.path` is what the probe requests.
//! - `probe.match` makes the probe a *search*, which looks for the operation in a JSON list.
//! - `probe.fetch` is requested afterwards, so only it can use a value that the search found.
//!
//! A placeholder gets the error of the first row that applies:
//!
//! | Placeholder | Refused if |
//! |---|---|
//! | `{key}`, or a key header | `key.forward = false` withholds the header from the upstream. |
//! | `{key}`, `{record_id}`, `{stamp}`, `{since}` | A path parameter has the same name. |
//! | `{key}`, `{record_id}` | The route's only key source is `request-hash`. |
//! | `{stamp}` | The route has no `stamp`. |
//! | `{key}` | A key source combines several fields, so the upstream never sees the key. |
//! | A path parameter, such as `{id}` | The route's path has no such parameter. |
//! | A value that a search found, `{result:…}` | It is used outside `probe.fetch`. |
//! | A field of the request, such as `{json:/id}` | A retry could change it. |
//!
//! `{since}` is a time shortly before the operation's first attempt. A `request-hash` key is a hash
//! of the request, so it cannot tell two identical operations apart.

use oncegate_core::{
    idempotency::{
        FieldSource,
        policy::{
            KeySource,
            probe_plan::{Placeholder, ProbePath, Template},
        },
    },
    routes::PathTemplate,
};

use crate::config::{
    report::Report,
    route_section::Rules,
    validate::{fields::is_fingerprinted, key_sources::only_source},
    value::{Located, Span},
};

/// Checks the placeholders in `probe.match`, `probe.path` and `probe.fetch`.
///
/// `rules` are the settings of a route or of `[defaults]`, which has no `route_path`.
pub(super) fn check(
    rules: &Rules,
    route_path: Option<&PathTemplate>,
    key_sources: &[Located<KeySource>],
    report: &mut Report,
) {
    let checker = PlaceholderChecker {
        rules,
        route_path,
        key_sources,
        lacks_stamp: rules.stamp.value.is_none() && !report.is_invalid(&rules.stamp),
    };
    let probe = &rules.probe;

    // `conditions` is the setting `probe.match`.
    for condition in probe.conditions.values() {
        checker.check(&condition.value, Place::Match, &condition.span, report);
    }
    if let Some(ProbePath(template)) = &probe.path.value {
        checker.check(template, Place::Path, &probe.path.span, report);
    }
    if let Some(ProbePath(template)) = &probe.fetch.value {
        checker.check(template, Place::Fetch, &probe.fetch.span, report);
    }
}

/// The setting that contains a template: `probe.match`, `probe.path` or `probe.fetch`.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Match,
    Path,
    Fetch,
}

/// The settings of a route that determine which placeholders its probe can use.
struct PlaceholderChecker<'r> {
    rules: &'r Rules,
    route_path: Option<&'r PathTemplate>,
    key_sources: &'r [Located<KeySource>],
    /// Whether `stamp` is not set. An invalid `stamp` counts as set, because it has its own error.
    lacks_stamp: bool,
}

/// Why a placeholder cannot be used.
struct PlaceholderProblem {
    /// The rest of a message that starts with the placeholder.
    description: &'static str,
    hint: &'static str,
}

impl PlaceholderChecker<'_> {
    /// Reports each placeholder that `template`, which is written at `span`, cannot use.
    fn check(&self, template: &Template, place: Place, span: &Option<Span>, report: &mut Report) {
        for (name, placeholder) in template.named_placeholders() {
            if let Some(problem) = self.problem(name, placeholder, place) {
                let message = format!("`{{{name}}}` {}", problem.description);
                report.error(span.clone(), message).hint(problem.hint);
            }
        }
    }

    /// Returns why `placeholder` cannot be used, if it cannot. `name` is the text between its
    /// braces.
    fn problem(
        &self,
        name: &str,
        placeholder: &Placeholder,
        place: Place,
    ) -> Option<PlaceholderProblem> {
        use Placeholder::{Field, Key, Parameter, RecordId, Since, Stamp};

        if self.is_withheld_from_upstream(placeholder) {
            return Some(PlaceholderProblem {
                description: "never reaches the upstream, because `key.forward` is false",
                hint: "every probe would miss; use `{stamp}` or `{record_id}`",
            });
        }

        let is_route_parameter = self.route_path.is_some_and(|path| path.has_parameter(name));
        let has_only_request_hash = only_source(self.key_sources) == Some(&KeySource::RequestHash);

        match placeholder {
            Key | RecordId | Stamp | Since if is_route_parameter => Some(PlaceholderProblem {
                description: "is also a parameter of the route",
                hint: "rename the parameter in the route's `path`",
            }),
            Key | RecordId if has_only_request_hash => Some(PlaceholderProblem {
                description: "requires a key that the client sends",
                hint: "identical requests share a request hash; use `{stamp}`",
            }),
            Stamp if self.lacks_stamp => Some(PlaceholderProblem {
                description: "requires the route's `stamp` setting",
                hint: "name a spare field, as in `stamp = \"json:/reference\"`",
            }),
            Key if self.has_combined_key() => Some(PlaceholderProblem {
                description: "cannot stand for a combined key",
                hint: "use its fields, such as `{form:txn_id}`",
            }),
            Parameter(_) if !is_route_parameter => Some(PlaceholderProblem {
                description: "is not a parameter of the route",
                hint: "use `{stamp}`, `{key}`, a one-segment parameter of `path`, or a source \
                       like `{json:/order_id}`",
            }),
            Placeholder::Result(_) if place != Place::Fetch => Some(PlaceholderProblem {
                description: "is allowed only in `probe.fetch`",
                hint: "use a value in the request, such as `{json:/order_id}`",
            }),
            Field(field) if self.may_differ_in_retry(field) => Some(PlaceholderProblem {
                description: "is not covered by the fingerprint",
                hint: "a retry could change it and probe for another operation; include it in \
                       `fingerprint`",
            }),
            Key | RecordId | Stamp | Since | Parameter(_) | Field(_) | Placeholder::Result(_) => {
                None
            }
        }
    }

    /// Returns whether `placeholder` may read a key header that `key.forward = false` removes from
    /// the upstream request.
    fn is_withheld_from_upstream(&self, placeholder: &Placeholder) -> bool {
        if self.rules.key.forward.value {
            return false;
        }

        let mut key_headers = self
            .key_sources
            .iter()
            .flat_map(|source| source.value.fields())
            .filter(|field| matches!(field, FieldSource::Header(_)));

        match placeholder {
            Placeholder::Key => key_headers.count() > 0,
            Placeholder::Field(field) => key_headers.any(|header| header == field),
            Placeholder::RecordId
            | Placeholder::Stamp
            | Placeholder::Since
            | Placeholder::Parameter(_)
            | Placeholder::Result(_) => false,
        }
    }

    fn has_combined_key(&self) -> bool {
        self.key_sources
            .iter()
            .any(|source| source.value.fields().len() > 1)
    }

    /// Returns whether a retry can have another value in `field`, and still be accepted as a retry.
    /// That is so unless the field is part of the key or of the fingerprint.
    fn may_differ_in_retry(&self, field: &FieldSource) -> bool {
        // A field of the only key source cannot differ, because that would be another key.
        if let Some(source) = only_source(self.key_sources)
            && source.fields().contains(field)
        {
            return false;
        }

        !is_fingerprinted(field, self.rules)
    }
}
