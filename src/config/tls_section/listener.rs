//! Validates `server.tls`, and builds the TLS server for connections from clients.

use std::path::Path;

use super::{
    ServerTls,
    pem::{PemSetting, Reported},
};
use crate::{
    config::report::Report,
    tls::{
        Setting, SettingsError,
        server::{ClientAuth, Server, ServerSettings},
    },
};

impl ServerTls {
    /// Builds the TLS server. Returns `None` if TLS is not configured, or after reporting an error.
    pub(in crate::config) fn build_server(
        &self,
        base_dir: &Path,
        report: &mut Report,
    ) -> Option<Server> {
        let section = "server.tls";
        let cert_setting = PemSetting::certificates(section, "cert", &self.cert, base_dir);
        let key_setting = PemSetting::private_key(section, &self.key, base_dir);
        let ca_setting = PemSetting::certificates(section, "client_ca", &self.client_ca, base_dir);

        // All three are loaded before any failure returns, so that each reports its own error.
        let cert = cert_setting.load_for_server(report);
        let key = key_setting.load_for_server(report);
        let client_ca = ca_setting.load_for_server(report);
        let (Ok(cert), Ok(key), Ok(client_ca)) = (cert, key, client_ca) else {
            return None;
        };

        self.check_client_auth(report).ok()?;
        let (Some(cert), Some(key)) = (cert, key) else {
            self.report_missing_cert_or_key(report);
            return None;
        };

        let settings = ServerSettings {
            cert,
            key,
            client_ca,
            client_auth: self.client_auth.value,
        };
        let SettingsError { setting, reason } = match Server::new(settings) {
            Ok(server) => return Some(server),
            Err(error) => error,
        };

        let invalid = match setting {
            Setting::Ca => ca_setting,
            Setting::Key => key_setting,
            // Only a TLS client has a `ServerName`, so that error does not occur here.
            Setting::Cert | Setting::ServerName => cert_setting,
        };
        report.error(invalid.pem.span.clone(), invalid.unusable_message(&reason));
        None
    }

    fn requests_client_cert(&self) -> bool {
        self.client_auth.value != ClientAuth::None
    }

    /// Checks that `client_auth` and `client_ca` are either both set or both unset.
    fn check_client_auth(&self, report: &mut Report) -> Result<(), Reported> {
        // If `client_auth` failed to parse, it has its default, and the checks would be misleading.
        if report.is_invalid(&self.client_auth) {
            return Err(Reported);
        }

        let has_client_ca = self.client_ca.value.is_some();
        if has_client_ca && !self.requests_client_cert() {
            let span = self.client_ca.span.clone();
            let message = "`server.tls.client_ca` has no effect with `client_auth = \"none\"`";
            let hint =
                "set `client_auth` to `\"required\"` or `\"optional\"`, or remove `client_ca`";
            report.error(span, message).hint(hint);
            return Err(Reported);
        }

        if !has_client_ca && self.requests_client_cert() {
            let span = self.client_auth.span.clone();
            let message = "`server.tls.client_auth` requires `server.tls.client_ca`";
            let hint = "set `client_ca = \"clients-ca.crt\"` to the CA that issues your client \
                        certificates";
            report.error(span, message).hint(hint);
            return Err(Reported);
        }

        Ok(())
    }

    /// Reports which of `cert` and `key` is missing, unless no setting asks for TLS.
    fn report_missing_cert_or_key(&self, report: &mut Report) {
        if self.cert.value.is_some() {
            let message = "`server.tls.cert` requires `server.tls.key`";
            report.error(self.cert.span.clone(), message);
        } else if self.key.value.is_some() || self.requests_client_cert() {
            let span = self.key.span.as_ref().or(self.client_auth.span.as_ref());
            let message = "`server.tls` requires `server.tls.cert`";
            let hint = "set the server's certificate and private key: `cert = \"tls.crt\"`, \
                        `key = \"tls.key\"`";
            report.error(span.cloned(), message).hint(hint);
        }
    }
}
