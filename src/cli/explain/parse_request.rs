//! Parses the arguments of `oncegate explain` into a request.

use http::{HeaderMap, Method, Uri, header};

use crate::{
    cli::{derive_id::parse_headers, error::CliError, output::text_or_file},
    idempotency::{
        RequestHead,
        scope::{CertificateName, UpstreamIdentity},
    },
};

/// The request to explain.
#[derive(Clone, Debug)]
pub(super) struct ExplainRequest {
    pub(super) method: Method,
    /// The authority from the URL, else from the `Host` header, else empty.
    pub(super) authority: String,
    /// Path and query.
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    /// The identity in the client certificate.
    pub(super) certificate: Option<CertificateName>,
    /// The result to assume for a `forward-auth` lookup.
    pub(super) identity: Option<UpstreamIdentity>,
    pub(super) body: Vec<u8>,
}

impl ExplainRequest {
    /// Returns the query without the `?`, or an empty string.
    pub(super) fn query(&self) -> &str {
        self.target.split_once('?').map_or("", |(_, query)| query)
    }

    pub(super) fn parse(method: &str, target: &str, lines: &[String], data: Option<&str>) -> Result<Self, CliError> {
        let wrong_target =
            || CliError::usage(format!("invalid target `{target}`: expected a URL or a path such as /payments?x=1"));
        let method = Method::from_bytes(method.as_bytes())
            .map_err(|_| CliError::usage(format!("`{method}` is not a valid HTTP method")))?;
        let uri: Uri = target.parse().map_err(|_| wrong_target())?;
        let path = uri.path_and_query().filter(|path| path.as_str().starts_with('/')).ok_or_else(wrong_target)?;
        if uri.authority().is_some() != uri.scheme().is_some() {
            return Err(wrong_target());
        }
        let headers = parse_headers(lines, "header")?;
        let authority = match (uri.authority(), headers.get(header::HOST)) {
            (Some(authority), _) => authority.as_str().to_owned(),
            (None, Some(host)) => String::from_utf8_lossy(host.as_bytes()).into_owned(),
            (None, None) => String::new(),
        };
        let body = data
            .map_or(Ok(Vec::new()), text_or_file)
            .map_err(|error| CliError::failed(format!("cannot read the body: {error}")))?;
        Ok(Self {
            method,
            authority,
            target: path.as_str().to_owned(),
            headers,
            certificate: None,
            identity: None,
            body,
        })
    }

    pub(super) fn head(&self) -> RequestHead<'_> {
        RequestHead { method: &self.method, authority: &self.authority, target: &self.target, headers: &self.headers }
    }

    /// Returns the path without the query.
    pub(super) fn path(&self) -> &str {
        self.target.split_once('?').map_or(self.target.as_str(), |(path, _)| path)
    }
}
