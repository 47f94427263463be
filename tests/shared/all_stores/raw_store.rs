//! Direct access to what a store holds, written against the frozen formats and not against
//! oncegate's code.
//!
//! No instance may be running on an embedded store, because it locks its file.

use std::{
    path::PathBuf,
    time::{SystemTime, UNIX_EPOCH},
};

use redis::Commands as _;

use crate::support::{backend::Backend, postgres::PostgresServer, proxy::ProxyBuilder};

pub(crate) enum RawStore<'a> {
    Embedded(PathBuf),
    Postgres(&'a PostgresServer),
    Redis(Box<redis::Connection>),
}

impl<'a> RawStore<'a> {
    pub(crate) fn new(backend: &'a Backend, config: &ProxyBuilder) -> Self {
        match backend {
            Backend::Embedded => Self::Embedded(config.dir().join("records.db")),
            Backend::Postgres(server) => Self::Postgres(server),
            Backend::Redis(server) => {
                let client = redis::Client::open(server.url()).unwrap();
                Self::Redis(Box::new(client.get_connection().unwrap()))
            }
            Backend::Memory => panic!("the memory store has no format"),
        }
    }

    /// Returns the ID and the bytes of each record, in ID order.
    pub(crate) fn records(&mut self) -> Vec<(String, Vec<u8>)> {
        let rows = match self {
            Self::Embedded(path) => sqlite(
                path,
                "SELECT lower(hex(id)) || '|' || hex(head) || hex(tail) FROM records",
            ),
            Self::Postgres(server) => lines(&server.sql(
                "SELECT encode(id, 'hex'), encode(record, 'hex') FROM oncegate.records WHERE \
                     record IS NOT NULL AND namespace NOT LIKE '%/status'",
            )),
            Self::Redis(redis) => {
                let keys = redis_keys(redis);
                let row = |key: String| {
                    Some(format!(
                        "{}|{}",
                        record_id(&key)?,
                        hex::encode(get(redis, &key))
                    ))
                };
                keys.into_iter().filter_map(row).collect()
            }
        };
        let rows = rows.iter().map(|row| row.split_once('|').unwrap());
        let mut records: Vec<_> = rows
            .map(|(id, bytes)| (id.to_owned(), hex::decode(bytes).unwrap()))
            .collect();
        records.sort();
        records
    }

    /// Changes the bytes of every record, but not its age.
    pub(crate) fn edit_records(&mut self, edit: impl Fn(&mut Vec<u8>)) {
        for (id, mut bytes) in self.records() {
            edit(&mut bytes);
            let digits = hex::encode(&bytes);
            match self {
                Self::Embedded(path) => {
                    sqlite(
                        path,
                        &format!(
                            "UPDATE records SET head = x'{digits}', tail = NULL WHERE id = x'{id}'"
                        ),
                    );
                }
                Self::Postgres(server) => {
                    server.sql(&format!(
                        "UPDATE oncegate.records SET record = '\\x{digits}' WHERE id = '\\x{id}'"
                    ));
                }
                Self::Redis(redis) => {
                    let key = redis_keys(redis)
                        .into_iter()
                        .find(|key| key.ends_with(&id))
                        .unwrap();
                    redis::cmd("SET")
                        .arg(key)
                        .arg(bytes)
                        .arg("KEEPTTL")
                        .exec(redis)
                        .unwrap();
                }
            }
        }
    }

    /// Returns the settings that determine record IDs.
    pub(crate) fn settings(&mut self) -> serde_json::Value {
        let text = match self {
            Self::Embedded(path) => {
                sqlite(path, "SELECT CAST(value AS TEXT) FROM settings").concat()
            }
            Self::Postgres(server) => {
                server.sql("SELECT convert_from(value, 'UTF8') FROM oncegate.settings")
            }
            Self::Redis(redis) => redis.get("oncegate:settings").unwrap(),
        };
        serde_json::from_str(&text).unwrap()
    }

    pub(crate) fn set_settings(&mut self, settings: &serde_json::Value) {
        let digits = hex::encode(settings.to_string());
        match self {
            Self::Embedded(path) => drop(sqlite(
                path,
                &format!("UPDATE settings SET value = x'{digits}'"),
            )),
            Self::Postgres(server) => drop(server.sql(&format!(
                "UPDATE oncegate.settings SET value = '\\x{digits}'"
            ))),
            Self::Redis(redis) => redis
                .set("oncegate:settings", settings.to_string())
                .unwrap(),
        }
    }

    /// Describes the schema, or the names and types of the Redis keys.
    pub(crate) fn layout(&mut self) -> Vec<String> {
        match self {
            Self::Embedded(path) => sqlite(
                path,
                "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL
                 UNION SELECT CAST(application_id AS TEXT) FROM pragma_application_id ORDER BY 1",
            ),
            Self::Postgres(server) => lines(&server.sql(
                "SELECT obj_description('oncegate.records'::regclass, 'pg_class');
                 SELECT table_name, column_name, udt_name, is_nullable, column_default \
                 FROM information_schema.columns
                     WHERE table_schema = 'oncegate' ORDER BY table_name, ordinal_position;
                 SELECT indexdef FROM pg_indexes WHERE schemaname = 'oncegate' ORDER BY 1;
                 SELECT pg_get_functiondef(oid) FROM pg_proc \
                 WHERE pronamespace = 'oncegate'::regnamespace ORDER BY 1",
            )),
            Self::Redis(redis) => redis_keys(redis)
                .iter()
                .map(|key| format!("{key} {}", key_type(redis, key)))
                .collect(),
        }
    }

    /// Returns the name of this kind of store's sample file.
    pub(crate) fn file_name(&self) -> &'static str {
        match self {
            Self::Embedded(_) => "embedded.db",
            Self::Postgres(_) => "postgres.sql",
            Self::Redis(_) => "redis.txt",
        }
    }

    /// Returns the contents of the store, for [`restore`](Self::restore).
    pub(crate) fn dump(&mut self) -> Vec<u8> {
        match self {
            Self::Embedded(path) => std::fs::read(path).unwrap(),
            Self::Postgres(server) => (server.sql(
                "SELECT format('INSERT INTO oncegate.settings VALUES (%L, %L);', namespace, value)
                     FROM oncegate.settings;
                 SELECT format('INSERT INTO oncegate.records \
                 VALUES (%L, %L, %L, %L, %L, %L, now(), now() + %L, '
                         'now() + %L, NULL, NULL, %L);', namespace, id, state, route, \
                         token, started_at,
                         lease_ends_at - written_at, expires_at - written_at, record)
                     FROM oncegate.records WHERE namespace NOT LIKE '%/status' ORDER BY id",
            ) + "\n")
                .into(),
            Self::Redis(redis) => {
                let keys = redis_keys(redis);
                let line = |key: String| {
                    let kind = key_type(redis, &key);
                    let values = if kind == "zset" {
                        redis.zrange(&key, 0, -1).unwrap()
                    } else {
                        vec![get(redis, &key)]
                    };
                    format!(
                        "{key} {kind} {}\n",
                        values.iter().map(hex::encode).collect::<Vec<_>>().join(" ")
                    )
                };
                keys.into_iter().map(line).collect::<String>().into()
            }
        }
    }

    /// Replaces the contents of the store, as if every record had just been written. Only
    /// PostgreSQL uses `schema`.
    pub(crate) fn restore(&mut self, dump: &[u8], schema: &str) {
        match self {
            Self::Embedded(path) => {
                std::fs::write(&path, dump).unwrap();
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
                let (nanos, tomorrow) = (now.as_nanos(), now.as_secs() + 86_400);
                sqlite(
                    path,
                    &format!("UPDATE records SET updated_at = {nanos}, expires_at = {tomorrow}"),
                );
                sqlite(
                    path,
                    &format!("UPDATE clock SET time = {nanos}, boot_id = NULL"),
                );
            }
            Self::Postgres(server) => {
                let rows = str::from_utf8(dump).unwrap();
                server.sql(&format!(
                    "SET ROLE app; DROP SCHEMA oncegate CASCADE; CREATE SCHEMA oncegate; \
                     {schema}{rows}"
                ));
            }
            Self::Redis(redis) => {
                redis::cmd("FLUSHALL").exec(redis).unwrap();
                for line in str::from_utf8(dump).unwrap().lines() {
                    let mut words = line.split(' ');
                    let (key, kind) = (words.next().unwrap(), words.next().unwrap());
                    for value in words.map(|digits| hex::decode(digits).unwrap()) {
                        let command = match (kind, record_id(key)) {
                            ("zset", _) => redis::Cmd::zadd(key, value, 0),
                            (_, None) => redis::Cmd::set(key, value),
                            (_, Some(_)) => {
                                let retention_ms =
                                    u64::from_be_bytes(value[26..34].try_into().unwrap());
                                redis::Cmd::pset_ex(key, value, retention_ms)
                            }
                        };
                        command.exec(redis).unwrap();
                    }
                }
            }
        }
    }
}

/// Runs one statement on the SQLite file, and returns the first column of its result.
pub(crate) fn sqlite(path: &std::path::Path, statement: &str) -> Vec<String> {
    let connection = rusqlite::Connection::open(path).unwrap();
    let mut statement = connection.prepare(statement).unwrap();
    statement
        .query_map([], |row| row.get(0))
        .unwrap()
        .map(Result::unwrap)
        .collect()
}

fn lines(text: &str) -> Vec<String> {
    text.lines().map(str::to_owned).collect()
}

/// Omits the counters and the statuses, whose names are random.
fn redis_keys(redis: &mut redis::Connection) -> Vec<String> {
    let mut keys: Vec<String> = redis.keys("*").unwrap();
    keys.retain(|key| !key.contains(":counter:") && !key.contains(":{status}:"));
    keys.sort();
    keys
}

fn record_id(key: &str) -> Option<&str> {
    key.rsplit(':').next().filter(|id| id.len() == 64)
}

fn key_type(redis: &mut redis::Connection, key: &str) -> String {
    redis::cmd("TYPE").arg(key).query(redis).unwrap()
}

fn get(redis: &mut redis::Connection, key: &str) -> Vec<u8> {
    redis.get(key).unwrap()
}
