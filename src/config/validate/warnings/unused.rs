//! Warnings about a `forward_auth` or `probe` table that has no effect, because `scope` or
//! `unknown` does not enable it.

use oncegate_core::idempotency::policy::ScopeSource;

use crate::config::{file::ConfigFile, report::Report, route_section::Rules, types::WhenUnknown};

/// Warns about each `forward_auth.request` and `probe.path` that no route uses.
///
/// A value in `[defaults]` may be used only by a route that inherits it. An inherited value keeps
/// its span, its position in the file, so equal spans identify the sections that share a value.
pub(super) fn check(file: &ConfigFile, report: &mut Report) {
    for request in file.all_rules().map(|rules| &rules.forward_auth.request) {
        let is_used = file.all_rules().any(|rules| {
            rules.forward_auth.request.span == request.span && uses_forward_auth(rules)
        });
        if request.value.is_some() && !is_used {
            let message = "`forward_auth` has no effect: `scope` does not list `forward-auth`";
            let hint = "set `scope = [\"forward-auth\"]`";
            report.warning(request.span.clone(), message).hint(hint);
        }
    }

    for path in file.all_rules().map(|rules| &rules.probe.path) {
        let is_used = file
            .all_rules()
            .any(|rules| rules.probe.path.span == path.span && uses_probe(rules));
        if path.value.is_some() && !is_used {
            let message = "`probe` has no effect: `unknown` is not \"probe\"";
            let hint = "set `unknown = \"probe\"`, or remove `probe`";
            report.warning(path.span.clone(), message).hint(hint);
        }
    }
}

fn uses_forward_auth(rules: &Rules) -> bool {
    let scope = &rules.scope.value;
    scope
        .iter()
        .any(|source| source.value == ScopeSource::ForwardAuth)
}

fn uses_probe(rules: &Rules) -> bool {
    rules.unknown.value == WhenUnknown::Probe
}
