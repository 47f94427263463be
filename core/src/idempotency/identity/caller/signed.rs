//! Finds the signer in credentials that are computed anew for each request, such as AWS Signature
//! Version 4.
//!
//! The signer is the account name or key ID in the credential. The signature is not verified, so
//! the signer only determines the record ID. A replay requires the identical credential.

use http::{HeaderMap, HeaderName};

use crate::idempotency::message::request::{split_unquoted, trim_ows, unquote};

/// For schemes of the form `SCHEME name=value, …`: the parameters that together identify the
/// signer.
const PARAMETER_SCHEMES: &[(&str, &[&str])] = &[
    ("digest", &["username", "username*", "realm"]),
    (
        "oauth",
        &["oauth_consumer_key", "oauth_token", "xoauth_requestor_id"],
    ),
    ("hawk", &["id"]),
    ("mac", &["id"]),
    ("eg1-hmac-sha256", &["client_token", "access_token"]),
];

/// In any other scheme that has one of `SIGNATURE_PARAMETERS`, the first of these identifies the
/// signer. This covers AWS Signature Versions 4 and 4A, their derivatives, and HTTP Signatures.
#[rustfmt::skip]
const SIGNER_PARAMETERS: &[&str] = &[
    "credential", "keyid", "key_id", "awsaccesskeyid", "accesskeyid", "accesskey", "access_key", "access", "apikey",
    "api_key", "username", "user", "client_id", "clientid", "mchid", "appid", "app_id", "key", "id",
];
const SIGNATURE_PARAMETERS: &[&str] = &["signature", "sig", "sign", "mac", "hmac"];

/// Schemes of the form `SCHEME signer:signature`, besides those with `hmac` in their name.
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

const SIGNATURE: HeaderName = HeaderName::from_static("signature");
const SIGNATURE_INPUT: HeaderName = HeaderName::from_static("signature-input");

/// The values that identify a signer. At least one is not empty, or there are none.
pub type Signer = Vec<Vec<u8>>;

/// Returns the signer of a credential in `Authorization` syntax, or `None` if it is not a known
/// signing scheme.
pub fn signer(credential: &[u8]) -> Option<Signer> {
    let (scheme, rest) = credential.split_at(credential.iter().position(u8::is_ascii_whitespace)?);
    if eq_ignore_case(scheme, "bearer") || eq_ignore_case(scheme, "basic") {
        return None;
    }
    let parameters = Parameters::parse(rest);
    let known_scheme = PARAMETER_SCHEMES
        .iter()
        .find(|(name, _)| eq_ignore_case(scheme, name));
    let signer: Signer = if let Some((_, names)) = known_scheme {
        names
            .iter()
            .map(|name| parameters.get(name).unwrap_or_default())
            .collect()
    } else if SIGNATURE_PARAMETERS
        .iter()
        .any(|name| parameters.get(name).is_some())
    {
        let (name, mut value) = SIGNER_PARAMETERS
            .iter()
            .find_map(|name| Some((*name, parameters.get(name)?)))?;
        if name == "credential" {
            // The access key is followed by the date, which changes at midnight.
            value.truncate(memchr::memchr(b'/', &value).unwrap_or(value.len()));
        }
        vec![value]
    } else if COLON_SCHEMES
        .iter()
        .any(|name| eq_ignore_case(scheme, name))
        || scheme.windows(4).any(|part| eq_ignore_case(part, "hmac"))
    {
        let colon = memchr::memchr(b':', rest)?;
        vec![trim_ows(rest.get(..colon)?).to_vec()]
    } else {
        return None;
    };
    if signer.iter().all(Vec::is_empty) {
        None
    } else {
        Some(signer)
    }
}

/// Like [`signer`], but also accepts a Kerberos token (RFC 4559), which changes with each request
/// without signing it. The name in it is encrypted, so all such tokens have the same signer.
pub(super) fn signer_or_kerberos(credential: &[u8]) -> Option<Signer> {
    let scheme = credential.split(u8::is_ascii_whitespace).next()?;
    let is_kerberos = eq_ignore_case(scheme, "negotiate") || eq_ignore_case(scheme, "kerberos");
    if is_kerberos {
        Some(Signer::new())
    } else {
        signer(credential)
    }
}

/// Returns whether a credential is an NTLM message, which `Negotiate` can carry too.
pub fn is_ntlm(credential: &[u8]) -> bool {
    let starts_with = |text: &str| {
        credential
            .get(..text.len())
            .is_some_and(|start| eq_ignore_case(start, text))
    };
    // Each message starts with `NTLMSSP`, in Base64.
    starts_with("NTLM ") || starts_with("Negotiate TlRMTVNT")
}

/// Returns whether `name` is one of the headers that [`message_signature`] reads.
pub(super) fn is_message_signature_header(name: &HeaderName) -> bool {
    matches!(name.as_str(), "signature" | "signature-input")
}

/// Returns the key ID and the full text of an HTTP message signature (RFC 9421, or its draft
/// without `Signature-Input`). If there are several, the first is the client's, because
/// intermediaries append theirs.
pub(super) fn message_signature(headers: &HeaderMap) -> Option<(Signer, Vec<u8>)> {
    headers.get(SIGNATURE)?;
    let lines = headers
        .get_all(SIGNATURE_INPUT)
        .into_iter()
        .chain(headers.get_all(SIGNATURE));
    let text = lines
        .map(|line| trim_ows(line.as_bytes()))
        .collect::<Vec<_>>()
        .join(&b',');
    let key_id = Parameters::parse(&text).get("keyid")?;
    Some((vec![key_id], text))
}

/// `name=value` pairs, separated by `,`, `;` or `&`.
struct Parameters<'a>(Vec<&'a [u8]>);

impl<'a> Parameters<'a> {
    fn parse(text: &'a [u8]) -> Self {
        let mut pairs = vec![text];
        for separator in *b",;&" {
            pairs = pairs
                .into_iter()
                .filter_map(|pair| split_unquoted(pair, separator))
                .flatten()
                .collect();
        }
        Self(pairs)
    }

    /// Returns the first value of the parameter `name`, without quotes.
    fn get(&self, name: &str) -> Option<Vec<u8>> {
        self.0.iter().find_map(|pair| {
            let (left, right) = pair.split_at(memchr::memchr(b'=', pair)?);
            if eq_ignore_case(trim_ows(left), name) {
                unquote(trim_ows(right.get(1..)?))
            } else {
                None
            }
        })
    }
}

fn eq_ignore_case(text: &[u8], name: &str) -> bool {
    text.eq_ignore_ascii_case(name.as_bytes())
}

#[cfg(test)]
mod tests {
    //! Tests for finding signers. `tests/tiers/it/identity/changing_credentials.rs` covers each scheme.

    use proptest::prelude::*;

    use super::{is_ntlm, signer, signer_or_kerberos};

    #[test]
    fn spelling_does_not_change_signer() {
        let plain = signer(br#"Hawk id="a", mac="1""#);
        assert_eq!(plain, Some(vec![b"a".to_vec()]));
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
            assert_eq!(
                signer_or_kerberos(text.as_bytes()),
                Some(Vec::new()),
                "{text}"
            );
        }
        for (text, expected) in [
            ("ntlm TlRMTVNT", true),
            ("Negotiate TlRMTVNTUA", true),
            ("Negotiate YIIa", false),
        ] {
            assert_eq!(is_ntlm(text.as_bytes()), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_parameters_do_not_panic(text in r#"(AWS|Digest|X) (credential|sig|realm|[=,;&:/" \\é]){0,12}"#) {
            let _ = signer(text.as_bytes());
        }
    }
}
