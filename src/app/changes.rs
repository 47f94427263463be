//! Describes what a reload has changed. Apart from a route's mode, the description has no values,
//! because they may be secrets.

use std::collections::{BTreeSet, HashMap};

use oncegate_core::{idempotency::policy::Mode, routes::LostProtection};

use crate::config::{Key, Settings};

/// Returns one line per change. `old` and `new` are the settings in use before and after the
/// reload, and `keys` are the keys whose values differ between the two files.
pub(super) fn describe(old: &Settings, new: &Settings, mut keys: BTreeSet<Key>) -> Vec<String> {
    keys.retain(|key| !needs_restart(key));
    add_indirect_changes(old, new, &mut keys);

    let (old_modes, new_modes) = (modes(old), modes(new));
    let mut lines = Vec::new();

    for route in new.routes.all() {
        let name = &*route.name.0;
        let mode = new_modes[name];
        match old_modes.get(name).copied() {
            None => lines.push(format!("route {name}: added in {mode} mode")),
            Some(old_mode) if old_mode == mode => {}
            Some(old_mode) => lines.push(format!("route {name}: {old_mode} -> {mode}")),
        }
    }

    for route in old.routes.all() {
        if !new_modes.contains_key(&*route.name.0) {
            lines.push(format!("route {}: removed", route.name));
        }
    }

    for Key { route, path } in keys {
        let Some(name) = route else {
            lines.push(format!("{path} changed"));
            continue;
        };

        // A change of mode, and a route that was added or removed, already have a line.
        let is_in_both = old_modes.contains_key(&*name) && new_modes.contains_key(&*name);
        if is_in_both && path != "mode" {
            lines.push(format!("route {name}: {path} changed"));
        }
    }
    lines
}

/// Returns the warning about requests that a reload has stopped protecting.
pub(super) fn describe_loss(loss: &LostProtection<'_>) -> String {
    let LostProtection { from, to, methods } = loss;
    let methods = Vec::from_iter(methods.iter().map(|method| method.as_str())).join(", ");

    let cause = match (from.name == to.name, to.policy.mode) {
        (true, Mode::Enforce) => ", because it no longer lists the method".to_owned(),
        (true, mode @ (Mode::Shadow | Mode::Off)) => {
            format!(", because it is now in {} mode", mode.as_str())
        }
        (false, Mode::Enforce) => format!(
            " if they now go to route `{}`, which does not list the method",
            to.name
        ),
        (false, mode @ (Mode::Shadow | Mode::Off)) => format!(
            " if they now go to route `{}`, which is in {} mode",
            to.name,
            mode.as_str()
        ),
    };
    format!(
        "{methods} requests of route `{}` lose their protection{cause}. Their retries execute again",
        from.name
    )
}

/// Returns whether only a restart applies `key`. A reload does apply the store's credentials, which
/// [`add_indirect_changes`] reports.
fn needs_restart(key: &Key) -> bool {
    key.path.starts_with("store.") || key.path == "server.listen" || key.path == "admin.listen"
}

/// Adds the settings that can change although the configuration file has not. For example,
/// `server.tls` names a certificate file, whose content can be replaced.
///
/// `old.store` and `new.store` can differ only in their credentials, because a reload applies
/// nothing else in `[store]`.
fn add_indirect_changes(old: &Settings, new: &Settings, keys: &mut BTreeSet<Key>) {
    // `store credentials` is not a real key. It only serves as the text of its line.
    let comparisons = [
        ("store credentials", old.store != new.store),
        ("admin.token", old.admin.token != new.admin.token),
        ("server.tls", old.proxy.tls != new.proxy.tls),
        ("upstream.tls", old.upstream.tls != new.upstream.tls),
    ];

    for (path, is_changed) in comparisons {
        if is_changed {
            keys.insert(Key {
                route: None,
                path: path.to_owned(),
            });
        }
    }
}

/// Returns the mode of each route, by its name.
fn modes(settings: &Settings) -> HashMap<&str, &'static str> {
    let table = &settings.routes;
    let routes = table.all();
    routes
        .map(|route| (&*route.name.0, table.effective_mode(route).as_str()))
        .collect()
}
