//! Host patterns, such as `api.example.com` and `*.example.com`. Matching ignores the port, case
//! and a trailing dot.

/// An exact host, or all subdomains of a domain.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}{name}", if *wildcard { "*." } else { "" })]
pub struct HostPattern {
    /// The host name in lowercase, without a leading `*.` or trailing dot.
    name: String,
    /// Whether the pattern is `*.name`, where `*` matches one or more labels.
    wildcard: bool,
}

impl HostPattern {
    /// Parses a route's `host` setting.
    ///
    /// # Errors
    /// Fails unless `text` is an ASCII host name, an IP address or `*.domain`, without a port.
    pub fn parse(text: &str) -> Result<Self, String> {
        if !text.is_ascii() {
            return Err(format!(
                "`{text}` is not ASCII: use its Punycode (`xn--`) form"
            ));
        }
        let (name, wildcard) = text
            .strip_prefix("*.")
            .map_or((text, false), |name| (name, true));
        if name.contains('*') {
            return Err("`*` is allowed only as the first label, as in `*.example.com`".to_owned());
        }
        let without_port = from_authority(name);
        // `from_authority` also removes a trailing dot, so the removed suffix of `example.com.:80`
        // starts with `.:`.
        if name
            .strip_prefix(without_port)
            .is_some_and(|rest| rest.starts_with(':') || rest.starts_with(".:"))
        {
            return Err(
                "a host pattern must not include a port: ports are ignored when matching"
                    .to_owned(),
            );
        }
        let name = without_port.to_ascii_lowercase();
        let is_valid_label = |label: &str| {
            !label.is_empty()
                && label
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
        };
        let ipv6 = name
            .strip_prefix('[')
            .and_then(|name| name.strip_suffix(']'));
        let valid = match ipv6 {
            Some(address) => !wildcard && address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => name.split('.').all(is_valid_label),
        };
        if valid {
            Ok(Self { name, wildcard })
        } else {
            Err(format!("`{text}` is not a valid host name"))
        }
    }

    /// Returns whether `host`, as returned by [`from_authority`], matches the pattern.
    pub(super) fn matches(&self, host: &str) -> bool {
        if !self.wildcard {
            return host.eq_ignore_ascii_case(&self.name);
        }
        // Compare bytes, because slicing client input as a `str` could panic inside a character.
        let (host, name) = (host.as_bytes(), self.name.as_bytes());
        let Some(dot) = host.len().checked_sub(name.len() + 1) else {
            return false;
        };
        dot > 0 && host[dot] == b'.' && host[dot + 1..].eq_ignore_ascii_case(name)
    }

    /// Returns whether this pattern matches every host that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self.wildcard, other.wildcard) {
            (_, false) => self.matches(&other.name),
            (true, true) => self.name == other.name || self.matches(&other.name),
            (false, true) => false,
        }
    }
}

/// Returns the host of `authority`, without the port or a trailing dot.
pub(super) fn from_authority(authority: &str) -> &str {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        Some(_) | None => authority,
    };
    host.strip_suffix('.').unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, authority: &str) -> bool {
        HostPattern::parse(pattern)
            .unwrap()
            .matches(from_authority(authority))
    }

    #[test]
    fn case_port_and_trailing_dot_are_ignored() {
        for authority in [
            "api.example.com",
            "API.Example.COM",
            "api.example.com:8443",
            "api.example.com.",
            "api.example.com.:80",
        ] {
            assert!(matches("api.example.com", authority), "{authority}");
            assert!(matches("Api.Example.com.", authority), "{authority}");
        }
        for authority in [
            "",
            "example.com",
            "api.example.com.evil",
            "xapi.example.com",
            "api.example.com:80:80",
            "api.example.com:x",
        ] {
            assert!(!matches("api.example.com", authority), "{authority}");
        }
    }

    #[test]
    fn wildcard_matches_one_or_more_labels() {
        for authority in ["a.example.com", "a.b.example.com:80", "A.EXAMPLE.COM."] {
            assert!(matches("*.example.com", authority), "{authority}");
        }
        for authority in [
            "example.com",
            ".example.com",
            "aexample.com",
            "a.example.org",
            "é.example.co",
        ] {
            assert!(!matches("*.example.com", authority), "{authority}");
        }
    }

    #[test]
    fn ip_addresses_match() {
        assert!(matches("[::1]", "[::1]:8080"));
        assert!(matches("[::1]", "[::1]"));
        assert!(matches("10.0.0.1", "10.0.0.1:80"));
        assert!(!matches("[::1]", "[::2]:8080"));
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        let parse = |text: &str| HostPattern::parse(text).unwrap_err();
        assert!(parse("api.example.com:80").contains("must not include a port"));
        assert!(parse("[::1]:80").contains("must not include a port"));
        assert!(parse("*").contains("only as the first label"));
        assert!(parse("a.*.com").contains("only as the first label"));
        assert!(parse("*example.com").contains("only as the first label"));
        for text in [
            "", "a..b", ".a", "*.", "*.[::1]", "[::x]", "a b", "a/b", "user@a",
        ] {
            assert!(parse(text).contains(&format!("`{text}` is not a valid host name")));
        }
        assert!(parse("café.example").contains("`café.example` is not ASCII"));
    }

    #[test]
    fn covers_requires_matching_all_hosts() {
        let covers = |one: &str, other: &str| {
            HostPattern::parse(one)
                .unwrap()
                .covers(&HostPattern::parse(other).unwrap())
        };
        assert!(covers("a.example.com", "A.example.com"));
        assert!(covers("*.example.com", "a.example.com"));
        assert!(covers("*.example.com", "*.example.com"));
        assert!(covers("*.example.com", "*.a.example.com"));
        assert!(!covers("*.a.example.com", "*.example.com"));
        assert!(!covers("a.example.com", "*.example.com"));
        assert!(!covers("*.example.com", "example.com"));
    }
}
