//! Resolves `key.sources` and its shorthand `key.header`, and checks them against the other rules
//! of a route.

use http::Method;
use oncegate_core::idempotency::{
    FieldSource,
    policy::{BodyFormat, KeyRules, KeySource, Uniqueness},
};

use super::reads_field;
use crate::config::{
    file::ConfigFile,
    report::Report,
    route_section::{Fingerprint, Rules},
    types::units::format_duration,
    value::{List, Located, Span, later_span},
};

/// Where a value is set. A later variant overrides an earlier one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SetIn {
    BuiltIn,
    Defaults,
    Route,
}

/// Returns where `value` is set. A built-in default has no span, and an inherited value has that of
/// `in_defaults`.
fn set_in<T>(value: &Located<T>, in_defaults: &Located<T>) -> SetIn {
    match (&value.span, value.span_if_overridden(in_defaults)) {
        (None, _) => SetIn::BuiltIn,
        (Some(_), None) => SetIn::Defaults,
        (Some(_), Some(_)) => SetIn::Route,
    }
}

/// Returns the sources that apply. Either setting on a route replaces both settings of
/// `[defaults]`.
pub(super) fn effective(rules: &Rules, file: &ConfigFile) -> List<KeySource> {
    let (key, defaults) = (&rules.key, &file.defaults.key);
    if set_in(&key.sources, &defaults.sources) > set_in(&key.header, &defaults.header) {
        return key.sources.clone();
    }
    let source = Located {
        value: KeySource::header(key.header.value.clone()),
        span: key.header.span.clone(),
    };
    Located {
        value: vec![source],
        span: key.header.span.clone(),
    }
}

/// Reports each conflict that involves the key sources of `rules`.
pub(super) fn check(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let (key, defaults) = (&rules.key, &file.defaults.key);
    if report.is_invalid(&key.sources) || report.is_invalid(&key.header) {
        return;
    }
    let are_equivalent = matches!(&key.sources.value[..], [only] if only.value.as_header() == Some(&key.header.value));
    if !are_equivalent
        && set_in(&key.sources, &defaults.sources) == set_in(&key.header, &defaults.header)
    {
        let hint = "remove `header`, and list the header in `sources` as `header:NAME`";
        let span = later_span(key.header.span.as_ref(), key.sources.span.as_ref());
        report
            .error(span, "`key.header` and `key.sources` are both set")
            .hint(hint);
    }
    let sources = effective(rules, file);
    if sources.value.is_empty() {
        let hint = "list a source such as `header:Idempotency-Key`, or set `mode = \"off\"`";
        report
            .error(sources.span.clone(), "`key.sources` is empty")
            .hint(hint);
    }
    for (index, source) in sources.value.iter().enumerate() {
        match source.value {
            KeySource::Field(_) | KeySource::Combined(_) => {
                source
                    .value
                    .fields()
                    .iter()
                    .for_each(|field| check_field(field, source.span.as_ref(), rules, report));
            }
            KeySource::RequestHash if set_in(&key.sources, &defaults.sources) != SetIn::Route => {
                let hint = "it merges intentional repeats, so list it on each `[[route]]` where \
                     that is harmless";
                report
                    .error(
                        source.span.clone(),
                        "`request-hash` is not allowed in `[defaults]`",
                    )
                    .hint(hint);
            }
            KeySource::RequestHash if index + 1 < sources.value.len() => {
                let hint = "move it to the end: every request has a hash, so later sources would \
                     never be used";
                report
                    .error(
                        source.span.clone(),
                        "`request-hash` must be the last key source",
                    )
                    .hint(hint);
            }
            KeySource::RequestHash => check_request_hash(source.span.as_ref(), rules, report),
        }
    }
    check_window_is_used(rules, file, report);
}

/// A credential cannot be the key, and the key cannot be in `scope`: it is not secret and does not
/// identify a caller.
fn check_field(field: &FieldSource, span: Option<&Span>, rules: &Rules, report: &mut Report) {
    if let Some(entry) = rules
        .scope
        .value
        .iter()
        .find(|entry| reads_field(&entry.value, field))
    {
        let place = if matches!(field, FieldSource::Header(_)) {
            "key header"
        } else {
            "key"
        };
        let message = format!(
            "`{}` cannot be both the {place} and an entry in `scope`",
            entry.value.name()
        );
        let hint = "in `scope`, list a credential that identifies the caller";
        report
            .error(later_span(entry.span.as_ref(), span), message)
            .hint(hint);
    }
    if is_in_ignored_array(field, rules) {
        let message = format!("`{field}` is inside an array that the fingerprint ignores");
        let hint = "a later batch with the same element gets a replay, and its other events are \
             lost; use `request-hash`, or an ID of the whole delivery";
        report.warning(span.cloned(), message).hint(hint);
    }
    let FieldSource::Header(header) = field else {
        return;
    };
    if matches!(header.as_str(), "authorization" | "cookie" | "set-cookie") {
        let message = format!("`{header}` cannot be the key header");
        report
            .error(span.cloned(), message)
            .hint("use a dedicated header such as `Idempotency-Key`");
    }
}

/// Returns whether `field` selects one element of an array whose other elements the fingerprint
/// does not cover.
fn is_in_ignored_array(field: &FieldSource, rules: &Rules) -> bool {
    let Fingerprint { body, ignore, .. } = &rules.fingerprint;
    // The pointer to the outermost array, or the name of a form's array in PHP's syntax.
    let array = match field {
        FieldSource::Json(pointer) => {
            let is_index = |(at, _): &(usize, &str)| {
                pointer.as_str()[at + 1..]
                    .split('/')
                    .next()
                    .is_some_and(|segment| segment.parse::<usize>().is_ok())
            };
            pointer
                .as_str()
                .match_indices('/')
                .find(is_index)
                .map(|(at, _)| &pointer.as_str()[..at])
        }
        FieldSource::Form(name) => name.split_once("[0]").map(|(array, _)| array),
        FieldSource::Header(_)
        | FieldSource::Xml(_)
        | FieldSource::Query(_)
        | FieldSource::Body => None,
    };
    let Some(array) = array else { return false };
    let contains_array =
        |ignored: &Located<String>| format!("{array}/").starts_with(&format!("{}/", ignored.value));
    body.value == BodyFormat::None || ignore.value.iter().any(contains_array)
}

fn check_request_hash(span: Option<&Span>, rules: &Rules, report: &mut Report) {
    let (body, window, retention) = (&rules.fingerprint.body, &rules.key.window, &rules.retention);
    if body.value == BodyFormat::None {
        let message = "`request-hash` cannot be combined with `fingerprint.body = \"none\"`";
        let hint =
            "requests with different bodies would be duplicates; choose another `fingerprint.body`";
        report
            .error(later_span(span, body.span.as_ref()), message)
            .hint(hint);
    }
    if rules.key.uniqueness.value == Uniqueness::Global {
        let message = "`key.uniqueness = \"global\"` cannot be combined with `request-hash`";
        let hint = "identical requests from different callers would conflict; use `uniqueness = \
             \"caller\"`";
        report
            .error(
                later_span(span, rules.key.uniqueness.span.as_ref()),
                message,
            )
            .hint(hint);
    }
    if let Some(method) = rules
        .methods
        .value
        .iter()
        .find(|method| matches!(method.value, Method::PATCH | Method::PUT))
    {
        let message = format!(
            "`request-hash` covers {}, where an identical request is often intended",
            method.value
        );
        let hint = "after setting A, B and A again within `key.window`, the third request is \
             replayed and B stays; set `methods = [\"POST\"]`";
        report.warning(span.cloned(), message).hint(hint);
    }
    if window.value.0 > retention.value.0 {
        let span = later_span(window.span.as_ref(), retention.span.as_ref());
        let (window, retention) = (
            format_duration(window.value.0),
            format_duration(retention.value.0),
        );
        let message = format!("`key.window` ({window}) is longer than `retention` ({retention})");
        report
            .error(span, message)
            .hint("shorten `key.window` or increase `retention`");
    }
}

/// Warns about a changed `key.window` if no route that has or inherits it lists `request-hash`.
fn check_window_is_used(rules: &Rules, file: &ConfigFile, report: &mut Report) {
    let window = &rules.key.window;
    // Equal spans mean that `other` has this very setting, written there or inherited.
    let uses_window = |other: &Rules| {
        other.key.window.span == window.span
            && effective(other, file)
                .value
                .iter()
                .any(|source| source.value == KeySource::RequestHash)
    };
    if window.value.0 != KeyRules::default().window && !file.all_rules().any(uses_window) {
        let hint =
            "add `request-hash` to `key.sources`, or use `retention` for keys that clients send";
        report
            .warning(
                window.span.clone(),
                "`key.window` has no effect without `request-hash`",
            )
            .hint(hint);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::{Diagnostics, LoadedConfig, parse};

    fn load(defaults: &str, route: &str) -> Result<LoadedConfig, Diagnostics> {
        let text = format!(
            "upstream.url = 'http://api:1'\n[defaults]\n{defaults}\n[[route]]\nname = 'r'\n\
             path = '/'\n{route}"
        );
        parse(&text, "test.toml", Path::new(""), &|_| None)
    }

    #[test]
    fn either_setting_on_a_route_replaces_both_defaults() {
        for (defaults, route, expected) in [
            ("key.header = 'A'", "key.sources = ['json:/id']", "json:/id"),
            (
                "key.sources = ['json:/id']",
                "key.header = 'Idempotency-Key'",
                "header:idempotency-key",
            ),
            (
                "key.sources = ['json:/id']",
                "key.required = true",
                "json:/id",
            ),
            ("key.header = 'A'", "", "header:a"),
        ] {
            let settings = load(defaults, route).unwrap().settings;
            assert_eq!(
                settings.routes.routes[0].policy.key.sources,
                [expected.parse::<super::KeySource>().unwrap()]
            );
        }
    }

    #[test]
    fn conflicts_are_reported_once() {
        for (route, message) in [
            (
                "key = { header = 'A', sources = ['json:/id'] }",
                "are both set",
            ),
            ("key.sources = []", "is empty"),
            ("key.sources = ['json:id']", "is not a key source"),
            ("key.sources = [[]]", "is not a key source"),
            ("key.sources = [['form:a']]", "two or more fields"),
            (
                "key.sources = [['form:a', 'request-hash']]",
                "two or more fields",
            ),
            (
                "key.sources = [['form:a', 'header:X-API-Key']]",
                "an entry in `scope`",
            ),
            (
                "key.sources = [['form:a', 'form:b']]\nunknown = 'probe'\nprobe.path = '/{key}'",
                "combined key",
            ),
            ("key.sources = ['header:Host']", "cannot be used here"),
            (
                "key.sources = ['query:k', 'header:Cookie']",
                "cannot be the key header",
            ),
            (
                "key.sources = ['query:k', 'header:X-API-Key']",
                "an entry in `scope`",
            ),
            (
                "key.sources = ['request-hash', 'query:k']",
                "must be the last",
            ),
            (
                "key.sources = ['request-hash']\nfingerprint.body = 'none'",
                "`fingerprint.body",
            ),
            (
                "key.sources = ['request-hash']\nkey.uniqueness = 'global'",
                "`key.uniqueness",
            ),
            (
                "key.sources = ['request-hash']\nkey.window = '2d'",
                "longer than `retention`",
            ),
            (
                "key.sources = ['request-hash']\nunknown = 'probe'\nprobe.path = '/{key}'",
                "a key that the client sends",
            ),
        ] {
            let Err(errors) = load("methods = ['POST']", route) else {
                panic!("accepted: {route}")
            };
            assert!(
                errors.0.len() == 1 && errors.0[0].message.contains(message),
                "{errors}"
            );
        }
    }

    #[test]
    fn unused_window_is_a_warning() {
        let warns = |route: &str| {
            load("key.window = '1m'", route)
                .unwrap()
                .warnings
                .iter()
                .any(|warning| warning.message.contains("key.window"))
        };
        assert!(warns(""));
        assert!(!warns("key.sources = ['request-hash']"));
    }

    #[test]
    fn key_inside_an_ignored_array_is_a_warning() {
        for (source, fingerprint, expected) in [
            ("'json:/events/0/id'", "body = 'none'", true),
            ("'json:/0'", "body = 'none'", true),
            (
                "['json:/type', 'json:/a/events/12/id']",
                "body = 'json', ignore = ['/a']",
                true,
            ),
            ("'form:events[0][id]'", "body = 'none'", true),
            (
                "'json:/events/0/id'",
                "body = 'json', ignore = ['/event', '/events/0/time']",
                false,
            ),
            ("'json:/events/0/id'", "body = 'raw'", false),
            ("'json:/v2/id'", "body = 'none'", false),
        ] {
            let loaded = load(
                "",
                &format!("key.sources = [{source}]\nfingerprint = {{ {fingerprint} }}"),
            )
            .unwrap();
            let warns = loaded
                .warnings
                .iter()
                .any(|warning| warning.message.contains("inside an array"));
            assert_eq!(warns, expected, "{source} {fingerprint}");
        }
    }

    #[test]
    fn probe_may_use_the_fields_of_a_combined_key_although_the_body_is_ignored() {
        let route = "fingerprint.body = 'none'\nunknown = 'probe'\n\
             probe.path = '/{form:a}/{form:b}'\nkey.sources";
        assert!(load("", &format!("{route} = [['form:a', 'form:b']]")).is_ok());
        assert!(load("", &format!("{route} = [['form:a', 'form:b'], 'form:c']")).is_err());
    }
}
