//! The request that the arguments of `oncegate explain` describe.

use http::{HeaderMap, Method, Uri, header};
use oncegate_core::idempotency::{CancelHeader, RequestHead, identity::caller::VerifiedIdentity};

use crate::cli::{derive_id::parse_headers, error::CliError, input};

#[derive(Clone, Debug)]
pub(super) struct ExplainRequest {
    pub(super) method: Method,
    /// The authority from the URL, else from the `Host` header, else empty.
    pub(super) authority: String,
    /// The path and query.
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    /// The `Idempotency-Cancel` header, which has been removed from `headers`.
    pub(super) cancel: CancelHeader,
    /// The values of `--client-cert` and `--identity`.
    pub(super) credentials: VerifiedIdentity,
    pub(super) body: Vec<u8>,
}

impl ExplainRequest {
    /// Parses the arguments, and reads the body if `data` names a file. `target` is a path or a
    /// URL. The request's `credentials` are empty, and its `cancel` is not read yet.
    pub(super) fn parse(
        method: &str,
        target: &str,
        header_lines: &[String],
        data: Option<&str>,
    ) -> Result<Self, CliError> {
        let method = Method::from_bytes(method.as_bytes())
            .map_err(|_| CliError::usage(format!("`{method}` is not a valid HTTP method")))?;

        let invalid_target = || {
            CliError::usage(format!(
                "invalid target `{target}`: expected a URL or a path such as /payments?x=1"
            ))
        };
        let uri: Uri = target.parse().map_err(|_| invalid_target())?;
        let path_and_query = uri.path_and_query().ok_or_else(invalid_target)?.as_str();
        // `example.com:80`, for example, has an authority but no scheme.
        let is_partial_url = uri.authority().is_some() != uri.scheme().is_some();
        if is_partial_url || !path_and_query.starts_with('/') {
            return Err(invalid_target());
        }

        let headers = parse_headers(header_lines, "header")?;
        let authority = match (uri.authority(), headers.get(header::HOST)) {
            (Some(authority), _) => authority.as_str().to_owned(),
            (None, Some(host)) => String::from_utf8_lossy(host.as_bytes()).into_owned(),
            (None, None) => String::new(),
        };

        let body = match data {
            Some(argument) => input::read_body(argument)?,
            None => Vec::new(),
        };

        Ok(Self {
            method,
            authority,
            target: path_and_query.to_owned(),
            headers,
            cancel: CancelHeader::Absent,
            credentials: VerifiedIdentity::default(),
            body,
        })
    }

    pub(super) fn head(&self) -> RequestHead<'_> {
        RequestHead {
            method: &self.method,
            authority: &self.authority,
            target: &self.target,
            headers: &self.headers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Exit;

    #[test]
    fn invalid_arguments_fail_without_echoing_headers() {
        let headers = ["Authorization hunter2".to_owned()];
        let error = ExplainRequest::parse("POST", "/", &headers, None).expect_err("not a header");
        assert_eq!(
            error.text,
            "error: header 1 is not of the form 'Name: value'\n"
        );

        for (method, target) in [
            ("PO ST", "/"),
            ("POST", "payments"),
            ("POST", "example.com:80"),
            ("POST", "*"),
        ] {
            let error = ExplainRequest::parse(method, target, &[], None).expect_err("refused");
            assert_eq!(error.exit, Exit::Usage, "{method} {target}");
        }
    }
}
