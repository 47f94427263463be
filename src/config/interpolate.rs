//! Expands `${VAR}`, `${VAR:-default}` and `${file:/path}` in string values.
//!
//! Expansion runs after TOML parsing, so a variable cannot change the structure of the file, and
//! references in comments and keys are ignored. Expanded text is not expanded again. `$${` is an
//! escape for a literal `${`.

use std::{
    collections::HashMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use oncegate_core::routes::Expansion;
use toml::{Spanned, de::DeValue};

use super::{
    expansions::Interpolated,
    sink::Sink,
    value::{ParseError, Span},
};
use crate::{file_error, telemetry::unsafe_text::is_invisible, text_file::Text};

/// Size limit for `${file:PATH}`, which is intended for secrets.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// Looks up an environment variable for `${VAR}` expansion.
pub(crate) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

pub(super) struct Context<'a> {
    pub(super) env: Env<'a>,
    /// Base directory for relative `${file:PATH}` references.
    pub(super) base_dir: &'a Path,
}

/// Expands every string in `value`. A string that fails to expand is reported once and skipped by
/// later steps.
pub(super) fn interpolate(
    value: &mut Spanned<DeValue<'_>>,
    context: &Context<'_>,
    sink: &mut Sink,
) {
    let span = value.span();
    match value.get_mut() {
        DeValue::String(text) if text.contains("${") => match expand(text, context) {
            Ok(expanded) => {
                *text = expanded.whole.expanded.clone().into();
                for reference in &expanded.references {
                    warn_of_hidden_characters(reference, &span, sink);
                }

                // Later diagnostics show the reference instead of the value, which may be a secret.
                if let Some(reference) = expanded.references.first() {
                    sink.expanded
                        .insert(span.clone(), reference.written.clone());
                    sink.interpolated.insert(span, expanded);
                }
            }
            Err(failure) => reject_string(span, failure, sink),
        },
        DeValue::Array(list) => {
            for element in list.iter_mut() {
                interpolate(element, context, sink);
            }
        }
        DeValue::Table(table) => {
            for (_, member) in table.iter_mut() {
                interpolate(member, context, sink);
            }
        }
        DeValue::String(_)
        | DeValue::Integer(_)
        | DeValue::Float(_)
        | DeValue::Boolean(_)
        | DeValue::Datetime(_) => {}
    }
}

/// Warns of characters that the configuration file does not show, such as a blank line after a
/// secret. They are not removed, because the API may use the same bytes.
fn warn_of_hidden_characters(reference: &Expansion, span: &Span, sink: &mut Sink) {
    let Expansion { written, expanded } = reference;

    // A text of several lines, such as PEM or a page, is not compared with anything.
    let trimmed = expanded.trim();
    if trimmed.contains('\n') {
        return;
    }

    if trimmed != expanded {
        let message = format!("the value of `{written}` starts or ends with whitespace");
        let hint =
            "a space or a blank line is part of the value; remove it unless it is meant to be";
        sink.warning(Some(span.clone()), message).hint(hint);
    }

    if let Some(invisible) = trimmed.chars().find(|&character| is_invisible(character)) {
        let code = u32::from(invisible);
        let message = format!("the value of `{written}` has the invisible character U+{code:04X}");
        let hint = "it is part of the value; remove it unless it is meant to be";
        sink.warning(Some(span.clone()), message).hint(hint);
    }
}

fn reject_string(span: Span, failure: FailedReference, sink: &mut Sink) {
    let FailedReference { reference, error } = failure;

    // If the reference is masked or written with TOML escapes, the error points to the whole
    // string.
    let error_span = match sink.source.slice(&span).find(&reference) {
        Some(offset) => {
            let start = span.start + offset;
            start..start + reference.len()
        }
        None => span.clone(),
    };

    sink.parse_error(Some(error_span), error);
    sink.rejected.insert(span);
}

/// Returns whether a string in `value` contains `${NAME}` or `${NAME:-…}`.
pub(super) fn refers_to(value: &Spanned<DeValue<'_>>, name: &str) -> bool {
    match value.get_ref() {
        DeValue::String(text) => {
            let without_escapes = text.replace("$${", "");
            let opening = format!("${{{name}");
            let mut after_openings = without_escapes.split(&opening).skip(1);
            // The name must end here, so that `${AB}` does not count as a reference to `A`.
            after_openings.any(|rest| rest.starts_with(['}', ':']))
        }
        DeValue::Array(list) => list.iter().any(|element| refers_to(element, name)),
        DeValue::Table(table) => table.values().any(|member| refers_to(member, name)),
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {
            false
        }
    }
}

/// A string with `${file:…}` references, which can be expanded again to read the files' current
/// contents.
pub(super) struct Template {
    text: String,
    /// The values of the variables that `text` refers to, if they are set.
    variables: HashMap<String, String>,
    base_dir: PathBuf,
}

impl Template {
    /// Saves `text` and what it needs from `context`. Returns `None` if `text` refers to no file.
    pub(super) fn new(text: &str, context: &Context<'_>) -> Option<Self> {
        if !text.contains("${file:") {
            return None;
        }

        let mut variables = HashMap::new();
        // The environment is only borrowed, so the variables are copied. This also looks up `file`
        // and escaped names, which is harmless because expansion does not use them.
        for after_opening in text.split("${").skip(1) {
            let name = after_opening.split([':', '}']).next().unwrap_or_default();
            if let Some(value) = (context.env)(name) {
                variables.insert(name.to_owned(), value);
            }
        }

        Some(Self {
            text: text.to_owned(),
            variables,
            base_dir: context.base_dir.to_owned(),
        })
    }

    /// Reads the files and expands the references. Errors do not quote the files' contents.
    pub(super) fn expand(&self) -> Result<String, ParseError> {
        let env = |name: &str| self.variables.get(name).cloned();
        let context = Context {
            env: &env,
            base_dir: &self.base_dir,
        };

        match expand(&self.text, &context) {
            Ok(expanded) => Ok(expanded.whole.expanded),
            Err(failure) => Err(failure.error),
        }
    }
}

#[derive(Debug)]
struct FailedReference {
    /// The reference as it is written, such as `${NAME}`.
    reference: String,
    error: ParseError,
}

fn expand(text: &str, context: &Context<'_>) -> Result<Interpolated, FailedReference> {
    let mut output = String::with_capacity(text.len());
    let mut written = String::with_capacity(text.len());
    let mut references = Vec::new();
    let mut rest = text;

    while let Some((before, after_opening)) = rest.split_once("${") {
        // A `$` before the `${` makes it the escape `$${`.
        if let Some(before_escape) = before.strip_suffix('$') {
            output.push_str(before_escape);
            output.push_str("${");
            written.push_str(before);
            written.push_str("${");
            rest = after_opening;
            continue;
        }

        let Some((inner, after)) = after_opening.split_once('}') else {
            let hint = "write `$${` for a literal `${`";
            return Err(FailedReference {
                reference: format!("${{{after_opening}"),
                error: ParseError::new("`${` has no closing brace").hint(hint),
            });
        };
        let value = evaluate(inner, context).map_err(|error| FailedReference {
            reference: format!("${{{inner}}}"),
            error,
        })?;

        // The default value is left out, because it may be a secret.
        let (name, _) = split_default(inner);
        let reference = format!("${{{name}}}");

        output.extend([before, &value]);
        written.extend([before, &reference]);
        references.push(Expansion {
            written: reference,
            expanded: value,
        });
        rest = after;
    }

    let whole = Expansion {
        written: written + rest,
        expanded: output + rest,
    };
    Ok(Interpolated { whole, references })
}

fn split_default(inner: &str) -> (&str, Option<&str>) {
    match inner.split_once(":-") {
        Some((name, default)) => (name, Some(default)),
        None => (inner, None),
    }
}

/// Resolves the text between `${` and `}`.
fn evaluate(inner: &str, context: &Context<'_>) -> Result<String, ParseError> {
    if let Some(path) = inner.strip_prefix("file:") {
        return read_file(path, context.base_dir);
    }

    let (name, default) = split_default(inner);
    if !is_variable_name(name) {
        let message = format!("`{name}` is not a valid variable name");
        let hint =
            "use `${VAR}`, `${VAR:-default}` or `${file:/path}`; write `$${` for a literal `${`";
        return Err(ParseError::new(message).hint(hint));
    }
    if default.is_some_and(|default| default.contains("${")) {
        let message = format!("the default value of `{name}` cannot contain `${{`");
        return Err(ParseError::new(message));
    }

    match ((context.env)(name), default) {
        // As in a POSIX shell, the default also replaces an empty variable.
        (Some(value), Some(default)) if value.is_empty() => Ok(default.to_owned()),
        // An empty variable is refused for the same reason as an empty file.
        (Some(value), None) if value.trim().is_empty() => {
            let message = format!("the environment variable `{name}` is empty or blank");
            Err(ParseError::new(message).hint("give it a value"))
        }
        (Some(value), _) => Ok(value),
        (None, Some(default)) => Ok(default.to_owned()),
        (None, None) => {
            let message = format!("the environment variable `{name}` is not set");
            let hint = format!("set it, or give a default: `${{{name}:-…}}`");
            Err(ParseError::new(message).hint(hint))
        }
    }
}

fn is_variable_name(name: &str) -> bool {
    let has_valid_start = name.starts_with(|first: char| !first.is_ascii_digit());
    let has_valid_bytes = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    has_valid_start && has_valid_bytes
}

/// Returns the value of `${file:PATH}`: the file's text without one trailing line ending.
fn read_file(path: &str, base_dir: &Path) -> Result<String, ParseError> {
    if path.is_empty() {
        return Err(ParseError::new("`${file:}` requires a path"));
    }

    let path = base_dir.join(path);
    let text = read_small_text(&path).map_err(|reason| {
        ParseError::new(format!("cannot read the file {}: {reason}", path.display()))
    })?;

    // An empty value turns many settings off, such as encryption. An empty file is more likely a
    // secret that has not been written yet.
    if text.trim().is_empty() {
        let message = format!("the file {} is empty or blank", path.display());
        let hint = "write the value to it, or remove the reference to it";
        return Err(ParseError::new(message).hint(hint));
    }

    for line_ending in ["\r\n", "\n"] {
        if let Some(stripped) = text.strip_suffix(line_ending) {
            return Ok(stripped.to_owned());
        }
    }
    Ok(text)
}

fn read_small_text(path: &Path) -> Result<String, String> {
    let file = File::open(path).map_err(|error| file_error::describe(&error))?;

    // One extra byte shows that the file is too large, even if it has no end, like `/dev/zero`.
    let mut content = Vec::new();
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut content)
        .map_err(|error| error.to_string())?;
    if content.len() as u64 > MAX_FILE_BYTES {
        return Err(format!("it is larger than {} KiB", MAX_FILE_BYTES / 1024));
    }

    Text::decode(&content)
        .exact()
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand_with(text: &str, base_dir: &Path) -> Result<String, FailedReference> {
        let env = |name: &str| match name {
            "A" => Some("one".to_owned()),
            "_B2" => Some("two".to_owned()),
            "EMPTY" => Some(String::new()),
            "BLANK" => Some(" \n".to_owned()),
            "DOLLAR" => Some("${A}".to_owned()),
            _ => None,
        };
        let context = Context {
            env: &env,
            base_dir,
        };

        expand(text, &context).map(|expanded| expanded.whole.expanded)
    }

    fn expanded(text: &str) -> String {
        expand_with(text, Path::new("/nowhere")).unwrap()
    }

    fn failure(text: &str) -> FailedReference {
        expand_with(text, Path::new("/nowhere")).unwrap_err()
    }

    #[test]
    fn expands_variables_at_any_position() {
        assert_eq!(expanded("${A}"), "one");
        assert_eq!(expanded("a ${A}${_B2} b ${A}"), "a onetwo b one");
    }

    #[test]
    fn empty_or_blank_variable_needs_a_default() {
        for name in ["EMPTY", "BLANK"] {
            assert_eq!(
                failure(&format!("${{{name}}}")).error.message,
                format!("the environment variable `{name}` is empty or blank")
            );
        }

        assert_eq!(expanded("${EMPTY:-}|${BLANK:-}"), "| \n");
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
        let unset = failure("${A} ${NONE}");
        assert_eq!(unset.reference, "${NONE}");
        assert_eq!(
            unset.error.message,
            "the environment variable `NONE` is not set"
        );

        let unclosed = failure("x ${A");
        assert_eq!(unclosed.reference, "${A");
        assert_eq!(unclosed.error.message, "`${` has no closing brace");

        for name in ["", " A", "1A", "A B", "A-B", "A:B", "é"] {
            let reference = format!("${{{name}}}");
            let invalid = failure(&reference);
            assert_eq!(invalid.reference, reference);
            assert_eq!(
                invalid.error.message,
                format!("`{name}` is not a valid variable name")
            );
        }

        let nested = failure("${A:-${B}}");
        assert_eq!(
            nested.error.message,
            "the default value of `A` cannot contain `${`"
        );
    }

    #[test]
    fn file_reference_strips_trailing_newline() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("unix", "s3cret\n");
        write("dos", "s3cret\r\n");
        write("more", " a\nb\n\n");

        let read = |path: &str| expand_with(&format!("${{file:{path}}}"), dir.path()).unwrap();
        assert_eq!(read("unix"), "s3cret");
        assert_eq!(read("dos"), "s3cret");
        assert_eq!(read("more"), " a\nb\n");

        let absolute_path = dir.path().join("unix");
        assert_eq!(read(absolute_path.to_str().unwrap()), "s3cret");
    }

    #[test]
    fn rejects_missing_large_and_binary_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("bytes"), b"\xff\x00").unwrap();
        // This is one byte more than `MAX_FILE_BYTES`.
        std::fs::write(dir.path().join("large"), vec![b'a'; 65_537]).unwrap();
        let dir_prefix = format!("{}/", dir.path().display());
        let error_for = |name: &str| {
            let failure = expand_with(&format!("${{file:{name}}}"), dir.path()).unwrap_err();
            failure.error.message.replace(&dir_prefix, "")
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
        assert_eq!(
            failure("${file:}").error.message,
            "`${file:}` requires a path"
        );
    }

    #[test]
    fn reported_expression_omits_default_value() {
        let context = Context {
            env: &|_| None,
            base_dir: Path::new(""),
        };

        let string = expand("$${C} ${A:-hunter2} ${B:-x}.", &context).unwrap();
        assert_eq!(string.whole.written, "$${C} ${A} ${B}.");
        assert_eq!(string.references[0].written, "${A}");
        assert!(expand("$${A}", &context).unwrap().references.is_empty());
    }
}
