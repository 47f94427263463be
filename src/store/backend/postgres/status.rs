//! Keeps each status in a `released` row of the namespace `NAMESPACE/status`, which no setting can
//! name. Such a row is deleted like any other when it expires.

use tokio_postgres::types::Type;

use super::{
    bytea, decode_row, int4, millis,
    pool::{Params, Pool},
};
use crate::store::{
    StoreError,
    backend::status::{InstanceId, MAX_STATUS_LEN, STATUS_LIFETIME, StatusRead, StoredStatus},
};

const READ: &str = "SELECT * FROM oncegate.scan($1, '', false, $2, $3, $4)";

pub(super) async fn write(
    pool: &Pool,
    namespace: &str,
    id: &InstanceId,
    status: Option<&[u8]>,
) -> Result<(), StoreError> {
    let namespace = bytea(status_namespace(namespace).as_bytes());
    let (namespace, id) = (format!("convert_from({namespace}, 'UTF8')"), bytea(id));

    let change = match status.map(bytea) {
        None => format!("DELETE FROM oncegate.records WHERE namespace = {namespace} AND id = {id}"),
        // With a `draw` of 2, `estimate_size` never reads a row of this size.
        Some(status) => format!(
            "INSERT INTO oncegate.records
                 (namespace, id, state, written_at, expires_at, record, draw)
             VALUES ({namespace}, {id}, 'released', now(), now() + interval '{} s', {status}, 2)
             ON CONFLICT (namespace, id) DO UPDATE
             SET written_at = now(), expires_at = excluded.expires_at, record = excluded.record",
            STATUS_LIFETIME.as_secs()
        ),
    };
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

pub(super) async fn read(pool: &Pool, namespace: &str, limit: usize) -> StatusRead {
    let params: &Params<'_> = &[
        (&status_namespace(namespace), Type::TEXT),
        (&int4(MAX_STATUS_LEN + 1), Type::INT4),
        (&int4(limit), Type::INT4),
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

fn status_namespace(namespace: &str) -> String {
    format!("{namespace}/status")
}
