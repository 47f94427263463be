//! Validates `store.tls` ([`ClientTls`]) and `upstream.tls` ([`UpstreamTls`]), and builds their TLS
//! clients. `upstream.tls` has the same settings as `store.tls`, and also `verify`.
//!
//! A setting's *span* is where it is written. A built-in default has none.

use std::path::Path;

use super::{ClientTls, UpstreamTls, pem::PemSetting};
use crate::{
    config::{report::Report, value::Span},
    tls::{Client, ClientSettings, Setting, SettingsError, Verification},
};

impl ClientTls {
    /// Returns whether any setting differs from its default.
    pub(in crate::config) fn is_set(&self) -> bool {
        self.ca.value.is_some()
            || self.cert.value.is_some()
            || self.key.value.is_some()
            || self.server_name.value.is_some()
    }

    /// Returns where to report a problem with the whole table: at the first setting that differs
    /// from its default.
    pub(in crate::config) fn span(&self) -> Option<Span> {
        for pem in [&self.ca, &self.cert, &self.key] {
            if pem.value.is_some() {
                return pem.span.clone();
            }
        }
        if self.server_name.value.is_some() {
            return self.server_name.span.clone();
        }
        None
    }

    /// Builds the TLS client, or reports an error under the name `section` and returns `None`.
    ///
    /// `base` has the settings from outside this table, such as those in a PostgreSQL URL. It says
    /// how the server is verified, and its `ca` is used if this table sets none.
    pub(in crate::config) fn build_client(
        &self,
        section: &str,
        base: ClientSettings,
        base_dir: &Path,
        report: &mut Report,
    ) -> Option<Client> {
        let ca_setting = PemSetting::certificates(section, "ca", &self.ca, base_dir);
        let cert_setting = PemSetting::certificates(section, "cert", &self.cert, base_dir);
        let key_setting = PemSetting::private_key(section, &self.key, base_dir);

        // All three are loaded before any failure returns, so that each reports its own error.
        let ca = ca_setting.load(report);
        let cert = cert_setting.load(report);
        let key = key_setting.load(report);
        let (Ok(ca), Ok(cert), Ok(key)) = (ca, cert, key) else {
            return None;
        };

        let settings = ClientSettings {
            ca: ca.or(base.ca),
            cert,
            key,
            server_name: self.server_name.value.clone(),
            ..base
        };
        let SettingsError { setting, reason } = match Client::new(settings) {
            Ok(client) => return Some(client),
            Err(error) => error,
        };

        let (span, message) = match setting {
            Setting::Ca => (&self.ca.span, ca_setting.unusable_message(&reason)),
            Setting::Cert => (&self.cert.span, cert_setting.unusable_message(&reason)),
            Setting::Key => (&self.key.span, key_setting.unusable_message(&reason)),
            Setting::ServerName => {
                let message = format!("`{section}.server_name` cannot be used: {reason}");
                (&self.server_name.span, message)
            }
        };
        // A missing `cert` or `key` has no span, so its error points to another setting in the same
        // table.
        report.error(span.clone().or(self.span()), message);
        None
    }
}

impl UpstreamTls {
    /// Returns the settings that this table has in common with `store.tls`.
    fn common(&self) -> ClientTls {
        let Self {
            ca,
            cert,
            key,
            server_name,
            verify: _,
        } = self.clone();
        ClientTls {
            ca,
            cert,
            key,
            server_name,
        }
    }

    /// Returns whether any setting differs from its default.
    pub(in crate::config) fn is_set(&self) -> bool {
        self.common().is_set() || !self.verify.value
    }

    /// Returns where to report a problem with the whole table: at the first setting that differs
    /// from its default.
    pub(in crate::config) fn span(&self) -> Option<Span> {
        let common = self.common();
        if common.is_set() {
            return common.span();
        }
        if !self.verify.value {
            return self.verify.span.clone();
        }
        None
    }

    /// Builds the TLS client, or reports an error and returns `None`.
    ///
    /// A `ca` together with `verify = false` is an error too, but the client is still built.
    pub(in crate::config) fn build_client(
        &self,
        base_dir: &Path,
        report: &mut Report,
    ) -> Option<Client> {
        if !self.verify.value && self.ca.value.is_some() {
            let message = "`upstream.tls.ca` has no effect with `verify = false`";
            let hint = "remove either `ca` or `verify = false`";
            report.error(self.ca.span.clone(), message).hint(hint);
        }

        let verification = if self.verify.value {
            Verification::Standard
        } else {
            Verification::None
        };
        let base = ClientSettings {
            verification,
            ..Default::default()
        };
        self.common()
            .build_client("upstream.tls", base, base_dir, report)
    }
}
