//! Counts in messages.

/// Formats a count with its noun: `1 route`, `2 routes`.
pub(crate) fn pluralize(number: impl ToString, noun: &str) -> String {
    let number = number.to_string();
    let ending = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{ending}")
}
