//! Checks that no other setting depends on the field in `replay.echo`.
//!
//! `replay.echo` names a JSON field that a client may change in each attempt, such as the `id` of
//! JSON-RPC. The fingerprint leaves its value out, and a replay gets the value of the retry. If the
//! idempotency key, a route's `when` or a probe read that field, a retry would get another key or
//! route, or would probe for another operation.

use std::{collections::HashSet, sync::Arc};

use oncegate_core::{
    idempotency::{
        FieldSource, Policy, ProbePlan,
        message::JsonPointer,
        policy::{Mode, probe_plan::Placeholder},
    },
    routes::{Overlaps, Route},
};

use crate::config::{
    file::{ConfigFile, Rules},
    sink::Sink,
    value::later_span,
};

/// Checks the key and the probe of `policy`, which was built from `rules`.
pub(super) fn check(rules: &Rules, policy: &Policy, sink: &mut Sink) {
    let Some(echo) = echo_in_use(policy) else {
        return;
    };
    let span = &rules.replay.echo.span;

    if policy.key.has_request_hash() {
        let span = later_span(span.as_ref(), rules.key.sources.span.as_ref());
        let message = "`replay.echo` cannot be combined with `request-hash`";
        let hint = format!(
            "if the client cannot send a key, set `replay.echo = \"\"`, \
             `fingerprint.body = \"json\"` and `fingerprint.ignore = [{:?}]` on this route; two \
             intended calls within `key.window` that differ only in that field then become one, \
             and a replay has the first call's value, which the client may reject",
            echo.as_str()
        );
        sink.error(span, message).hint(hint);
    }

    for field in policy.key.fields().filter(|field| may_read(field, echo)) {
        let message = format!("the key `{field}` can read the field in `replay.echo`");
        let hint = "a retry with a new value would get another key and execute again; take the \
             key from another field, or set `replay.echo = \"\"` on this route";
        sink.error(span.clone(), message).hint(hint);
    }

    let probe_fields = policy.probe().map_or_default(request_fields);
    for field in probe_fields.iter().filter(|field| may_read(field, echo)) {
        let message = format!("the placeholder `{{{field}}}` can read the field in `replay.echo`");
        let hint = "a retry with a new value would probe for another operation; remove the \
             placeholder, and let the lookup service return `null` in that field";
        sink.error(span.clone(), message).hint(hint);
    }
}

/// Checks that no route's `when` reads an echoed field. `routes` are those of `file`, in order.
///
/// The route's own `replay.echo` counts, and so does that of each route that would get its requests
/// if `when` did not hold. For example, let `[defaults]` echo `json:/id`, and a route have
/// `when = ["json:/id=1"]`. A request with the ID 0 gets `[defaults]`, but its retry with the ID 1
/// gets the route.
pub(super) fn check_when(
    file: &ConfigFile,
    routes: &[Arc<Route>],
    overlaps: &Overlaps<'_>,
    sink: &mut Sink,
) {
    let echoes: HashSet<&JsonPointer> = file
        .all_rules()
        .filter_map(|rules| Some(&rules.replay.echo.value.as_ref()?.0))
        .collect();

    for (route, section) in routes.iter().zip(&file.routes) {
        // The routes of one path can all overlap, so they are compared only for a field that is
        // echoed somewhere.
        let mut fields = route.matcher.expanded_when().map(|one| &one.field);
        if !fields.any(|field| echoes.iter().any(|echo| may_read(field, echo))) {
            continue;
        }

        // These are the routes between which `route`'s `when` chooses.
        let mut candidates = vec![route.as_ref()];
        candidates.extend(overlaps.behind_with_other_body(route));

        for condition in &section.selector.when.value {
            let field = &condition.value.field;
            let echoing = candidates.iter().find(|candidate| {
                echo_in_use(&candidate.policy).is_some_and(|echo| may_read(field, echo))
            });
            let Some(echoing) = echoing else {
                continue;
            };

            let message = format!(
                "`{field}` in `when` can read the field in `replay.echo` of route `{}`",
                echoing.name
            );
            let hint = "a retry with a new value would get another route; use another field, or \
                 set `replay.echo = \"\"` on that route";
            sink.error(condition.span.clone(), message).hint(hint);
        }
    }
}

/// Returns the field in `replay.echo`, unless the route is off.
fn echo_in_use(policy: &Policy) -> Option<&JsonPointer> {
    match policy.mode {
        Mode::Enforce | Mode::Shadow => policy.fingerprint.echo.as_ref(),
        Mode::Off => None,
    }
}

/// Returns whether `field` can differ between two requests that differ only in the value at `echo`.
fn may_read(field: &FieldSource, echo: &JsonPointer) -> bool {
    match field {
        // Only the same pointer reads the value. A longer one finds nothing, because an echoed
        // value has no members. A shorter one selects the enclosing object, and an object is never
        // read as the value of a field.
        FieldSource::Json(pointer) => pointer == echo,
        // A client can send JSON with the content type of a form. The echoed value can then contain
        // any form field: read as a form, `{"id":"&op=pay&"}` has the field `op`.
        FieldSource::Form(_) => true,
        FieldSource::Header(_) | FieldSource::Query(_) | FieldSource::Xml(_) => false,
        // Only a condition on a response can name the whole body.
        FieldSource::Body => false,
    }
}

/// Returns the fields of the request that the placeholders of `plan` read.
fn request_fields(plan: &ProbePlan) -> Vec<&FieldSource> {
    let mut placeholders: Vec<&Placeholder> = plan.placeholders().collect();
    // `plan.placeholders()` omits those of `probe.fetch`, the path of a second request that fetches
    // the response to replay.
    if let Some(fetch) = plan.fetch() {
        placeholders.extend(fetch.0.placeholders());
    }

    let mut fields = Vec::new();
    for placeholder in placeholders {
        if let Placeholder::Field(field) = placeholder {
            fields.push(field);
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::parse;

    const ECHO: &str = "replay.echo = 'json:/id'";

    /// Returns the errors of a file with these lines in `[defaults]` and in the route `rpc`.
    fn errors(defaults: &str, route: &str) -> Option<String> {
        let text = format!(
            "[upstream]\nurl = 'http://127.0.0.1:9000'\n[defaults]\n{defaults}\n\
             [[route]]\nname = 'rpc'\npath = '/rpc'\n{route}"
        );

        let result = parse(&text, "oncegate.toml", Path::new(""), &|_| None);
        result.err().map(|errors| errors.to_string())
    }

    #[test]
    fn settings_that_depend_on_the_value_are_rejected() {
        let probe = "unknown = 'probe'\nprobe.path = '/calls/{key}'";
        let in_path = "unknown = 'probe'\nprobe.path = '/calls/{key}/{json:/id}'";
        let in_match = format!("{probe}\nprobe.match = {{ '/a' = '{{key}}{{json:/id}}' }}");
        let in_fetch =
            format!("{probe}\nprobe.match = {{ '/a' = '{{key}}' }}\nprobe.fetch = '/{{json:/id}}'");

        for (route, expected) in [
            ("key.sources = ['request-hash']", "with `request-hash`"),
            ("key.sources = ['json:/id']", "the key `json:/id`"),
            ("key.sources = [['query:a', 'json:/id']]", "the key"),
            ("key.sources = ['form:key']", "the key `form:key`"),
            ("when = ['json:/id=1']", "`replay.echo` of route `rpc`"),
            ("when = ['form:op=pay']", "`form:op` in `when`"),
            (in_path, "the placeholder `{json:/id}`"),
            (&in_match, "the placeholder `{json:/id}`"),
            (&in_fetch, "the placeholder `{json:/id}`"),
        ] {
            // Each setting is valid without `replay.echo`, and rejected with an own or inherited
            // one.
            assert_eq!(errors("", route), None, "{route}");

            let own = errors("", &format!("{ECHO}\n{route}")).unwrap();
            assert!(own.contains(expected), "{route}\n{own}");

            let inherited = errors(ECHO, route).unwrap();
            assert!(inherited.contains(expected), "{route}\n{inherited}");
        }
    }

    #[test]
    fn hint_for_request_hash_names_a_valid_form_and_its_price() {
        let hash = "key.sources = ['request-hash']";
        let form = [
            r#"replay.echo = """#,
            r#"fingerprint.body = "json""#,
            r#"fingerprint.ignore = ["/id"]"#,
        ];

        let refusal = errors(ECHO, hash).unwrap();
        for part in form.iter().chain(&["become one", "the first call's value"]) {
            assert!(refusal.contains(part), "{part}\n{refusal}");
        }

        assert_eq!(errors(ECHO, &format!("{hash}\n{}", form.join("\n"))), None);
    }

    #[test]
    fn when_must_not_take_a_retry_from_another_route() {
        let route = "replay.echo = ''\nwhen = ['json:/id=1']";

        let errors = errors(ECHO, route).unwrap();
        assert!(errors.contains("of route `_defaults`"), "{errors}");
    }

    #[test]
    fn other_fields_and_routes_without_an_echo_are_accepted() {
        for route in [
            "key.sources = ['json:/params/id', 'query:id']\nwhen = ['json:/method=pay']",
            "key.sources = ['request-hash']\nreplay.echo = ''",
            "key.sources = ['json:/id']\nmode = 'off'",
        ] {
            assert_eq!(errors(ECHO, route), None, "{route}");
        }
    }

    #[test]
    fn only_a_json_field_can_be_echoed() {
        for field in ["/id", "json:", "json:id", "xml:/id", "header:Id"] {
            let errors = errors("", &format!("replay.echo = '{field}'")).unwrap();

            assert!(errors.contains("`json:/POINTER`"), "{field}\n{errors}");
        }
    }
}
