//! The `[jwt]` section: the JWKS location and the required issuer and audience.
//!
//! A JWKS file is read during validation so that errors point at the `jwks` key. Tokens are
//! verified in [`crate::jwt`].

use std::path::{Path, PathBuf};

use http::Uri;
use oncegate_core::idempotency::policy::ScopeSource;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    sink::Sink,
    value::{FromText, List, Located, ParseError},
};
use crate::{
    jwt::{self, KeySet},
    tls,
};

/// The `[jwt]` section: verification of JWT Bearer tokens.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Jwt {
    /// oncegate loads the JSON Web Key Set from here: an `https://` URL, or `file:PATH`. The
    /// setting is required if a scope uses `jwt:CLAIM`. A URL is refreshed every 1 to 10 minutes. A
    /// file is refreshed every 2 seconds.
    pub(super) jwks: Located<Option<JwksLocation>>,
    /// The `iss` claim must have this value. An empty value accepts any issuer.
    pub(super) issuer: Located<Option<String>>,
    /// The `aud` claim must contain one of these values. An empty list accepts any audience.
    pub(super) audience: List<String>,
}

#[derive(Clone, PartialEq)]
pub(super) enum JwksLocation {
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

/// Builds the JWT settings that the scope entry `jwt_source` needs. Returns `None` after reporting
/// an error.
pub(super) fn resolve(
    jwt: &Jwt,
    jwt_source: &Located<ScopeSource>,
    base_dir: &Path,
    sink: &mut Sink,
) -> Option<jwt::Settings> {
    let Some(location) = &jwt.jwks.value else {
        // An invalid value is `None` too, but it has its own error.
        if !sink.is_invalid(&jwt.jwks) {
            let entry = &jwt_source.value;
            let message = format!("`{entry}` requires `jwt.jwks` to verify tokens");
            let hint = "set `jwks = \"https://idp.example/.well-known/jwks.json\"` in `[jwt]`";
            sink.error(jwt_source.span.clone(), message).hint(hint);
        }
        return None;
    };

    let source = match location {
        JwksLocation::File(path) => file_source(base_dir.join(path)),
        JwksLocation::Url(uri) => url_source(uri),
    };
    let jwks = match source {
        Ok(jwks) => jwks,
        Err(message) => {
            sink.error(jwt.jwks.span.clone(), message);
            return None;
        }
    };

    let audiences = jwt.audience.value.iter();
    let rules = jwt::ClaimRules {
        issuer: jwt.issuer.value.clone(),
        audience: audiences.map(|audience| audience.value.clone()).collect(),
    };
    Some(jwt::Settings { jwks, rules })
}

fn file_source(path: PathBuf) -> Result<jwt::JwksSource, String> {
    let unusable =
        |reason: String| format!("`jwt.jwks` ({}) cannot be used: {reason}", path.display());

    let content =
        std::fs::read(&path).map_err(|error| unusable(format!("cannot read the file: {error}")))?;
    // The keys are parsed only to report an error early. The settings keep the path, because the
    // file is reread while oncegate runs.
    KeySet::parse(&content).map_err(|error| unusable(error.to_string()))?;

    Ok(jwt::JwksSource::File(path))
}

fn url_source(uri: &Uri) -> Result<jwt::JwksSource, String> {
    let tls = if uri.scheme_str() == Some("https") {
        let client = tls::Client::new(tls::ClientSettings::default())
            .map_err(|error| format!("cannot set up TLS for `jwt.jwks`: {}", error.reason))?;
        Some(client)
    } else {
        None
    };

    // A URL writes an IPv6 address in brackets.
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let url = jwt::JwksUrl {
        text: uri.to_string(),
        host: host.to_owned(),
        tls,
    };
    Ok(jwt::JwksSource::Url(Box::new(url)))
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
