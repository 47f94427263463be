//! Tests for parsing store URLs and Sentinel credentials.

use proptest::prelude::*;

use super::*;

fn parse(text: &str) -> Result<Location, String> {
    <Location as FromText>::parse(text).map_err(|error| error.message)
}

fn redis(host: &str, port: u16, username: Option<&str>, password: Option<&str>, database: u32) -> Location {
    let endpoint = RedisEndpoint::Tcp(host.to_owned(), port);
    let owned = |text: Option<&str>| text.map(str::to_owned);
    Location::Redis(RedisAddress { endpoint, username: owned(username), password: owned(password), database })
}

#[test]
fn parses_every_store_scheme() {
    for (text, location) in [
        ("memory:", Location::Memory),
        ("file:oncegate.db", Location::File("oncegate.db".into())),
        ("file:/var/lib/a b.db", Location::File("/var/lib/a b.db".into())),
        ("file:///var/lib/a.db", Location::File("/var/lib/a.db".into())),
        ("redis://redis", redis("redis", 6379, None, None, 0)),
        ("redis://redis:6380/3", redis("redis", 6380, None, None, 3)),
        ("redis://redis/", redis("redis", 6379, None, None, 0)),
        ("redis://[::1]:6380/0", redis("::1", 6380, None, None, 0)),
        ("redis://:pass@redis/1", redis("redis", 6379, None, Some("pass"), 1)),
        ("redis://user:p%40s%2Fs%25@redis", redis("redis", 6379, Some("user"), Some("p@s/s%"), 0)),
        ("redis://us%3Aer:@redis", redis("redis", 6379, Some("us:er"), None, 0)),
    ] {
        assert_eq!(parse(text), Ok(location), "{text}");
    }
    let Ok(Location::Redis(encrypted)) = parse("rediss://user:pass@redis/2") else {
        panic!("expected a Redis location")
    };
    assert_eq!(encrypted.endpoint, RedisEndpoint::Tls("redis".to_owned(), 6379));
    assert_eq!((encrypted.password.as_deref(), encrypted.database), (Some("pass"), 2));
    let login = |username: &str, password: &str| Credentials {
        username: Some(username.to_owned()),
        password: Some(password.to_owned()),
    };
    let addresses =
        |addresses: &[(&str, u16)]| addresses.iter().map(|(host, port)| ((*host).to_owned(), *port)).collect();
    let sentinel = SentinelAddress {
        sentinels: addresses(&[("a", 26379), ("b", 1), ("::1", 2)]),
        tls: false,
        master: "mymaster".to_owned(),
        credentials: login("u", "p@"),
        database: 3,
    };
    assert_eq!(parse("redis+sentinel://u:p%40@a,b:1,[::1]:2/mymaster/3"), Ok(Location::Sentinel(sentinel)));
    let cluster =
        ClusterAddress { seeds: addresses(&[("a", 7000), ("b", 6379)]), tls: false, credentials: login("u", "p") };
    assert_eq!(parse("redis+cluster://u:p@a:7000,b"), Ok(Location::Cluster(cluster)));
    let unix = |path: &str, database, username: Option<&str>, password: Option<&str>| {
        let owned = |text: Option<&str>| text.map(str::to_owned);
        let endpoint = RedisEndpoint::Unix(path.into());
        Ok(Location::Redis(RedisAddress { endpoint, username: owned(username), password: owned(password), database }))
    };
    assert_eq!(parse("redis+unix:/run/redis.sock"), unix("/run/redis.sock", 0, None, None));
    assert_eq!(parse("redis+unix:///run/redis.sock"), unix("/run/redis.sock", 0, None, None));
    assert_eq!(parse("redis+unix:r.sock?db=2&user=u&pass=p%26"), unix("r.sock", 2, Some("u"), Some("p&")));
}

#[test]
fn invalid_url_errors_omit_password() {
    for (text, message) in [
        ("", "the URL has no scheme"),
        ("oncegate.db", "the URL has no scheme"),
        ("memory:x", "`memory:` takes no path or options"),
        ("file:", "`file:` requires a file path"),
        ("file:dir/", "`file:` requires a file path"),
        ("redis:x", "`redis:` must be followed by `//`"),
        ("redis://", "the URL has no valid HOST:PORT"),
        ("redis://:hunter2@", "the URL has no valid HOST:PORT"),
        ("redis://:hunter2@a:b:c", "the URL has no valid HOST:PORT"),
        ("redis://hunter2@a", "the URL has a user but no password"),
        ("redis://:hun@ter2@a", "the password contains an unencoded `@` or `:`"),
        ("redis://:hun/ter2@a", "the user or password contains an unencoded `/`"),
        ("redis://:hun?ter2@a", "the URL must not have a query or fragment"),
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
        ("redis+sentinel:a", "`redis+sentinel:` must be followed by `//`"),
        ("redis+sentinel://a", "the URL has no valid Sentinel master name"),
        ("redis+sentinel://a/", "the URL has no valid Sentinel master name"),
        ("redis+sentinel://a/my master", "the URL has no valid Sentinel master name"),
        ("redis+sentinel:///mymaster", "the URL has no valid HOST:PORT"),
        ("redis+sentinel://a,/mymaster", "the URL has no valid HOST:PORT"),
        ("redis+sentinel://a,a:26379/mymaster", "the URL lists the same HOST:PORT twice"),
        ("redis+sentinel://a/mymaster/x", "invalid database number"),
        ("redis+sentinel://hunter2@a/mymaster", "the URL has a user but no password"),
        ("redis+cluster:a", "`redis+cluster:` must be followed by `//`"),
        ("redis+cluster://", "the URL has no valid HOST:PORT"),
        ("redis+cluster://a/1", "Redis Cluster supports only database 0"),
        ("redis+cluster://:hun@ter2@a", "the password contains an unencoded `@` or `:`"),
        ("mysql://a", "unsupported URL scheme"),
        ("hunter2:x", "unsupported URL scheme"),
    ] {
        assert_eq!(parse(text), Err(message.to_owned()), "{text}");
    }
}

proptest! {
    #[test]
    fn parser_never_panics(text in any::<String>()) {
        for prefix in ["", "file:", "redis://", "redis://:", "redis+sentinel://", "redis+cluster://", "redis+unix:", "redis+unix:a?"] {
            let _ = parse(&format!("{prefix}{text}"));
        }
    }

    #[test]
    fn errors_never_contain_password(password in "[a-z]{12}", before in "[a-z:@/?#%]{0,3}", after in "[a-z:@/?#%]{0,6}") {
        let result = <Location as FromText>::parse(&format!("redis://{before}:{password}{after}"));
        if let Err(error) = result {
            let output = format!("{error:?}");
            prop_assert!(!output.contains(&password), "{}", output);
        }
    }
}

#[test]
fn parses_sentinel_credentials() {
    let parse = |text: &str| Option::<Credentials>::parse(text).map_err(|error| error.message);
    let login = |username: Option<&str>, password: &str| {
        Ok(Some(Credentials { username: username.map(str::to_owned), password: Some(password.to_owned()) }))
    };
    assert_eq!(parse(""), Ok(None));
    assert_eq!(parse("u:p%:@"), login(Some("u"), "p%:@"));
    assert_eq!(parse(":p"), login(None, "p"));
    assert_eq!(parse("hunter2"), Err("missing `:` before the password".to_owned()));
    assert_eq!(parse("u:"), Err("missing password after `:`".to_owned()));
}

#[test]
fn hints_never_drop_tls() {
    for (text, expected) in [
        ("rediss+clustr://a", "`rediss+cluster:`"),
        ("REDISS+CLUSTER://a", "`rediss+cluster:`"),
        ("redis+cluster+tls://a", "`rediss+cluster:`"),
        ("redis+clusters://a", "`rediss+cluster:`"),
        ("redis+sentinels://a/m", "`rediss+sentinel:`"),
        ("rediss-sentinel://a/m", "`rediss+sentinel:`"),
        ("rediss+unix:/a", "`rediss:`"),
        ("valkeys://a", "`rediss:`"),
        ("rediss://a,b", "`rediss+cluster://"),
        ("rediss://user@a", "`rediss://"),
        ("rediss+cluster://a/1", "`rediss+cluster://"),
        ("rediss+sentinel://a", "`rediss+sentinel://"),
    ] {
        let hint = Location::parse(text).unwrap_err().hint.unwrap();
        assert!(hint.contains(expected) && !hint.contains("`redis+") && !hint.contains("`redis:"), "{text}: {hint}");
    }
}
