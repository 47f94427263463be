//! Tests for parsing `jwt.jwks`.

use super::*;

fn parse(text: &str) -> Result<JwksLocation, ParseError> {
    <JwksLocation as FromText>::parse(text)
}

#[test]
fn parses_file_and_url_locations() {
    assert!(parse("").is_ok_and(|location| location == JwksLocation::None));
    assert!(parse("file:a/b.json").is_ok_and(|location| location == JwksLocation::File("a/b.json".into())));
    for (text, https) in
        [("https://idp.example/keys?a=b", true), ("http://[::1]:8080", false), ("https://idp:8443/", true)]
    {
        let Ok(JwksLocation::Url { secure, uri }) = parse(text) else { panic!("{text}") };
        assert_eq!(secure, https);
        assert!(uri.host().is_some(), "{text}");
    }
    for text in [
        "file:",
        "/a/b.json",
        "a.json",
        "ftp://a/b",
        "https://",
        "https:///keys",
        "https://a:b@c/",
        "https://a b/",
        "idp.example",
    ] {
        assert!(parse(text).is_err(), "{text}");
    }
}
