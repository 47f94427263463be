//! Describes what a reload has changed. Apart from a route's mode, only keys are named, because
//! values may be secrets.

use std::collections::BTreeSet;

use crate::config::{Key, Settings};

/// Returns one line per change. `old` and `new` are the settings in use before and after the
/// reload, and `keys` are the keys whose values differ between the two files.
pub(super) fn describe(old: &Settings, new: &Settings, mut keys: BTreeSet<Key>) -> Vec<String> {
    // A reload does not apply these keys, except for the store's credentials.
    keys.retain(|Key { path, .. }| {
        !(path.starts_with("store.") || path == "server.listen" || path == "admin.listen")
    });
    // These can change in a file that the configuration only names.
    for (path, is_changed) in [
        ("store credentials", old.store != new.store),
        ("admin.token", old.admin.token != new.admin.token),
        ("server.tls", old.proxy.tls != new.proxy.tls),
        ("upstream.tls", old.upstream.tls != new.upstream.tls),
    ] {
        keys.extend(is_changed.then(|| Key {
            route: None,
            path: path.to_owned(),
        }));
    }

    let mut lines = Vec::new();
    for route in new.routes.all() {
        let (name, mode) = (&route.name.0, route.policy.mode.as_str());
        match mode_in(old, name) {
            None => lines.push(format!("route {name}: added in {mode} mode")),
            Some(before) if before != mode => {
                lines.push(format!("route {name}: {before} -> {mode}"))
            }
            Some(_) => {}
        }
    }
    let removed = old
        .routes
        .all()
        .filter(|route| mode_in(new, &route.name.0).is_none());
    lines.extend(removed.map(|route| format!("route {}: removed", route.name)));
    let is_in_both = |name: &str| mode_in(old, name).and(mode_in(new, name)).is_some();
    lines.extend(
        keys.into_iter()
            .filter_map(|Key { route, path }| match route {
                None => Some(format!("{path} changed")),
                Some(name) => (path != "mode" && is_in_both(&name))
                    .then(|| format!("route {name}: {path} changed")),
            }),
    );
    lines
}

/// Returns the mode of the route `name`, or `None` if there is no such route.
fn mode_in(settings: &Settings, name: &str) -> Option<&'static str> {
    settings
        .routes
        .all()
        .find(|route| &*route.name.0 == name)
        .map(|route| route.policy.mode.as_str())
}
