//! Parses the arguments of `oncegate explain` into a request.

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};

use crate::{cli::output::text_or_file, idempotency::scope::CertificateName};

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
    pub(super) body: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ParseError {
    #[error("`{0}` is not a valid HTTP method")]
    Method(String),
    #[error("invalid target `{0}`: expected a URL or a path such as /payments?x=1")]
    Target(String),
    // Identify the header by its position among the arguments, because its text may contain a credential.
    #[error("header {0} is not of the form 'Name: value'")]
    Header(usize),
    #[error("cannot read the body: {0}")]
    Body(#[from] std::io::Error),
}

impl ParseError {
    /// Returns whether the error is caused by invalid arguments rather than I/O.
    pub(super) fn is_usage(&self) -> bool {
        match self {
            Self::Method(_) | Self::Target(_) | Self::Header(_) => true,
            Self::Body(_) => false,
        }
    }
}

impl ExplainRequest {
    pub(super) fn parse(method: &str, target: &str, lines: &[String], data: Option<&str>) -> Result<Self, ParseError> {
        let wrong_target = || ParseError::Target(target.to_owned());
        let method = Method::from_bytes(method.as_bytes()).map_err(|_| ParseError::Method(method.to_owned()))?;
        let uri: Uri = target.parse().map_err(|_| wrong_target())?;
        let path = uri.path_and_query().filter(|path| path.as_str().starts_with('/')).ok_or_else(wrong_target)?;
        if uri.authority().is_some() != uri.scheme().is_some() {
            return Err(wrong_target());
        }
        let mut headers = HeaderMap::new();
        for (index, line) in lines.iter().enumerate() {
            let (name, value) = parse_header(line).ok_or(ParseError::Header(index + 1))?;
            headers.append(name, value);
        }
        let authority = match (uri.authority(), headers.get(header::HOST)) {
            (Some(authority), _) => authority.as_str().to_owned(),
            (None, Some(host)) => String::from_utf8_lossy(host.as_bytes()).into_owned(),
            (None, None) => String::new(),
        };
        Ok(Self {
            method,
            authority,
            target: path.as_str().to_owned(),
            headers,
            certificate: None,
            body: data.map_or(Ok(Vec::new()), text_or_file)?,
        })
    }

    /// Returns the path without the query.
    pub(super) fn path(&self) -> &str {
        self.target.split_once('?').map_or(self.target.as_str(), |(path, _)| path)
    }
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    let value = value.trim_matches([' ', '\t']);
    Some((name.parse().ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
}
