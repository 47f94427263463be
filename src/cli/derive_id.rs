//! Reads the arguments from which `explain` and `keys` identify a caller.

use std::path::Path;

use http::{HeaderMap, HeaderName, HeaderValue};
use oncegate_core::idempotency::{
    PeerKind, ReceivedRequest, identity::caller::ClientCertificate, message::request::trim_ows,
};

use super::error::CliError;
use crate::{config::Settings, tls};

/// Returns the request with `headers`, as it comes from a trusted peer.
pub(super) fn receive(settings: &Settings, headers: HeaderMap) -> ReceivedRequest {
    ReceivedRequest::of_headers(headers, PeerKind::Trusted, &settings.proxy.trusted_headers)
}

/// Parses `Name: value` arguments. An error identifies the argument by `label` and position,
/// because its text may contain a credential.
pub(super) fn parse_headers(lines: &[String], label: &str) -> Result<HeaderMap, CliError> {
    let mut headers = HeaderMap::new();
    for (index, line) in lines.iter().enumerate() {
        let Some((name, value)) = parse_header(line) else {
            let number = index + 1;
            let message = format!("{label} {number} is not of the form 'Name: value'");
            return Err(CliError::usage(message));
        };
        headers.append(name, value);
    }
    Ok(headers)
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    let name = name.parse().ok()?;
    let value = HeaderValue::from_bytes(trim_ows(value.as_bytes())).ok()?;
    Some((name, value))
}

/// Returns the identity in the PEM file given with `--client-cert`, if any. Does not verify the
/// certificate.
pub(super) fn read_certificate_name(
    file: Option<&Path>,
) -> Result<Option<ClientCertificate>, CliError> {
    let Some(file) = file else { return Ok(None) };

    let with_context =
        |reason: String| CliError::failed(format!("--client-cert {}: {reason}", file.display()));
    let pem = std::fs::read(file).map_err(|error| with_context(error.to_string()))?;
    tls::identity(&pem).map(Some).map_err(with_context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_value_need_not_be_ascii() {
        let (_name, value) = parse_header("X-Tenant: Müller ").unwrap();
        assert_eq!(value.as_bytes(), "Müller".as_bytes());
    }
}
