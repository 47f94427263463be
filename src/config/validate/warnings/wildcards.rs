//! Warnings about a `*` that probably matches less, or more, than was meant.

use std::fmt::Display;

use oncegate_core::idempotency::policy::BodyFormat;

use crate::config::{
    file::{ConfigFile, Fingerprint, Probe, Rules},
    sink::Sink,
    validate::key_sources,
    value::{List, Span},
};

const MESSAGE: &str = "`*` is not a wildcard and only matches literally";

/// Warns about a `*` inside a segment of a route's path, as in `/api*`. This is only a warning,
/// because it may be meant literally. A `*` that starts a segment is an error, which
/// `types::patterns` reports.
pub(super) fn check_paths(file: &ConfigFile, sink: &mut Sink) {
    for route in &file.routes {
        let Some(path) = &route.selector.path else {
            continue;
        };

        let without_real_wildcard = path.value.as_str().replace("{*", "");
        if without_real_wildcard.contains('*') {
            let hint = "use `{id}` to match one segment, or a final `{*rest}` to match the rest of \
                        the path";
            sink.warning(path.span.clone(), MESSAGE).hint(hint);
        }
    }
}

/// Warns about a `*` in the name of a header, cookie, field or JSON member, which would then never
/// be found.
pub(super) fn check_names(file: &ConfigFile, sink: &mut Sink) {
    for route in &file.routes {
        for condition in &route.selector.when.value {
            check_name(&condition.value.field, &condition.span, sink);
        }
    }

    for rules in file.all_rules() {
        check_rules(rules, file, sink);
        check_probe(&rules.probe, sink);
    }
}

fn check_rules(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    for condition in rules.outcome.conditions().all() {
        check_name(&condition.value.field, &condition.span, sink);
    }

    check_list(&key_sources::effective(rules, file), sink);
    check_list(&rules.scope, sink);
    check_ignore(&rules.fingerprint, sink);
    check_list(&rules.fingerprint.headers, sink);
    check_list(&rules.reference, sink);
    check_list(&rules.replay.drop_headers, sink);
    check_list(&rules.replay.keep_headers, sink);

    for (header, field) in &rules.caller_headers.from_body {
        check_name(header, &field.span, sink);
        check_name(&field.value, &field.span, sink);
    }
    if let Some(stamp) = &rules.stamp.value {
        check_name(stamp.0.name(), &rules.stamp.span, sink);
    }
}

/// In these JSON Pointers, and in no others, the segment `*` is each element of an array.
fn check_ignore(fingerprint: &Fingerprint, sink: &mut Sink) {
    if fingerprint.body.value != BodyFormat::Json {
        return check_list(&fingerprint.ignore, sink);
    }

    for entry in &fingerprint.ignore.value {
        let mut segments = entry.value.split('/');
        if segments.any(|segment| segment != "*" && segment.contains('*')) {
            let hint = "write the exact name, or list each one; only a whole segment `*` is each \
                        element of an array";
            sink.warning(entry.span.clone(), MESSAGE).hint(hint);
        } else if entry.value.ends_with("/*") {
            let message = "a final `*` ignores each element, so any arrays of one length match";
            let hint = "name the member that changes, as in `/events/*/sent_at`; in an object, \
                        `*` is only a name";
            sink.warning(entry.span.clone(), message).hint(hint);
        }
    }
}

fn check_probe(probe: &Probe, sink: &mut Sink) {
    if let Some(results) = &probe.results.value {
        check_name(results.as_str(), &probe.results.span, sink);
    }
    if let Some(timestamp) = &probe.timestamp.value {
        check_name(timestamp.0.as_str(), &probe.timestamp.span, sink);
    }
    for (member, template) in &probe.conditions {
        check_name(member, &template.span, sink);
    }
}

fn check_list<T: Display>(list: &List<T>, sink: &mut Sink) {
    for entry in &list.value {
        check_name(&entry.value, &entry.span, sink);
    }
}

fn check_name(name: impl Display, span: &Option<Span>, sink: &mut Sink) {
    if name.to_string().contains('*') {
        let hint = "write the exact name, or list each one; in a JSON Pointer, an array element \
                    needs its index";
        sink.warning(span.clone(), MESSAGE).hint(hint);
    }
}
