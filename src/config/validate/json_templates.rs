//! Builds and checks the JSON templates of a route: `forward_auth.body`, `probe.body`,
//! `probe.response` and `error_json`. The module `probe` checks the placeholders of a probe's body.

use oncegate_core::idempotency::{
    FieldSource,
    policy::{
        Policy, Written,
        json_template::{JsonTemplate, TemplateError},
        probe_plan::Placeholder,
    },
};
use serde_json::Value;

use crate::{
    config::{file::Rules, sink::Sink, types::json_table::JsonTable, value::Located},
    proxy::protect::auth_request,
};

/// Returns `None` after an error has been reported. `is_parameter` accepts the names of the
/// setting's own placeholders.
pub(super) fn parse(
    table: &JsonTable,
    is_parameter: &dyn Fn(&str) -> bool,
    sink: &mut Sink,
) -> Option<JsonTemplate> {
    let Located { value, span } = &table.0;

    let error = match JsonTemplate::parse(value, is_parameter) {
        Ok(template) => {
            for member in value.values() {
                warn_of_unknown_names(member, &template, table, sink);
            }
            return Some(template);
        }
        Err(error) => error,
    };

    let diagnostic = sink.error(span.clone(), error.to_string());
    match error {
        TemplateError::NotWhole(name) => diagnostic.hint(format!(
            "give it a string of its own, such as a GraphQL variable; if the braces are text, \
             write `{{ {name} }}`"
        )),
        TemplateError::Invalid { .. } => diagnostic.hint("for example `{json:/order_id}`"),
    };
    None
}

/// A misspelled placeholder would be sent as text, and a probe would then find nothing.
fn warn_of_unknown_names(
    value: &Value,
    template: &JsonTemplate,
    table: &JsonTable,
    sink: &mut Sink,
) {
    let elements = value.as_array().into_iter().flatten();
    let members = value
        .as_object()
        .into_iter()
        .flat_map(|object| object.values());
    for part in elements.chain(members) {
        warn_of_unknown_names(part, template, table, sink);
    }

    let is_word = |name: &str| !name.contains([' ', '\n', '"', '(', '{', '}']);
    if let Some(text) = value.as_str()
        && let Some(name) = text.strip_circumfix('{', '}')
        && !name.is_empty()
        && is_word(name)
        && template.slots().iter().all(|slot| slot.name != name)
    {
        let message = format!("`{text}` is not a placeholder here, and is sent as text");
        let hint = format!("correct its name; if it is text, write `{{ {name} }}`");
        sink.warning(table.0.span.clone(), message).hint(hint);
    }
}

/// Reports each placeholder that `is_allowed` does not accept. `allowed` describes the others.
fn restrict(
    template: &JsonTemplate,
    table: &JsonTable,
    is_allowed: impl Fn(&Placeholder) -> bool,
    allowed: &str,
    sink: &mut Sink,
) {
    for slot in template.slots() {
        if !is_allowed(&slot.placeholder) {
            let message = format!("`{{{}}}` is not allowed here", slot.name);
            sink.error(table.0.span.clone(), message).hint(allowed);
        }
    }
}

pub(super) fn resolve_error_json(
    table: &JsonTable,
    sink: &mut Sink,
) -> Option<Written<JsonTemplate>> {
    if !table.is_set() {
        return None;
    }

    let template = parse(table, &|name| matches!(name, "detail" | "type"), sink)?;
    let is_allowed = |placeholder: &Placeholder| matches!(placeholder, Placeholder::Parameter(_));
    let allowed = "`error_json` takes only `{detail}` and `{type}`";
    restrict(&template, table, is_allowed, allowed, sink);
    Some(sink.written(template, &table.0.span))
}

pub(super) fn resolve_probe_response(
    table: &JsonTable,
    sink: &mut Sink,
) -> Option<Written<JsonTemplate>> {
    if !table.is_set() {
        return None;
    }

    // A value of the request may be a credential, which must not be stored.
    let template = parse(table, &|_| false, sink)?;
    let is_allowed = |placeholder: &Placeholder| matches!(placeholder, Placeholder::Result(_));
    let allowed = "`probe.response` takes only `{result:/POINTER}`, and `{result:}` for the whole \
                   element; `replay.echo` copies an `id` from the retry";
    restrict(&template, table, is_allowed, allowed, sink);
    Some(sink.written(template, &table.0.span))
}

/// Checks the placeholders of the lookup of `policy`, which was built from `rules`.
pub(super) fn check_lookup(rules: &Rules, policy: &Policy, sink: &mut Sink) {
    let lookup = policy.scope.forward_auth.as_ref();
    let Some(template) = lookup.and_then(|auth| auth.body.as_ref()) else {
        return;
    };

    let is_carried = |placeholder: &Placeholder| {
        matches!(placeholder, Placeholder::Field(FieldSource::Header(name))
            if auth_request::carries(policy, name))
    };
    let allowed = "`forward_auth.body` takes only `{header:NAME}`, for a header that the lookup \
                   carries; list it in `forward_auth.headers`, and a field of the body in \
                   `caller_headers.from_body` too";
    restrict(
        template,
        &rules.forward_auth.body,
        is_carried,
        allowed,
        sink,
    );
}
