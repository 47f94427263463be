//! The minimal proxy's memory and Redis stores. A record is a fingerprint, followed by the response
//! once there is one.

use std::{cell::RefCell, collections::HashMap};

use bytes::{Buf, BufMut, Bytes};
use http::{
    HeaderName, HeaderValue, Response, StatusCode,
    header::{DATE, TRANSFER_ENCODING},
    response,
};
use http_body_util::Full;
use redis::{AsyncConnectionConfig, Client, aio::MultiplexedConnection};

use crate::Result;

pub(crate) type Hash = [u8; 32];

const RETENTION_MS: u64 = 24 * 3600 * 1000;

pub(crate) enum Store {
    Memory(RefCell<HashMap<Hash, Bytes>>),
    Redis(MultiplexedConnection),
}

impl Store {
    pub(crate) async fn open(url: &str) -> Result<Self> {
        if url == "memory:" {
            return Ok(Self::Memory(RefCell::default()));
        }
        // Avoid the cost of a timer for each command.
        let settings = AsyncConnectionConfig::new().set_response_timeout(None);
        Ok(Self::Redis(
            Client::open(url)?
                .get_multiplexed_async_connection_with_config(&settings)
                .await?,
        ))
    }

    /// Claims `id`, or returns the existing record.
    pub(crate) async fn claim(&self, id: &Hash, fingerprint: &Hash) -> Result<Option<Bytes>> {
        match self {
            Self::Memory(records) => {
                let mut records = records.borrow_mut();
                let found = records.get(id).cloned();
                if found.is_none() {
                    records.insert(*id, Bytes::copy_from_slice(fingerprint));
                }
                Ok(found)
            }
            Self::Redis(connection) => {
                let mut pipeline = redis::pipe();
                pipeline
                    .cmd("SET")
                    .arg(id)
                    .arg(fingerprint)
                    .arg("NX")
                    .arg("PX")
                    .arg(RETENTION_MS)
                    .cmd("GET")
                    .arg(id);
                let (claimed, found): (Option<String>, Vec<u8>) =
                    pipeline.query_async(&mut connection.clone()).await?;
                Ok(claimed.is_none().then(|| found.into()))
            }
        }
    }

    pub(crate) async fn complete(&self, id: &Hash, record: Vec<u8>) -> Result<()> {
        match self {
            Self::Memory(records) => {
                records.borrow_mut().insert(*id, record.into());
                Ok(())
            }
            Self::Redis(connection) => {
                let mut set = redis::cmd("SET");
                set.arg(id).arg(record).arg("PX").arg(RETENTION_MS);
                Ok(set.exec_async(&mut connection.clone()).await?)
            }
        }
    }
}

pub(crate) fn encode(fingerprint: &Hash, head: &response::Parts, body: &Bytes) -> Vec<u8> {
    let mut record = Vec::with_capacity(512 + body.len());
    record.put_slice(fingerprint);
    record.put_u16(head.status.as_u16());
    record.put_u16(head.headers.len() as u16);
    for (name, value) in &head.headers {
        for part in [name.as_str().as_bytes(), value.as_bytes()] {
            record.put_u16(part.len() as u16);
            record.put_slice(part);
        }
    }
    record.put_slice(body);
    record
}

/// Decodes the part of a record after the fingerprint.
pub(crate) fn decode(mut record: Bytes) -> Result<Response<Full<Bytes>>> {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::from_u16(record.try_get_u16()?)?;
    for _ in 0..record.try_get_u16()? {
        let name = HeaderName::from_bytes(&take_length_prefixed(&mut record)?)?;
        let value = HeaderValue::from_maybe_shared(take_length_prefixed(&mut record)?)?;
        // hyper sets these for the replayed response.
        if ![DATE, TRANSFER_ENCODING].contains(&name) {
            response.headers_mut().append(name, value);
        }
    }
    *response.body_mut() = Full::new(record);
    Ok(response)
}

fn take_length_prefixed(record: &mut Bytes) -> Result<Bytes> {
    let length = usize::from(record.try_get_u16()?);
    if length > record.len() {
        return Err("a record is too short".into());
    }
    Ok(record.split_to(length))
}
