//! Host patterns, such as `api.example.com` and `*.example.com`. Matching ignores the port, case
//! and a trailing dot.

use std::net::Ipv6Addr;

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

        let wildcard = text.starts_with("*.");
        let authority = text.trim_prefix("*.");
        if authority.contains('*') {
            return Err("`*` is allowed only as the first label, as in `*.example.com`".to_owned());
        }
        if without_port(authority) != authority {
            let message = "a host pattern must not include a port: ports are ignored when matching";
            return Err(message.to_owned());
        }

        let name = from_authority(authority).to_ascii_lowercase();
        let is_valid = is_domain_name(&name) || (is_ipv6_literal(&name) && !wildcard);
        if !is_valid {
            return Err(format!("`{text}` is not a valid host name"));
        }
        Ok(Self { name, wildcard })
    }

    /// Returns whether `host`, as returned by [`from_authority`], matches the pattern.
    pub(super) fn matches(&self, host: &str) -> bool {
        if !self.wildcard {
            return host.eq_ignore_ascii_case(&self.name);
        }

        // Bytes are compared, because slicing client input as a `str` could panic inside a
        // character.
        let Some(domain_start) = host.len().checked_sub(self.name.len()) else {
            return false;
        };
        let (subdomain, domain) = host.as_bytes().split_at(domain_start);

        // `subdomain` must be at least one character and a dot, as in `a.`.
        let has_label = subdomain.len() > 1 && subdomain.ends_with(b".");
        has_label && domain.eq_ignore_ascii_case(self.name.as_bytes())
    }

    /// Returns the labels with which every matching host ends, starting with the last.
    pub(super) fn labels_from_right(&self) -> impl Iterator<Item = &str> {
        self.name.rsplit('.')
    }

    /// Returns whether this pattern matches every host that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        if !other.wildcard {
            return self.matches(&other.name);
        }
        // Only a wildcard covers a wildcard. `*.example.com` covers itself and `*.a.example.com`.
        self.wildcard && (self.name == other.name || self.matches(&other.name))
    }
}

/// Returns the host of `authority`, without the port or a trailing dot.
pub(super) fn from_authority(authority: &str) -> &str {
    let host = without_port(authority);
    host.trim_suffix('.')
}

fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        Some(_) | None => authority,
    }
}

/// Returns whether `name` consists of valid labels. An IPv4 address does too.
fn is_domain_name(name: &str) -> bool {
    let is_label_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split('.')
        .all(|label| !label.is_empty() && label.bytes().all(is_label_byte))
}

fn is_ipv6_literal(name: &str) -> bool {
    let address = name.strip_circumfix('[', ']');
    address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, authority: &str) -> bool {
        let pattern = HostPattern::parse(pattern).unwrap();
        pattern.matches(from_authority(authority))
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
        let error = |text: &str| HostPattern::parse(text).unwrap_err();

        assert!(error("api.example.com:80").contains("must not include a port"));
        assert!(error("[::1]:80").contains("must not include a port"));
        assert!(error("*").contains("only as the first label"));
        assert!(error("a.*.com").contains("only as the first label"));
        assert!(error("*example.com").contains("only as the first label"));

        for text in [
            "", "a..b", ".a", "*.", "*.[::1]", "[::x]", "a b", "a/b", "user@a",
        ] {
            assert!(error(text).contains(&format!("`{text}` is not a valid host name")));
        }
        assert!(error("café.example").contains("`café.example` is not ASCII"));
    }

    #[test]
    fn covers_requires_matching_all_hosts() {
        let covers = |one: &str, other: &str| {
            let one = HostPattern::parse(one).unwrap();
            let other = HostPattern::parse(other).unwrap();
            one.covers(&other)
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
