//! Checks the conditions in `when`, `outcome.release_if` and `outcome.unknown_if`.
//!
//! `when` selects the route. If a retry could change one of its fields unnoticed, it could get
//! another route, and with it another record ID or probe. The fingerprint must therefore cover
//! every field in `when`. A header is simply added to it. A field of the body that the fingerprint
//! leaves out is an error, unless `when` only asks whether the route's key is present.

use oncegate_core::idempotency::{
    FieldSource,
    policy::{
        StatusClasses,
        condition::{Condition, Test},
    },
};

use super::{fields::is_fingerprinted, key_sources::only_source};
use crate::config::{
    file::{Route, Rules, outcome::OutcomeConditions},
    sink::Sink,
    value::Located,
};

/// A text that only a pattern such as `.+` matches.
const UNFORESEEN_ERROR: &str = "\u{1}?\u{1}";

/// Returns the rules of `route`, with each header that its `when` reads added to the fingerprint.
pub(super) fn rules_with_when_headers(route: &Route) -> Rules {
    let mut rules = route.rules.clone();

    for condition in &route.selector.when.value {
        if let FieldSource::Header(name) = &condition.value.field {
            rules.fingerprint.headers.value.push(Located {
                value: name.clone(),
                span: condition.span.clone(),
            });
        }
    }

    rules
}

pub(super) fn check_when(route: &Route, sink: &mut Sink) {
    let when = &route.selector.when.value;
    reject_negated(when, sink);

    for (index, condition) in when.iter().enumerate() {
        let field = &condition.value.field;
        let span = &condition.span;
        check_misplaced_pattern(condition, sink);

        // `rules_with_when_headers` makes the fingerprint cover a header.
        let is_header = matches!(field, FieldSource::Header(_));
        if *field == FieldSource::Body {
            let message = "`body` is not a field of a request";
            let hint = "use `json:/POINTER`, `xml:/PATH` or `form:NAME`; `body` is only for \
                 `outcome.release_if` and `outcome.unknown_if`";
            sink.error(span.clone(), message).hint(hint);
        } else if !is_header
            && !is_fingerprinted(field, &route.rules)
            && !tests_for_key(&condition.value, &route.rules)
        {
            let message = format!("`{field}` in `when` is not covered by the fingerprint");
            let hint = "a retry could change it and get another route; change `fingerprint.body` \
                 or `fingerprint.ignore`";
            sink.error(span.clone(), message).hint(hint);
        }

        let contradicted = when[..index]
            .iter()
            .find(|earlier| earlier.value.contradicts(&condition.value));
        if let Some(earlier) = contradicted {
            let tests = [&earlier.value.test, &condition.value.test];
            let message = if tests.contains(&&Test::Absent) {
                format!("`when` requires that `{field}` is both present and absent")
            } else {
                format!("`when` requires two values of `{field}`")
            };
            let hint = "all conditions must hold; write one route for each case";
            sink.error(span.clone(), message).hint(hint);
        }
    }
}

/// Warns about a condition such as `header:Op~=pay|refund`, which compares the header `Op~`.
fn check_misplaced_pattern(condition: &Located<Condition>, sink: &mut Sink) {
    let Condition { field, test } = &condition.value;

    if matches!(test, Test::Equals(_)) && field.name().ends_with('~') {
        let message = format!("this is no pattern: it compares the field `{field}` with a value");
        let hint = "`~=` works only on `json:`, `xml:` and `body`; name each value with `=`";
        sink.warning(condition.span.clone(), message).hint(hint);
    }
}

/// Returns whether `condition` holds for every request that has the route's key. A request for
/// which it is false has no key, so it is not a retry.
fn tests_for_key(condition: &Condition, rules: &Rules) -> bool {
    condition.test == Test::Present
        && only_source(&rules.key.sources.value)
            .is_some_and(|source| source.fields().contains(&condition.field))
}

/// Checks `outcome.release_if` and `outcome.unknown_if`.
pub(super) fn check_outcome(
    conditions: &OutcomeConditions<'_>,
    classes: &StatusClasses,
    sink: &mut Sink,
) {
    for condition in conditions.all() {
        check_misplaced_pattern(condition, sink);

        let field = &condition.value.field;
        if condition.value.test == Test::Absent {
            let message = "`!FIELD` is allowed only in `when`";
            let hint = "name a field that the failed response has";
            sink.error(condition.span.clone(), message).hint(hint);
        } else if matches!(field, FieldSource::Form(_) | FieldSource::Query(_)) {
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
        } else if let Test::Matches(pattern) = &condition.value.test
            && pattern.matches(UNFORESEEN_ERROR)
        {
            let message = "this pattern also releases the key for errors that it does not name";
            let hint = "any error can follow a commit, and `.+` matches `false` and `0` too; name \
                        the harmless errors, or move this to `unknown_if`";
            sink.warning(condition.span.clone(), message).hint(hint);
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
        let operator = if condition.value.pattern().is_some() {
            "!~="
        } else {
            "!="
        };
        let message =
            format!("`{operator}` is allowed only in the `release_if` of the `webhook` preset");
        let hint = "it also holds for a malformed body, which could cause a duplicate; name each \
                    value with `=`";
        sink.error(condition.span.clone(), message).hint(hint);
    }
}

fn reject_second_success(release_if: &[Located<Condition>], sink: &mut Sink) {
    let mut fields: Vec<&FieldSource> = Vec::new();

    for condition in negated(release_if) {
        let field = &condition.value.field;
        if fields.iter().any(|earlier| earlier.is_same_field(field)) {
            let message = format!("`release_if` has `!~=` or `!=` twice for `{field}`");
            let hint = "every response differs from one of two values; keep only the one that the \
                        sender accepts, or write one pattern, as in `body!~=ok|done`";
            sink.error(condition.span.clone(), message).hint(hint);
        }
        fields.push(field);
    }
}
