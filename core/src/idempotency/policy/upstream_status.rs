//! Classifies upstream response statuses as executed, not executed or unknown.
//!
//! A route uses the default table, a preset, or its own status lists on top of the defaults.

use std::str::FromStr;

use http::{HeaderMap, StatusCode};

/// The response header that reports how a request with an idempotency key was handled.
pub const STATUS_HEADER: &str = "idempotency-status";

/// The lowest status of a final response (RFC 9110 §15).
const MIN_FINAL_STATUS: u16 = 200;

const MAX_STATUS: u16 = 999;

/// The effect of a response status on the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::AsRefStr)]
#[strum(serialize_all = "lowercase")]
pub enum StatusClass {
    /// The request was executed. Store the response for replay.
    Store,
    /// The request was not executed. Release the key.
    Release,
    /// The request may have been executed. Mark the outcome as unknown.
    Unknown,
}

/// Returns whether a response is a 503 whose only `Idempotency-Status` is `not-executed`.
///
/// `Retry-After` is no such evidence: Varnish also sends it after it has lost the API's response.
pub fn declares_not_executed(status: StatusCode, headers: &HeaderMap) -> bool {
    status == StatusCode::SERVICE_UNAVAILABLE
        && headers.get_all(STATUS_HEADER).iter().eq(["not-executed"])
}

/// The default table. It releases the key for statuses that are sent before processing, treats
/// gateway errors as unknown, and stores the rest.
fn default_class(status: StatusCode) -> StatusClass {
    match status.as_u16() {
        // These redirects ask the client to send the same request elsewhere.
        307 | 308 => StatusClass::Release,
        // The server denied the request before it processed it.
        401 | 403..=405 | 407 | 409 | 411..=415 | 417 => StatusClass::Release,
        421 | 423 | 425 | 426 | 428 | 429 | 431 => StatusClass::Release,
        // Laravel denied an expired CSRF token.
        419 => StatusClass::Release,
        // Cloudflare could not connect to the origin.
        521 | 523 | 525 | 526 => StatusClass::Release,

        // Some frameworks send this when a handler is slow, and let the handler continue.
        408 => StatusClass::Unknown,
        // A gateway may have failed after the API received the request.
        502 | 503 | 504 | 520 | 522 | 524 | 530 => StatusClass::Unknown,
        // HTTP defines no final response with such a status.
        ..=199 | 600.. => StatusClass::Unknown,

        _ => StatusClass::Store,
    }
}

/// Returns the statuses that an API or a gateway commonly sends after the operation has committed,
/// in ascending order. Besides the unknown ones, they report a success or a crash. The handler of a
/// form reports its success with 302 or 303.
pub(super) fn statuses_after_commit() -> impl Iterator<Item = StatusCode> {
    (MIN_FINAL_STATUS..=MAX_STATUS)
        .filter_map(|code| StatusCode::from_u16(code).ok())
        .filter(|&status| {
            matches!(status.as_u16(), 200..=299 | 302 | 303 | 500)
                || default_class(status) == StatusClass::Unknown
        })
}

/// A predefined classification, as in `outcome = "stripe"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum Preset {
    /// 401, 403, 409 and 429 release the key, and all other responses are stored.
    Stripe,
    /// 2xx and 3xx are stored, 4xx except 408 releases the key, and all others are unknown.
    SuccessOnly,
    /// 2xx is stored, a gateway's report that it got no answer is unknown, and every other status
    /// releases the key.
    Webhook,
}

impl Preset {
    fn class(self, status: StatusCode) -> StatusClass {
        match (self, status.as_u16()) {
            (Self::Stripe, 401 | 403 | 409 | 429) => StatusClass::Release,
            (Self::Stripe, _) => StatusClass::Store,

            (Self::SuccessOnly, 200..=399) => StatusClass::Store,
            (Self::SuccessOnly, 400..=407 | 409..=499) => StatusClass::Release,
            (Self::SuccessOnly, _) => StatusClass::Unknown,

            (Self::Webhook, 200..=299) => StatusClass::Store,
            // 503 is missing, because handlers send it themselves to ask for a redelivery.
            (Self::Webhook, 502 | 504 | 520 | 522 | 524) => StatusClass::Unknown,
            (Self::Webhook, _) => StatusClass::Release,
        }
    }
}

/// A set of statuses in the configuration. If patterns overlap, the most specific one wins.
/// `FromStr` and `Display` use the configuration syntax.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum StatusPattern {
    /// One status.
    Exact(u16),
    /// An inclusive range, such as `411-415`.
    #[display("{_0}-{_1}")]
    Range(u16, u16),
    /// All statuses with this first digit, such as `4xx`.
    #[display("{_0}xx")]
    FirstDigit(u8),
}

impl StatusPattern {
    /// Returns whether the pattern matches `status`.
    pub fn covers(self, status: u16) -> bool {
        match self {
            Self::Exact(exact) => status == exact,
            Self::Range(first, last) => (first..=last).contains(&status),
            Self::FirstDigit(digit) => status / 100 == u16::from(digit),
        }
    }

    /// Returns the pattern's precedence. Higher values win.
    pub fn specificity(self) -> u8 {
        match self {
            Self::FirstDigit(_) => 1,
            Self::Range(..) => 2,
            Self::Exact(_) => 3,
        }
    }
}

/// Why a text is not a [`StatusPattern`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseStatusError {
    /// What is wrong with the text.
    pub message: String,
    /// How to correct it.
    pub hint: String,
}

impl FromStr for StatusPattern {
    type Err = ParseStatusError;

    /// Parses `404`, `4xx` or `411-415`. Every status must be at least 200.
    fn from_str(text: &str) -> Result<Self, ParseStatusError> {
        if let Some((first, last)) = text.split_once('-') {
            let first = parse_status(first, text)?;
            let last = parse_status(last, text)?;
            if first > last {
                return Err(ParseStatusError {
                    message: format!("the range `{text}` is reversed"),
                    hint: format!("did you mean \"{last}-{first}\"?"),
                });
            }
            return Ok(Self::Range(first, last));
        }

        match text.as_bytes() {
            [digit @ b'2'..=b'9', b'x' | b'X', b'x' | b'X'] => Ok(Self::FirstDigit(digit - b'0')),
            [b'1', b'x' | b'X', b'x' | b'X'] => Err(not_a_status(text, OUT_OF_BOUNDS_HINT)),
            _ => parse_status(text, text).map(Self::Exact),
        }
    }
}

const OUT_OF_BOUNDS_HINT: &str = "use a status from 200 to 999";
const SYNTAX_HINT: &str = "for example 404, \"4xx\" or \"411-415\"";

fn parse_status(digits: &str, pattern: &str) -> Result<u16, ParseStatusError> {
    // `parse` alone would also accept `+40` and `0404`.
    let has_three_digits = digits.len() == 3 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !has_three_digits {
        return Err(not_a_status(pattern, SYNTAX_HINT));
    }

    let status = digits
        .parse()
        .map_err(|_| not_a_status(pattern, SYNTAX_HINT))?;
    if status < MIN_FINAL_STATUS {
        return Err(ParseStatusError {
            message: format!("{status} is out of range"),
            hint: OUT_OF_BOUNDS_HINT.to_owned(),
        });
    }
    Ok(status)
}

fn not_a_status(pattern: &str, hint: &str) -> ParseStatusError {
    ParseStatusError {
        message: format!("`{pattern}` is not a status"),
        hint: hint.to_owned(),
    }
}

/// Two equally specific patterns assign different classes to a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusConflict {
    /// The status that both patterns match.
    pub status: u16,
    /// The class of the earlier pattern.
    pub first: StatusClass,
    /// The class of the later pattern.
    pub second: StatusClass,
}

/// Returns the class of the most specific pattern that matches `status`, if any.
fn configured_class(
    lists: &[(StatusPattern, StatusClass)],
    status: u16,
) -> Result<Option<StatusClass>, StatusConflict> {
    let covering = lists.iter().filter(|(pattern, _)| pattern.covers(status));
    let specificities = covering.clone().map(|(pattern, _)| pattern.specificity());
    let Some(highest_specificity) = specificities.max() else {
        return Ok(None);
    };

    let mut chosen = None;
    for &(pattern, class) in covering {
        if pattern.specificity() != highest_specificity {
            continue;
        }
        if let Some(earlier) = chosen
            && earlier != class
        {
            return Err(StatusConflict {
                status,
                first: earlier,
                second: class,
            });
        }
        chosen = Some(class);
    }
    Ok(chosen)
}

/// A route's mapping from every status to its [`StatusClass`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusClasses {
    /// A preset classifies every status, so `lists` is empty if there is one.
    preset: Option<Preset>,
    /// The entries of the route's `outcome.store`, `outcome.release` and `outcome.unknown`. They
    /// are free of conflicts and take precedence over the defaults.
    lists: Vec<(StatusPattern, StatusClass)>,
}

impl StatusClasses {
    /// Applies a route's status lists on top of the defaults.
    ///
    /// # Errors
    /// Fails if the most specific patterns for a status assign it different classes.
    pub fn new(lists: &[(StatusPattern, StatusClass)]) -> Result<Self, StatusConflict> {
        for status in MIN_FINAL_STATUS..=MAX_STATUS {
            configured_class(lists, status)?;
        }

        Ok(Self {
            preset: None,
            lists: lists.to_vec(),
        })
    }

    /// Returns whether the route uses [`Preset::Webhook`].
    pub fn is_webhook(&self) -> bool {
        self.preset == Some(Preset::Webhook)
    }

    /// Returns the class of a response with this `status` and these `headers`.
    pub fn class(&self, status: StatusCode, headers: &HeaderMap) -> StatusClass {
        match (self.listed_class(status), self.preset) {
            (Some(class), _) => class,
            (None, _) if declares_not_executed(status, headers) => StatusClass::Release,
            (None, Some(preset)) => preset.class(status),
            (None, None) => default_class(status),
        }
    }

    /// Returns whether `status` releases the key, whatever the headers of the response. A header
    /// can only add a release, so it is enough to test without headers.
    pub(crate) fn always_releases(&self, status: StatusCode) -> bool {
        self.class(status, &HeaderMap::new()) == StatusClass::Release
    }

    /// Returns whether neither a preset nor one of the route's lists classifies `status`.
    pub(crate) fn uses_default_for(&self, status: StatusCode) -> bool {
        self.preset.is_none() && self.listed_class(status).is_none()
    }

    fn listed_class(&self, status: StatusCode) -> Option<StatusClass> {
        // The error cannot occur, because `new` has rejected lists with a conflict.
        configured_class(&self.lists, status.as_u16()).unwrap_or(None)
    }
}

impl From<Preset> for StatusClasses {
    fn from(preset: Preset) -> Self {
        Self {
            preset: Some(preset),
            lists: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, StatusCode};
    use proptest::prelude::*;

    use super::{
        Preset,
        StatusClass::{self, Release, Store, Unknown},
        StatusClasses, StatusConflict,
        StatusPattern::{self, Exact, FirstDigit, Range},
    };

    fn class(classes: &StatusClasses, status: u16) -> StatusClass {
        classes.class(StatusCode::from_u16(status).unwrap(), &HeaderMap::new())
    }

    fn declared_class(classes: &StatusClasses, status: u16, values: &[&str]) -> StatusClass {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append("idempotency-status", value.parse().unwrap());
        }
        classes.class(StatusCode::from_u16(status).unwrap(), &headers)
    }

    const RELEASED: [u16; 26] = [
        307, 308, 401, 403, 404, 405, 407, 409, 411, 412, 413, 414, 415, 417, 419, 421, 423, 425,
        426, 428, 429, 431, 521, 523, 525, 526,
    ];

    const UNKNOWN: [u16; 9] = [408, 502, 503, 504, 520, 522, 524, 530, 600];

    #[test]
    fn default_release_statuses() {
        let classes = StatusClasses::default();
        for status in RELEASED {
            assert_eq!(class(&classes, status), Release, "{status}");
        }
    }

    #[test]
    fn default_unknown_statuses() {
        let classes = StatusClasses::default();
        for status in UNKNOWN.into_iter().chain(601..=999) {
            assert_eq!(class(&classes, status), Unknown, "{status}");
        }
    }

    #[test]
    fn other_final_statuses_are_stored_by_default() {
        let classes = StatusClasses::default();
        let is_other = |status: &u16| !RELEASED.contains(status) && !UNKNOWN.contains(status);

        for status in (200..=599).filter(is_other) {
            assert_eq!(class(&classes, status), Store, "{status}");
        }
    }

    #[test]
    fn informational_status_is_unknown() {
        let classes = StatusClasses::default();
        for status in 100..=199 {
            assert_eq!(class(&classes, status), Unknown, "{status}");
        }
    }

    #[test]
    fn only_not_executed_on_a_503_changes_the_class() {
        let classes = StatusClasses::default();
        for values in [&["unknown"][..], &["not-executed", "executed"]] {
            assert_eq!(declared_class(&classes, 503, values), Unknown, "{values:?}");
        }

        for status in (100..=999).filter(|&status| status != 503) {
            let declared = declared_class(&classes, status, &["not-executed"]);
            assert_eq!(declared, class(&classes, status), "{status}");
        }
    }

    #[test]
    fn not_executed_releases_unless_a_list_covers_503() {
        let listed = |pattern, class| StatusClasses::new(&[(pattern, class)]).unwrap();

        for (classes, expected) in [
            (StatusClasses::default(), Release),
            (Preset::Stripe.into(), Release),
            (Preset::SuccessOnly.into(), Release),
            (listed(Range(504, 599), Store), Release),
            (listed(Exact(503), Unknown), Unknown),
            (listed(Range(500, 510), Store), Store),
            (listed(FirstDigit(5), Store), Store),
        ] {
            let declared = declared_class(&classes, 503, &["not-executed"]);
            assert_eq!(declared, expected, "{classes:?}");
        }
    }

    #[test]
    fn most_specific_pattern_wins() {
        let broad = (FirstDigit(4), Release);
        let narrow = (Range(402, 410), Unknown);
        let exact = (Exact(404), Store);

        for lists in [
            [broad, narrow, exact],
            [broad, exact, narrow],
            [narrow, broad, exact],
            [narrow, exact, broad],
            [exact, broad, narrow],
            [exact, narrow, broad],
        ] {
            let classes = StatusClasses::new(&lists).unwrap();

            assert_eq!(class(&classes, 400), Release);
            assert_eq!(class(&classes, 402), Unknown);
            assert_eq!(class(&classes, 404), Store);
            assert_eq!(class(&classes, 410), Unknown);
            assert_eq!(class(&classes, 411), Release);
            assert_eq!(class(&classes, 499), Release);
            assert_eq!(class(&classes, 500), Store, "the default");
        }
    }

    #[test]
    fn pattern_bounds_are_inclusive() {
        let classes =
            StatusClasses::new(&[(Range(500, 501), Release), (FirstDigit(2), Release)]).unwrap();
        for (status, expected) in [
            (499, Store),
            (500, Release),
            (501, Release),
            (502, Unknown),
            (200, Release),
            (299, Release),
            (300, Store),
        ] {
            assert_eq!(class(&classes, status), expected, "{status}");
        }
    }

    #[test]
    fn status_in_two_lists_is_a_conflict() {
        for (stored, other, other_class, status) in [
            (Exact(404), Exact(404), Release, 404),
            (Range(400, 410), Range(410, 420), Unknown, 410),
            (FirstDigit(5), FirstDigit(5), Unknown, 500),
        ] {
            let result = StatusClasses::new(&[(stored, Store), (other, other_class)]);

            let conflict = StatusConflict {
                status,
                first: Store,
                second: other_class,
            };
            assert_eq!(result, Err(conflict));
        }
    }

    #[test]
    fn status_may_repeat_in_one_list() {
        let classes = StatusClasses::new(&[
            (Exact(404), Release),
            (Exact(404), Release),
            (Range(400, 410), Release),
        ]);
        assert_eq!(class(&classes.unwrap(), 404), Release);
    }

    #[test]
    fn more_specific_pattern_resolves_conflict() {
        let mut lists = [
            (Range(404, 404), Release),
            (Range(400, 404), Store),
            (Exact(404), Unknown),
        ];
        for _ in 0..lists.len() {
            lists.rotate_left(1);
            assert_eq!(class(&StatusClasses::new(&lists).unwrap(), 404), Unknown);
        }
    }

    #[test]
    fn default_applies_only_to_a_status_that_nothing_classifies() {
        let listed = StatusClasses::new(&[(Exact(301), Store)]).unwrap();
        assert!(listed.uses_default_for(StatusCode::FOUND));
        assert!(!listed.uses_default_for(StatusCode::MOVED_PERMANENTLY));

        let preset = StatusClasses::from(Preset::Stripe);
        assert!(!preset.uses_default_for(StatusCode::FOUND));
    }

    #[test]
    fn stripe_preset() {
        let classes = StatusClasses::from(Preset::Stripe);
        for status in 200..=599 {
            let expected = if [401, 403, 409, 429].contains(&status) {
                Release
            } else {
                Store
            };
            assert_eq!(class(&classes, status), expected, "{status}");
        }
    }

    #[test]
    fn success_only_preset() {
        let classes = StatusClasses::from(Preset::SuccessOnly);
        for status in 200..=999 {
            let expected = match status {
                200..=399 => Store,
                400..=499 if status != 408 => Release,
                _ => Unknown,
            };
            assert_eq!(class(&classes, status), expected, "{status}");
        }
    }

    #[test]
    fn webhook_preset() {
        let classes = StatusClasses::from(Preset::Webhook);
        for status in 100..=999 {
            let expected = match status {
                200..=299 => Store,
                502 | 504 | 520 | 522 | 524 => Unknown,
                _ => Release,
            };
            assert_eq!(class(&classes, status), expected, "{status}");
        }
    }

    #[test]
    fn patterns_round_trip_and_invalid_ones_are_refused() {
        for (text, pattern) in [
            ("200", Exact(200)),
            ("404", Exact(404)),
            ("4xx", FirstDigit(4)),
            ("411-415", Range(411, 415)),
            ("404-404", Range(404, 404)),
        ] {
            assert_eq!(text.parse(), Ok(pattern));
            assert_eq!(pattern.to_string(), text);
        }

        for (text, hint) in [
            ("0404", "for example"),
            ("+40", "for example"),
            ("199", "use a status from 200"),
            ("1xx", "use a status from 200"),
            ("415-411", "did you mean \"411-415\""),
        ] {
            let found = text.parse::<StatusPattern>().unwrap_err().hint;
            assert!(found.starts_with(hint), "{text}: {found}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_patterns_do_not_panic(exact: u16, first: u16, last: u16, digit: u8) {
            let lists = [
                (Exact(exact), Store),
                (Range(first, last), Release),
                (FirstDigit(digit), Unknown),
            ];

            // The three patterns differ in specificity, so they can never conflict.
            prop_assert!(StatusClasses::new(&lists).is_ok());
        }
    }
}
