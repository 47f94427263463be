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
    report::Report,
    value::{FromText, List, Located, ParseError},
};
use crate::{
    jwt::{self, KeySet},
    tls,
};

/// The `[jwt]` section: verification of JWT Bearer tokens.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Jwt {
    /// Location of the JSON Web Key Set: an `https://` URL, or `file:PATH`. Required if a scope
    /// uses `jwt:CLAIM`. A URL is refreshed every 1 to 10 minutes, a file every 2 seconds.
    pub(super) jwks: Located<Option<JwksLocation>>,
    /// Required value of the `iss` claim. Empty accepts any issuer.
    pub(super) issuer: Located<Option<String>>,
    /// The `aud` claim must contain one of these values. Empty accepts any audience.
    pub(super) audience: List<String>,
}

/// The parsed value of `jwt.jwks`.
#[derive(Clone, PartialEq)]
pub(super) enum JwksLocation {
    File(PathBuf),
    Url(Uri),
}

impl FromText for JwksLocation {
    const EXPECTED: &'static str = "a JWKS URL or \"file:PATH\"";
    const PATTERN: &'static str = "^(https?://|file:).+$";

    fn parse(text: &str) -> Result<Self, ParseError> {
        if let Some(path) = text.strip_prefix("file:") {
            let missing_path = || {
                ParseError::new("`file:` requires a file path")
                    .hint("for example `file:/etc/oncegate/jwks.json`")
            };
            return if path.is_empty() {
                Err(missing_path())
            } else {
                Ok(Self::File(path.into()))
            };
        }
        let hint = "for example `https://idp.example/.well-known/jwks.json` or \
             `file:/etc/oncegate/jwks.json`";
        let invalid = |message: &str| Err(ParseError::new(message).hint(hint));
        let uri = text
            .parse::<Uri>()
            .ok()
            .filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        let Some(uri) = uri else {
            return invalid("expected an HTTP(S) URL or `file:PATH`");
        };
        if uri
            .authority()
            .is_none_or(|authority| authority.as_str().contains('@') || authority.host().is_empty())
        {
            return invalid("the URL must have a host and no user or password");
        }
        Ok(Self::Url(uri))
    }
}

/// Builds the JWT settings that the scope entry `jwt_source` needs. Returns `None` after reporting
/// an error.
pub(super) fn resolve(
    jwt: &Jwt,
    jwt_source: &Located<ScopeSource>,
    base_dir: &Path,
    report: &mut Report,
) -> Option<jwt::Settings> {
    let span = jwt.jwks.span.clone();
    let jwks = match &jwt.jwks.value {
        // The value was set but is invalid, which has already been reported.
        None if report.is_invalid(&jwt.jwks) => return None,
        None => {
            let message = format!(
                "`{}` requires `jwt.jwks` to verify tokens",
                jwt_source.value
            );
            let hint = "set `jwks = \"https://idp.example/.well-known/jwks.json\"` in `[jwt]`";
            report.error(jwt_source.span.clone(), message).hint(hint);
            return None;
        }
        Some(JwksLocation::File(path)) => {
            let path = base_dir.join(path);
            let keys =
                std::fs::read(&path).map_err(|error| format!("cannot read the file: {error}"));
            if let Err(reason) =
                keys.and_then(|text| KeySet::parse(&text).map_err(|error| error.to_string()))
            {
                report.error(
                    span,
                    format!("`jwt.jwks` ({}) cannot be used: {reason}", path.display()),
                );
                return None;
            }
            jwt::JwksSource::File(path)
        }
        Some(JwksLocation::Url(uri)) => {
            let tls = (uri.scheme_str() == Some("https"))
                .then(|| tls::Client::new(tls::ClientSettings::default()));
            let message = |error: tls::SettingsError| {
                format!("cannot set up TLS for `jwt.jwks`: {}", error.reason)
            };
            let tls = tls
                .transpose()
                .map_err(|error| report.error(span, message(error)))
                .ok()?;
            let host = uri
                .host()
                .unwrap_or_default()
                .trim_matches(['[', ']'])
                .to_owned();
            jwt::JwksSource::Url(Box::new(jwt::JwksUrl {
                text: uri.to_string(),
                host,
                tls,
            }))
        }
    };
    let issuer = jwt.issuer.value.clone();
    let audience = jwt
        .audience
        .value
        .iter()
        .map(|audience| audience.value.clone())
        .collect();
    Some(jwt::Settings {
        jwks,
        rules: jwt::ClaimRules { issuer, audience },
    })
}

#[cfg(test)]
mod tests {
    //! Tests for parsing `jwt.jwks`.

    use super::*;

    fn parse(text: &str) -> Result<JwksLocation, ParseError> {
        <JwksLocation as FromText>::parse(text)
    }

    #[test]
    fn parses_file_and_url_locations() {
        assert!(Option::<JwksLocation>::parse("").is_ok_and(|location| location.is_none()));
        assert!(
            parse("file:a/b.json")
                .is_ok_and(|location| location == JwksLocation::File("a/b.json".into()))
        );
        for (text, https) in [
            ("https://idp.example/keys?a=b", true),
            ("http://[::1]:8080", false),
            ("https://idp:8443/", true),
        ] {
            let Ok(JwksLocation::Url(uri)) = parse(text) else {
                panic!("{text}")
            };
            assert_eq!(uri.scheme_str() == Some("https"), https);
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
}
