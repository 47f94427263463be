//! Suggestions for misspelled keys and values.

/// Returns the known name that `name` most likely misspells: one within a small edit distance, or a
/// prefix of `name`.
pub(crate) fn closest_match<'n>(
    name: &str,
    known: impl IntoIterator<Item = &'n str>,
) -> Option<&'n str> {
    // Edit distance takes quadratic time, so skip long input.
    if name.len() > 64 {
        return None;
    }
    let normalize = |text: &str| text.to_ascii_lowercase().replace('-', "_");
    let normalized = normalize(name);
    let distance = |known: &str| strsim::damerau_levenshtein(&normalized, &normalize(known));
    let is_similar = |known: &str| {
        let (edits, max_edits) = (distance(known), known.chars().count().div_ceil(3).min(3));
        let is_prefix = known.len() >= 4 && normalized.starts_with(known);
        // A name in which every character would have to change is not a misspelling.
        is_prefix || (edits <= max_edits && edits < normalized.chars().count())
    };
    known
        .into_iter()
        .filter(|known| is_similar(known))
        .min_by_key(|known| distance(known))
}

/// Formats `names` in backticks, separated by commas.
pub(crate) fn quoted_list(names: &[&str]) -> String {
    format!("`{}`", names.join("`, `"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_closest_key_for_typo() {
        let known = ["listen", "retention", "wait_timeout", "url", "x-forwarded"];
        let suggest = |name: &str| closest_match(name, known);
        assert_eq!(suggest("lisen"), Some("listen"));
        assert_eq!(suggest("Listen"), Some("listen"));
        assert_eq!(suggest("retension"), Some("retention"));
        assert_eq!(suggest("wait-timeout"), Some("wait_timeout"));
        assert_eq!(suggest("ulr"), Some("url"));
        assert_eq!(suggest("xforwarded"), Some("x-forwarded"));
        assert_eq!(suggest("retention_time"), Some("retention"));
        for name in ["", "a", "zzz", "completely_different", &"l".repeat(1000)] {
            assert_eq!(suggest(name), None, "{name}");
        }
    }
}
