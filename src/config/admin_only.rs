//! Loads a part of `[admin]` and ignores the rest of the configuration.
//!
//! Commands that call the admin API need only its address and token. They must reach a running
//! instance whatever else is wrong with the file, even if it is not valid TOML.

use std::mem;

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    ConfigSource, Diagnostic, ParsedTree, de, deserialize, interpolate::Context, parse_tree,
    validate,
};
use crate::admin;

impl ConfigSource {
    /// Loads only `keys` of `[admin]`, such as `listen` and `token`.
    ///
    /// Also returns the errors for those keys, which then have their defaults, and a warning if the
    /// file is not valid TOML.
    pub(crate) fn load_admin(&self, keys: &[&str]) -> (admin::Settings, Vec<Diagnostic>) {
        let (mut text, read_errors) = match self.read() {
            Ok(text) => (text.content, Vec::new()),
            Err(errors) => (String::new(), errors.0),
        };
        let has_syntax_error = DeTable::parse(&text).is_err();
        if has_syntax_error {
            text = admin_lines(&text);
        }

        // One warning below stands for all syntax errors.
        let ParsedTree {
            mut root,
            mut sink,
            syntax_errors: _,
        } = parse_tree(&text, &self.name(), self);
        retain_admin_keys(&mut root, keys);

        // `parse_tree` has reported problems with any flag or variable, which may concern keys that
        // are not loaded here. They are replaced with the errors from reading the file, if any.
        sink.errors = read_errors;
        sink.warnings.clear();
        if has_syntax_error {
            let message = "invalid TOML; using the `[admin]` settings that can still be read";
            let hint = "run `oncegate check` to find the error";
            sink.warning(None, message).hint(hint);
        }

        let env = |name: &str| self.variables.get(name).cloned();
        let context = Context {
            env: &env,
            base_dir: self.base_dir(),
        };
        let file = deserialize(&mut root, &context, &mut sink).unwrap_or_else(de::default_file);

        let settings = validate::admin_section::resolve(&file.admin, self.base_dir());
        (settings, sink.finish())
    }
}

/// Returns the lines of `text` that are valid TOML by themselves and may belong to `[admin]`. The
/// other lines become empty, which keeps the line numbers.
///
/// The parser can lose the rest of a file after a syntax error, so the error has to be removed
/// before the file is parsed.
fn admin_lines(text: &str) -> String {
    let mut lines = Vec::new();
    // The keys before the first header may start with `admin.`.
    let mut may_be_in_admin = true;

    for line in text.lines() {
        let parsed = DeTable::parse(line);
        let is_header = line.trim_start().starts_with('[');
        if is_header {
            may_be_in_admin = parsed
                .as_ref()
                .is_ok_and(|header| header.get_ref().contains_key("admin"));
        }

        if may_be_in_admin && parsed.is_ok() {
            lines.push(line);
        } else {
            lines.push("");
        }
    }

    lines.join("\n")
}

fn retain_admin_keys(root: &mut Spanned<DeValue<'_>>, keys: &[&str]) {
    retain_keys(root, &["admin"]);

    if let DeValue::Table(sections) = root.get_mut()
        && let Some(admin) = sections.get_mut("admin")
    {
        retain_keys(admin, keys);
    }
}

fn retain_keys(value: &mut Spanned<DeValue<'_>>, keys: &[&str]) {
    let DeValue::Table(table) = value.get_mut() else {
        return;
    };

    let entries = mem::take(table);
    for (key, entry) in entries {
        let name: &str = key.get_ref();
        if keys.contains(&name) {
            table.insert(key, entry);
        }
    }
}
