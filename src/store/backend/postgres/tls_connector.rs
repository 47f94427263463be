//! The TLS connector for PostgreSQL, which also decides whether certificates are verified.

use std::sync::Arc;

use tokio_postgres::{Socket, tls::MakeTlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::connect_error::{Cause, ConnectError};
use crate::{
    store::Settings,
    tls::{self, Verification},
};

/// A TLS connector that applies `store.tls.server_name`, for which tokio-postgres has no option.
#[derive(Clone)]
pub(super) struct Tls {
    inner: MakeRustlsConnect,
    server_name: Option<String>,
}

impl Tls {
    /// Uses the store's TLS client if one is configured. Otherwise it accepts any certificate, as
    /// libpq does unless it is asked to verify them.
    pub(super) fn new(settings: &Settings) -> Result<Self, ConnectError> {
        let client = match &settings.tls {
            Some(client) => client.clone(),
            None => {
                let unverified = tls::ClientSettings {
                    verification: Verification::None,
                    ..Default::default()
                };
                tls::Client::new(unverified)
                    .map_err(|error| ConnectError::new(Cause::Unusable, error.reason))?
            }
        };

        let config = Arc::unwrap_or_clone(client.config());
        Ok(Self {
            inner: MakeRustlsConnect::new(config),
            server_name: client.settings.server_name.clone(),
        })
    }
}

impl MakeTlsConnect<Socket> for Tls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Error;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        let server_name = self.server_name.as_deref().unwrap_or(host);
        MakeTlsConnect::<Socket>::make_tls_connect(&mut self.inner, server_name)
    }
}
