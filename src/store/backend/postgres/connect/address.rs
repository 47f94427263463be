//! The PostgreSQL side of the [check for two stores](crate::store::checks::address).

use std::sync::Arc;

use async_trait::async_trait;
use tokio_postgres::error::SqlState;

use super::{Connector, Schema, describe_server, login::Login};
use crate::store::{
    backend::postgres::{bytea, first_value},
    checks::address::{Address, Connections, TestConnection, TestReply, VALUE_TTL_SECONDS},
};

impl Connector {
    /// Tells the address check that `login` has reached the primary `server`.
    pub(crate) fn report(&self, server: &str, login: &Arc<Login>) {
        let Some(check) = &self.address_check else {
            return;
        };

        let mut logins = self.logins.lock();
        let entry = Arc::downgrade(login);
        logins.retain(|(id, known)| {
            known.strong_count() > 0 && !(id == server && known.ptr_eq(&entry))
        });
        logins.push((server.to_owned(), entry));

        check.reached(server, || {
            let mut open = Connections::new();
            for (id, login) in logins.iter() {
                if let Some(login) = login.upgrade()
                    && !login.client.is_closed()
                {
                    open.insert(id.clone(), self.keep(login));
                }
            }
            // The check needs at least one suspect, even if it has just been closed.
            open.insert(server.to_owned(), self.keep(Arc::clone(login)));
            open
        });
    }

    /// Returns whether another server has been reached since `server`. Its connections must not be
    /// used again, or claims could alternate between the two without a report.
    pub(crate) fn is_superseded(&self, server: &str) -> bool {
        self.address_check
            .as_ref()
            .is_some_and(|check| !check.is_latest(server))
    }

    fn keep(&self, login: Arc<Login>) -> Arc<dyn TestConnection> {
        Arc::new(Kept {
            login,
            namespace: self.namespace.clone(),
        })
    }
}

#[async_trait]
impl Address for Connector {
    async fn open(&self) -> Option<(String, Arc<dyn TestConnection>)> {
        let connection = self.connect(Schema::Ignore).await.ok()?;
        // A test write that waits for a missing standby would occupy a server process.
        if connection.server.write_obstacle().is_some() {
            return None;
        }
        Some((connection.server.id, self.keep(connection.login)))
    }
}

struct Kept {
    login: Arc<Login>,
    namespace: String,
}

#[async_trait]
impl TestConnection for Kept {
    async fn write(&self, new: &str, earlier: &[String]) -> Option<TestReply> {
        // A value is a row outside all namespaces, which is deleted like any other when it expires.
        // The commit waits for the standby, because an old primary may be stopped only by that.
        let namespace = bytea(self.namespace.as_bytes());
        let new = bytea(new.as_bytes());
        let earlier: Vec<_> = earlier
            .iter()
            .map(|value| bytea(value.as_bytes()))
            .collect();
        let earlier = earlier.join(", ");
        let query = format!(
            "SET LOCAL search_path = pg_catalog, pg_temp;
             SET LOCAL synchronous_commit = on;
             INSERT INTO oncegate.records (namespace, id, state, written_at, expires_at)
             VALUES ('', {new}, 'released', now(), now() + interval '{VALUE_TTL_SECONDS} s');
             SELECT json_build_array(
                 extract(epoch FROM pg_postmaster_start_time())::text,
                 (SELECT encode(value, 'hex') FROM oncegate.settings
                  WHERE namespace = convert_from({namespace}, 'UTF8')),
                 (SELECT count(*) FROM oncegate.records
                  WHERE namespace = '' AND id = ANY (ARRAY[{earlier}]::bytea[]))
             )"
        );
        let reply = match self.login.client.simple_query(&query).await {
            Ok(reply) => reply,
            // A primary without the schema has none of the values, and is a store as soon as an
            // instance starts on it.
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                let server = describe_server(&self.login.client).await.ok()?;
                let is_empty_primary = !server.has_tables() && server.write_obstacle().is_none();
                return is_empty_primary.then_some(TestReply {
                    server: server.id,
                    settings: None,
                    found: 0,
                });
            }
            Err(_) => return None,
        };

        let (server, settings, found): (String, Option<String>, usize) =
            serde_json::from_str(first_value(&reply)?).ok()?;
        Some(TestReply {
            server,
            settings: settings.and_then(|text| hex::decode(text).ok()),
            found,
        })
    }
}
