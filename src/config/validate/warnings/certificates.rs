//! Warnings about the validity periods of the configured certificates.

use crate::{
    config::{Settings, file::ConfigFile, report::Report, tls_section::Pem},
    telemetry::timestamp::{self, format_unix},
    tls::{Client, ExpiryStatus, Validity, server::Server},
};

/// Warns about certificates that are not yet valid, expire soon or have expired. Host names are not
/// checked, because the names that peers expect are not known here.
pub(super) fn check(file: &ConfigFile, settings: &Settings, report: &mut Report) {
    if let Some(validity) = settings.proxy.tls.as_ref().and_then(Server::validity) {
        let hint = "clients reject an invalid certificate; replace the file, which is reloaded \
                    automatically";
        let cert = &file.server.tls.cert;
        check_validity("server.tls.cert", cert, validity, hint, report);
    }

    if let Some(validity) = settings.upstream.tls.as_ref().and_then(Client::validity) {
        let hint = "the upstream rejects an invalid certificate and clients get 502; replace the \
                    file and reload";
        let cert = &file.upstream.tls.cert;
        check_validity("upstream.tls.cert", cert, validity, hint, report);
    }

    if let Some(validity) = settings.store.tls.as_ref().and_then(Client::validity) {
        let hint = "the store rejects an invalid certificate and new keys get 503; replace the \
                    file and restart";
        let cert = &file.store.tls.cert;
        check_validity("store.tls.cert", cert, validity, hint, report);
    }
}

fn check_validity(key: &str, cert: &Pem, validity: Validity, hint: &str, report: &mut Report) {
    let problem = match validity.status_at(timestamp::now_seconds()) {
        ExpiryStatus::Valid => return,
        ExpiryStatus::NotYetValid => {
            format!("is not valid until {}", format_unix(validity.not_before))
        }
        ExpiryStatus::ExpiringSoon => {
            format!("expires soon, at {}", format_unix(validity.not_after))
        }
        ExpiryStatus::Expired => format!(
            "has expired (valid until {})",
            format_unix(validity.not_after)
        ),
    };

    let message = format!("the certificate in `{key}` {problem}");
    report.warning(cert.span.clone(), message).hint(hint);
}
