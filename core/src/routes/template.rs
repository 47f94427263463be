//! Path templates.

use percent_encoding::percent_decode_str;

use super::path::{EncodedSlash, canonical, decode, fold_case, normalize_segments};

/// A path template, such as `/accounts/{id}/transfers` or `/files/{*rest}`.
///
/// `{name}` matches one segment, or the non-empty part of it between a literal prefix and suffix,
/// as in `{id}.json`. `{*name}` matches the rest of the path, which may be empty.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{source}")]
pub struct PathTemplate {
    source: String,
    segments: Vec<Segment>,
    /// Whether the template ends in `{*name}`.
    rest: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(Text),
    /// A `{name}` parameter, between a prefix and a suffix that may be empty.
    Parameter(Text, Text),
}

/// How paths are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Case {
    Sensitive,
    Ignored,
}

/// Literal text, in canonical and case-folded form.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Text {
    exact: String,
    folded: String,
}

impl Text {
    fn new(text: &str) -> Self {
        Self {
            exact: text.to_owned(),
            folded: fold_case(text),
        }
    }

    fn get(&self, case: Case) -> &str {
        if case == Case::Ignored {
            &self.folded
        } else {
            &self.exact
        }
    }
}

impl Segment {
    /// `found` must be case-folded for [`Case::Ignored`].
    fn matches(&self, found: &str, case: Case) -> bool {
        match self {
            Self::Literal(text) => text.get(case) == found,
            Self::Parameter(prefix, suffix) => found
                .strip_prefix(prefix.get(case))
                .and_then(|rest| rest.strip_suffix(suffix.get(case)))
                .is_some_and(|value| !value.is_empty()),
        }
    }
}

impl PathTemplate {
    /// Parses a route's `path` setting, canonicalizing it like a request path.
    ///
    /// # Errors
    /// Fails if `source` is not an absolute path or has an invalid parameter.
    pub fn parse(source: &str) -> Result<Self, String> {
        if !source.starts_with('/') {
            return Err("a path template must start with `/`".to_owned());
        }
        for character in source.chars() {
            let forbidden = match character {
                '?' | '#' => &format!("`{character}`: only the path is matched"),
                ';' => "`;parameters`: they are removed before matching",
                _ if character.is_whitespace() || character.is_control() => {
                    "whitespace or control characters"
                }
                _ => continue,
            };
            return Err(format!("a path template must not contain {forbidden}"));
        }
        let mut template = Self {
            source: source.to_owned(),
            segments: Vec::new(),
            rest: false,
        };
        let mut names: Vec<&str> = Vec::new();
        let path = canonical(source);
        let mut segments = segments(&path);
        while let Some(segment) = segments.next() {
            let Some((prefix, name, suffix)) = split_parameter(segment)? else {
                template.segments.push(Segment::Literal(Text::new(segment)));
                continue;
            };
            let bare = name.strip_prefix('*').unwrap_or(name);
            if names.contains(&bare) {
                return Err(format!("the parameter `{bare}` appears more than once"));
            }
            names.push(bare);
            if name.starts_with('*') {
                if segments.next().is_some() {
                    return Err(format!(
                        "`{segment}` matches the rest of the path, so it must be the last segment"
                    ));
                }
                template.rest = true;
            } else {
                template
                    .segments
                    .push(Segment::Parameter(Text::new(prefix), Text::new(suffix)));
            }
        }
        Ok(template)
    }

    /// Returns `/{*rest}`, which matches every path.
    pub fn any() -> Self {
        Self {
            source: "/{*rest}".to_owned(),
            segments: Vec::new(),
            rest: true,
        }
    }

    /// Returns the template as configured.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns whether the template has the one-segment parameter `{name}`.
    pub fn has_parameter(&self, name: &str) -> bool {
        self.segment_index_of(name).is_some()
    }

    fn segment_index_of(&self, name: &str) -> Option<usize> {
        let has_name =
            |text: &str| matches!(split_parameter(text), Ok(Some((_, found, _))) if found == name);
        segments(&canonical(&self.source))
            .position(has_name)
            .filter(|_| !name.starts_with('*'))
    }

    /// Returns the decoded value of `{name}` in `path`, a request path as sent. Returns `None` if
    /// it is not UTF-8, or if upstreams could disagree about it because the path matches only after
    /// canonicalization changed its segments.
    pub fn parameter(&self, name: &str, path: &str) -> Option<String> {
        let decoded = decode(path, EncodedSlash::Keep);
        if normalize_segments(&decoded) != decoded.trim_end_matches('/')
            || !self.matches(&fold_case(&decoded), Case::Ignored)
        {
            return None;
        }
        let position = self.segment_index_of(name)?;
        let Segment::Parameter(prefix, suffix) = self.segments.get(position)? else {
            return None;
        };
        // Percent-decode the segment and the literal text around `{name}`, then cut that text off.
        let [found, prefix, suffix] = [segments(path).nth(position)?, &prefix.exact, &suffix.exact]
            .map(|text| percent_decode_str(text).collect::<Vec<_>>());
        let (start, rest) = found.split_at_checked(prefix.len())?;
        let (value, end) = rest.split_at(rest.len().checked_sub(suffix.len())?);
        // The match above used canonical text. After full decoding, the prefix and suffix may no
        // longer fit.
        let has_affixes = start.eq_ignore_ascii_case(&prefix) && end.eq_ignore_ascii_case(&suffix);
        String::from_utf8(value.to_vec())
            .ok()
            .filter(|_| has_affixes)
    }

    /// Returns whether a canonical path matches. With [`Case::Ignored`], `path` must come from
    /// [`fold_case`].
    pub(super) fn matches(&self, path: &str, case: Case) -> bool {
        if !path.starts_with('/') {
            return false;
        }
        let mut path = segments(path);
        let all = self.segments.iter().all(|segment| {
            path.next()
                .is_some_and(|found| segment.matches(found, case))
        });
        all && (self.rest || path.next().is_none())
    }

    /// Returns whether `self` takes precedence over `other`. The templates are compared at the
    /// first segment that differs in kind. From highest to lowest precedence, the kinds are: a
    /// literal, `{name}` with the longer prefix and suffix, the end of the template, `{*rest}`.
    pub(super) fn is_more_specific_than(&self, other: &Self) -> bool {
        self.ranks().gt(other.ranks())
    }

    /// Returns the precedence of each segment, followed by that of the template's end: 1, or 0 for
    /// `{*rest}`.
    fn ranks(&self) -> impl Iterator<Item = usize> + '_ {
        let segments = self.segments.iter().map(|segment| match segment {
            Segment::Literal(_) => usize::MAX,
            Segment::Parameter(prefix, suffix) => 2 + prefix.exact.len() + suffix.exact.len(),
        });
        segments.chain(std::iter::once(if self.rest { 0 } else { 1 }))
    }

    /// Returns whether a path could match both templates, ignoring case.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.segments.len(), other.segments.len());
        let lengths_fit = (ours == theirs) || if ours < theirs { self.rest } else { other.rest };
        let compatible = |(ours, theirs): (&Segment, &Segment)| match (ours, theirs) {
            (Segment::Literal(text), other) | (other, Segment::Literal(text)) => {
                other.matches(&text.folded, Case::Ignored)
            }
            (Segment::Parameter(prefix_a, suffix_a), Segment::Parameter(prefix_b, suffix_b)) => {
                (prefix_a.folded.starts_with(&prefix_b.folded)
                    || prefix_b.folded.starts_with(&prefix_a.folded))
                    && (suffix_a.folded.ends_with(&suffix_b.folded)
                        || suffix_b.folded.ends_with(&suffix_a.folded))
            }
        };
        lengths_fit && self.segments.iter().zip(&other.segments).all(compatible)
    }

    /// Returns whether both templates match the same paths.
    pub(super) fn is_equivalent(&self, other: &Self, case: Case) -> bool {
        let equal = |a: &Text, b: &Text| a.get(case) == b.get(case);
        let same = |(ours, theirs): (&Segment, &Segment)| match (ours, theirs) {
            (Segment::Literal(a), Segment::Literal(b)) => equal(a, b),
            (Segment::Parameter(a, a_end), Segment::Parameter(b, b_end)) => {
                equal(a, b) && equal(a_end, b_end)
            }
            (Segment::Literal(_) | Segment::Parameter(..), _) => false,
        };
        self.rest == other.rest
            && self.segments.len() == other.segments.len()
            && self.segments.iter().zip(&other.segments).all(same)
    }
}

/// Returns the segments of a canonical path. The root has none.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .skip(1)
        .filter(|segment| !segment.is_empty())
}

/// Returns the text before, inside and after a segment's braces, or `None` for a literal segment.
fn split_parameter(segment: &str) -> Result<Option<(&str, &str, &str)>, String> {
    let braces = segment.matches(['{', '}']).count();
    let parts = segment
        .split_once('{')
        .and_then(|(prefix, rest)| Some((prefix, rest.split_once('}')?)));
    let (prefix, name, suffix) = match parts {
        None if braces == 0 => return Ok(None),
        Some((prefix, (name, suffix)))
            if braces == 2 && (!name.starts_with('*') || (prefix, suffix) == ("", "")) =>
        {
            (prefix, name, suffix)
        }
        Some(_) | None => {
            let remedy = "use one parameter, as in `{id}` or `{id}.json`, or only `{*rest}`";
            return Err(format!("`{segment}` is not a valid segment: {remedy}"));
        }
    };
    let bare = name.strip_prefix('*').unwrap_or(name);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if bare.is_empty() || !bare.bytes().all(is_allowed) {
        return Err(format!(
            "`{segment}` has an invalid parameter name: use letters, digits, `_` and `-`, as in \
             `{{id}}`"
        ));
    }
    Ok(Some((prefix, name, suffix)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::routes::path::tests::paths;

    fn matches(template: &str, path: &str) -> bool {
        PathTemplate::parse(template)
            .unwrap()
            .matches(&canonical(path), Case::Sensitive)
    }

    #[test]
    fn parameter_matches_one_segment_and_rest_any_number() {
        assert!(matches(
            "/accounts/{id}/transfers",
            "/accounts/42/transfers"
        ));
        assert!(matches(
            "/accounts/{id}/transfers",
            "/accounts/a%20b/transfers/"
        ));
        assert!(!matches("/accounts/{id}/transfers", "/accounts/transfers"));
        assert!(!matches("/accounts/{id}/transfers", "/accounts//transfers"));
        assert!(!matches(
            "/accounts/{id}/transfers",
            "/accounts/a%2Fb/transfers"
        ));
        assert!(!matches("/accounts/{id}", "/accounts"));
        for path in ["/files", "/files/", "/files/a", "/files/a/b/c"] {
            assert!(matches("/files/{*rest}", path), "{path}");
        }
        assert!(!matches("/files/{*rest}", "/file"));
        assert!(!matches("/files/{*rest}", "/filesystem"));
        assert!(matches("/{*rest}", "/"));
        assert!(matches("/", "/"));
        assert!(!matches("/", "/a"));
        assert!(!matches("/{*rest}", "*"));
    }

    #[test]
    fn parameter_may_have_a_prefix_and_a_suffix() {
        let parse = |text| PathTemplate::parse(text).unwrap();
        let template = parse("/issues/v{id}.json");
        for (path, value) in [
            ("/issues/v1.json", "1"),
            ("/issues/%76a%20b%2Ejson/", "a b"),
            ("/issues/vv.json.json", "v.json"),
        ] {
            assert!(
                template.matches(&canonical(path), Case::Sensitive),
                "{path}"
            );
            assert_eq!(template.parameter("id", path).as_deref(), Some(value));
        }
        for path in [
            "/issues/v.json",
            "/issues/1.json",
            "/issues/v1.xml",
            "/issues/v1/2.json",
            "/issues/v1",
        ] {
            assert!(
                !template.matches(path, Case::Sensitive)
                    && template.parameter("id", path).is_none(),
                "{path}"
            );
        }
        assert!(
            !template.matches("/issues/VAb.JSON", Case::Sensitive)
                && template.matches(&fold_case("/issues/VAb.JSON"), Case::Ignored)
        );
        assert_eq!(
            template.parameter("id", "/issues/VAb.JSON").as_deref(),
            Some("Ab")
        );
        assert!(!matches("/a{id}a", "/a"));
        assert_eq!(
            parse("/{id}0").parameter("id", "/a%20"),
            None,
            "the suffix is part of an escape"
        );

        for (other, overlaps, is_equivalent) in [
            ("/issues/v{x}.json", true, true),
            ("/issues/{x}", true, false),
            ("/issues/v1{x}n", true, false),
            ("/issues/v1.json", true, false),
            ("/issues/v1.xml", false, false),
            ("/issues/{x}.xml", false, false),
            ("/issues/w{x}", false, false),
        ] {
            for (one, two) in [(&template, &parse(other)), (&parse(other), &template)] {
                assert_eq!(
                    (one.overlaps(two), one.is_equivalent(two, Case::Sensitive)),
                    (overlaps, is_equivalent),
                    "{other}"
                );
            }
        }
    }

    #[test]
    fn templates_are_canonicalized() {
        for template in [
            "/payments",
            "/payments/",
            "//payments",
            "/%70ayments",
            "/x/../payments",
        ] {
            assert!(matches(template, "/payments"), "{template}");
        }
        assert!(matches("/café", "/caf%c3%a9"));
        assert!(matches("/caf%C3%A9", "/café"));
    }

    #[test]
    fn case_folding_covers_non_ascii() {
        let matches = |template: &str, path: &str| {
            PathTemplate::parse(template)
                .unwrap()
                .matches(&fold_case(&canonical(path)), Case::Ignored)
        };
        assert!(matches("/API/Payments", "/api/PAYMENTS/"));
        assert!(matches("/café", "/CAF%C3%89"));
        assert!(matches("/CAFÉ", "/caf%c3%a9"));
        assert!(matches("/strasse/{id}", "/ſTRASSE/1"));
        assert!(matches("/kilo", "/%E2%84%AAilo"));
        assert!(!matches("/payments", "/payment"));
        // Invalid UTF-8 is compared without decoding.
        assert!(matches("/%FF", "/%ff"));
        // An encoded slash or percent sign keeps its meaning.
        assert!(!matches("/a/b", "/a%252Fb"));
    }

    #[test]
    fn specificity_order() {
        let ranked = [
            "/a/b/c",
            "/a/b/{x}.json",
            "/a/b/v{x}",
            "/a/b/{x}",
            "/a/b",
            "/a/b/{*x}",
            "/a/{x}/c",
            "/a/{x}",
            "/a",
            "/a/{*x}",
            "/{x}/b",
            "/{x}",
            "/",
            "/{*x}",
        ];
        let parse = |text: &str| PathTemplate::parse(text).unwrap();
        for (index, one) in ranked.iter().enumerate() {
            for (other_index, other) in ranked.iter().enumerate() {
                assert_eq!(
                    parse(one).is_more_specific_than(&parse(other)),
                    index < other_index,
                    "{one} and {other}"
                );
            }
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        let parse = |text: &str| PathTemplate::parse(text).unwrap_err();
        assert!(parse("").contains("must start with `/`"));
        assert!(parse("payments").contains("must start with `/`"));
        assert!(parse("/a?b").contains("must not contain `?`"));
        assert!(parse("/a#b").contains("must not contain `#`"));
        assert!(parse("/a;b").contains("`;parameters`"));
        assert!(parse("/a b").contains("whitespace"));
        for mixed in [
            "{*id}.json",
            "a{*id}",
            "{a}{b}",
            "{a}.{b}",
            "}a{",
            "{",
            "}",
            "{a",
            "a}",
        ] {
            assert!(
                parse(&format!("/{mixed}")).contains(&format!("`{mixed}` is not a valid segment"))
            );
        }
        for nameless in ["{}", "{*}", "{a.b}", "{**}"] {
            assert!(
                parse(&format!("/{nameless}"))
                    .contains(&format!("`{nameless}` has an invalid parameter name"))
            );
        }
        assert!(parse("/{a}/{a}").contains("`a` appears more than once"));
        assert!(parse("/{a}/{*a}").contains("`a` appears more than once"));
        assert!(parse("/{*a}/b").contains("`{*a}` matches the rest of the path"));
    }

    proptest! {
        #[test]
        fn exact_match_implies_case_insensitive_match(text in paths(), path in paths()) {
            if let Ok(template) = PathTemplate::parse(&text) {
                let path = canonical(&path);
                if template.matches(&path, Case::Sensitive) {
                    prop_assert!(template.matches(&fold_case(&path), Case::Ignored));
                }
            }
        }
    }
}
