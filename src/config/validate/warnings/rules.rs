//! Warnings about the rules of one section, which is `[defaults]` or a `[[route]]`.
//!
//! In each function, `base` is what the section inherits from. Most warnings concern a combination
//! of keys, and appear only in a section that overrides one of them. If the section inherits them
//! all, the combination was already checked in `base`.

use oncegate_core::idempotency::policy::{Mode, StatusPattern};

use crate::{
    config::{
        Settings,
        file::Rules,
        sink::Sink,
        types::{
            BoundedDuration, WhenUnknown,
            units::{format_duration, format_size},
        },
        validate::probe::{LISTABLE_STATUSES, lists_status},
        value::{List, Span},
    },
    proxy::body::LARGE_REQUEST_BYTES,
};

pub(super) fn check(rules: &Rules, base: &Rules, settings: &Settings, sink: &mut Sink) {
    check_lease(rules, base, sink);
    check_anonymous(rules, base, sink);
    check_shutdown_grace(rules, base, settings, sink);

    match rules.unknown.value {
        WhenUnknown::Probe => {
            check_settle(rules, base, settings, sink);
            check_probe_statuses(rules, base, sink);
        }
        WhenUnknown::Hold | WhenUnknown::Retry => {}
    }

    check_body_limits(rules, settings, sink);
}

/// Warns at the first key that the section overrides, if there is one. `overrides` has an entry for
/// each key that the warning concerns: where the section sets it, or `None` if it is inherited.
fn warn_unless_inherited(overrides: &[Option<Span>], message: &str, hint: &str, sink: &mut Sink) {
    if let Some(span) = overrides.iter().flatten().next() {
        sink.warning(Some(span.clone()), message).hint(hint);
    }
}

fn check_lease(rules: &Rules, base: &Rules, sink: &mut Sink) {
    let lease = rules.lease.value.0;
    let retention = rules.retention.value.0;
    if lease <= retention {
        return;
    }

    let overrides = [
        rules.lease.span_if_overridden(&base.lease),
        rules.retention.span_if_overridden(&base.retention),
    ];
    let message = format!(
        "`lease` ({}) is longer than `retention` ({})",
        format_duration(lease),
        format_duration(retention)
    );
    let hint = "the record would expire before its lease; shorten `lease` or increase `retention`";
    warn_unless_inherited(&overrides, &message, hint, sink);
}

fn check_anonymous(rules: &Rules, base: &Rules, sink: &mut Sink) {
    if !rules.scope.value.is_empty() {
        return;
    }

    let overrides = [rules.anonymous.span_if_overridden(&base.anonymous)];
    let message = "`anonymous` has no effect with `scope = []`: all callers share one scope";
    let hint = "remove `anonymous`, or add a credential to `scope`";
    warn_unless_inherited(&overrides, message, hint, sink);
}

fn check_shutdown_grace(rules: &Rules, base: &Rules, settings: &Settings, sink: &mut Sink) {
    let Some(BoundedDuration(timeout)) = rules.response_timeout.value else {
        return;
    };
    let grace = settings.proxy.shutdown_grace;
    if timeout <= grace || rules.mode.value != Mode::Enforce {
        return;
    }

    let overrides = [
        rules
            .response_timeout
            .span_if_overridden(&base.response_timeout),
        rules.mode.span_if_overridden(&base.mode),
    ];
    let message = format!(
        "`response_timeout` ({}) is longer than `server.shutdown_grace` ({})",
        format_duration(timeout),
        format_duration(grace)
    );
    let hint = "a request that outlasts the grace period at shutdown gets an unknown outcome; \
                increase it";
    warn_unless_inherited(&overrides, &message, hint, sink);
}

/// `probe.settle` should outlast a request that is still running, and end before the record
/// expires.
fn check_settle(rules: &Rules, base: &Rules, settings: &Settings, sink: &mut Sink) {
    let Some(BoundedDuration(settle)) = rules.probe.settle.value else {
        return;
    };
    let settle_override = rules.probe.settle.span_if_overridden(&base.probe.settle);
    let unknown_override = rules.unknown.span_if_overridden(&base.unknown);

    let response_timeout = match rules.response_timeout.value {
        Some(BoundedDuration(timeout)) => timeout,
        None => settings.upstream.response_timeout,
    };
    if settle < response_timeout {
        let overrides = [
            settle_override.clone(),
            unknown_override.clone(),
            rules
                .response_timeout
                .span_if_overridden(&base.response_timeout),
        ];
        let message = format!(
            "`settle` ({}) is shorter than `response_timeout` ({})",
            format_duration(settle),
            format_duration(response_timeout)
        );
        let hint = "a request that is still running could be executed again; set `settle` to at \
                    least the longest request time";
        warn_unless_inherited(&overrides, &message, hint, sink);
    }

    let retention = rules.retention.value.0;
    if settle >= retention {
        let overrides = [
            settle_override,
            rules.retention.span_if_overridden(&base.retention),
            unknown_override,
        ];
        let message = format!(
            "`settle` ({}) is not shorter than `retention` ({})",
            format_duration(settle),
            format_duration(retention)
        );
        let hint = "the record expires before a `not_executed` result can be used; shorten \
                    `settle` or increase `retention`";
        warn_unless_inherited(&overrides, &message, hint, sink);
    }
}

fn check_probe_statuses(rules: &Rules, base: &Rules, sink: &mut Sink) {
    let probe = &rules.probe;

    if probe.is_search() && !probe.not_executed.value.is_empty() {
        let overrides = [probe
            .not_executed
            .span_if_overridden(&base.probe.not_executed)];
        let message = "`not_executed` has no effect with `match`: only the body can show that the \
                       operation was not executed";
        warn_unless_inherited(&overrides, message, "remove `not_executed`", sink);
    }

    for (name, list, base_list) in [
        ("executed", &probe.executed, &base.probe.executed),
        (
            "not_executed",
            &probe.not_executed,
            &base.probe.not_executed,
        ),
    ] {
        let Some(status) = first_inconclusive_status(list) else {
            continue;
        };

        let overrides = [
            list.span_if_overridden(base_list),
            rules.unknown.span_if_overridden(&base.unknown),
        ];
        let message = format!(
            "`{name}` contains {status}, which does not show whether the operation was executed"
        );
        let hint =
            "remove authentication, timeout, rate limit and server error statuses from the list";
        warn_unless_inherited(&overrides, &message, hint, sink);
    }
}

/// Returns the first status in `list` that comes from authentication, rate limiting or a failure,
/// and not from a query for the operation.
fn first_inconclusive_status(list: &List<StatusPattern>) -> Option<u16> {
    LISTABLE_STATUSES
        .filter(|status| matches!(status, 401 | 403 | 407 | 408 | 425 | 429 | 500..))
        .find(|status| lists_status(list, *status))
}

/// Warns about a body limit that allows more than `limits.body_memory` can hold.
fn check_body_limits(rules: &Rules, settings: &Settings, sink: &mut Sink) {
    let memory = settings.proxy.body_memory;
    // A request body of up to `LARGE_REQUEST_BYTES` may use all of the memory, and a larger one
    // only half of it. The largest body that fits is the greater of these two bounds.
    let small_request_room = memory.min(LARGE_REQUEST_BYTES);
    let request_room = small_request_room.max(memory / 2);

    for (key, limit, room) in [
        ("max_request_body", &rules.max_request_body, request_room),
        ("max_response_body", &rules.max_response_body, memory),
    ] {
        if limit.value.0 <= room {
            continue;
        }

        let message = format!(
            "`{key}` is {}, but `limits.body_memory` ({}) has room for only {}",
            format_size(limit.value.0),
            format_size(memory),
            format_size(room)
        );
        let hint = "a larger body can never be buffered; raise `limits.body_memory` or lower the \
                    body limit";
        sink.warning(limit.span.clone(), message).hint(hint);
    }
}
