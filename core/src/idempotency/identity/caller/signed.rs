//! Finds the signer in credentials that are computed anew for each request, such as AWS Signature
//! Version 4.
//!
//! The signer is the account name or key ID in the credential. It stays the same when a retry is
//! signed again, so the record ID is derived from it. But the signature is not verified, and anyone
//! could name a signer. A stored response is therefore replayed only for the identical credential.
//!
//! `signer` recognizes three forms of an `Authorization` value, and tries them in this order:
//!
//! | Form | Example with the signer `alice` |
//! |---|---|
//! | One of the `PARAMETER_SCHEMES` | `Hawk id="alice", mac="…"` |
//! | Another scheme with a signature parameter | `Signature keyId="alice", signature="…"` |
//! | `signer:signature` | `AWS alice:…` |
//!
//! `message_signature` reads a signature that has headers of its own.

use http::{HeaderMap, HeaderName};

use crate::idempotency::message::request::{split_unquoted, trim_ows, unquote};

/// A scheme of the form `SCHEME name=value, …`.
struct ParameterScheme {
    name: &'static str,
    /// The parameters that together identify the signer. A missing one counts as empty.
    signer_parameters: &'static [&'static str],
}

/// Frozen: see `docs/upgrading.md`.
const PARAMETER_SCHEMES: &[ParameterScheme] = &[
    ParameterScheme {
        name: "digest",
        signer_parameters: &["username", "username*", "realm"],
    },
    ParameterScheme {
        name: "oauth",
        signer_parameters: &["oauth_consumer_key", "oauth_token", "xoauth_requestor_id"],
    },
    ParameterScheme {
        name: "hawk",
        signer_parameters: &["id"],
    },
    ParameterScheme {
        name: "mac",
        signer_parameters: &["id"],
    },
    ParameterScheme {
        name: "eg1-hmac-sha256",
        signer_parameters: &["client_token", "access_token"],
    },
];

/// Parameters that name the signer in any other scheme that has one of the
/// [`SIGNATURE_PARAMETERS`], in order of preference. This covers AWS Signature Versions 4 and 4A,
/// their derivatives, and HTTP Signatures. Frozen: see `docs/upgrading.md`.
#[rustfmt::skip]
const SIGNER_PARAMETERS: &[&str] = &[
    "credential", "keyid", "key_id", "awsaccesskeyid", "accesskeyid", "accesskey", "access_key",
    "access", "apikey", "api_key", "username", "user", "client_id", "clientid", "mchid", "appid",
    "app_id", "key", "id",
];

/// Parameters that show that a credential is a signature. Frozen: see `docs/upgrading.md`.
const SIGNATURE_PARAMETERS: &[&str] = &["signature", "sig", "sign", "mac", "hmac"];

/// Schemes of the form `SCHEME signer:signature`, besides those with `hmac` in their name.
/// Frozen: see `docs/upgrading.md`.
const COLON_SCHEMES: &[&str] = &[
    "aws",
    "goog1",
    "sharedkey",
    "sharedkeylite",
    "oss",
    "obs",
    "acs",
    "apiauth",
    "amx",
];

/// Frozen: see `docs/upgrading.md`.
const SIGNATURE: HeaderName = HeaderName::from_static("signature");
/// Frozen: see `docs/upgrading.md`.
const SIGNATURE_INPUT: HeaderName = HeaderName::from_static("signature-input");

/// The values that identify a signer. The list is empty for a Kerberos token, in which the name is
/// encrypted.
pub(crate) type Signer = Vec<Vec<u8>>;

/// Returns the signer of a credential in `Authorization` syntax, or `None` if it is not a known
/// signing scheme or names no signer.
pub(crate) fn signer(credential: &[u8]) -> Option<Signer> {
    let scheme_length = credential.iter().position(u8::is_ascii_whitespace)?;
    let (scheme, rest) = credential.split_at(scheme_length);

    // These two schemes never carry a request signature, whatever their text looks like.
    if is_one_of(scheme, &["bearer", "basic"]) {
        return None;
    }

    let parameters = Parameters::parse(rest);
    let known_scheme = PARAMETER_SCHEMES
        .iter()
        .find(|known| eq_ignore_case(scheme, known.name));

    let signer: Signer = if let Some(known) = known_scheme {
        let names = known.signer_parameters.iter();
        names
            .map(|name| parameters.get(name).unwrap_or_default())
            .collect()
    } else if has_signature_parameter(&parameters) {
        vec![preferred_signer_parameter(&parameters)?]
    } else if is_colon_scheme(scheme) {
        let colon = memchr::memchr(b':', rest)?;
        let before_colon = rest.get(..colon)?;
        vec![trim_ows(before_colon).to_vec()]
    } else {
        return None;
    };

    if signer.iter().all(Vec::is_empty) {
        return None;
    }
    Some(signer)
}

fn has_signature_parameter(parameters: &Parameters<'_>) -> bool {
    SIGNATURE_PARAMETERS
        .iter()
        .any(|name| parameters.get(name).is_some())
}

fn preferred_signer_parameter(parameters: &Parameters<'_>) -> Option<Vec<u8>> {
    for &name in SIGNER_PARAMETERS {
        let Some(mut value) = parameters.get(name) else {
            continue;
        };

        // In AWS's `Credential`, the access key is followed by the date, which changes at midnight.
        if name == "credential"
            && let Some(slash) = memchr::memchr(b'/', &value)
        {
            value.truncate(slash);
        }
        return Some(value);
    }
    None
}

fn is_colon_scheme(scheme: &[u8]) -> bool {
    const HMAC: &str = "hmac";
    let mentions_hmac = scheme
        .windows(HMAC.len())
        .any(|part| eq_ignore_case(part, HMAC));

    mentions_hmac || is_one_of(scheme, COLON_SCHEMES)
}

/// Like [`signer`], but also accepts a Kerberos token (RFC 4559), which changes with each request
/// without signing it. The name in it is encrypted, so all such tokens have the same signer.
pub(super) fn signer_or_kerberos(credential: &[u8]) -> Option<Signer> {
    let scheme = credential.split(u8::is_ascii_whitespace).next()?;

    if is_one_of(scheme, &["negotiate", "kerberos"]) {
        return Some(Signer::new());
    }
    signer(credential)
}

/// Returns whether a credential is an NTLM message, which `Negotiate` can carry too. The proxy
/// warns about NTLM, which authenticates a connection and so cannot work through it.
pub fn is_ntlm(credential: &[u8]) -> bool {
    let starts_with = |prefix: &str| {
        let start = credential.get(..prefix.len());
        start.is_some_and(|start| eq_ignore_case(start, prefix))
    };

    // Each message starts with `NTLMSSP`, which is `TlRMTVNT…` in Base64.
    starts_with("NTLM ") || starts_with("Negotiate TlRMTVNT")
}

pub(super) fn is_message_signature_header(name: &HeaderName) -> bool {
    matches!(name.as_str(), "signature" | "signature-input")
}

pub(super) struct MessageSignature {
    pub(super) signer: Signer,
    /// All values of `Signature-Input` and `Signature`, joined with commas.
    pub(super) text: Vec<u8>,
}

/// Returns the request's HTTP message signature (RFC 9421, or its draft without `Signature-Input`).
///
/// If there are several key IDs, the first is the client's, because intermediaries append theirs.
pub(super) fn message_signature(headers: &HeaderMap) -> Option<MessageSignature> {
    if !headers.contains_key(SIGNATURE) {
        return None;
    }

    let mut lines = Vec::new();
    for name in [SIGNATURE_INPUT, SIGNATURE] {
        for line in headers.get_all(name) {
            lines.push(trim_ows(line.as_bytes()));
        }
    }
    let text = lines.join(&b',');

    let key_id = Parameters::parse(&text).get("keyid")?;
    Some(MessageSignature {
        signer: vec![key_id],
        text,
    })
}

/// `name=value` pairs, separated by `,`, `;` or `&`.
struct Parameters<'a>(Vec<&'a [u8]>);

impl<'a> Parameters<'a> {
    /// Splits `text` at the separators outside quotes. Text with an unterminated quoted string has
    /// no parameters.
    fn parse(text: &'a [u8]) -> Self {
        let mut pieces = vec![text];
        for separator in *b",;&" {
            pieces = pieces
                .into_iter()
                .filter_map(|piece| split_unquoted(piece, separator))
                .flatten()
                .collect();
        }
        Self(pieces)
    }

    /// Returns the first well-formed value of the parameter `name`, without quotes.
    fn get(&self, name: &str) -> Option<Vec<u8>> {
        for pair in &self.0 {
            let Some(equals) = memchr::memchr(b'=', pair) else {
                continue;
            };
            let (pair_name, rest) = pair.split_at(equals);
            if !eq_ignore_case(trim_ows(pair_name), name) {
                continue;
            }

            let written = rest.strip_prefix(b"=")?;
            if let Some(value) = unquote(trim_ows(written)) {
                return Some(value);
            }
        }
        None
    }
}

fn is_one_of(scheme: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| eq_ignore_case(scheme, name))
}

fn eq_ignore_case(text: &[u8], name: &str) -> bool {
    text.eq_ignore_ascii_case(name.as_bytes())
}

#[cfg(test)]
mod tests {
    //! `tests/tiers/it/identity/changing_credentials.rs` covers each scheme.

    use proptest::prelude::*;

    use super::{is_ntlm, signer, signer_or_kerberos};

    #[test]
    fn spelling_does_not_change_signer() {
        let plain = signer(br#"Hawk id="a", mac="1""#);
        assert_eq!(plain, Some(vec![b"a".to_vec()]));

        // These differ in case and whitespace, and in a quoted text that contains another `id`.
        // `\a` is an escaped `a`.
        for other in [
            r#"hawk  mac="2",ID = a"#,
            r#"Hawk ext="x, id=\"b\"", id="\a""#,
            "Hawk\tid=a",
        ] {
            assert_eq!(signer(other.as_bytes()), plain, "{other}");
        }
    }

    #[test]
    fn other_credentials_have_no_signer() {
        for text in [
            "abc",
            "OAuth opaque",
            "Token token=a",
            "ApiKey a:b",
            "Bearer id=a,sig=b",
            "AWS :b",
            "Hawk id=\"a",
        ] {
            assert_eq!(signer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn kerberos_and_ntlm_are_recognized() {
        for text in ["Negotiate YIIa", "kerberos YIIb"] {
            let signer = signer_or_kerberos(text.as_bytes());
            assert_eq!(signer, Some(Vec::new()), "{text}");
        }

        assert!(is_ntlm(b"ntlm TlRMTVNT"));
        assert!(is_ntlm(b"Negotiate TlRMTVNTUA"));
        assert!(!is_ntlm(b"Negotiate YIIa"));
    }

    proptest! {
        #[test]
        fn arbitrary_parameters_do_not_panic(
            text in r#"(AWS|Digest|X) (credential|sig|realm|[=,;&:/" \\é]){0,12}"#,
        ) {
            let _ = signer(text.as_bytes());
        }
    }
}
