//! Checks that a [keyless route](Route::is_keyless) takes only the requests that it is meant for:
//! those of one other route that have no key.
//!
//! These are errors in every mode. Even in shadow mode, a request that the route takes by mistake
//! loses its protection, so that the retry of a pending payment executes again.

use http::Method;
use oncegate_core::{
    idempotency::policy::KeySource,
    routes::{Route, RouteTable},
};

use crate::config::{file::ConfigFile, sink::Sink, suggest::quoted_list, value::Span};

pub(super) fn check(file: &ConfigFile, table: &RouteTable, sink: &mut Sink) {
    // An invalid value has been replaced by its default, which could cause a false error.
    if sink.has_errors() {
        return;
    }

    for (route, section) in table.routes.iter().zip(&file.routes) {
        if !route.is_keyless() {
            continue;
        }

        let span = &section.selector.when.span;
        for method in &route.policy.methods {
            match table.routes_behind(route, method)[..] {
                // An earlier route hides this one.
                [] => {}
                [behind] => check_keys(route, behind, method, span, sink),
                ref several => reject_several(several, method, span, sink),
            }
        }
    }
}

/// Checks that `route` takes no request with `method` that the route `behind` it protects.
fn check_keys(
    route: &Route,
    behind: &Route,
    method: &Method,
    span: &Option<Span>,
    sink: &mut Sink,
) {
    let is_protected = behind.is_enforcing() && behind.policy.methods.contains(method);
    let sources = route.possible_key_sources(behind);
    if !is_protected || sources.is_empty() {
        return;
    }

    let name = &behind.name;
    if sources.contains(&&KeySource::RequestHash) {
        let message = format!("route `{name}` already protects these requests with `request-hash`");
        let hint = "a retry could execute again if its route changed; of these two routes, remove \
                    the one that you added last";
        sink.error(span.clone(), message).hint(hint);
        return;
    }

    let places = behind.policy.key.describe(|field| format!("`{field}`"));
    let message = format!(
        "this route would take requests with a key from route `{name}`, which reads its key from \
         {places}"
    );
    let missing: Option<Vec<String>> = sources.into_iter().map(excluding_condition).collect();
    let hint = match missing {
        Some(conditions) => format!("add {} to `when`", conditions.join(" and ")),
        None => "`when` cannot exclude a key in the body, so this route cannot be used there; \
                 remove it"
            .to_owned(),
    };
    sink.error(span.clone(), message).hint(hint);
}

/// Returns the quoted condition that rules out `source`, or `None` if all of it is in the body.
fn excluding_condition(source: &KeySource) -> Option<String> {
    let field = source.fields().iter().find(|field| !field.reads_body())?;
    Some(format!("\"!{field}\""))
}

fn reject_several(behind: &[&Route], method: &Method, span: &Option<Span>, sink: &mut Sink) {
    let names: Vec<&str> = behind.iter().map(|route| &*route.name.0).collect();

    let message = format!(
        "this route would take {method} requests from more than one route: {}",
        quoted_list(&names)
    );
    // A route of its own hides the others from this check, but takes their requests too.
    let hint = "copy `host`, `ignore_case` and `when` from the route that you mean, set `host` if \
                that route has none, or move this route down in the file; give the endpoint a \
                route of its own only if no other route ever gets a request for its path";
    sink.error(span.clone(), message).hint(hint);
}
