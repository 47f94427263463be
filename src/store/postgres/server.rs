//! Checks that a PostgreSQL server and its schema can hold records, on each new connection and once per second.

use tokio_postgres::Row;

use super::column;
use crate::store::StoreError;

/// Reads only catalogs, so it works whatever the schema contains and waits for no table lock.
pub(super) const QUERY: &str = "
    SELECT current_setting('server_version_num')::integer / 10000 AS version,
        pg_is_in_recovery() AS is_standby,
        current_setting('transaction_read_only')::boolean AS is_read_only,
        current_setting('fsync')::boolean AS has_fsync,
        current_setting('synchronous_standby_names') <> '' AS is_synchronous,
        (SELECT count(*) FROM pg_stat_replication) AS subscribers,
        (SELECT count(*) FROM pg_replication_slots WHERE active AND slot_type = 'logical') AS logical_subscribers,
        n.oid IS NOT NULL AS has_namespace,
        coalesce(has_schema_privilege(n.oid, 'CREATE'), has_database_privilege(current_database(), 'CREATE'))
            AS may_create,
        CASE WHEN r.oid IS NOT NULL THEN coalesce(obj_description(r.oid, 'pg_class'), '') END AS comment,
        s.oid IS NOT NULL AND f.oid IS NOT NULL AS is_complete,
        coalesce(r.relpersistence <> 'p' OR s.relpersistence <> 'p', false) AS is_unlogged,
        coalesce(has_schema_privilege(n.oid, 'USAGE') AND has_function_privilege(f.oid, 'EXECUTE')
            AND has_table_privilege(r.oid, 'DELETE')
            AND (SELECT bool_and(has_table_privilege(r.oid, p) AND has_table_privilege(s.oid, p))
                FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE']) p), false) AS has_privileges
    FROM (SELECT) AS one
    LEFT JOIN pg_namespace n ON n.nspname = 'oncegate'
    LEFT JOIN pg_class r ON r.relnamespace = n.oid AND r.relname = 'records'
    LEFT JOIN pg_class s ON s.relnamespace = n.oid AND s.relname = 'settings'
    LEFT JOIN pg_proc f ON f.pronamespace = n.oid AND f.proname = 'write'";

const MIN_VERSION: i32 = 14;

/// The comment on `oncegate.records` is this text followed by the version.
const VERSION_PREFIX: &str = "oncegate schema version ";
pub(super) const SCHEMA_VERSION: &str = "1";

/// Where the SQL and the grants for a role without DDL rights are.
pub(super) const GUIDE: &str = "docs/guides/postgresql.md";

pub(super) const FAILOVER_RISK: &str =
    "PostgreSQL has no synchronous standby: a failover can lose records, and their retries would execute again";
pub(super) const FAILOVER_REMEDY: &str = "set `synchronous_standby_names`, and promote only a synchronous standby";

/// The result of [`QUERY`].
pub(super) struct Server {
    /// The major version.
    pub(super) version: i32,
    is_standby: bool,
    pub(super) is_read_only: bool,
    has_fsync: bool,
    /// Whether commits wait for a standby.
    pub(super) is_synchronous: bool,
    /// The number of connected replication clients, including standbys.
    subscribers: i64,
    /// How many of `subscribers` use logical replication, and so cannot be promoted.
    logical_subscribers: i64,
    /// Whether the SQL schema `oncegate` exists, even if it is empty.
    has_namespace: bool,
    pub(super) may_create: bool,
    /// The comment on `oncegate.records`, or `None` if there is no such table.
    comment: Option<String>,
    /// Whether the table `oncegate.settings` and the function `oncegate.write` both exist.
    is_complete: bool,
    is_unlogged: bool,
    has_privileges: bool,
}

impl Server {
    pub(super) fn decode(row: &Row) -> Result<Self, StoreError> {
        Ok(Self {
            version: column(row, "version")?,
            is_standby: column(row, "is_standby")?,
            is_read_only: column(row, "is_read_only")?,
            has_fsync: column(row, "has_fsync")?,
            is_synchronous: column(row, "is_synchronous")?,
            subscribers: column(row, "subscribers")?,
            logical_subscribers: column(row, "logical_subscribers")?,
            has_namespace: column(row, "has_namespace")?,
            may_create: column(row, "may_create")?,
            comment: column(row, "comment")?,
            is_complete: column(row, "is_complete")?,
            is_unlogged: column(row, "is_unlogged")?,
            has_privileges: column(row, "has_privileges")?,
        })
    }

    /// Returns why the server must not be used at all, with the remedy.
    pub(super) fn refusal(&self) -> Option<String> {
        Some(if self.version < MIN_VERSION {
            format!("version {} is too old; use PostgreSQL {MIN_VERSION} or later", self.version)
        } else if self.is_standby {
            "the server is a standby; list the primary in store.url".to_owned()
        } else if !self.has_fsync {
            "`fsync` is off, so a crash can lose records and their retries would execute again; set `fsync = on`".into()
        } else {
            return None;
        })
    }

    pub(super) fn has_tables(&self) -> bool {
        self.comment.is_some()
    }

    /// Returns why the schema must not be used, with the remedy.
    pub(super) fn schema_refusal(&self) -> Option<String> {
        Some(match self.comment.as_deref().map(|comment| comment.strip_prefix(VERSION_PREFIX)) {
            None => "the table oncegate.records no longer exists; restore it, or restart oncegate to create an empty \
                     one, after which retries of earlier requests execute again"
                .to_owned(),
            Some(None) => "the table oncegate.records was not created by oncegate (it has no schema version in its \
                           comment); use another database"
                .to_owned(),
            Some(Some(version)) if version != SCHEMA_VERSION => format!(
                "the schema has version {version}, but this oncegate supports only version {SCHEMA_VERSION}; run the \
                 release that created it, or use another database"
            ),
            _ if !self.is_complete => format!("oncegate.settings or oncegate.write is missing; see {GUIDE}"),
            _ if self.is_unlogged => "a table in the schema oncegate is unlogged, so a crash or failover empties it; \
                                      run `ALTER TABLE … SET LOGGED`"
                .to_owned(),
            _ if !self.has_privileges => format!("the role lacks privileges on the schema oncegate; see {GUIDE}"),
            _ => return None,
        })
    }

    /// Returns why writes fail for now, although records can be read.
    pub(super) fn write_obstacle(&self) -> Option<String> {
        if self.is_read_only {
            Some("the database is read-only; check `default_transaction_read_only`".to_owned())
        } else {
            (self.is_synchronous && self.subscribers == 0)
                .then(|| "commits wait for a synchronous standby, but none is connected".to_owned())
        }
    }

    /// Returns whether there is a standby but commits do not wait for it. `hosts` is the number of hosts in the URL.
    pub(super) fn has_failover_risk(&self, hosts: usize) -> bool {
        !self.is_synchronous && (self.subscribers > self.logical_subscribers || hosts > 1)
    }

    /// Returns the statements that create the schema. Sent as one query, they form one transaction.
    pub(super) fn create_schema(&self) -> String {
        let namespace = if self.has_namespace { "" } else { "CREATE SCHEMA oncegate;" };
        // This need not wait for a standby, because the first claim waits for everything before it.
        format!("SET LOCAL synchronous_commit = local; {namespace} {}", include_str!("schema.sql"))
    }
}
