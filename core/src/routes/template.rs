//! Path templates: the `path` setting of a route, and how it matches a [canonical] request path.

use std::{cmp::Ordering, iter};

use percent_encoding::percent_decode_str;

use super::path::{EncodedSlash, canonical, decode, fold_case, normalize_segments};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Case {
    Sensitive,
    Ignored,
}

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
        match case {
            Case::Sensitive => &self.exact,
            Case::Ignored => &self.folded,
        }
    }
}

/// A segment of the form `prefix{name}suffix`. The prefix and the suffix may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Parameter {
    prefix: Text,
    name: String,
    suffix: Text,
}

impl Parameter {
    /// Returns the decoded text between the prefix and the suffix in `path_segment`, which is as
    /// the client sent it.
    fn value_in(&self, path_segment: &str) -> Option<String> {
        let decode_fully = |text: &str| -> Vec<u8> { percent_decode_str(text).collect() };
        let segment = decode_fully(path_segment);
        let prefix = decode_fully(&self.prefix.exact);
        let suffix = decode_fully(&self.suffix.exact);

        let (start, rest) = segment.split_at_checked(prefix.len())?;
        let value_length = rest.len().checked_sub(suffix.len())?;
        let (value, end) = rest.split_at(value_length);

        // The prefix and the suffix are checked again, because matching compared text that still
        // had escapes. For example, the template `{id}0` matches the segment `a%20`. Fully decoded,
        // that segment is `a` and a space, and does not end in `0`.
        if !start.eq_ignore_ascii_case(&prefix) || !end.eq_ignore_ascii_case(&suffix) {
            return None;
        }
        String::from_utf8(value.to_vec()).ok()
    }
}

/// How specific a template is at one position. The variants are in ascending order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Specificity {
    /// The template ends in `{*name}`.
    Rest,
    /// The template ends without `{*name}`. It is therefore preferred where both match: the path
    /// `/a` goes to `/a` instead of `/a/{*rest}`.
    End,
    /// A parameter is more specific if its prefix and suffix are longer.
    Parameter {
        literal_bytes: usize,
    },
    Literal,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(Text),
    Parameter(Parameter),
}

impl Segment {
    /// Returns whether `path_segment` matches. For [`Case::Ignored`], it must be case-folded.
    fn matches(&self, path_segment: &str, case: Case) -> bool {
        match self {
            Self::Literal(text) => text.get(case) == path_segment,
            Self::Parameter(parameter) => path_segment
                .strip_prefix(parameter.prefix.get(case))
                .and_then(|rest| rest.strip_suffix(parameter.suffix.get(case)))
                .is_some_and(|value| !value.is_empty()),
        }
    }

    fn specificity(&self) -> Specificity {
        match self {
            Self::Literal(_) => Specificity::Literal,
            Self::Parameter(parameter) => Specificity::Parameter {
                literal_bytes: parameter.prefix.exact.len() + parameter.suffix.exact.len(),
            },
        }
    }

    /// Returns whether one segment of a path could match both, ignoring case.
    fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Literal(text), segment) | (segment, Self::Literal(text)) => {
                segment.matches(&text.folded, Case::Ignored)
            }
            (Self::Parameter(ours), Self::Parameter(theirs)) => {
                let prefixes_fit = ours.prefix.folded.starts_with(&theirs.prefix.folded)
                    || theirs.prefix.folded.starts_with(&ours.prefix.folded);
                let suffixes_fit = ours.suffix.folded.ends_with(&theirs.suffix.folded)
                    || theirs.suffix.folded.ends_with(&ours.suffix.folded);
                prefixes_fit && suffixes_fit
            }
        }
    }

    /// Returns whether `self` matches every segment that `other` does.
    fn covers(&self, other: &Self, case: Case) -> bool {
        match (self, other) {
            (_, Self::Literal(theirs)) => self.matches(theirs.get(case), case),
            (Self::Parameter(ours), Self::Parameter(theirs)) => {
                theirs.prefix.get(case).starts_with(ours.prefix.get(case))
                    && theirs.suffix.get(case).ends_with(ours.suffix.get(case))
            }
            (Self::Literal(_), Self::Parameter(_)) => false,
        }
    }
}

/// The case-folded texts that a segment of a template requires.
pub(super) enum FoldedSegment<'t> {
    Literal(&'t str),
    Parameter { prefix: &'t str, suffix: &'t str },
}

/// The syntax of a template segment with braces: `prefix{name}suffix` or `{*name}`.
struct Braces<'a> {
    prefix: &'a str,
    name: &'a str,
    suffix: &'a str,
    is_rest: bool,
}

impl<'a> Braces<'a> {
    /// Parses `segment`. Returns `None` if it has no braces, and so is a literal.
    fn parse(segment: &'a str) -> Result<Option<Self>, String> {
        let brace_count = segment.matches(['{', '}']).count();
        if brace_count == 0 {
            return Ok(None);
        }

        let invalid_segment = || {
            let remedy = "use one parameter, as in `{id}` or `{id}.json`, or only `{*rest}`";
            format!("`{segment}` is not a valid segment: {remedy}")
        };
        let (prefix, after_brace) = segment.split_once('{').ok_or_else(invalid_segment)?;
        let (inside, suffix) = after_brace.split_once('}').ok_or_else(invalid_segment)?;

        let is_rest = inside.starts_with('*');
        let has_literal_text = !prefix.is_empty() || !suffix.is_empty();
        if brace_count != 2 || (is_rest && has_literal_text) {
            return Err(invalid_segment());
        }

        let name = inside.strip_prefix('*').unwrap_or(inside);
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        if name.is_empty() || !name.bytes().all(is_name_byte) {
            let remedy = "use letters, digits, `_` and `-`, as in `{id}`";
            return Err(format!(
                "`{segment}` has an invalid parameter name: {remedy}"
            ));
        }

        Ok(Some(Self {
            prefix,
            name,
            suffix,
            is_rest,
        }))
    }
}

/// A path template, such as `/accounts/{id}/transfers` or `/files/{*rest}`.
///
/// `{name}` matches one segment, or the non-empty part of it between a literal prefix and suffix,
/// as in `{id}.json`. `{*name}` matches the rest of the path, which may be empty.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{source}")]
pub struct PathTemplate {
    source: String,
    /// The segments, except for a final `{*name}`.
    segments: Vec<Segment>,
    has_rest: bool,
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
        check_characters(source)?;

        let path = canonical(source);
        let texts: Vec<&str> = split_segments(&path).collect();

        let mut segments = Vec::new();
        let mut has_rest = false;
        let mut names = Vec::new();
        for (index, &text) in texts.iter().enumerate() {
            let Some(braces) = Braces::parse(text)? else {
                segments.push(Segment::Literal(Text::new(text)));
                continue;
            };

            let name = braces.name;
            if names.contains(&name) {
                return Err(format!("the parameter `{name}` appears more than once"));
            }
            names.push(name);

            let is_last = index + 1 == texts.len();
            if !braces.is_rest {
                segments.push(Segment::Parameter(Parameter {
                    prefix: Text::new(braces.prefix),
                    name: name.to_owned(),
                    suffix: Text::new(braces.suffix),
                }));
            } else if is_last {
                has_rest = true;
            } else {
                return Err(format!(
                    "`{text}` matches the rest of the path, so it must be the last segment"
                ));
            }
        }

        Ok(Self {
            source: source.to_owned(),
            segments,
            has_rest,
        })
    }

    pub(crate) fn any() -> Self {
        Self {
            source: "/{*rest}".to_owned(),
            segments: Vec::new(),
            has_rest: true,
        }
    }

    /// Returns whether the template matches every path, as `/{*rest}` does.
    pub fn is_any(&self) -> bool {
        self.segments.is_empty() && self.has_rest
    }

    /// Returns the template as configured.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns the template in canonical form, and without the names of its parameters.
    pub(super) fn normalized(&self, case: Case) -> String {
        let mut text = String::new();
        for segment in &self.segments {
            text += &match segment {
                Segment::Literal(literal) => format!("/{}", literal.get(case)),
                Segment::Parameter(Parameter { prefix, suffix, .. }) => {
                    format!("/{}{{}}{}", prefix.get(case), suffix.get(case))
                }
            };
        }

        if self.has_rest {
            text += "/{*}";
        }
        text
    }

    /// Returns whether the [canonical] form of a request path matches, with regard to case.
    pub fn matches_path(&self, path: &str) -> bool {
        self.matches(&canonical(path), Case::Sensitive)
    }

    /// Returns whether a canonical path matches. With [`Case::Ignored`], `path` must come from
    /// [`fold_case`].
    pub(super) fn matches(&self, path: &str, case: Case) -> bool {
        // The target of `OPTIONS *` is not a path.
        if !path.starts_with('/') {
            return false;
        }

        let mut path_segments = split_segments(path);
        for segment in &self.segments {
            let Some(path_segment) = path_segments.next() else {
                return false;
            };
            if !segment.matches(path_segment, case) {
                return false;
            }
        }
        self.has_rest || path_segments.next().is_none()
    }

    /// Returns whether the template has the one-segment parameter `{name}`.
    pub fn has_parameter(&self, name: &str) -> bool {
        self.find_parameter(name).is_some()
    }

    /// Returns the decoded value of `{name}` in `path`, a request path as sent. Returns `None` if
    /// the path does not match, or if the value is not UTF-8.
    ///
    /// It also returns `None` if the path matches only after canonicalization has changed its
    /// segments, as `/orders/1/../2` does. Upstreams could disagree about the value in such a path.
    pub fn parameter(&self, name: &str, path: &str) -> Option<String> {
        // `decode` unescapes only letters, digits and `-._~`, so an encoded slash stays inside its
        // segment. `normalize_segments` removes `;parameters`, empty segments and dot segments. If
        // it changes nothing, the segments of `path` as sent line up with those of the template.
        let decoded = decode(path, EncodedSlash::Keep);
        let has_normal_segments = normalize_segments(&decoded) == decoded.trim_end_matches('/');

        // A template does not know its route's `ignore_case`. Ignoring case accepts every path that
        // the route matches with either setting.
        if !has_normal_segments || !self.matches(&fold_case(&decoded), Case::Ignored) {
            return None;
        }

        let (index, parameter) = self.find_parameter(name)?;
        let path_segment = split_segments(path).nth(index)?;
        parameter.value_in(path_segment)
    }

    fn find_parameter(&self, name: &str) -> Option<(usize, &Parameter)> {
        for (index, segment) in self.segments.iter().enumerate() {
            if let Segment::Parameter(parameter) = segment
                && parameter.name == name
            {
                return Some((index, parameter));
            }
        }
        None
    }

    /// Returns `Greater` if `self` is more specific than `other`. The first position at which the
    /// templates differ in [`Specificity`] decides.
    pub(super) fn compare_specificity(&self, other: &Self) -> Ordering {
        self.specificities().cmp(other.specificities())
    }

    fn specificities(&self) -> impl Iterator<Item = Specificity> + '_ {
        let end = if self.has_rest {
            Specificity::Rest
        } else {
            Specificity::End
        };
        self.segments
            .iter()
            .map(Segment::specificity)
            .chain(iter::once(end))
    }

    /// Returns the segments, except for a final `{*name}`.
    pub(super) fn folded_segments(&self) -> impl Iterator<Item = FoldedSegment<'_>> {
        self.segments.iter().map(|segment| match segment {
            Segment::Literal(text) => FoldedSegment::Literal(&text.folded),
            Segment::Parameter(parameter) => FoldedSegment::Parameter {
                prefix: &parameter.prefix.folded,
                suffix: &parameter.suffix.folded,
            },
        })
    }

    /// Returns whether a path could match both templates, ignoring case.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        // The shorter template needs `{*rest}` to match the additional segments of the longer one.
        let lengths_fit = match self.segments.len().cmp(&other.segments.len()) {
            Ordering::Less => self.has_rest,
            Ordering::Equal => true,
            Ordering::Greater => other.has_rest,
        };

        let mut pairs = iter::zip(&self.segments, &other.segments);
        lengths_fit && pairs.all(|(ours, theirs)| ours.overlaps(theirs))
    }

    /// Returns whether `self` matches every path that `other` does.
    pub(super) fn covers(&self, other: &Self, case: Case) -> bool {
        let lengths_fit = if self.has_rest {
            self.segments.len() <= other.segments.len()
        } else {
            !other.has_rest && self.segments.len() == other.segments.len()
        };

        let mut pairs = iter::zip(&self.segments, &other.segments);
        lengths_fit && pairs.all(|(ours, theirs)| ours.covers(theirs, case))
    }
}

fn check_characters(source: &str) -> Result<(), String> {
    for character in source.chars() {
        let forbidden = match character {
            '?' => "`?`: only the path is matched",
            '#' => "`#`: only the path is matched",
            ';' => "`;parameters`: they are removed before matching",
            // Pasted text can have these. The route would look right, and never match.
            '\u{200B}' | '\u{2060}' | '\u{FEFF}' => "a zero-width space or a byte order mark",
            _ if character.is_whitespace() || character.is_control() => {
                "whitespace or control characters"
            }
            _ => continue,
        };
        return Err(format!("a path template must not contain {forbidden}"));
    }
    Ok(())
}

fn split_segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .skip(1)
        .filter(|segment| !segment.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::routes::path::tests::paths;

    fn parse(template: &str) -> PathTemplate {
        PathTemplate::parse(template).unwrap()
    }

    fn matches(template: &str, path: &str) -> bool {
        parse(template).matches_path(path)
    }

    fn matches_any_case(template: &str, path: &str) -> bool {
        let folded = fold_case(&canonical(path));
        parse(template).matches(&folded, Case::Ignored)
    }

    #[test]
    fn parameter_matches_one_segment_and_rest_any_number() {
        let transfers = "/accounts/{id}/transfers";
        assert!(matches(transfers, "/accounts/42/transfers"));
        assert!(matches(transfers, "/accounts/a%20b/transfers/"));
        assert!(!matches(transfers, "/accounts/transfers"));
        assert!(!matches(transfers, "/accounts//transfers"));
        assert!(!matches(transfers, "/accounts/a%2Fb/transfers"));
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

    const ISSUE: &str = "/issues/v{id}.json";

    #[test]
    fn parameter_may_have_a_prefix_and_a_suffix() {
        for (path, value) in [
            ("/issues/v1.json", "1"),
            ("/issues/%76a%20b%2Ejson/", "a b"),
            ("/issues/vv.json.json", "v.json"),
        ] {
            assert!(matches(ISSUE, path), "{path}");
            assert_eq!(parse(ISSUE).parameter("id", path).as_deref(), Some(value));
        }

        for path in [
            "/issues/v.json",
            "/issues/1.json",
            "/issues/v1.xml",
            "/issues/v1/2.json",
            "/issues/v1",
        ] {
            assert!(!matches(ISSUE, path), "{path}");
            assert_eq!(parse(ISSUE).parameter("id", path), None, "{path}");
        }

        assert!(!matches("/a{id}a", "/a"));
        assert_eq!(
            parse("/{id}0").parameter("id", "/a%20"),
            None,
            "the suffix is part of an escape"
        );
    }

    #[test]
    fn value_keeps_its_case_when_prefix_and_suffix_ignore_theirs() {
        let path = "/issues/VAb.JSON";

        assert!(!matches(ISSUE, path));
        assert!(matches_any_case(ISSUE, path));
        assert_eq!(parse(ISSUE).parameter("id", path).as_deref(), Some("Ab"));
    }

    #[test]
    fn prefix_and_suffix_affect_overlap_and_equivalence() {
        let issue = parse(ISSUE);
        for (text, overlaps, is_equivalent) in [
            ("/issues/v{x}.json", true, true),
            ("/issues/{x}", true, false),
            ("/issues/v1{x}n", true, false),
            ("/issues/v1.json", true, false),
            ("/issues/v1.xml", false, false),
            ("/issues/{x}.xml", false, false),
            ("/issues/w{x}", false, false),
        ] {
            let template = parse(text);
            for (one, other) in [(&issue, &template), (&template, &issue)] {
                assert_eq!(one.overlaps(other), overlaps, "{text}");
                assert_eq!(
                    one.covers(other, Case::Sensitive) && other.covers(one, Case::Sensitive),
                    is_equivalent,
                    "{text}"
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
        assert!(matches_any_case("/API/Payments", "/api/PAYMENTS/"));
        assert!(matches_any_case("/café", "/CAF%C3%89"));
        assert!(matches_any_case("/CAFÉ", "/caf%c3%a9"));
        assert!(matches_any_case("/strasse/{id}", "/ſTRASSE/1"));

        // `%E2%84%AA` is the Kelvin sign, whose lowercase form is `k`.
        assert!(matches_any_case("/kilo", "/%E2%84%AAilo"));
        assert!(!matches_any_case("/payments", "/payment"));

        // Invalid UTF-8 is compared without decoding.
        assert!(matches_any_case("/%FF", "/%ff"));

        // An encoded slash or percent sign keeps its meaning.
        assert!(!matches_any_case("/a/b", "/a%252Fb"));
    }

    #[test]
    fn specificity_order() {
        let most_specific_first = [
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

        for (index, one) in most_specific_first.iter().enumerate() {
            for (other_index, other) in most_specific_first.iter().enumerate() {
                // A lower index is more specific, and so compares as greater.
                let ordering = parse(one).compare_specificity(&parse(other));
                assert_eq!(ordering, other_index.cmp(&index), "{one} and {other}");
            }
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        let error = |text: &str| PathTemplate::parse(text).unwrap_err();

        assert!(error("").contains("must start with `/`"));
        assert!(error("payments").contains("must start with `/`"));
        assert!(error("/a?b").contains("must not contain `?`"));
        assert!(error("/a#b").contains("must not contain `#`"));
        assert!(error("/a;b").contains("`;parameters`"));
        assert!(error("/a b").contains("whitespace"));

        for segment in [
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
            let expected = format!("`{segment}` is not a valid segment");
            assert!(error(&format!("/{segment}")).contains(&expected));
        }
        for segment in ["{}", "{*}", "{a.b}", "{**}"] {
            let expected = format!("`{segment}` has an invalid parameter name");
            assert!(error(&format!("/{segment}")).contains(&expected));
        }

        assert!(error("/{a}/{a}").contains("`a` appears more than once"));
        assert!(error("/{a}/{*a}").contains("`a` appears more than once"));
        assert!(error("/{*a}/b").contains("`{*a}` matches the rest of the path"));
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
