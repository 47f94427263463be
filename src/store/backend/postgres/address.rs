//! The PostgreSQL side of the [check for two stores](crate::store::checks::address).

use async_trait::async_trait;
use tokio_postgres::error::SqlState;

use super::{
    bytea,
    connect::{Connection, Schema, describe_server},
    first_value,
    pool::Pool,
};
use crate::store::checks::address::{
    Address, Target, TestConnection, TestReply, VALUE_TTL_SECONDS,
};

#[async_trait]
impl Address for Pool {
    fn hosts(&self) -> Vec<(String, u16)> {
        self.connector().address.hosts.clone()
    }

    async fn open(&self, target: Target<'_>) -> Option<(String, Box<dyn TestConnection>)> {
        let connector = self.connector();
        let connection = connector.connect_to(target, Schema::Ignore).await.ok()?;
        // A test write that waits for a missing standby would occupy a server process.
        if connection.server.write_obstacle().is_some() {
            return None;
        }

        let server = connection.server.id.clone();
        let namespace = connector.namespace.clone();
        Some((
            server,
            Box::new(Tester {
                connection,
                namespace,
            }),
        ))
    }

    fn close_idle(&self) {
        self.close_connections();
    }
}

struct Tester {
    connection: Connection,
    namespace: String,
}

#[async_trait]
impl TestConnection for Tester {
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
        let client = &self.connection.login.client;
        let reply = match client.simple_query(&query).await {
            Ok(reply) => reply,
            // A primary without the schema has none of the values, and is a store as soon as an
            // instance starts on it.
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                let server = describe_server(client).await.ok()?;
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
