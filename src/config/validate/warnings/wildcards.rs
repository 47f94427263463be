//! Warnings about a `*` that was probably meant as a wildcard, but only matches itself.

use std::fmt::Display;

use crate::config::{
    file::ConfigFile,
    report::Report,
    route_section::{Probe, Rules},
    validate::key_sources,
    value::{List, Span},
};

const MESSAGE: &str = "`*` is not a wildcard and only matches literally";

/// Warns about a `*` inside a segment of a route's path, as in `/api*`. This is only a warning,
/// because it may be meant literally. A `*` that starts a segment is an error, which
/// `types::patterns` reports.
pub(super) fn check_paths(file: &ConfigFile, report: &mut Report) {
    for route in &file.routes {
        let Some(path) = &route.selector.path else {
            continue;
        };

        let without_real_wildcard = path.value.as_str().replace("{*", "");
        if without_real_wildcard.contains('*') {
            let hint = "use `{id}` to match one segment, or a final `{*rest}` to match the rest of \
                        the path";
            report.warning(path.span.clone(), MESSAGE).hint(hint);
        }
    }
}

/// Warns about a `*` in the name of a header, cookie, field or JSON member, which would then never
/// be found.
pub(super) fn check_names(file: &ConfigFile, report: &mut Report) {
    for route in &file.routes {
        for condition in &route.selector.when.value {
            check_name(&condition.value.field, &condition.span, report);
        }
    }

    for rules in file.all_rules() {
        check_rules(rules, file, report);
        check_probe(&rules.probe, report);
    }
}

fn check_rules(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    for condition in rules.outcome.conditions().all() {
        check_name(&condition.value.field, &condition.span, report);
    }

    check_list(&key_sources::effective(rules, file), report);
    check_list(&rules.scope, report);
    check_list(&rules.fingerprint.ignore, report);
    check_list(&rules.fingerprint.headers, report);
    check_list(&rules.reference, report);
    check_list(&rules.replay.drop_headers, report);
    check_list(&rules.replay.keep_headers, report);

    if let Some(stamp) = &rules.stamp.value {
        check_name(stamp.0.name(), &rules.stamp.span, report);
    }
}

fn check_probe(probe: &Probe, report: &mut Report) {
    if let Some(results) = &probe.results.value {
        check_name(results.as_str(), &probe.results.span, report);
    }
    if let Some(timestamp) = &probe.timestamp.value {
        check_name(timestamp.0.as_str(), &probe.timestamp.span, report);
    }
    for (member, template) in &probe.conditions {
        check_name(member, &template.span, report);
    }
}

fn check_list<T: Display>(list: &List<T>, report: &mut Report) {
    for entry in &list.value {
        check_name(&entry.value, &entry.span, report);
    }
}

fn check_name(name: impl Display, span: &Option<Span>, report: &mut Report) {
    if name.to_string().contains('*') {
        let hint = "write the exact name, or list each one; in a JSON Pointer, an array element \
                    needs its index";
        report.warning(span.clone(), MESSAGE).hint(hint);
    }
}
