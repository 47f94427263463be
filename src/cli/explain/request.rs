//! The request that the arguments of `oncegate explain` describe.

use http::{Method, Uri, header, uri::PathAndQuery};
use oncegate_core::idempotency::{CancelHeader, RequestHead};

use super::Args;
use crate::{
    cli::{
        derive_id::{Arguments, GivenRequest, parse_headers},
        error::CliError,
    },
    config::Settings,
};

pub(super) struct ExplainRequest<'s> {
    pub(super) method: Method,
    /// The authority from the URL, else from the `Host` header, else empty.
    pub(super) authority: String,
    pub(super) target: PathAndQuery,
    /// The `Idempotency-Cancel` header, which has been removed from `given`.
    pub(super) cancel: CancelHeader,
    pub(super) given: GivenRequest<'s>,
}

impl<'s> ExplainRequest<'s> {
    /// Parses the arguments, and reads the files that they name.
    pub(super) fn parse(args: &Args, settings: &'s Settings) -> Result<Self, CliError> {
        let Args { method, target, .. } = args;
        let method = Method::from_bytes(method.as_bytes())
            .map_err(|_| CliError::usage(format!("`{method}` is not a valid HTTP method")))?;

        let invalid_target = || {
            CliError::usage(format!(
                "invalid target `{target}`: expected a URL or a path such as /payments?x=1"
            ))
        };
        let uri: Uri = target.parse().map_err(|_| invalid_target())?;
        let path_and_query = uri.path_and_query().ok_or_else(invalid_target)?;
        // `example.com:80`, for example, has an authority but no scheme.
        let is_partial_url = uri.authority().is_some() != uri.scheme().is_some();
        if is_partial_url || !path_and_query.as_str().starts_with('/') {
            return Err(invalid_target());
        }

        let mut headers = parse_headers(&args.headers, "header")?;
        let authority = match (uri.authority(), headers.get(header::HOST)) {
            (Some(authority), _) => authority.as_str().to_owned(),
            (None, Some(host)) => String::from_utf8_lossy(host.as_bytes()).into_owned(),
            (None, None) => String::new(),
        };

        let cancel = CancelHeader::take(&mut headers, &settings.proxy.key_headers);
        let arguments = Arguments {
            headers,
            query: uri.query().unwrap_or_default(),
            data: args.data.as_deref(),
            client_cert: args.client_cert.as_deref(),
            identity: args.identity.as_deref(),
        };
        Ok(Self {
            method,
            authority,
            target: path_and_query.clone(),
            cancel,
            given: GivenRequest::new(settings, arguments)?,
        })
    }

    pub(super) fn head(&self) -> RequestHead<'_> {
        RequestHead {
            method: &self.method,
            authority: &self.authority,
            target: self.target.as_str(),
            headers: &self.given.received.parts.headers,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{cli::Exit, config};

    fn error_for(method: &str, target: &str, headers: &[&str]) -> CliError {
        let text = "upstream.url = 'http://127.0.0.1:9000'";
        let loaded = config::parse(text, "oncegate.toml", Path::new(""), &|_| None).unwrap();
        let args = Args {
            method: method.to_owned(),
            target: target.to_owned(),
            headers: headers.iter().map(ToString::to_string).collect(),
            ..Args::default()
        };
        ExplainRequest::parse(&args, &loaded.settings)
            .err()
            .expect("an error")
    }

    #[test]
    fn invalid_arguments_fail_without_echoing_headers() {
        let error = error_for("POST", "/", &["Authorization hunter2"]);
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
            let error = error_for(method, target, &[]);
            assert_eq!(error.exit, Exit::Usage, "{method} {target}");
        }
    }
}
