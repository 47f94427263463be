//! Checks the syntax of a document type declaration (XML 1.0 §2.8).
//!
//! The check is strict, so that no parser can find an internal subset or the end of the declaration
//! in another place.

use super::{ExtractError, WHITESPACE, is_qualified_name};

pub(super) fn check(declaration: &str) -> Result<(), ExtractError> {
    let rest = skip_name(declaration)
        .and_then(skip_external_id)
        .ok_or(ExtractError::Malformed)?;

    match rest.trim_start_matches(WHITESPACE) {
        ">" => Ok(()),
        rest if rest.starts_with('[') => Err(ExtractError::InternalSubset),
        _ => Err(ExtractError::Malformed),
    }
}

fn skip_name(declaration: &str) -> Option<&str> {
    let text = skip_space(declaration.strip_prefix("<!DOCTYPE")?)?;
    let ends_name = |next: char| WHITESPACE.contains(&next) || next == '[' || next == '>';
    let end = text.find(ends_name)?;

    let (name, rest) = text.split_at(end);
    is_qualified_name(name).then_some(rest)
}

/// Returns what follows `SYSTEM "uri"` or `PUBLIC "id" "uri"`, or all of `text` if it has neither.
fn skip_external_id(text: &str) -> Option<&str> {
    let keyword = text.trim_start_matches(WHITESPACE);
    if let Some(literal) = keyword.strip_prefix("SYSTEM") {
        return skip_literal(literal);
    }
    if let Some(literals) = keyword.strip_prefix("PUBLIC") {
        return skip_literal(skip_literal(literals)?);
    }
    Some(text)
}

/// Returns what follows whitespace and a quoted text.
fn skip_literal(text: &str) -> Option<&str> {
    let text = skip_space(text)?;
    let after_quote = text.strip_prefix(['"', '\''])?;
    let quote = text.chars().next()?;
    let (literal, rest) = after_quote.split_once(quote)?;

    // A URI does not need `<` or `>`, and a parser that ignores quotes would take them for markup.
    if literal.contains(['<', '>']) {
        return None;
    }
    Some(rest)
}

fn skip_space(text: &str) -> Option<&str> {
    let rest = text.strip_prefix(WHITESPACE)?;
    Some(rest.trim_start_matches(WHITESPACE))
}

#[cfg(test)]
mod tests {
    use super::{
        ExtractError::{InternalSubset, Malformed},
        check,
    };

    #[test]
    fn only_a_name_and_an_external_id_are_accepted() {
        for (declaration, expected) in [
            ("<!DOCTYPE o>", Ok(())),
            ("<!DOCTYPE\n p:o\tSYSTEM \"http://[::1]/it's\" >", Ok(())),
            (
                "<!DOCTYPE o PUBLIC '-//A//DTD B//EN'\r\n \"o.dtd\">",
                Ok(()),
            ),
            ("<!DOCTYPE o[]>", Err(InternalSubset)),
            (
                "<!DOCTYPE o SYSTEM 'o' [<!ATTLIST o a CDATA 'x'>]>",
                Err(InternalSubset),
            ),
            ("<!doctype o>", Err(Malformed)),
            ("<!DOCTYPEo>", Err(Malformed)),
            ("<!DOCTYPE 1>", Err(Malformed)),
            ("<!DOCTYPE o 'o'>", Err(Malformed)),
            ("<!DOCTYPE o SYSTEM>", Err(Malformed)),
            ("<!DOCTYPE o SYSTEM'o'>", Err(Malformed)),
            ("<!DOCTYPE o SYSTEM 'o' 'o'>", Err(Malformed)),
            ("<!DOCTYPE o PUBLIC 'o'>", Err(Malformed)),
            ("<!DOCTYPE o SYSTEM '><o id=\"2\"/><!--'>", Err(Malformed)),
        ] {
            assert_eq!(check(declaration), expected, "{declaration}");
        }
    }
}
