//! The keys of `server.tls`, `upstream.tls` and `store.tls`.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    config::{
        types::Pem,
        value::{Located, Span},
    },
    tls::server::ClientAuth,
};

/// The `store.tls` table: TLS for connections to PostgreSQL or Redis.
#[derive(Deserialize, JsonSchema)]
pub(in crate::config) struct ClientTls {
    /// PEM file with the CAs that verify the server. An empty value selects the system's CAs.
    pub(in crate::config) ca: Pem,
    /// PEM file with the client certificate chain, for mutual TLS.
    pub(in crate::config) cert: Pem,
    /// Private key for `cert`: the path of a PEM file, or `${file:/run/secrets/key}`.
    pub(in crate::config) key: Pem,
    /// Name that the server's certificate must have. An empty value selects the host that oncegate
    /// connects to.
    pub(in crate::config) server_name: Located<Option<String>>,
}

impl ClientTls {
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
}

/// The `upstream.tls` table: TLS for connections to the upstream.
#[derive(Clone, Deserialize, JsonSchema)]
pub(in crate::config) struct UpstreamTls {
    /// PEM file with the CAs that verify the upstream. An empty value selects the system's CAs.
    pub(in crate::config) ca: Pem,
    /// PEM file with the client certificate chain, for mutual TLS.
    pub(in crate::config) cert: Pem,
    /// Private key for `cert`: the path of a PEM file, or `${file:/run/secrets/key}`.
    pub(in crate::config) key: Pem,
    /// Name that the upstream's certificate must have. An empty value selects the host in `url`.
    pub(in crate::config) server_name: Located<Option<String>>,
    /// Whether to verify the upstream's certificate. `false` is insecure.
    #[schemars(extend("default" = true))]
    pub(in crate::config) verify: Located<bool>,
}

impl UpstreamTls {
    /// Returns the settings that this table has in common with `store.tls`.
    pub(in crate::config) fn common(&self) -> ClientTls {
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

    pub(in crate::config) fn is_set(&self) -> bool {
        self.common().is_set() || !self.verify.value
    }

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
}

/// The `server.tls` table: TLS for connections from clients.
#[derive(Deserialize, JsonSchema)]
pub(in crate::config) struct ServerTls {
    /// PEM file with the server's certificate chain. An empty value disables TLS.
    pub(in crate::config) cert: Pem,
    /// Private key for `cert`: the path of a PEM file, or `${file:/run/secrets/key}`.
    pub(in crate::config) key: Pem,
    /// PEM file with the CAs that verify client certificates.
    pub(in crate::config) client_ca: Pem,
    /// Whether clients authenticate with a certificate: `none`, `optional` or `required`.
    #[schemars(extend("default" = "none"))]
    pub(in crate::config) client_auth: Located<ClientAuth>,
}

impl ServerTls {
    pub(in crate::config) fn requests_client_cert(&self) -> bool {
        self.client_auth.value != ClientAuth::None
    }
}
