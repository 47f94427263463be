//! Parses `jwt.jwks`, the location of the signing keys.

use std::path::PathBuf;

use http::Uri;

use crate::config::value::{FromText, ParseError};

#[derive(Clone, PartialEq)]
pub(in crate::config) enum JwksLocation {
    File(PathBuf),
    Url(Uri),
}

impl FromText for JwksLocation {
    const EXPECTED: &'static str = "a JWKS URL or \"file:PATH\"";
    const PATTERN: &'static str = "^(https?://|file:).+$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        match text.strip_prefix("file:") {
            Some("") => {
                let hint = "for example `file:/etc/oncegate/jwks.json`";
                Err(ParseError::new("`file:` requires a file path").hint(hint))
            }
            Some(path) => Ok(Self::File(path.into())),
            None => parse_url(text).map(Self::Url),
        }
    }
}

fn parse_url(text: &str) -> Result<Uri, ParseError> {
    let hint = "for example `https://idp.example/.well-known/jwks.json` or \
                `file:/etc/oncegate/jwks.json`";

    let uri = match text.parse::<Uri>() {
        Ok(uri) if matches!(uri.scheme_str(), Some("http" | "https")) => uri,
        Ok(_) | Err(_) => {
            return Err(ParseError::new("expected an HTTP(S) URL or `file:PATH`").hint(hint));
        }
    };

    let has_host = uri.host().is_some_and(|host| !host.is_empty());
    let has_credentials = uri
        .authority()
        .is_some_and(|authority| authority.as_str().contains('@'));
    if !has_host || has_credentials {
        let message = "the URL must have a host and no user or password";
        return Err(ParseError::new(message).hint(hint));
    }

    Ok(uri)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_file_and_url_locations() {
        assert!(Option::<JwksLocation>::parse("").unwrap().is_none());

        let file = JwksLocation::parse("file:a/b.json").unwrap();
        assert!(file == JwksLocation::File("a/b.json".into()));

        for (text, scheme) in [
            ("https://idp.example/keys?a=b", "https"),
            ("http://[::1]:8080", "http"),
            ("https://idp:8443/", "https"),
        ] {
            let Ok(JwksLocation::Url(uri)) = JwksLocation::parse(text) else {
                panic!("{text}")
            };
            assert_eq!(uri.scheme_str(), Some(scheme));
            assert!(uri.host().is_some(), "{text}");
        }
    }

    #[test]
    fn rejects_other_locations() {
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
            assert!(JwksLocation::parse(text).is_err(), "{text}");
        }
    }
}
