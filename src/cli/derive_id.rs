//! Identifies the request that the arguments of `explain` or `keys` describe.

use std::path::Path;

use http::{HeaderMap, HeaderName, HeaderValue};
use oncegate_core::idempotency::{
    Caller, Fields, IdempotencyKey, IdentifiedRequest, Message, PeerKind, Policy, ReceivedRequest,
    identity::caller::{
        BodyCredentials, CallerError, ClientCertificate, UpstreamIdentity, VerifiedIdentity,
    },
    message::{BodyField, request::trim_ows},
};

use super::{error::CliError, input};
use crate::{app::ListenAddress, config::Settings, text_file, tls};

/// What the command line says about a request.
pub(super) struct Arguments<'a> {
    pub(super) headers: HeaderMap,
    pub(super) query: &'a str,
    pub(super) data: Option<&'a str>,
    pub(super) client_cert: Option<&'a Path>,
    pub(super) identity: Option<&'a str>,
}

/// The parts of a request that can identify its caller.
pub(super) struct GivenRequest<'s> {
    pub(super) settings: &'s Settings,
    pub(super) received: ReceivedRequest,
    pub(super) body: Vec<u8>,
    query: String,
    /// Despite the name of its type, nothing is verified.
    credentials: VerifiedIdentity,
}

/// The caller of a [`GivenRequest`], and what has identified it.
pub(super) struct Identity {
    pub(super) key: IdempotencyKey,
    pub(super) body: BodyCredentials,
    pub(super) credentials: VerifiedIdentity,
    pub(super) caller: Caller,
}

impl<'s> GivenRequest<'s> {
    /// Reads the files that `args` name. The peer is trusted if any can be, and otherwise local.
    pub(super) fn new(settings: &'s Settings, args: Arguments<'_>) -> Result<Self, CliError> {
        let proxy = &settings.proxy;
        let peer = match proxy.listen {
            ListenAddress::Tcp(_) if proxy.trusted_proxies.is_empty() => PeerKind::Local,
            ListenAddress::Tcp(_) | ListenAddress::Unix(_) => PeerKind::Trusted,
        };

        Ok(Self {
            settings,
            received: ReceivedRequest::of_headers(args.headers, peer, &proxy.trusted_headers),
            body: args.data.map_or(Ok(Vec::new()), input::read_body)?,
            query: args.query.to_owned(),
            credentials: VerifiedIdentity {
                token: None,
                certificate: args.client_cert.map(read_certificate_name).transpose()?,
                upstream: args.identity.map(UpstreamIdentity::new),
            },
        })
    }

    /// Identifies the caller. `authenticate` adds what the proxy would learn from a JWT or a
    /// lookup, given the headers together with those that fields of the body stand for.
    pub(super) fn identify<E: From<CallerError>>(
        &self,
        policy: &Policy,
        key: &IdempotencyKey,
        authenticate: impl FnOnce(&HeaderMap, &mut VerifiedIdentity) -> Result<(), E>,
    ) -> Result<Identity, E> {
        let (scope, headers, query) = (&policy.scope, &self.received.parts.headers, &*self.query);
        let body = &self.body;
        let sources = scope.body_fields().map(BodyField::source);
        let fields = Fields::read(
            &Message {
                headers,
                query,
                body,
            },
            sources,
        );
        let body = BodyCredentials::read(scope, key, &fields).map_err(CallerError::from)?;

        let mut credentials = self.credentials.clone();
        authenticate(body.headers(headers), &mut credentials)?;

        Ok(Identity {
            caller: Caller::identify(scope, headers, query, &body, &credentials)?,
            key: key.clone(),
            body,
            credentials,
        })
    }

    pub(super) fn identified<'a>(
        &'a self,
        policy: &'a Policy,
        identity: &'a Identity,
    ) -> IdentifiedRequest<'a> {
        let Settings { proxy, store, .. } = self.settings;
        IdentifiedRequest::new(
            policy,
            &self.received,
            &identity.body,
            &identity.key,
            &identity.caller,
            &proxy.namespace,
            &store.hash_key,
        )
    }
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

/// Returns the identity in a PEM file, without verifying the certificate.
fn read_certificate_name(file: &Path) -> Result<ClientCertificate, CliError> {
    let with_context =
        |reason: String| CliError::failed(format!("--client-cert {}: {reason}", file.display()));
    let pem = text_file::read_keys(file).map_err(|error| with_context(error.to_string()))?;
    tls::identity(&pem).map_err(with_context)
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
