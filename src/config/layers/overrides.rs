//! Writes the `ONCEGATE_*` variables and the flags into the file's TOML tree.
//!
//! Each one sets a *key*, such as `store.url`, to a string. Unlike a value in the file, that string
//! has no `${…}` references, and its relative paths start at the working directory.
//!
//! A diagnostic points to a *span*: a byte range in the file's text. A flag or variable is not in
//! the file, so a line for it is appended to a copy of that text, and its span lies in that line.

use std::path::Path;

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{ConfigSource, Flags, VARIABLES, append_flag, append_variable, place_of};
use crate::config::{
    interpolate::refers_to,
    report::Report,
    value::{NO_SPAN, Span},
};

/// A flag or variable that sets a key.
struct Override<'a> {
    /// The name of the flag or variable, such as `--listen` or `ONCEGATE_LISTEN`.
    name: &'static str,
    /// The key as `SECTION.NAME`.
    key: &'static str,
    value: &'a str,
}

impl Flags {
    /// Returns each flag that was given and sets one key. That excludes `--require`.
    fn given(&self) -> Vec<Override<'_>> {
        let all = [
            ("--upstream", "upstream.url", &self.upstream),
            ("--listen", "server.listen", &self.listen),
            ("--admin", "admin.listen", &self.admin),
            ("--store", "store.url", &self.store),
            (
                "--trusted-proxies",
                "server.trusted_proxies",
                &self.trusted_proxies,
            ),
        ];

        let mut given = Vec::new();
        for (name, key, value) in all {
            if let Some(value) = value {
                given.push(Override { name, key, value });
            }
        }
        given
    }
}

impl ConfigSource {
    /// Sets the key of each variable, unless a flag sets it.
    pub(super) fn merge_variables(&self, root: &mut DeTable<'_>, report: &mut Report) {
        let flags = self.flags.given();

        for (name, key) in VARIABLES {
            let Some(value) = self.variable(name) else {
                continue;
            };
            if flags.iter().any(|flag| flag.key == key) {
                continue;
            }

            // The value may be a secret. For a span in `expanded`, diagnostics show the given name
            // in place of the value, as they do for a `${…}` reference.
            let span = append_variable(name, report);
            report.expanded.insert(span.clone(), name.to_owned());

            // `ConfigSource::new` has put this character in place of invalid bytes.
            if value.contains(char::REPLACEMENT_CHARACTER) {
                report.reject(span.clone(), format!("the value of {name} is not UTF-8"));
            }

            self.set(root, &Override { name, key, value }, span, report);

            // `admin.token` normally takes precedence over `admin.token_file`. A token in the file
            // would then defeat this variable, although variables override the file, so that token
            // is removed. If ONCEGATE_ADMIN_TOKEN is set too, it takes precedence as usual.
            if key == "admin.token_file" && self.variable("ONCEGATE_ADMIN_TOKEN").is_none() {
                remove_admin_token(root, name, report);
            }
        }
    }

    /// Sets the key of each flag.
    pub(super) fn merge_flags(&self, root: &mut DeTable<'_>, report: &mut Report) {
        for flag in self.flags.given() {
            let span = append_flag(flag.name, flag.value, report);
            self.set(root, &flag, span, report);
        }
    }

    /// Writes a flag or variable into the tree, and warns if that replaces a value of the file.
    /// Diagnostics about the new value point to `span`.
    fn set(&self, root: &mut DeTable<'_>, setting: &Override<'_>, span: Span, report: &mut Report) {
        // This fails only if the file's section is not a table, which a later step reports.
        let Some(place) = place_of(root, setting.key) else {
            return;
        };

        let text = self.with_absolute_paths(setting.key, setting.value);
        // A flag or variable is taken literally, because a password may contain `${`. The whole
        // tree is expanded later, which turns the escape `$${` back into `${`.
        let escaped = text.replace("${", "$${");
        let value = Spanned::new(span, DeValue::String(escaped.into()));

        let name = Spanned::new(NO_SPAN, place.name.into());
        let replaced = place.section.insert(name, value);
        if let Some(written) = replaced {
            warn_overridden(&written, setting.key, setting.name, report);
        }
    }

    /// Makes the relative paths in the `value` of a flag or variable absolute, starting from the
    /// working directory. If they stayed relative, validation would resolve them against the
    /// directory of the configuration file.
    fn with_absolute_paths(&self, key: &str, value: &str) -> String {
        // `base_dir` is the directory against which validation resolves paths.
        let base_is_working_dir = self.base_dir().as_os_str().is_empty();
        if base_is_working_dir {
            return value.to_owned();
        }

        match key {
            // The whole value is a path, so its prefix is empty.
            "admin.token_file" => make_absolute(value, &[""]),
            "store.url" => make_absolute(value, &["file:", "redis+unix:", "valkey+unix:"]),
            "server.listen" => make_absolute(value, &["unix:"]),
            "upstream.url" => {
                let urls: Vec<_> = value
                    .split(',')
                    .map(|url| make_absolute(url, &["unix:"]))
                    .collect();
                urls.join(",")
            }
            _ => value.to_owned(),
        }
    }
}

/// Makes the path in `text` absolute, if `text` is one of `prefixes` followed by a relative path.
/// Returns any other text unchanged.
fn make_absolute(text: &str, prefixes: &[&str]) -> String {
    for prefix in prefixes {
        if let Some(path) = text.trim_start().strip_prefix(prefix)
            && Path::new(path).is_relative()
            && let Ok(absolute) = std::path::absolute(path)
        {
            return format!("{prefix}{}", absolute.display());
        }
    }
    text.to_owned()
}

/// Removes the file's `admin.token`, with a warning that `variable` overrides it.
fn remove_admin_token(root: &mut DeTable<'_>, variable: &str, report: &mut Report) {
    let key = "admin.token";
    let Some(place) = place_of(root, key) else {
        return;
    };

    let removed = place.section.remove(place.name);
    if let Some(written) = removed {
        warn_overridden(&written, key, variable, report);
    }
}

/// Warns that the flag or variable `name` replaces the value of `key` that is `written` in the
/// file.
fn warn_overridden(written: &Spanned<DeValue<'_>>, key: &str, name: &str, report: &mut Report) {
    // A value such as `"${ONCEGATE_LISTEN:-…}"` asks for the variable, so it needs no warning.
    let text = written.get_ref().as_str();
    let starts_with_reference = text.is_some_and(|text| text.starts_with("${"));
    if starts_with_reference && refers_to(written, name) {
        return;
    }

    let message = format!("`{key}` is overridden by {name}");
    let hint = format!("remove it from the file, or do not set {name}");
    report.warning(Some(written.span()), message).hint(hint);
}
