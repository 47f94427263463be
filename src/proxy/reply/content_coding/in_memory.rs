//! Decodes a whole body into memory, for code that needs its content.
//!
//! [`decode_small`] decodes up to 64 KiB on the calling thread. [`decode_stored`] decodes up to
//! 64 MiB on a blocking thread, within the memory budget.

use std::io::Read;

use bytes::Bytes;
use http::{HeaderMap, header};
use oncegate_core::idempotency::{HeaderList, Overload};

use super::{
    coding::{Coding, applied},
    negotiation::stored_list,
    reserve,
};
use crate::{
    runtime::{blocking, memory_budget::MemoryBudget},
    upstream::headers::list,
};

/// The limit of [`decode_small`], for both the encoded and the decoded body.
const MAX_SMALL_BYTES: u64 = 64 << 10;

/// Returns the decoded content of a response, for example to test the route's `outcome` conditions,
/// or `None` if it cannot be decoded. Decoding runs on the calling thread, so it fails beyond
/// 64 KiB.
pub(crate) fn decode_small(headers: &HeaderMap, body: &Bytes) -> Option<Bytes> {
    let mut names = applied(list(headers, header::CONTENT_ENCODING));
    let Some(name) = names.next() else {
        return Some(body.clone());
    };

    let coding = Coding::from_name(name)?;
    let has_more_codings = names.next().is_some();
    if has_more_codings || body.len() as u64 > MAX_SMALL_BYTES {
        return None;
    }

    // The additional byte shows whether the content exceeds the limit.
    let mut decoder = coding.decoder(body.clone()).take(MAX_SMALL_BYTES + 1);
    let mut content = Vec::new();
    let length = decoder.read_to_end(&mut content).ok()?;
    if length as u64 > MAX_SMALL_BYTES {
        return None;
    }

    Some(content.into())
}

/// Returns the decoded content of a stored response, or `body` itself if it has no coding. Returns
/// `None` if `body` is corrupt, decodes to more than 64 MiB, or has several codings or an
/// unsupported one. Decoded content counts against `budget` until it is dropped.
///
/// # Errors
/// Fails if the content and the decoder's buffers do not fit in `budget`.
pub(in crate::proxy::reply) async fn decode_stored(
    headers: &HeaderList,
    body: &Bytes,
    budget: &MemoryBudget,
) -> Result<Option<Bytes>, Overload> {
    let names: Vec<&[u8]> = applied(stored_list(headers, header::CONTENT_ENCODING)).collect();
    if names.is_empty() || body.is_empty() {
        return Ok(Some(body.clone()));
    }

    let [name] = names[..] else {
        return Ok(None);
    };
    let Some(coding) = Coding::from_name(name) else {
        return Ok(None);
    };
    let Ok(length) = coding.measure(body.clone()).await else {
        return Ok(None);
    };

    let capacity = usize::try_from(length).map_err(|_| Overload::BodyMemory)?;
    let needed_bytes = capacity + coding.memory_for(length);
    let reservation = reserve(budget, length, needed_bytes)?;

    // The reservation moves into the content, and so lasts until the content is dropped.
    let encoded = body.clone();
    let decode = move || {
        let mut content = vec![0; capacity];
        coding.decoder(encoded).read_exact(&mut content).ok()?;
        Some(reservation.attach_to(content.into()))
    };
    let content = blocking::run(decode).await.unwrap_or(None);
    Ok(content)
}
