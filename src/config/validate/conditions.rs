//! Checks the conditions in `when`, `outcome.release_if` and `outcome.unknown_if`.
//!
//! `when` selects the route. If a retry could change one of its fields unnoticed, it could get
//! another route, and with it another record ID or probe. The fingerprint must therefore cover
//! every field in `when`. A header is added to it. A field of the body that the fingerprint leaves
//! out is an error. The header that holds the key is an exception: see [`check_key_tests`].

use oncegate_core::{
    idempotency::{
        FieldSource,
        policy::{
            StatusClasses,
            condition::{Condition, Test},
        },
    },
    routes::{Matcher, Route},
};

use super::{fields::is_fingerprinted, key_sources};
use crate::config::{
    file::{self, ConfigFile, Rules, outcome::OutcomeConditions},
    sink::Sink,
    value::Located,
};

/// Returns the rules of `route`, with the headers that its `when` reads added to the fingerprint.
pub(super) fn rules_with_when_headers(route: &file::Route, file: &ConfigFile) -> Rules {
    let mut rules = route.rules.clone();
    let sources = key_sources::effective(&rules, file).value;
    let first_key_header = sources.first().and_then(|source| source.value.as_header());

    for condition in &route.selector.when.value {
        let FieldSource::Header(name) = &condition.value.field else {
            continue;
        };

        // If the first key source is present, it is the key, and cannot change in a retry. Leaving
        // it out lets a reload add or remove this condition without changing any fingerprint. A
        // later source may be present without being the key.
        if condition.value.test == Test::Present && first_key_header == Some(name) {
            continue;
        }

        rules.fingerprint.headers.value.push(Located {
            value: name.clone(),
            span: condition.span.clone(),
        });
    }

    rules
}

pub(super) fn check_when(route: &file::Route, sink: &mut Sink) {
    let when = &route.selector.when.value;
    reject_negated(when, sink);

    for (index, condition) in when.iter().enumerate() {
        let field = &condition.value.field;
        let span = &condition.span;

        // `rules_with_when_headers` ensures that a retry cannot change a header.
        let is_header = matches!(field, FieldSource::Header(_));
        if *field == FieldSource::Body {
            let message = "`body` is not a field of a request";
            let hint = "use `json:/POINTER`, `xml:/PATH` or `form:NAME`; `body` is only for \
                 `outcome.release_if` and `outcome.unknown_if`";
            sink.error(span.clone(), message).hint(hint);
        } else if !is_header && !is_fingerprinted(field, &route.rules) {
            let message = format!("`{field}` in `when` is not covered by the fingerprint");
            let hint = "a retry could change it and get another route; change `fingerprint.body` \
                 or `fingerprint.ignore`";
            sink.error(span.clone(), message).hint(hint);
        }

        let is_contradicted = when[..index]
            .iter()
            .any(|earlier| earlier.value.contradicts(&condition.value));
        if is_contradicted {
            let message = format!("`when` requires two values of `{field}`");
            let hint = "all conditions must hold; write one route for each value";
            sink.error(span.clone(), message).hint(hint);
        }
    }
}

/// Checks the key headers that [`rules_with_when_headers`] has left out of the fingerprint.
/// `routes` are those of `file`, in order.
///
/// A retry can send the same key in another place, and so reach its record through another route.
/// That is harmless unless the two routes handle an unknown outcome differently.
pub(super) fn check_key_tests(
    file: &ConfigFile,
    routes: &[Route],
    defaults: &Route,
    sink: &mut Sink,
) {
    for (route, section) in routes.iter().zip(&file.routes) {
        let policy = &route.policy;
        let key_test = section.selector.when.value.iter().find(|condition| {
            matches!(&condition.value.field, FieldSource::Header(name)
                if !policy.fingerprint.headers.contains(name))
        });
        let Some(key_test) = key_test.filter(|_| route.is_enforcing()) else {
            continue;
        };
        let field = &key_test.value.field;

        let conflicting = fallbacks(route, routes, defaults).find(|other| {
            let key = &other.policy.key;
            let may_share_records =
                key.per_path == policy.key.per_path && key.fields().any(|source| source != field);
            other.is_enforcing() && may_share_records && other.policy.unknown != policy.unknown
        });
        let Some(other) = conflicting else {
            continue;
        };

        let message = format!(
            "a retry could send its key elsewhere than in `{field}` and get route `{}`, which has \
             another `unknown` or `probe`",
            other.name
        );
        let hint = "it could then execute again; add the header to this route's \
                    `fingerprint.headers`, so that such a retry is refused";
        sink.error(key_test.span.clone(), message).hint(hint);
    }
}

/// Returns the routes that may get a request of `route` if its `when` does not hold.
fn fallbacks<'a>(
    route: &'a Route,
    routes: &'a [Route],
    defaults: &'a Route,
) -> impl Iterator<Item = &'a Route> {
    let without_when = Matcher {
        when: Vec::new(),
        ..route.matcher.clone()
    };
    let last = routes.iter().find(|other| {
        other.matcher == without_when && other.policy.methods == route.policy.methods
    });

    routes.iter().chain([defaults]).filter(move |other| {
        let is_hidden = last.is_some_and(|last| last.takes_requests_from(other));
        route.takes_requests_from(other) && !is_hidden
    })
}

/// Checks `outcome.release_if` and `outcome.unknown_if`.
pub(super) fn check_outcome(
    conditions: &OutcomeConditions<'_>,
    classes: &StatusClasses,
    sink: &mut Sink,
) {
    for condition in conditions.all() {
        let field = &condition.value.field;
        if matches!(field, FieldSource::Form(_) | FieldSource::Query(_)) {
            let message = format!("`{field}` is not a field of a response");
            let hint = "use `json:/POINTER`, `xml:/PATH`, `header:NAME` or `body`";
            sink.error(condition.span.clone(), message).hint(hint);
        }
    }

    // A match releases the key, so a retry executes again. The mere presence of a field such as
    // `json:/errors` does not show that nothing was executed.
    for condition in conditions.release_if {
        if condition.value.test == Test::Present {
            let message = "a condition in `release_if` requires a value";
            let hint = "any error can follow a commit; name a harmless one with `=VALUE`, or move \
                        this to `unknown_if`";
            sink.error(condition.span.clone(), message).hint(hint);
        }
    }

    reject_negated(conditions.unknown_if, sink);
    if classes.is_webhook() {
        reject_second_success(conditions.release_if, sink);
    } else {
        reject_negated(conditions.release_if, sink);
    }
}

fn negated(conditions: &[Located<Condition>]) -> impl Iterator<Item = &Located<Condition>> {
    conditions
        .iter()
        .filter(|condition| condition.value.is_negated())
}

fn reject_negated(conditions: &[Located<Condition>], sink: &mut Sink) {
    for condition in negated(conditions) {
        let message = "`!=` is allowed only in the `release_if` of the `webhook` preset";
        let hint = "it also holds for a malformed body, which could cause a duplicate; name each \
                    value with `=`";
        sink.error(condition.span.clone(), message).hint(hint);
    }
}

fn reject_second_success(release_if: &[Located<Condition>], sink: &mut Sink) {
    let mut fields = Vec::new();

    for condition in negated(release_if) {
        let field = &condition.value.field;
        if fields.contains(&field) {
            let message = format!("`release_if` has `!=` twice for `{field}`");
            let hint = "every response differs from one of two values; keep only the one that the \
                        sender accepts";
            sink.error(condition.span.clone(), message).hint(hint);
        }
        fields.push(field);
    }
}
