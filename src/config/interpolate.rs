//! Expands `${VAR}`, `${VAR:-default}` and `${file:/path}` in string values.
//!
//! Expansion runs after TOML parsing, so a variable cannot change the structure of the file, and
//! references in comments and keys are ignored. Expanded text is not expanded again. `$${` is an
//! escape for a literal `${`.

use std::{
    collections::HashMap,
    io::Read,
    path::{Path, PathBuf},
};

use toml::de::DeValue;

use super::{report::Report, value::ParseError};

/// Size limit for `${file:PATH}`, which is intended for secrets.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// Looks up an environment variable for `${VAR}` expansion.
pub(crate) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The environment and directory used to resolve `${…}` references.
pub(super) struct Context<'a> {
    pub(super) env: Env<'a>,
    /// Base directory for relative `${file:PATH}` references.
    pub(super) base_dir: &'a Path,
}

/// Expands every string in `value`. A string that fails to expand is reported once and skipped by
/// later steps.
pub(super) fn interpolate(
    value: &mut toml::Spanned<DeValue<'_>>,
    context: &Context<'_>,
    report: &mut Report,
) {
    let span = value.span();
    match value.get_mut() {
        DeValue::String(text) if text.contains("${") => match expand(text, context) {
            Ok(Expanded {
                text: expanded,
                first_reference,
            }) => {
                *text = expanded.into();
                if let Some(first_reference) = first_reference {
                    // Later diagnostics show the reference instead of the value, which may be a
                    // secret.
                    report.expanded.insert(span, first_reference);
                }
            }
            Err((reference, error)) => {
                // Point at the reference if it appears verbatim in the source, otherwise at the
                // whole value.
                let offset = report.source.slice(&span).find(&reference);
                let error_span = offset.map_or(span.clone(), |offset| {
                    span.start + offset..span.start + offset + reference.len()
                });
                report.error(Some(error_span), error.message).hint = error.hint;
                report.rejected.insert(span);
            }
        },
        DeValue::Array(elements) => elements
            .iter_mut()
            .for_each(|value| interpolate(value, context, report)),
        DeValue::Table(table) => table
            .iter_mut()
            .for_each(|(_, value)| interpolate(value, context, report)),
        DeValue::String(_)
        | DeValue::Integer(_)
        | DeValue::Float(_)
        | DeValue::Boolean(_)
        | DeValue::Datetime(_) => {}
    }
}

/// A string with `${file:…}` references, which can be expanded again to read the files' current
/// contents.
pub(super) struct Template {
    text: String,
    /// The values of the variables that `text` refers to.
    variables: HashMap<String, Option<String>>,
    base_dir: PathBuf,
}

impl Template {
    /// Returns `None` if `text` refers to no file.
    pub(super) fn new(text: &str, context: &Context<'_>) -> Option<Self> {
        let names = text
            .split("${")
            .skip(1)
            .filter_map(|reference| reference.split([':', '}']).next());
        let variables = names.map(|name| (name.to_owned(), (context.env)(name)));
        text.contains("${file:").then(|| Self {
            text: text.to_owned(),
            variables: variables.collect(),
            base_dir: context.base_dir.to_owned(),
        })
    }

    /// Reads the files and expands the references. Errors do not quote the files' contents.
    pub(super) fn expand(&self) -> Result<String, ParseError> {
        let env = |name: &str| self.variables.get(name).cloned().flatten();
        let expanded = expand(
            &self.text,
            &Context {
                env: &env,
                base_dir: &self.base_dir,
            },
        );
        expanded
            .map(|expanded| expanded.text)
            .map_err(|(_, error)| error)
    }
}

struct Expanded {
    text: String,
    /// The first `${…}` reference, used in error messages. `None` if every `${` was escaped as
    /// `$${`.
    first_reference: Option<String>,
}

/// Expands the references in `text`. An error is returned with the reference that caused it.
fn expand(text: &str, context: &Context<'_>) -> Result<Expanded, (String, ParseError)> {
    let mut expanded = Expanded {
        text: String::with_capacity(text.len()),
        first_reference: None,
    };
    let mut rest = text;
    while let Some(start) = rest.find("${") {
        if let Some(before) = rest[..start].strip_suffix('$') {
            expanded.text.push_str(before);
            expanded.text.push_str("${");
            rest = &rest[start + 2..];
            continue;
        }
        expanded.text.push_str(&rest[..start]);
        let Some(end) = rest[start..].find('}').map(|end| start + end) else {
            let hint = "write `$${` for a literal `${`";
            return Err((
                rest[start..].to_owned(),
                ParseError::new("`${` has no closing brace").hint(hint),
            ));
        };
        let reference = &rest[start..=end];
        let value = evaluate(&rest[start + 2..end], context)
            .map_err(|error| (reference.to_owned(), error))?;
        expanded.text.push_str(&value);
        // Omit the default value, which may be a secret.
        let before_default = reference
            .split(":-")
            .next()
            .unwrap_or_default()
            .trim_end_matches('}');
        expanded
            .first_reference
            .get_or_insert_with(|| format!("{before_default}}}"));
        rest = &rest[end + 1..];
    }
    expanded.text.push_str(rest);
    Ok(expanded)
}

/// Resolves the text between `${` and `}`.
fn evaluate(inner: &str, context: &Context<'_>) -> Result<String, ParseError> {
    if let Some(path) = inner.strip_prefix("file:") {
        return read_file(path, context.base_dir);
    }
    let (name, default) = inner
        .split_once(":-")
        .map_or((inner, None), |(name, default)| (name, Some(default)));
    let mut bytes = name.bytes();
    let is_valid = bytes
        .next()
        .is_some_and(|first| first.is_ascii_alphabetic() || first == b'_')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_valid {
        let hint =
            "use `${VAR}`, `${VAR:-default}` or `${file:/path}`; write `$${` for a literal `${`";
        return Err(ParseError::new(format!("`{name}` is not a valid variable name")).hint(hint));
    }
    if default.is_some_and(|default| default.contains("${")) {
        return Err(ParseError::new(format!(
            "the default value of `{name}` cannot contain `${{`"
        )));
    }
    match ((context.env)(name), default) {
        (Some(value), None) => Ok(value),
        // As in a POSIX shell, the default also replaces an empty variable.
        (Some(value), Some(_)) if !value.is_empty() => Ok(value),
        (_, Some(default)) => Ok(default.to_owned()),
        (None, None) => {
            let hint = format!("set it, or give a default: `${{{name}:-…}}`");
            Err(ParseError::new(format!("the environment variable `{name}` is not set")).hint(hint))
        }
    }
}

/// Reads a UTF-8 file and strips one trailing line ending.
fn read_file(path: &str, base_dir: &Path) -> Result<String, ParseError> {
    if path.is_empty() {
        return Err(ParseError::new("`${file:}` requires a path"));
    }
    let path: PathBuf = base_dir.join(path);
    let read_error = |reason: String| {
        ParseError::new(format!("cannot read the file {}: {reason}", path.display()))
    };
    let file = std::fs::File::open(&path).map_err(|error| read_error(error.to_string()))?;
    let mut content = Vec::new();
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut content)
        .map_err(|error| read_error(error.to_string()))?;
    if u64::try_from(content.len()).is_ok_and(|length| length > MAX_FILE_BYTES) {
        return Err(read_error(format!(
            "it is larger than {} KiB",
            MAX_FILE_BYTES / 1024
        )));
    }
    let content = str::from_utf8(&content).map_err(|_| read_error("it is not UTF-8".to_owned()))?;
    Ok(content
        .strip_suffix("\r\n")
        .or(content.strip_suffix('\n'))
        .unwrap_or(content)
        .to_owned())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn expand_with(text: &str, base_dir: &Path) -> Result<String, (String, String)> {
        let env = |name: &str| match name {
            "A" => Some("one".to_owned()),
            "_B2" => Some("two".to_owned()),
            "EMPTY" => Some(String::new()),
            "DOLLAR" => Some("${A}".to_owned()),
            _ => None,
        };
        let context = Context {
            env: &env,
            base_dir,
        };
        expand(text, &context)
            .map(|expanded| expanded.text)
            .map_err(|(reference, error)| (reference, error.message))
    }

    fn expanded(text: &str) -> String {
        expand_with(text, Path::new("/nowhere")).unwrap()
    }

    fn expand_error(text: &str) -> (String, String) {
        expand_with(text, Path::new("/nowhere")).unwrap_err()
    }

    #[test]
    fn expands_variables_at_any_position() {
        assert_eq!(expanded("${A}"), "one");
        assert_eq!(expanded("a ${A}${_B2} b ${A}"), "a onetwo b one");
        assert_eq!(expanded("${EMPTY}|"), "|");
    }

    #[test]
    fn default_replaces_unset_or_empty_variable() {
        assert_eq!(expanded("${NONE:-x:y-z}"), "x:y-z");
        assert_eq!(expanded("${NONE:-}"), "");
        assert_eq!(expanded("${EMPTY:-x}"), "x");
        assert_eq!(expanded("${A:-x}"), "one");
    }

    #[test]
    fn lone_and_escaped_dollar_signs_are_literal() {
        assert_eq!(expanded("^[a-z]+$"), "^[a-z]+$");
        assert_eq!(expanded("$A $$ {A}"), "$A $$ {A}");
        assert_eq!(expanded("$${A}"), "${A}");
        assert_eq!(expanded("$$${A}"), "$${A}");
        assert_eq!(expanded("$${A} ${A}"), "${A} one");
    }

    #[test]
    fn expansion_is_not_recursive() {
        assert_eq!(expanded("${DOLLAR}"), "${A}");
    }

    #[test]
    fn error_identifies_failing_expression() {
        let unset = |name: &str| format!("the environment variable `{name}` is not set");
        assert_eq!(
            expand_error("${A} ${NONE}"),
            ("${NONE}".to_owned(), unset("NONE"))
        );
        assert_eq!(
            expand_error("x ${A"),
            ("${A".to_owned(), "`${` has no closing brace".to_owned())
        );
        for name in ["", " A", "1A", "A B", "A-B", "A:B", "é"] {
            let reference = format!("${{{name}}}");
            assert_eq!(
                expand_error(&reference),
                (reference, format!("`{name}` is not a valid variable name"))
            );
        }
        assert_eq!(
            expand_error("${A:-${B}}").1,
            "the default value of `A` cannot contain `${`"
        );
    }

    #[test]
    fn file_reference_strips_trailing_newline() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &[u8]| {
            std::fs::File::create(dir.path().join(name))
                .unwrap()
                .write_all(content)
                .unwrap();
            format!("${{file:{name}}}")
        };
        let read = |reference: &str| expand_with(reference, dir.path());
        assert_eq!(read(&write("unix", b"s3cret\n")).unwrap(), "s3cret");
        assert_eq!(read(&write("dos", b"s3cret\r\n")).unwrap(), "s3cret");
        assert_eq!(read(&write("more", b" a\nb\n\n")).unwrap(), " a\nb\n");
        assert_eq!(read(&write("empty", b"")).unwrap(), "");
        assert_eq!(
            read(&format!("${{file:{}}}", dir.path().join("unix").display())).unwrap(),
            "s3cret"
        );
    }

    #[test]
    fn rejects_missing_large_and_binary_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("bytes"), b"\xff\xfe").unwrap();
        std::fs::write(dir.path().join("large"), vec![b'a'; 65_537]).unwrap();
        let error_for = |name: &str| {
            let (_, message) = expand_with(&format!("${{file:{name}}}"), dir.path()).unwrap_err();
            message.replace(&format!("{}/", dir.path().display()), "")
        };
        assert_eq!(
            error_for("bytes"),
            "cannot read the file bytes: it is not UTF-8"
        );
        assert_eq!(
            error_for("large"),
            "cannot read the file large: it is larger than 64 KiB"
        );
        assert_eq!(
            error_for("absent"),
            "cannot read the file absent: No such file or directory (os error 2)"
        );
        assert_eq!(
            error_for("/dev/zero"),
            "cannot read the file /dev/zero: it is larger than 64 KiB"
        );
        assert_eq!(expand_error("${file:}").1, "`${file:}` requires a path");
    }

    #[test]
    fn reported_expression_omits_default_value() {
        let context = Context {
            env: &|_| None,
            base_dir: Path::new(""),
        };
        let first = |text: &str| {
            expand(text, &context)
                .map_err(|(reference, _)| reference)
                .unwrap()
                .first_reference
        };
        assert_eq!(first("${A:-hunter2} ${B:-x}").as_deref(), Some("${A}"));
        assert_eq!(first("$${A}"), None);
    }
}
