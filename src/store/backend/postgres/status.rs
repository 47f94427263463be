//! Keeps each status in a `released` row of the namespace `NAMESPACE/status`, which no setting can
//! name. Such a row is deleted like any other when it expires.

use tokio_postgres::types::Type;

use super::{
    bytea, decode_row, int4, millis,
    pool::{Params, Pool},
};
use crate::store::{
    StoreError,
    backend::status::{
        InstanceId, MAX_STATUS_LEN, READ_LIMIT, STATUS_LIFETIME, StatusRead, StoredStatus,
    },
};

const READ: &str = "SELECT * FROM oncegate.scan($1, '', false, $2, $3, $4)";

pub(super) async fn write(
    pool: &Pool,
    namespace: &str,
    id: &InstanceId,
    status: &[u8],
) -> Result<(), StoreError> {
    let (key, status, lifetime) = (
        row_key(namespace, id),
        bytea(status),
        STATUS_LIFETIME.as_secs(),
    );

    // With a `draw` of 2, `estimate_size` never reads a row of this size.
    let insert = format!(
        "INSERT INTO oncegate.records (namespace, id, state, written_at, expires_at, record, draw)
         VALUES ({key}, 'released', now(), now() + interval '{lifetime} s', {status}, 2)
         ON CONFLICT (namespace, id) DO UPDATE
         SET written_at = now(), expires_at = excluded.expires_at, record = excluded.record"
    );
    execute(pool, &insert).await
}

pub(super) async fn remove(
    pool: &Pool,
    namespace: &str,
    id: &InstanceId,
) -> Result<(), StoreError> {
    let key = row_key(namespace, id);
    let delete = format!("DELETE FROM oncegate.records WHERE (namespace, id) = ({key})");
    execute(pool, &delete).await
}

async fn execute(pool: &Pool, change: &str) -> Result<(), StoreError> {
    // Claims share the connections, so this waits for no disk, standby or lock.
    let query = format!(
        "SET LOCAL search_path = pg_catalog, pg_temp;
         SET LOCAL synchronous_commit = off;
         SET LOCAL lock_timeout = '20ms';
         SET LOCAL enable_seqscan = off;
         {change}"
    );

    let session = pool.get().await?;
    let statement = session.client().simple_query(&query);
    session.run(statement, pool.timeout()).await.map(drop)
}

pub(super) async fn read(pool: &Pool, namespace: &str) -> StatusRead {
    let params: &Params<'_> = &[
        (&status_namespace(namespace), Type::TEXT),
        (&int4(MAX_STATUS_LEN + 1), Type::INT4),
        (&int4(READ_LIMIT), Type::INT4),
        // The statement times out before the scan would pause.
        (&millis(pool.timeout()), Type::INT8),
    ];

    let mut statuses = Vec::new();
    for row in pool.limited_read(READ, params).await? {
        statuses.extend(decode_row(&row)?.map(|row| StoredStatus {
            bytes: row.bytes,
            age: row.idle.ok(),
        }));
    }
    Ok(statuses)
}

/// Returns the SQL for the columns `namespace` and `id`.
fn row_key(namespace: &str, id: &InstanceId) -> String {
    let namespace = bytea(status_namespace(namespace).as_bytes());
    format!("convert_from({namespace}, 'UTF8'), {}", bytea(id))
}

fn status_namespace(namespace: &str) -> String {
    format!("{namespace}/status")
}
