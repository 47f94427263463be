//! Checks the durations, `fingerprint.ignore` and `replay` of one route, or of `[defaults]`, for
//! conflicts with each other and with the global sections.

use std::time::Duration;

use oncegate_core::idempotency::{
    message::{JsonPointer, xml::XmlPath},
    policy::{BodyFormat, Mode},
};

use super::{scope, span_or_fallback};
use crate::config::{
    file::{ConfigFile, Fingerprint, Rules, Upstream},
    sink::Sink,
    types::units::format_duration,
    value::{ParseError, Span, later_span},
};

/// The response headers that oncegate sets on every replay.
const REPLAY_HEADERS: [&str; 2] = ["idempotency-status", "idempotent-replayed"];

pub(super) fn check(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    check_lease(rules, file, sink);
    check_retention(rules, file, sink);

    if let Some(timeout) = rules.response_timeout.value
        && rules.mode.value != Mode::Off
    {
        let span = rules.response_timeout.span.clone();
        check_response_timeout(timeout.0, span, &file.upstream, sink);
    }

    scope::check_sources(rules, file, sink);
    check_ignore(&rules.fingerprint, sink);
    check_replay(rules, sink);
}

/// Returns the shortest `lease` that leaves time to renew it when each store command can take
/// `timeout`.
///
/// Renewals are a third of the lease apart. If `timeout` is at most a quarter of the lease, each
/// renewal therefore ends before the next is due.
pub(crate) fn min_lease(timeout: Duration) -> Duration {
    timeout.saturating_mul(4)
}

fn check_lease(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    let lease = rules.lease.value.0;
    let store_timeout = file.store.timeout.value.0;
    let minimum = min_lease(store_timeout);
    if lease >= minimum {
        return;
    }

    let span = span_or_fallback(&rules.lease, &file.store.timeout);
    let message = format!(
        "`lease` ({}) is shorter than four times `store.timeout` ({})",
        format_duration(lease),
        format_duration(store_timeout)
    );
    let hint = format!(
        "set `lease` to at least {} so that it can be renewed in time, or lower `store.timeout`",
        format_duration(minimum)
    );
    sink.error(span, message).hint(hint);
}

fn check_retention(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    let retention = rules.retention.value.0;
    let upstream = &file.upstream;

    let (max_execution, try_duration) = (&upstream.max_execution, &upstream.try_duration);
    let (name, limit, span) = if retention <= max_execution.value.0 {
        let span = span_or_fallback(&rules.retention, max_execution);
        ("max_execution", max_execution.value.0, span)
    } else if retention <= try_duration.value.0 && upstream.health_uri.value.is_some() {
        let span = span_or_fallback(&rules.retention, try_duration);
        ("try_duration", try_duration.value.0, span)
    } else {
        return;
    };

    let message = format!(
        "`retention` ({}) must be longer than `upstream.{name}` ({})",
        format_duration(retention),
        format_duration(limit)
    );
    let hint = "if a record expires while its request is running, a retry executes again; \
                increase `retention`";
    sink.error(span, message).hint(hint);
}

/// Checks the `response_timeout` of a route or of `[upstream]`.
pub(super) fn check_response_timeout(
    timeout: Duration,
    span: Option<Span>,
    upstream: &Upstream,
    sink: &mut Sink,
) {
    let max_execution = upstream.max_execution.value.0;
    if timeout <= max_execution {
        return;
    }

    let message = format!(
        "`response_timeout` ({}) is longer than `upstream.max_execution` ({})",
        format_duration(timeout),
        format_duration(max_execution)
    );
    let hint =
        "`max_execution` limits the whole request; increase it or shorten `response_timeout`";
    sink.error(span, message).hint(hint);
}

/// Checks that each entry of `fingerprint.ignore` names a part of the body, and not all of it.
fn check_ignore(fingerprint: &Fingerprint, sink: &mut Sink) {
    let Fingerprint { body, ignore, .. } = fingerprint;

    for entry in &ignore.value {
        let result = match body.value {
            BodyFormat::Json => check_ignored_pointer(&entry.value),
            BodyFormat::Xml => check_ignored_xml_path(&entry.value),
            BodyFormat::Form => check_ignored_form_field(&entry.value),
            BodyFormat::Auto | BodyFormat::Raw | BodyFormat::Multipart | BodyFormat::None => {
                // These formats allow no entries at all, so one error covers the whole list.
                let conflict_span = later_span(ignore.span.as_ref(), body.span.as_ref());
                let span = conflict_span.or_else(|| entry.span.clone());
                let message = "`ignore` requires `body = \"json\"`, `\"xml\"` or `\"form\"`";
                let hint = "change `body`, or set `ignore = []` to clear an inherited list";
                sink.error(span, message).hint(hint);
                return;
            }
        };

        if let Err(error) = result {
            sink.parse_error(entry.span.clone(), error);
        }
    }
}

const IGNORE_BODY_HINT: &str = "use `body = \"none\"` to disable body comparison";

fn check_ignored_pointer(pointer: &str) -> Result<(), ParseError> {
    if pointer.is_empty() {
        let message = "an empty JSON Pointer would ignore the whole body";
        return Err(ParseError::new(message).hint(IGNORE_BODY_HINT));
    }
    if !pointer.starts_with('/') {
        let hint = "start with `/`, for example `/metadata/sent_at`";
        return Err(ParseError::new("invalid JSON Pointer").hint(hint));
    }
    if JsonPointer::parse(pointer).is_err() {
        let hint = "in member names, escape `~` as `~0` and `/` as `~1`";
        return Err(ParseError::new("invalid JSON Pointer").hint(hint));
    }
    Ok(())
}

fn check_ignored_xml_path(path: &str) -> Result<(), ParseError> {
    if XmlPath::parse(path).is_err() {
        let hint = "use names without prefixes, for example `/Envelope/Header/Timestamp`; \
                    `Item[1]` is the first `Item`";
        return Err(ParseError::new("invalid XML path").hint(hint));
    }

    // A valid path starts with a slash.
    let names_root_element = !path[1..].contains('/');
    if names_root_element {
        let message = "this path would ignore the whole document";
        return Err(ParseError::new(message).hint(IGNORE_BODY_HINT));
    }
    Ok(())
}

fn check_ignored_form_field(name: &str) -> Result<(), ParseError> {
    if name.is_empty() {
        let hint = "use the name of a form field";
        return Err(ParseError::new("empty field name in `ignore`").hint(hint));
    }
    Ok(())
}

fn check_replay(rules: &Rules, sink: &mut Sink) {
    let drop_headers = &rules.replay.drop_headers.value;

    for kept in &rules.replay.keep_headers.value {
        let name = &kept.value;

        if let Some(dropped) = drop_headers.iter().find(|dropped| dropped.value == name) {
            let span = later_span(kept.span.as_ref(), dropped.span.as_ref());
            let message = format!("`{name}` is in both `drop_headers` and `keep_headers`");
            sink.error(span, message);
        }

        if REPLAY_HEADERS.contains(&name.as_str()) {
            let message =
                format!("`{name}` cannot be in `keep_headers`: oncegate sets it on every replay");
            sink.error(kept.span.clone(), message);
        }
    }
}
