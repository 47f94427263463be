//! Describes what a reload has changed. Apart from a route's mode, only keys are named, because values may be secrets.

use crate::{
    config::{Revision, Settings},
    routes::RouteTable,
};

/// Returns one line per change. `old` and `new` are the settings in use before and after the reload.
pub(super) fn describe(old: (&Settings, &Revision), new: (&Settings, &Revision)) -> Vec<String> {
    let mut keys = old.1.changed_keys(new.1);
    let (old, new) = (old.0, new.0);
    // A reload does not apply these keys, except for the store's credentials.
    keys.retain(|(_, key)| !(key.starts_with("store.") || key == "server.listen" || key == "admin.listen"));
    // These can change in a file that the configuration only names.
    for (key, is_changed) in [
        ("store credentials", old.store != new.store),
        ("admin.token", old.admin.token != new.admin.token),
        ("server.tls", old.proxy.tls != new.proxy.tls),
        ("upstream.tls", old.upstream.tls != new.upstream.tls),
    ] {
        keys.extend(is_changed.then(|| (None, key.to_owned())));
    }

    let mut lines = Vec::new();
    let (old, new) = (modes(&old.routes), modes(&new.routes));
    let mode_in = |modes: &[(String, &'static str)], name: &str| {
        modes.iter().find_map(|(route, mode)| (route == name).then_some(*mode))
    };
    for (name, mode) in &new {
        match mode_in(&old, name) {
            None => lines.push(format!("route {name}: added in {mode} mode")),
            Some(before) if before != *mode => lines.push(format!("route {name}: {before} -> {mode}")),
            Some(_) => {}
        }
    }
    let removed = old.iter().filter(|(name, _)| mode_in(&new, name).is_none());
    lines.extend(removed.map(|(name, _)| format!("route {name}: removed")));
    lines.extend(keys.into_iter().filter_map(|(route, key)| {
        match route {
            None => Some(format!("{key} changed")),
            Some(name) => (key != "mode" && mode_in(&old, &name).and(mode_in(&new, &name)).is_some())
                .then(|| format!("route {name}: {key} changed")),
        }
    }));
    lines
}

/// Returns the name and mode of each route and of `[defaults]`.
fn modes(table: &RouteTable) -> Vec<(String, &'static str)> {
    let routes = table.routes.iter().chain([&table.defaults]);
    routes.map(|route| (route.name.to_string(), route.policy.mode.as_str())).collect()
}
