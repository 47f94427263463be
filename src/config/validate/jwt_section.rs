//! Validates the `[jwt]` section.
//!
//! A JWKS file is read during validation so that errors point at the `jwks` key. Tokens are
//! verified in [`crate::jwt`].

use std::path::{Path, PathBuf};

use http::Uri;
use oncegate_core::idempotency::policy::ScopeSource;

use crate::{
    config::{
        file::ConfigFile,
        sink::Sink,
        types::JwksLocation,
        value::{Located, later_span},
    },
    file_error,
    jwt::{self, KeySet, Trust},
    text_file, tls,
};

/// Builds the JWT settings. Returns `None` if no `scope` has a `jwt:` entry, or after reporting an
/// error.
pub(super) fn resolve(
    file: &ConfigFile,
    base_dir: &Path,
    sink: &mut Sink,
) -> Option<jwt::Settings> {
    let jwt = &file.jwt;
    if jwt.jwks.value.is_some() && jwt.secret.value.is_some() {
        let span = later_span(jwt.jwks.span.as_ref(), jwt.secret.span.as_ref());
        let message = "`jwt.secret` cannot be combined with `jwt.jwks`";
        let hint = "keep `secret` if your tokens' `alg` is HS256, HS384 or HS512, and otherwise \
                    `jwks`; for both kinds, use `scope = [\"forward-auth\"]`";
        sink.error(span, message).hint(hint);
        return None;
    }

    let first_use = first_claim(file)?;
    let trust = match (&jwt.secret.value, &jwt.jwks.value) {
        (Some(secret), _) => Ok(Trust::Secret(secret.clone())),
        (None, Some(JwksLocation::File(path))) => file_source(base_dir.join(path)).map(Trust::Jwks),
        (None, Some(JwksLocation::Url(uri))) => url_source(uri).map(Trust::Jwks),
        // An invalid value is `None` too, but it has its own error.
        (None, None) if sink.is_invalid(&jwt.jwks) || sink.is_invalid(&jwt.secret) => return None,
        (None, None) => {
            let entry = &first_use.value;
            let message = format!("`{entry}` requires `jwt.jwks` or `jwt.secret` to verify tokens");
            let hint = "in `[jwt]`, set `jwks = \"https://idp.example/.well-known/jwks.json\"`, or \
                        `secret = \"${JWT_SIGNING_KEY}\"` for HS256";
            sink.error(first_use.span.clone(), message).hint(hint);
            return None;
        }
    };
    let trust = match trust {
        Ok(trust) => trust,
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
    Some(jwt::Settings { trust, rules })
}

/// Returns the first `jwt:` entry of any `scope`, starting with that of `[defaults]`.
pub(super) fn first_claim(file: &ConfigFile) -> Option<&Located<ScopeSource>> {
    let sections = [&file.defaults].into_iter().chain(file.all_rules());
    let mut sources = sections.flat_map(|rules| &rules.scope.value);
    sources.find(|source| matches!(source.value, ScopeSource::Jwt(_)))
}

fn file_source(path: PathBuf) -> Result<jwt::JwksSource, String> {
    let unusable =
        |reason: String| format!("`jwt.jwks` ({}) cannot be used: {reason}", path.display());

    let content = text_file::read_keys(&path).map_err(|error| {
        let reason = file_error::describe(&error);
        unusable(format!("cannot read the file: {reason}"))
    })?;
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
