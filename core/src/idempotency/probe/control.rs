//! The negative control: the probe, repeated for an operation that does not exist.
//!
//! A catch-all page, or a lookup that answers 200 with `null`, says "executed" about anything. Only
//! a control tells such a response from a real one.

use uuid::Uuid;

use super::verdict::{ProbeResponse, Verdict};
use crate::idempotency::{
    WallMillis,
    policy::{
        KeyRules,
        probe_plan::{Placeholder, ProbePlan, Values},
    },
};

/// The fewest random characters in a [`decoy`]. Nine digits are the most that always fit a 32-bit
/// integer.
const MIN_RANDOM_CHARACTERS: usize = 9;

/// What a probe says about an operation that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// "Not executed", so the probe can show absence.
    NotExecuted,
    /// Neither verdict, as from a list without a total. The probe can only confirm.
    Inconclusive,
    /// "Executed", so the same verdict about a real operation proves nothing.
    Executed,
}

impl Control {
    /// Returns what the control still shows if its body may report a failure. Returns `None` if
    /// only that failure can have kept the probe from finding an operation that does not exist.
    pub fn despite_failure(self) -> Option<Self> {
        match self {
            Self::Executed => None,
            Self::NotExecuted | Self::Inconclusive => Some(Self::Inconclusive),
        }
    }
}

impl Placeholder {
    /// Returns whether the value identifies an operation under these `key` rules, so that a control
    /// replaces it.
    pub fn identifies_operation(&self, key: &KeyRules) -> bool {
        match self {
            Self::Stamp | Self::RecordId | Self::Key => true,
            Self::Field(field) => key.fields().any(|key_field| key_field == field),
            Self::Since | Self::Parameter(_) | Self::Result(_) => false,
        }
    }
}

impl ProbePlan {
    /// Interprets the `response` to a control that had these `values`.
    ///
    /// # Errors
    /// Fails if the status shows that nothing was looked up, such as a 400 for a value in the wrong
    /// format.
    pub fn control(
        &self,
        started_at: WallMillis,
        values: Values<'_>,
        response: &ProbeResponse<'_>,
    ) -> Result<Control, String> {
        let status = response.status.as_u16();
        if !matches!(status, 200..=299 | 404)
            && !self
                .not_executed
                .iter()
                .any(|pattern| pattern.covers(status))
        {
            return Err(format!(
                "control: status {status} is not 2xx, 404 or in probe.not_executed"
            ));
        }
        match self.verdict(started_at, values, response) {
            Ok(Verdict::Executed(_)) => Ok(Control::Executed),
            Ok(Verdict::NotExecuted) => Ok(Control::NotExecuted),
            // Only its `Date` kept this response from saying "executed".
            Err(reason) if self.search.is_none() && self.is_executed_status(response.status) => {
                Err(reason)
            }
            Err(_) => Ok(Control::Inconclusive),
        }
    }
}

/// Returns a value that differs from `original` but has its format, so that an API looks it up
/// instead of refusing it.
///
/// Each digit and letter is replaced by another of its kind, and a short value is extended.
/// Punctuation, a prefix such as `pay_`, and a UUID's version and variant stay.
pub fn decoy(original: &str, random: [u8; 16]) -> String {
    // The letters that Crockford's Base32 lacks are left out, so that a ULID stays valid.
    const KINDS: [&str; 5] = [
        "0123456789",
        "abcdef",
        "ABCDEF",
        "ghjkmnpqrstvwxyz",
        "GHJKMNPQRSTVWXYZ",
    ];
    if let Some(unquoted) = original
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
        .filter(|text| !text.starts_with('"'))
    {
        return format!("\"{}\"", decoy(unquoted, random));
    }
    let (prefix, fixed): (usize, &[usize]) = match (Uuid::try_parse(original), original.len()) {
        (Ok(_), 36) => (0, &[14, 19]),
        (Ok(_), 32) => (0, &[12, 16]),
        _ => (
            original
                .find(['-', '_'])
                .filter(|&end| original[..end].chars().all(char::is_alphabetic))
                .unwrap_or(0),
            &[],
        ),
    };
    let (prefix, rest) = original.split_at(prefix);
    let missing = MIN_RANDOM_CHARACTERS
        .saturating_sub(rest.chars().filter(char::is_ascii_alphanumeric).count());
    let padding = std::iter::repeat_n(
        rest.chars()
            .rfind(char::is_ascii_alphanumeric)
            .unwrap_or('0'),
        missing,
    );
    let replace = |(index, old): (usize, char)| {
        let kind = match old {
            _ if fixed.contains(&index) || !old.is_ascii_alphanumeric() => return old,
            // A number must neither start with zero nor outgrow its integer type.
            '0'..='9' if index == 0 && rest.len() > MIN_RANDOM_CHARACTERS => return '1',
            '0'..='9' if index == 0 => &KINDS[0][1..],
            _ => KINDS
                .iter()
                .find(|kind| kind.contains(old))
                .unwrap_or(&KINDS[3 + usize::from(old.is_uppercase())]),
        };
        let mut others = kind.chars().filter(|&other| other != old).cycle();
        others
            .nth(random[index % random.len()].into())
            .unwrap_or(old)
    };
    prefix
        .chars()
        .chain(rest.chars().chain(padding).enumerate().map(replace))
        .collect()
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, StatusCode};

    use super::*;
    use crate::idempotency::{
        policy::{StatusPattern, probe_plan::ProbePath},
        samples,
    };

    #[test]
    fn decoy_has_the_format_of_the_original() {
        for (original, format) in [
            ("7", "[1-9][0-9]{8}"),
            ("0", "[1-9][0-9]{8}"),
            ("123456789", "[1-9][0-9]{8}"),
            ("2147483647", "1[0-9]{9}"),
            ("1000000000", "1[0-9]{9}"),
            (
                "8e03978e-40d5-43dd-bc93-6894a57f9324",
                "[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-b[0-9a-f]{3}-[0-9a-f]{12}",
            ),
            (
                "8E03978E40D573DD9C936894A57F9324",
                "[0-9A-F]{12}7[0-9A-F]{3}9[0-9A-F]{15}",
            ),
            ("01ARZ3NDEKTSV4RRFFQ69G5FAV", "1[0-9A-HJKMNP-TV-Z]{25}"),
            ("\"7\"", "\"[1-9][0-9]{8}\""),
            ("order-1", "order-[0-9]{9}"),
            ("INV-2026-004200", "INV-[0-9]{4}-[0-9]{6}"),
            ("pay_", "pay_[0-9]{9}"),
            ("Oil", "[A-Z][a-z]{8}"),
            ("größe", "[a-z]{2}öß[a-z]{7}"),
            ("ü", "ü[0-9]{9}"),
        ] {
            let format = regex::Regex::new(&format!("^{format}$")).unwrap();
            for byte in 0..=255 {
                let value = decoy(original, [byte; 16]);
                assert!(
                    format.is_match(&value) && value != original,
                    "{original}: {value}"
                );
            }
            assert_ne!(decoy(original, [0; 16]), decoy(original, [1; 16]));
        }
    }

    #[test]
    fn each_character_of_a_decoy_has_its_own_random_byte() {
        let random = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
        assert_eq!(decoy("123456789", random), "212345678");
        assert_eq!(decoy("Oil", random), "Ghjkmnpqr");
    }

    #[test]
    fn only_the_key_and_what_derives_from_it_identify_an_operation() {
        let key = KeyRules::default();
        let field = |text: &str| Placeholder::Field(text.parse().unwrap());
        for placeholder in [
            Placeholder::Key,
            Placeholder::Stamp,
            Placeholder::RecordId,
            field("header:idempotency-key"),
        ] {
            assert!(placeholder.identifies_operation(&key), "{placeholder:?}");
        }
        for placeholder in [
            Placeholder::Since,
            Placeholder::Parameter("shop".to_owned()),
            field("header:x-shop"),
        ] {
            assert!(!placeholder.identifies_operation(&key), "{placeholder:?}");
        }
    }

    #[test]
    fn control_that_reports_a_failure_gives_no_verdict() {
        for (control, expected) in [
            (Control::Executed, None),
            (Control::NotExecuted, Some(Control::Inconclusive)),
            (Control::Inconclusive, Some(Control::Inconclusive)),
        ] {
            assert_eq!(control.despite_failure(), expected, "{control:?}");
        }
    }

    #[test]
    fn control_needs_the_status_of_a_lookup() {
        let control = |path, status| {
            let (path, not_executed) = (
                ProbePath::parse(path).unwrap(),
                vec![StatusPattern::Exact(410)],
            );
            let (status, headers) = (StatusCode::from_u16(status).unwrap(), &HeaderMap::new());
            let response = ProbeResponse {
                status,
                headers,
                body: None,
                received_at: WallMillis(0),
            };
            ProbePlan {
                path,
                not_executed,
                ..samples::probe_plan(None)
            }
            .control(WallMillis(0), &|_| None, &response)
            .ok()
        };
        for (status, expected) in [
            (200, Some(Control::Executed)),
            (204, Some(Control::Inconclusive)),
            (404, Some(Control::Inconclusive)),
            (410, Some(Control::NotExecuted)),
            (302, None),
            (400, None),
            (500, None),
        ] {
            assert_eq!(control("/{key}", status), expected, "{status}");
        }
        assert_eq!(control("/{key}/{since}", 200), None);
    }
}
