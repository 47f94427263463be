//! Checks that a PostgreSQL server and its schema can hold records, on each new connection and once
//! per second.

use serde::Deserialize;
use tokio_postgres::SimpleQueryMessage;

use super::unexpected_reply;
use crate::store::StoreError;

/// Reads only catalogs, so it works whatever the schema contains and waits for no table lock. Sent
/// as one simple query, the two statements form one transaction, also through a pooler.
pub(super) const QUERY: &str = "SET LOCAL search_path = pg_catalog, pg_temp; SELECT to_json(server) FROM (
    SELECT current_setting('server_version_num')::integer / 10000 AS version,
        pg_is_in_recovery() AS is_standby,
        current_setting('transaction_read_only')::boolean AS is_read_only,
        current_setting('fsync')::boolean AS has_fsync,
        current_setting('synchronous_standby_names') AS standby_names,
        ARRAY(SELECT coalesce(application_name, '') FROM pg_stat_replication) AS subscribers,
        (SELECT count(*) FROM pg_replication_slots WHERE active AND slot_type = 'logical') AS logical_subscribers,
        n.oid IS NOT NULL AS has_namespace,
        coalesce(has_schema_privilege(n.oid, 'CREATE') AND has_schema_privilege(n.oid, 'USAGE'),
            has_database_privilege(current_database(), 'CREATE')) AS may_create,
        CASE WHEN r.oid IS NOT NULL THEN coalesce(obj_description(r.oid, 'pg_class'), '') END AS comment,
        s.oid IS NOT NULL AND f.count = 7 AS is_complete,
        coalesce(r.relpersistence <> 'p' OR s.relpersistence <> 'p', false) AS is_unlogged,
        coalesce(has_schema_privilege(n.oid, 'USAGE') AND f.may_execute
            AND has_table_privilege(r.oid, 'DELETE')
            AND (SELECT bool_and(has_table_privilege(r.oid, p) AND has_table_privilege(s.oid, p))
                FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE']) p), false) AS has_privileges
    FROM (SELECT) AS one
    LEFT JOIN pg_namespace n ON n.nspname = 'oncegate'
    LEFT JOIN pg_class r ON r.relnamespace = n.oid AND r.relname = 'records'
    LEFT JOIN pg_class s ON s.relnamespace = n.oid AND s.relname = 'settings'
    CROSS JOIN LATERAL (
        SELECT count(DISTINCT proname), bool_and(has_function_privilege(oid, 'EXECUTE')) AS may_execute FROM pg_proc
        WHERE pronamespace = n.oid
            AND proname IN ('write', 'read', 'scan', 'swap_settings', 'delete_expired', 'estimate_size', 'test_write')
    ) f) server";

const MIN_VERSION: i32 = 14;

/// The version in `schema.sql`.
const SCHEMA_VERSION: u32 = 1;

/// Where the SQL and the grants for a role without DDL rights are.
pub(super) const GUIDE: &str = "docs/guides/postgresql.md";

pub(super) const FAILOVER_RISK: &str = "PostgreSQL has no synchronous standby: a failover can lose \
     records, and their retries would execute again";
pub(super) const FAILOVER_REMEDY: &str =
    "set `synchronous_standby_names`, and promote only a synchronous standby";

/// The result of [`QUERY`].
#[derive(Default, Deserialize)]
pub(super) struct Server {
    /// The major version.
    pub(super) version: i32,
    is_standby: bool,
    pub(super) is_read_only: bool,
    has_fsync: bool,
    /// `synchronous_standby_names`
    standby_names: String,
    /// The names of the connected replication clients, including standbys.
    subscribers: Vec<String>,
    /// How many of `subscribers` use logical replication, and so cannot be promoted.
    logical_subscribers: usize,
    /// Whether the SQL schema `oncegate` exists, even if it is empty.
    has_namespace: bool,
    pub(super) may_create: bool,
    /// The comment on `oncegate.records`, or `None` if there is no such table.
    comment: Option<String>,
    /// Whether the table `oncegate.settings` and all functions exist.
    is_complete: bool,
    is_unlogged: bool,
    has_privileges: bool,
}

impl Server {
    pub(super) fn decode(reply: &[SimpleQueryMessage]) -> Result<Self, StoreError> {
        let json = reply.iter().find_map(|message| {
            if let SimpleQueryMessage::Row(row) = message {
                row.try_get(0).ok()?
            } else {
                None
            }
        });
        serde_json::from_str(json.ok_or_else(unexpected_reply)?)
            .map_err(|error| StoreError::Indeterminate(error.into()))
    }

    /// Returns why the server must not be used at all, with the remedy.
    pub(super) fn refusal(&self, assume_durable: bool) -> Option<String> {
        Some(if self.version < MIN_VERSION {
            format!(
                "version {} is too old; use PostgreSQL {MIN_VERSION} or later",
                self.version
            )
        } else if self.is_standby {
            "the server is a standby; list the primary in store.url".to_owned()
        } else if !self.has_fsync && !assume_durable {
            "`fsync` is off, so a crash can lose records and their retries would execute again; \
             set `fsync = on`, or store.assume_durable = true if the storage layer makes commits \
             durable, as Neon's does"
                .to_owned()
        } else {
            return None;
        })
    }

    pub(super) fn has_tables(&self) -> bool {
        self.comment.is_some()
    }

    /// Returns the schema's version, and the oldest version whose release can use it.
    pub(super) fn schema_versions(&self) -> Option<(u32, u32)> {
        let versions = self
            .comment
            .as_deref()?
            .strip_prefix("oncegate schema version ")?;
        let (version, minimum_reader) = versions
            .split_once(", minimum reader ")
            .unwrap_or((versions, versions));
        Some((version.parse().ok()?, minimum_reader.parse().ok()?))
    }

    /// Returns why the schema must not be used, with the remedy.
    pub(super) fn schema_refusal(&self) -> Option<String> {
        Some(match self.schema_versions() {
            _ if !self.has_tables() => {
                "the table oncegate.records no longer exists; restore it, or restart oncegate to \
                 create an empty one, after which retries of earlier requests execute again"
                    .to_owned()
            }
            None => {
                "the table oncegate.records was not created by oncegate (it has no schema version \
                 in its comment); use another database"
                    .to_owned()
            }
            Some((version, minimum_reader))
                if !(minimum_reader..=version).contains(&SCHEMA_VERSION) =>
            {
                format!(
                    "the schema has version {version} and needs a release for version \
                     {minimum_reader} or later, but this one is for version {SCHEMA_VERSION}; \
                     upgrade oncegate"
                )
            }
            _ if !self.is_complete => {
                format!("oncegate.settings or a function of oncegate is missing; see {GUIDE}")
            }
            _ if self.is_unlogged => {
                "a table in the schema oncegate is unlogged, so a crash or failover empties it; \
                 run `ALTER TABLE … SET LOGGED`"
                    .to_owned()
            }
            _ if !self.has_privileges => {
                format!("the role lacks privileges on the schema oncegate; see {GUIDE}")
            }
            _ => return None,
        })
    }

    /// Returns why writes fail for now, although records can be read.
    pub(super) fn write_obstacle(&self) -> Option<String> {
        if self.is_read_only {
            Some("the database is read-only; check `default_transaction_read_only`".to_owned())
        } else {
            self.missing_standby()
        }
    }

    /// Returns whether commits wait for a standby.
    pub(super) fn is_synchronous(&self) -> bool {
        !self.standby_names.trim().is_empty()
    }

    /// Returns a message if fewer standbys are connected than commits wait for. It compares their
    /// names, because only a privileged role can see their `sync_state`.
    pub(super) fn missing_standby(&self) -> Option<String> {
        // The syntax is `[FIRST | ANY] COUNT (NAME, …)` or `NAME, …`, and a name may be quoted.
        let (count, list) = match self
            .standby_names
            .split_once('(')
            .filter(|(before, _)| !before.contains('"'))
        {
            Some((before, list)) => (
                before.split_whitespace().last()?.parse().ok()?,
                list.trim().strip_suffix(')')?,
            ),
            None => (usize::from(self.is_synchronous()), &*self.standby_names),
        };
        let names = list.split(',').map(|name| name.trim().trim_matches('"'));
        let is_listed = |subscriber: &&String| {
            // The names that splitting the list would garble count as listed.
            subscriber.contains([',', '"'])
                || names
                    .clone()
                    .any(|name| name == "*" || name.eq_ignore_ascii_case(subscriber))
        };
        let connected = self.subscribers.iter().filter(is_listed).count();
        (connected < count).then(|| {
            format!(
                "commits wait for a synchronous standby that is missing: {connected} of {count} \
                 are connected"
            )
        })
    }

    /// Returns whether there is a standby but commits do not wait for it. `hosts` is the number of
    /// hosts in the URL.
    pub(super) fn has_failover_risk(&self, hosts: usize) -> bool {
        !self.is_synchronous() && (self.subscribers.len() > self.logical_subscribers || hosts > 1)
    }

    /// Returns the statements that create the schema. Sent as one query, they form one transaction,
    /// which an error leaves open.
    pub(super) fn create_schema(&self) -> String {
        let namespace = if self.has_namespace {
            ""
        } else {
            "CREATE SCHEMA oncegate;"
        };
        // This need not wait for a standby, because the first claim waits for everything before it.
        format!(
            "SET LOCAL synchronous_commit = local; {namespace} {}",
            include_str!("schema.sql")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_standbys_count() {
        for (names, subscribers, is_missing) in [
            ("", &[][..], false),
            ("*", &[], true),
            ("*", &["a"], false),
            ("a, b", &["B"], false),
            ("a, b", &["reports"], true),
            ("2 (a, b)", &["a", "reports"], true),
            ("FIRST 1(a,b)", &["b"], false),
            ("ANY 2 (\"eu-1\", \"x (2)\", c) ", &["eu-1", "x (2)"], false),
            ("\"x (2)\"", &["x"], true),
        ] {
            let subscribers = subscribers.iter().map(|name| (*name).to_owned()).collect();
            let server = Server {
                standby_names: names.to_owned(),
                subscribers,
                ..Server::default()
            };
            assert_eq!(server.missing_standby().is_some(), is_missing, "{names}");
        }
    }
}
