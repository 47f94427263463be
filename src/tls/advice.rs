//! Explains a failed TLS handshake with a server, and tells the operator what to change.

use std::{io, sync::Arc};

use rustls::{AlertDescription, CertificateError, Error};

/// Describes a failed handshake and how to fix it. Returns `None` if `error` is not a TLS error.
///
/// `config_table` is the table to mention in the advice, such as `store.tls`.
pub(crate) fn explain_error(
    error: &(dyn std::error::Error + 'static),
    config_table: &str,
) -> Option<String> {
    let error = find_tls_error(error)?;
    Some(format!("{} ({error})", advice(error, config_table)))
}

fn advice(error: &Error, config_table: &str) -> String {
    const OLD_SERVER: &str = "the server may have only old cipher suites or TLS versions; enable \
         TLS 1.3 on it, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20";

    if let Error::InvalidCertificate(reason) = error {
        return certificate_advice(reason, config_table);
    }

    // A server sends this alert if it shares no cipher suite with the client. In TLS 1.2, it also
    // stands for a missing client certificate (RFC 5246 §7.4.1.3, §7.4.6).
    if *error == Error::AlertReceived(AlertDescription::HandshakeFailure) {
        return format!("{OLD_SERVER}. If it has those, it may require {config_table}.cert");
    }
    if is_incompatible(error) {
        return OLD_SERVER.to_owned();
    }

    if let Error::AlertReceived(alert) = error
        && is_client_cert_alert(*alert)
    {
        return format!(
            "the server requires a client certificate that it trusts; check {config_table}.cert \
             and {config_table}.key"
        );
    }

    if matches!(error, Error::InvalidMessage(_)) {
        return "the server did not respond with TLS; check that this is its TLS port".to_owned();
    }
    "the TLS handshake failed".to_owned()
}

/// Returns what to change after the client has rejected the server's certificate.
fn certificate_advice(reason: &CertificateError, config_table: &str) -> String {
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer};

    if matches!(reason, UnknownIssuer | BadSignature) {
        return format!(
            "the server's certificate is not trusted; set {config_table}.ca to the CA certificate \
             that signed it"
        );
    }

    if matches!(reason, NotValidForName | NotValidForNameContext { .. }) {
        return format!(
            "the server's certificate does not match the host name; set \
             {config_table}.server_name to a name in the certificate"
        );
    }

    "the server's certificate is invalid; check its validity period and key usage, and that it is \
     an X.509 v3 server certificate rather than a CA certificate"
        .to_owned()
}

/// Returns whether the two sides have no TLS version or algorithm in common.
fn is_incompatible(error: &Error) -> bool {
    matches!(
        error,
        Error::PeerIncompatible(_)
            | Error::AlertReceived(
                AlertDescription::ProtocolVersion | AlertDescription::InsufficientSecurity
            )
    )
}

/// Returns whether a server sends `alert` to reject a missing or invalid client certificate.
fn is_client_cert_alert(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::DecryptError
            | AlertDescription::AccessDenied
    )
}

/// Finds a rustls error in the chain of error sources.
pub(crate) fn find_tls_error<'e>(
    mut error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e Error> {
    loop {
        if let Some(found) = error.downcast_ref::<Error>() {
            return Some(found);
        }
        error = inner_error(error)?;
    }
}

/// Returns the error that `error` wraps or was caused by. `source()` alone skips the error inside
/// an `Arc` or an `io::Error`.
fn inner_error<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e (dyn std::error::Error + 'static)> {
    if let Some(shared) = error.downcast_ref::<Arc<dyn std::error::Error + Send + Sync>>() {
        return Some(&**shared);
    }
    if let Some(io_error) = error.downcast_ref::<io::Error>()
        && let Some(inner) = io_error.get_ref()
    {
        return Some(inner);
    }
    error.source()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_tells_old_servers_from_missing_client_certificates() {
        for (alert, names_suites, names_certificate) in [
            (AlertDescription::HandshakeFailure, true, true),
            (AlertDescription::ProtocolVersion, true, false),
            (AlertDescription::InsufficientSecurity, true, false),
            (AlertDescription::CertificateRequired, false, true),
        ] {
            let advice = advice(&Error::AlertReceived(alert), "store.tls");

            assert_eq!(advice.contains("cipher suites"), names_suites, "{advice}");
            assert_eq!(
                advice.contains("store.tls.cert"),
                names_certificate,
                "{advice}"
            );
        }
    }

    #[test]
    fn wrapped_tls_error_is_explained() {
        let tls_error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let wrapped_once = io::Error::new(io::ErrorKind::InvalidData, tls_error);
        let wrapped_twice = io::Error::other(wrapped_once);
        let explanation = explain_error(&wrapped_twice, "store.tls").unwrap();
        assert!(explanation.contains("store.tls.ca"));

        let unrelated = io::Error::other("else");
        assert_eq!(explain_error(&unrelated, "store.tls"), None);
    }
}
