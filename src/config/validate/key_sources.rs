//! Resolves `key.sources` and its shorthand `key.header`, and checks them against the other rules
//! of a route.

use http::Method;
use oncegate_core::idempotency::{
    FieldSource,
    policy::{Anonymous, BodyFormat, KeyRules, KeySource, Uniqueness},
};

use super::fields::{is_ignored_by, is_index, is_within, reads_field, without_first};
use crate::config::{
    file::{ConfigFile, Fingerprint, Rules},
    sink::Sink,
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

/// Returns where `value` is set. `in_defaults` is the same setting in `[defaults]`. A built-in
/// default has no span, and an inherited value has the same span as `in_defaults`.
fn set_in<T>(value: &Located<T>, in_defaults: &Located<T>) -> SetIn {
    if value.span.is_none() {
        SetIn::BuiltIn
    } else if value.span == in_defaults.span {
        SetIn::Defaults
    } else {
        SetIn::Route
    }
}

/// Returns the key sources that apply to `rules`.
///
/// `key.sources` and `key.header` are inherited separately, so both always have a value. The one
/// that is set in the more specific place wins: `key.header` on a route replaces `key.sources` of
/// `[defaults]`, and the other way round. If both are set in the same place, `key.header` is used,
/// and `check_only_one_setting` reports any difference.
pub(super) fn effective(rules: &Rules, file: &ConfigFile) -> List<KeySource> {
    let key = &rules.key;
    let sources_set_in = set_in(&key.sources, &file.defaults.key.sources);
    let header_set_in = set_in(&key.header, &file.defaults.key.header);
    if sources_set_in > header_set_in {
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

pub(super) fn only_source(key_sources: &[Located<KeySource>]) -> Option<&KeySource> {
    match key_sources {
        [only] => Some(&only.value),
        _ => None,
    }
}

pub(super) fn check(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    if sink.is_invalid(&rules.key.sources) || sink.is_invalid(&rules.key.header) {
        return;
    }

    check_only_one_setting(rules, file, sink);

    let sources = effective(rules, file);
    if sources.value.is_empty() {
        let message = "`key.sources` is empty";
        let hint = "list a source such as `header:Idempotency-Key`, or set `mode = \"off\"`";
        sink.error(sources.span.clone(), message).hint(hint);
    }

    let is_set_on_route = set_in(&rules.key.sources, &file.defaults.key.sources) == SetIn::Route;
    for (index, source) in sources.value.iter().enumerate() {
        let span = source.span.as_ref();
        let is_last = index + 1 == sources.value.len();

        match source.value {
            KeySource::Field(_) | KeySource::Combined(_) => {
                for field in source.value.fields() {
                    check_field(field, span, rules, sink);
                }
            }
            KeySource::RequestHash if !is_set_on_route => {
                let message = "`request-hash` is not allowed in `[defaults]`";
                let hint = "it merges intentional repeats, so list it on each `[[route]]` where \
                            that is harmless";
                sink.error(span.cloned(), message).hint(hint);
            }
            KeySource::RequestHash if !is_last => {
                let message = "`request-hash` must be the last key source";
                let hint = "move it to the end: every request has a hash, so later sources would \
                            never be used";
                sink.error(span.cloned(), message).hint(hint);
            }
            KeySource::RequestHash => check_request_hash(span, rules, file, sink),
        }
    }
}

/// Reports a section that sets both `key.header` and `key.sources`, unless they mean the same.
fn check_only_one_setting(rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    let key = &rules.key;
    // This also covers a section that sets neither, because the built-in defaults name the same
    // header.
    if let [only_source] = key.sources.value.as_slice()
        && only_source.value.as_header() == Some(&key.header.value)
    {
        return;
    }

    let sources_set_in = set_in(&key.sources, &file.defaults.key.sources);
    let header_set_in = set_in(&key.header, &file.defaults.key.header);
    if sources_set_in == header_set_in {
        let span = later_span(key.header.span.as_ref(), key.sources.span.as_ref());
        let message = "`key.header` and `key.sources` are both set";
        let hint = "remove `header`, and list the header in `sources` as `header:NAME`";
        sink.error(span, message).hint(hint);
    }
}

/// A field of a key must not be a credential or an entry in `scope`, because a key is not secret
/// and does not identify a caller.
fn check_field(field: &FieldSource, span: Option<&Span>, rules: &Rules, sink: &mut Sink) {
    let scope = &rules.scope.value;
    if let Some(entry) = scope.iter().find(|entry| reads_field(&entry.value, field)) {
        let name = entry.value.name();
        let role = if matches!(field, FieldSource::Header(_)) {
            "key header"
        } else {
            "key"
        };

        let conflict_span = later_span(entry.span.as_ref(), span);
        let message = format!("`{name}` cannot be both the {role} and an entry in `scope`");
        let hint = "in `scope`, list a credential that identifies the caller";
        sink.error(conflict_span, message).hint(hint);
    }

    if is_in_ignored_array(field, &rules.fingerprint) {
        let message = format!("`{field}` is inside an array that the fingerprint ignores");
        let hint = "a later batch with the same element gets a replay, and its other events are \
                    lost; use `request-hash`, or an ID of the whole delivery";
        sink.warning(span.cloned(), message).hint(hint);
    }

    if let FieldSource::Header(header) = field
        && matches!(header.as_str(), "authorization" | "cookie" | "set-cookie")
    {
        let message = format!("`{header}` cannot be the key header");
        let hint = "use a dedicated header such as `Idempotency-Key`";
        sink.error(span.cloned(), message).hint(hint);
    }
}

/// Returns whether `field` selects one element of an array whose other elements the fingerprint
/// does not cover.
///
/// For example, let the key be `json:/events/0/id`, and the fingerprint ignore `/events`. The
/// batches `[A]` and `[A, B]` then look like the same request. The second gets a replay, and the
/// upstream never receives `B`.
fn is_in_ignored_array(field: &FieldSource, fingerprint: &Fingerprint) -> bool {
    let array = match field {
        FieldSource::Json(pointer) => outermost_array(pointer.as_str()),
        // A form has arrays only in PHP's syntax, as in `events[0][id]`.
        FieldSource::Form(name) => name.split_once("[0]").map(|(array, _)| array),
        FieldSource::Xml(path) => parent_of_list(path.as_str()),
        FieldSource::Header(_) | FieldSource::Query(_) | FieldSource::Body => None,
    };
    let Some(array) = array else {
        return false;
    };

    let ignores_body = fingerprint.body.value == BodyFormat::None;
    let ignored = &fingerprint.ignore.value;
    let contains_array = |entry: &str| match field {
        FieldSource::Xml(_) => is_within(array, &without_first(entry)),
        // An entry that covers the field through a `*` covers it in the other elements too.
        FieldSource::Json(pointer) if !is_within(pointer.as_str(), entry) => {
            is_ignored_by(field, entry)
        }
        FieldSource::Header(_)
        | FieldSource::Json(_)
        | FieldSource::Form(_)
        | FieldSource::Query(_)
        | FieldSource::Body => is_within(array, entry),
    };
    ignores_body || ignored.iter().any(|entry| contains_array(&entry.value))
}

/// Returns the parent of the first step with a position: `/r/events` for `/r/events/event[1]/id`.
fn parent_of_list(path: &str) -> Option<&str> {
    let (list, _) = path.split_once('[')?;
    list.rsplit_once('/').map(|(parent, _)| parent)
}

/// Returns the part of a JSON Pointer before its first index: `/events` for `/events/0/id`.
fn outermost_array(pointer: &str) -> Option<&str> {
    for (offset, _) in pointer.match_indices('/') {
        let after_slash = &pointer[offset + 1..];
        let segment = after_slash.split('/').next().unwrap_or(after_slash);
        if is_index(segment) {
            return Some(&pointer[..offset]);
        }
    }
    None
}

/// Checks the other rules of a route that lists `request-hash` at `hash_span`.
fn check_request_hash(hash_span: Option<&Span>, rules: &Rules, file: &ConfigFile, sink: &mut Sink) {
    let body = &rules.fingerprint.body;
    if body.value == BodyFormat::None {
        let span = later_span(hash_span, body.span.as_ref());
        let message = "`request-hash` cannot be combined with `fingerprint.body = \"none\"`";
        let hint = "requests with different bodies would count as retries; choose another `fingerprint.body`";
        sink.error(span, message).hint(hint);
    }

    let uniqueness = &rules.key.uniqueness;
    let is_inherited = set_in(uniqueness, &file.defaults.key.uniqueness) != SetIn::Route;
    if uniqueness.value == Uniqueness::Global && is_inherited {
        let span = later_span(hash_span, uniqueness.span.as_ref());
        let message = "a route with `request-hash` cannot inherit `key.uniqueness = \"global\"`";
        let hint = "identical requests from different callers would conflict; add \
                    `key.uniqueness = \"caller\"` to the route, or \"global\" if each caller's \
                    requests contain a token of their own";
        sink.error(span, message).hint(hint);
    }

    if rules.anonymous.value == Anonymous::Share {
        let span = later_span(hash_span, rules.anonymous.span.as_ref());
        let message = "with `request-hash` and `anonymous = \"share\"`, a guest who sends the same \
                       request as another gets that guest's response";
        let hint = "set `anonymous = \"reject\"`, and list a cookie of every guest in `scope`";
        sink.warning(span, message).hint(hint);
    }

    let mut methods = rules.methods.value.iter().map(|method| &method.value);
    let update_method = methods.find(|method| matches!(**method, Method::PATCH | Method::PUT));
    if let Some(method) = update_method {
        let message =
            format!("`request-hash` covers {method}, where an identical request is often intended");
        let hint = "after setting A, B and A again within `key.window`, the third request is \
                    replayed and B stays; set `methods = [\"POST\"]`";
        sink.warning(hash_span.cloned(), message).hint(hint);
    }

    let window = &rules.key.window;
    let retention = &rules.retention;
    if window.value.0 > retention.value.0 {
        let span = later_span(window.span.as_ref(), retention.span.as_ref());
        let message = format!(
            "`key.window` ({}) is longer than `retention` ({})",
            format_duration(window.value.0),
            format_duration(retention.value.0)
        );
        let hint = "shorten `key.window` or increase `retention`";
        sink.error(span, message).hint(hint);
    }
}

/// Warns about a changed `key.window` if no route that has or inherits it lists `request-hash`.
pub(super) fn check_windows_are_used(file: &ConfigFile, sink: &mut Sink) {
    // Invalid sources may have been meant to list it.
    let may_use_window = |rules: &Rules| {
        lists_request_hash(rules, file)
            || sink.is_invalid(&rules.key.sources)
            || sink.is_invalid(&rules.key.header)
    };

    let unused = file.unused(|rules| &rules.key.window, may_use_window);
    for window in unused {
        if window.value.0 != KeyRules::default().window {
            let message = "`key.window` has no effect without `request-hash`";
            let hint = "add `request-hash` to `key.sources`, or use `retention` for keys that \
                        clients send";
            sink.warning(window.span.clone(), message).hint(hint);
        }
    }
}

fn lists_request_hash(rules: &Rules, file: &ConfigFile) -> bool {
    let sources = effective(rules, file).value;
    sources
        .iter()
        .any(|source| source.value == KeySource::RequestHash)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{Diagnostics, LoadedConfig, parse};

    /// Loads a file with these lines in `[defaults]` and in its only route.
    fn load(defaults: &str, route: &str) -> Result<LoadedConfig, Diagnostics> {
        let text = format!(
            "upstream.url = 'http://api:1'\n[defaults]\n{defaults}\n[[route]]\nname = 'r'\n\
             path = '/'\n{route}"
        );
        parse(&text, "test.toml", Path::new(""), &|_| None)
    }

    fn has_warning(loaded: &LoadedConfig, text: &str) -> bool {
        loaded
            .warnings
            .iter()
            .any(|warning| warning.message.contains(text))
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

            let sources = &settings.routes.routes[0].policy.key.sources;
            assert_eq!(sources, &[expected.parse::<KeySource>().unwrap()]);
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
            ("key.sources = [[]]", "two or more fields"),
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

            assert_eq!(errors.0.len(), 1, "{errors}");
            assert!(errors.0[0].message.contains(message), "{errors}");
        }
    }

    #[test]
    fn request_hash_is_global_only_if_the_route_says_so() {
        let global = "key.uniqueness = 'global'";
        let route = "methods = ['POST']\nkey.sources = ['request-hash']";

        for defaults in ["", global] {
            let loaded = load(defaults, &format!("{route}\n{global}")).unwrap();
            let scope = &loaded.settings.routes.routes[0].policy.scope;
            assert_eq!(scope.uniqueness, Uniqueness::Global);
        }

        let Err(errors) = load(global, route) else {
            panic!("an inherited value was accepted")
        };
        assert_eq!(errors.0.len(), 1, "{errors}");
        assert!(errors.0[0].message.contains("cannot inherit"), "{errors}");

        let remedy = r#"key.uniqueness = "caller""#;
        assert!(errors.to_string().contains(remedy), "{errors}");
        load(global, &format!("{route}\n{remedy}")).unwrap();
    }

    #[test]
    fn request_hash_that_guests_share_is_a_warning() {
        for (defaults, should_warn) in [("anonymous = 'share'", true), ("", false)] {
            let loaded = load(defaults, "key.sources = ['request-hash']").unwrap();
            assert_eq!(has_warning(&loaded, "guest's response"), should_warn);
        }
    }

    #[test]
    fn unused_window_is_a_warning() {
        let defaults = "key.window = '1m'";

        let unused = load(defaults, "").unwrap();
        assert!(has_warning(&unused, "key.window"));

        let used = load(defaults, "key.sources = ['request-hash']").unwrap();
        assert!(!has_warning(&used, "key.window"));
    }

    #[test]
    fn key_inside_an_ignored_array_is_a_warning() {
        for (source, fingerprint, should_warn) in [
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
            ("'json:/0/id'", "body = 'json', ignore = ['/*']", true),
            ("'json:/0/id'", "body = 'json', ignore = ['/*/id']", true),
            ("'json:/0/id'", "body = 'json', ignore = ['/0/id']", false),
            ("'json:/0/id'", "body = 'json', ignore = ['/*/at']", false),
            ("'json:/a/0'", "body = 'json', ignore = ['/*']", false),
            ("'json:/events/0/id'", "body = 'raw'", false),
            ("'json:/v2/id'", "body = 'none'", false),
        ] {
            let route = format!("key.sources = [{source}]\nfingerprint = {{ {fingerprint} }}");
            let loaded = load("", &route).unwrap();

            let warns = has_warning(&loaded, "inside an array");
            assert_eq!(warns, should_warn, "{source} {fingerprint}");
        }
    }

    #[test]
    fn probe_may_use_the_fields_of_a_combined_key_although_the_body_is_ignored() {
        let probe = "fingerprint.body = 'none'\n\
                     unknown = 'probe'\n\
                     probe.path = '/{form:a}/{form:b}'";

        let only_source = format!("{probe}\nkey.sources = [['form:a', 'form:b']]");
        assert!(load("", &only_source).is_ok());

        // A second source could supply the key, and the two fields could then differ in a retry.
        let one_of_two = format!("{probe}\nkey.sources = [['form:a', 'form:b'], 'form:c']");
        assert!(load("", &one_of_two).is_err());
    }
}
