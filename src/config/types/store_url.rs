//! Parses `store.url` and `store.sentinel_auth`.
//!
//! Error messages never quote the input, because any part of a malformed URL may be a password.

mod postgres;
mod redis;

use percent_encoding::percent_decode_str;

pub(in crate::config) use self::postgres::SSL_MODE_HINT;
use super::address::{parse_host_port, strip_empty_authority};
use crate::{
    config::{
        suggest::closest_match,
        value::{FromText, ParseError},
    },
    store::{Credentials, Location},
};

const SCHEMES: [&str; 11] = [
    "file",
    "memory",
    "postgres",
    "postgresql",
    "redis",
    "rediss",
    "redis+unix",
    "redis+sentinel",
    "rediss+sentinel",
    "redis+cluster",
    "rediss+cluster",
];

/// An unknown scheme that contains one of these was probably meant to use TLS. `ss` occurs in
/// `rediss` and `ssl`. The last three are a known word with an `s` appended, as in `https`.
const TLS_MARKERS: [&str; 5] = ["ss", "tls", "valkeys", "clusters", "sentinels"];

impl FromText for Location {
    const EXPECTED: &'static str =
        "a URL like \"file:oncegate.db\", \"postgres://HOST/DB\" or \"redis://HOST:6379/0\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Some((written_scheme, rest)) = text.split_once(':') else {
            let hint = "use `file:PATH`, `memory:`, `postgres://USER:PASSWORD@HOST/DB` or \
                        `redis://HOST:PORT/DB`";
            return Err(ParseError::new("the URL has no scheme").hint(hint));
        };

        // Every Redis scheme has an alias that starts with `valkey`.
        let scheme = match written_scheme.strip_prefix("valkey") {
            Some(variant) => &format!("redis{variant}"),
            None => written_scheme,
        };

        match scheme {
            "memory" if rest.is_empty() => Ok(Self::Memory),
            "memory" => Err(ParseError::new("`memory:` takes no path or options")),
            "file" => parse_file(rest),
            "postgres" | "postgresql" => postgres::parse(rest).map(Self::Postgres),
            "redis" | "rediss" => redis::parse_tcp(scheme, rest).map(Self::Redis),
            "redis+unix" => redis::parse_unix(rest).map(Self::Redis),
            "redis+sentinel" | "rediss+sentinel" => {
                redis::parse_sentinel(scheme, rest).map(Self::Sentinel)
            }
            "redis+cluster" | "rediss+cluster" => {
                redis::parse_cluster(scheme, rest).map(Self::Cluster)
            }
            _ => Err(ParseError::new("unsupported URL scheme").hint(scheme_hint(scheme))),
        }
    }
}

fn parse_file(rest: &str) -> Result<Location, ParseError> {
    let path = strip_empty_authority(rest);
    if path.is_empty() || path.ends_with('/') || path.contains('\0') {
        let hint = "for example `file:oncegate.db`";
        return Err(ParseError::new("`file:` requires a file path").hint(hint));
    }

    Ok(Location::File(path.into()))
}

/// Suggests a supported scheme. If `unknown_scheme` appears to ask for TLS, so does every
/// suggestion.
fn scheme_hint(unknown_scheme: &str) -> String {
    let scheme = unknown_scheme.to_ascii_lowercase();

    let mut candidates = SCHEMES.to_vec();
    if TLS_MARKERS.iter().any(|marker| scheme.contains(marker)) {
        candidates.retain(|candidate| redis::uses_tls(candidate));
    }

    // A scheme that names the same topology, such as `cluster`, is the best suggestion.
    for candidate in &candidates {
        if let Some((_, topology)) = candidate.split_once('+')
            && scheme.contains(topology)
        {
            return format!("did you mean `{candidate}:`?");
        }
    }

    if let Some(candidate) = closest_match(&scheme, candidates.iter().copied()) {
        return format!("did you mean `{candidate}:`?");
    }

    let quoted: Vec<_> = candidates.iter().map(|name| format!("`{name}:`")).collect();
    format!("use one of {}", quoted.join(", "))
}

/// Sentinel credentials: `USER:PASS` or `:PASS`.
impl FromText for Credentials {
    const EXPECTED: &'static str = "user and password like \"user:password\"";
    const ERRORS_OMIT_INPUT: bool = true;

    fn parse(text: &str) -> Result<Self, ParseError> {
        let Some((user, password)) = text.split_once(':') else {
            let hint = "use `user:password`, or `:password` without a user";
            return Err(ParseError::new("missing `:` before the password").hint(hint));
        };
        if password.is_empty() {
            let hint = "use `user:password` or `:password`";
            return Err(ParseError::new("missing password after `:`").hint(hint));
        }

        // This value is not a URL, so it is not percent-decoded.
        Ok(Self {
            username: non_empty(user.to_owned()),
            password: Some(password.to_owned()),
        })
    }
}

/// Parses `HOST[:PORT]`. `syntax_hint` describes the whole URL.
fn parse_address(
    address: &str,
    default_port: u16,
    syntax_hint: &str,
) -> Result<(String, u16), ParseError> {
    // The original error quotes the input, which may be part of a password.
    parse_host_port(address, Some(default_port))
        .map_err(|_| ParseError::new("the URL has no valid HOST:PORT").hint(syntax_hint))
}

/// Decodes a part of a URL that counts as absent if it is empty.
fn decode_optional(text: &str) -> Result<Option<String>, ParseError> {
    percent_decode(text).map(non_empty)
}

fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

fn percent_decode(text: &str) -> Result<String, ParseError> {
    let invalid =
        || ParseError::new("invalid percent-encoding in the URL").hint("write a `%` as `%25`");

    // The `percent_encoding` crate would keep a malformed escape as it is.
    for after_percent in text.split('%').skip(1) {
        let hex_digits = after_percent.bytes().take_while(u8::is_ascii_hexdigit);
        if hex_digits.count() < 2 {
            return Err(invalid());
        }
    }

    let decoded = percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| invalid())?;
    Ok(decoded.into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::store::{ClusterAddress, RedisAddress, RedisEndpoint, SentinelAddress};

    fn parse(text: &str) -> Result<Location, String> {
        Location::parse(text).map_err(|error| error.message)
    }

    fn tcp(host: &str, port: u16) -> RedisEndpoint {
        RedisEndpoint::Tcp(host.to_owned(), port)
    }

    fn unix(path: &str) -> RedisEndpoint {
        RedisEndpoint::Unix(path.into())
    }

    /// Returns credentials in which an empty string stands for an absent part.
    fn login(username: &str, password: &str) -> Credentials {
        let optional = |text: &str| match text {
            "" => None,
            _ => Some(text.to_owned()),
        };

        Credentials {
            username: optional(username),
            password: optional(password),
        }
    }

    fn addresses(list: &[(&str, u16)]) -> Vec<(String, u16)> {
        list.iter()
            .map(|&(host, port)| (host.to_owned(), port))
            .collect()
    }

    #[test]
    fn parses_every_store_scheme() {
        assert_eq!(parse("memory:"), Ok(Location::Memory));

        for (text, path) in [
            ("file:oncegate.db", "oncegate.db"),
            ("file:/var/lib/a b.db", "/var/lib/a b.db"),
            ("file:///var/lib/a.db", "/var/lib/a.db"),
        ] {
            assert_eq!(parse(text), Ok(Location::File(path.into())), "{text}");
        }

        let no_login = Credentials::default;
        let tls = RedisEndpoint::Tls("redis".to_owned(), 6379);
        // The number in `tcp` is the port, and the last column is the database.
        for (text, endpoint, credentials, database) in [
            ("redis://redis", tcp("redis", 6379), no_login(), 0),
            ("redis://redis:6380/3", tcp("redis", 6380), no_login(), 3),
            ("redis://redis/", tcp("redis", 6379), no_login(), 0),
            ("redis://[::1]:6380/0", tcp("::1", 6380), no_login(), 0),
            (
                "redis://:pass@redis/1",
                tcp("redis", 6379),
                login("", "pass"),
                1,
            ),
            (
                "redis://user:p%40s%2Fs%25@redis",
                tcp("redis", 6379),
                login("user", "p@s/s%"),
                0,
            ),
            (
                "redis://us%3Aer:@redis",
                tcp("redis", 6379),
                login("us:er", ""),
                0,
            ),
            ("rediss://user:pass@redis/2", tls, login("user", "pass"), 2),
            (
                "redis+unix:/run/redis.sock",
                unix("/run/redis.sock"),
                no_login(),
                0,
            ),
            (
                "redis+unix:///run/redis.sock",
                unix("/run/redis.sock"),
                no_login(),
                0,
            ),
            (
                "redis+unix:r.sock?db=2&user=u&pass=p%26",
                unix("r.sock"),
                login("u", "p&"),
                2,
            ),
        ] {
            let expected = RedisAddress {
                endpoint,
                credentials,
                database,
            };
            assert_eq!(parse(text), Ok(Location::Redis(expected)), "{text}");
        }

        let sentinel = SentinelAddress {
            sentinels: addresses(&[("a", 26379), ("b", 1), ("::1", 2)]),
            tls: false,
            master: "mymaster".to_owned(),
            credentials: login("u", "p@"),
            database: 3,
        };
        assert_eq!(
            parse("redis+sentinel://u:p%40@a,b:1,[::1]:2/mymaster/3"),
            Ok(Location::Sentinel(sentinel))
        );

        let cluster = ClusterAddress {
            seeds: addresses(&[("a", 7000), ("b", 6379)]),
            tls: false,
            credentials: login("u", "p"),
        };
        assert_eq!(
            parse("redis+cluster://u:p@a:7000,b"),
            Ok(Location::Cluster(cluster))
        );
    }

    #[test]
    fn invalid_url_errors_omit_password() {
        for (text, message) in [
            // `hunter2` stands for a password, which no message repeats.
            ("", "the URL has no scheme"),
            ("oncegate.db", "the URL has no scheme"),
            ("memory:x", "`memory:` takes no path or options"),
            ("file:", "`file:` requires a file path"),
            ("file:dir/", "`file:` requires a file path"),
            ("redis:x", "`redis:` must be followed by `//`"),
            ("redis://", "the URL has no valid HOST:PORT"),
            ("redis://:hunter2@", "the URL has no valid HOST:PORT"),
            ("redis://:hunter2@a:b:c", "the URL has no valid HOST:PORT"),
            (
                "redis://:hun@ter2@a",
                "the password contains an unencoded `@` or `:`",
            ),
            (
                "redis://:hun/ter2@a",
                "the user or password contains an unencoded `/`",
            ),
            (
                "redis://:hun?ter2@a",
                "the URL must not have a query or fragment",
            ),
            ("redis://:hunter%2@a", "invalid percent-encoding in the URL"),
            ("redis://:%FF@a", "invalid percent-encoding in the URL"),
            ("redis://a/x", "invalid database number"),
            ("redis://a/99999999999", "invalid database number"),
            ("redis://a/-1", "invalid database number"),
            ("redis+unix:", "`redis+unix:` requires a socket path"),
            ("redis+unix:/a?x=1", "invalid query parameter in the URL"),
            ("redis+unix:/a?db", "invalid query parameter in the URL"),
            ("rediss:a", "`rediss:` must be followed by `//`"),
            ("rediss://", "the URL has no valid HOST:PORT"),
            ("redis://a,b", "this URL scheme accepts only one HOST:PORT"),
            (
                "redis+sentinel:a",
                "`redis+sentinel:` must be followed by `//`",
            ),
            (
                "redis+sentinel://a",
                "the URL has no valid Sentinel master name",
            ),
            (
                "redis+sentinel://a/",
                "the URL has no valid Sentinel master name",
            ),
            (
                "redis+sentinel://a/my master",
                "the URL has no valid Sentinel master name",
            ),
            (
                "redis+sentinel:///mymaster",
                "the URL has no valid HOST:PORT",
            ),
            (
                "redis+sentinel://a,/mymaster",
                "the URL has no valid HOST:PORT",
            ),
            (
                "redis+sentinel://a,a:26379/mymaster",
                "the URL lists the same HOST:PORT twice",
            ),
            ("redis+sentinel://a/mymaster/x", "invalid database number"),
            (
                "redis+cluster:a",
                "`redis+cluster:` must be followed by `//`",
            ),
            ("redis+cluster://", "the URL has no valid HOST:PORT"),
            (
                "redis+cluster://a/1",
                "Redis Cluster supports only database 0",
            ),
            (
                "redis+cluster://:hun@ter2@a",
                "the password contains an unencoded `@` or `:`",
            ),
            ("mysql://a", "unsupported URL scheme"),
            ("hunter2:x", "unsupported URL scheme"),
        ] {
            assert_eq!(parse(text), Err(message.to_owned()), "{text}");
        }
    }

    proptest! {
        #[test]
        fn parser_never_panics(text in any::<String>()) {
            for prefix in [
                "",
                "file:",
                "redis://",
                "redis://:",
                "redis+sentinel://",
                "redis+cluster://",
                "redis+unix:",
                "redis+unix:a?",
            ] {
                let _ = parse(&format!("{prefix}{text}"));
            }
        }

        #[test]
        fn errors_never_contain_password(
            password in "[a-z]{12}",
            before in "[a-z:@/?#%]{0,3}",
            after in "[a-z:@/?#%]{0,6}",
        ) {
            let url = format!("redis://{before}:{password}{after}");

            if let Err(error) = Location::parse(&url) {
                let output = format!("{error:?}");
                prop_assert!(!output.contains(&password), "{}", output);
            }
        }
    }

    #[test]
    fn parses_sentinel_credentials() {
        let parse = Option::<Credentials>::parse;

        assert_eq!(parse(""), Ok(None));
        assert_eq!(parse("u:p%:@"), Ok(Some(login("u", "p%:@"))));
        assert_eq!(parse(":p"), Ok(Some(login("", "p"))));

        for (text, message) in [
            ("hunter2", "missing `:` before the password"),
            ("u:", "missing password after `:`"),
        ] {
            assert_eq!(parse(text).unwrap_err().message, message);
        }
    }

    #[test]
    fn valkey_schemes_equal_those_of_redis() {
        for rest in [
            "://:p@a/1",
            "s://a",
            "+unix:/a",
            "+sentinel://a/m",
            "s+sentinel://a/m",
            "+cluster://a",
            "s+cluster://a",
        ] {
            let valkey = parse(&format!("valkey{rest}")).unwrap();
            let redis = parse(&format!("redis{rest}")).unwrap();
            assert_eq!(valkey, redis);
        }
    }

    #[test]
    fn hints_never_drop_tls() {
        // Each URL is invalid and asks for TLS. The second column is a part of its hint.
        for (text, expected) in [
            ("rediss+clustr://a", "`rediss+cluster:`"),
            ("REDISS+CLUSTER://a", "`rediss+cluster:`"),
            ("redis+cluster+tls://a", "`rediss+cluster:`"),
            ("redis+clusters://a", "`rediss+cluster:`"),
            ("redis+sentinels://a/m", "`rediss+sentinel:`"),
            ("rediss-sentinel://a/m", "`rediss+sentinel:`"),
            ("rediss+unix:/a", "`rediss:`"),
            ("valkeys+clustr://a", "`rediss+cluster:`"),
            ("rediss://a,b", "`rediss+cluster://"),
            ("rediss+cluster://a/1", "`rediss+cluster://"),
            ("rediss+sentinel://a", "`rediss+sentinel://"),
        ] {
            let hint = Location::parse(text).unwrap_err().hint.unwrap();

            assert!(hint.contains(expected), "{text}: {hint}");
            assert!(!hint.contains("`redis+"), "{text}: {hint}");
            assert!(!hint.contains("`redis:"), "{text}: {hint}");
        }
    }
}
