//! Suggestions for misspelled keys and values.

/// The longest input that gets a suggestion, in bytes. Edit distance takes quadratic time.
const MAX_INPUT_LENGTH: usize = 64;

/// A misspelling has at most one edit per this many characters of the known name, rounded up.
const CHARACTERS_PER_EDIT: usize = 3;

const MAX_EDITS: usize = 3;

/// The shortest known name that is suggested just because the input starts with it.
const MIN_PREFIX_LENGTH: usize = 4;

/// Returns the known name that `name` most likely misspells: one within a small edit distance, or a
/// prefix of `name`.
pub(crate) fn closest_match<'n>(
    name: &str,
    known: impl IntoIterator<Item = &'n str>,
) -> Option<&'n str> {
    if name.len() > MAX_INPUT_LENGTH {
        return None;
    }

    let input = normalize(name);
    known
        .into_iter()
        .filter(|candidate| is_similar(&input, candidate))
        .min_by_key(|candidate| edit_distance(&input, candidate))
}

fn is_similar(input: &str, candidate: &str) -> bool {
    if candidate.len() >= MIN_PREFIX_LENGTH && input.starts_with(candidate) {
        return true;
    }

    let edits = edit_distance(input, candidate);
    let length = candidate.chars().count();
    let max_edits = length.div_ceil(CHARACTERS_PER_EDIT).min(MAX_EDITS);
    // An input in which every character would have to change is not a misspelling.
    edits <= max_edits && edits < input.chars().count()
}

fn edit_distance(input: &str, candidate: &str) -> usize {
    strsim::damerau_levenshtein(input, &normalize(candidate))
}

fn normalize(name: &str) -> String {
    name.to_ascii_lowercase().replace('-', "_")
}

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
