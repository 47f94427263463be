//! Puts a retry's value of the `replay.echo` field into a stored response.
//!
//! In protocols such as JSON-RPC, each attempt has a new `id`, and the client accepts only a
//! response that repeats it. A replay of the first response must therefore have the retry's value.

use std::ops::Range;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use oncegate_core::idempotency::{
    HeaderList, Overload, Rejection, StoredBody, StoredResponse,
    identity::{
        echo::{Echo, Rewrite},
        fingerprint::has_json_type,
    },
    record::response::ECHO_HASH_HEADER,
};

use super::content_coding;
use crate::runtime::{
    blocking,
    memory_budget::{MemoryBudget, MemoryNeed},
};

/// Adapts `stored` to a retry whose field has the value `echo`, with the [hash](Echo::hash)
/// `echo_hash`. A response that the upstream sent to a request with that value stays unchanged.
///
/// # Errors
/// Fails if the response cannot be rewritten or there is no memory for that.
pub(crate) async fn apply(
    stored: &mut StoredResponse,
    echo: &Echo,
    echo_hash: &HeaderValue,
    budget: &MemoryBudget,
) -> Result<(), Rejection> {
    // The first request's hash is stored among the response's headers. A response from a probe or
    // an operator has none, because it answered no client's request.
    let was_sent_for_this_value = stored
        .headers
        .iter()
        .any(|(name, hash)| name == ECHO_HASH_HEADER && hash == echo_hash);
    if was_sent_for_this_value {
        return Ok(());
    }

    let not_replayable = Rejection::ResponseNotStored {
        original_status: stored.status,
    };
    let StoredBody::Full { bytes, trailers } = &mut stored.body else {
        return Err(not_replayable);
    };

    let decoded = content_coding::decode_stored(&stored.headers, bytes, budget).await;
    let Some(content) = decoded.map_err(Rejection::Overloaded)? else {
        return Err(not_replayable);
    };

    let range = match plan(echo.clone(), content.clone()).await? {
        Rewrite::Replace(range) => range,
        Rewrite::Unnecessary => return Ok(()),
        Rewrite::Impossible => return Err(not_replayable),
    };

    // A browser might render a response that is not JSON, so the value must not add markup to it.
    let value = if is_labelled_as_json(&stored.headers) {
        echo.as_written()
    } else {
        echo.without_markup()
    };

    *bytes = replace(content, range, value, budget).await?;
    remove_stale_headers(&mut stored.headers);
    remove_stale_headers(trailers);
    Ok(())
}

/// Finds the bytes of `content` that must be replaced with the value of `echo`, if any. A large
/// body is parsed on another thread, which fails if the runtime is shutting down.
async fn plan(echo: Echo, content: Bytes) -> Result<Rewrite, Rejection> {
    let length = content.len();
    let planned = blocking::run_parser(length, move || echo.rewrite(&content)).await;

    planned.map_err(|_| Rejection::Draining)
}

fn is_labelled_as_json(headers: &HeaderList) -> bool {
    let content_types: HeaderMap = headers
        .iter()
        .filter(|(name, _)| name == header::CONTENT_TYPE)
        .cloned()
        .collect();

    has_json_type(&content_types)
}

/// Returns a copy of `content` with `value` in place of `range`. The copy counts against `budget`
/// until it has been sent.
async fn replace(
    content: Bytes,
    range: Range<usize>,
    value: String,
    budget: &MemoryBudget,
) -> Result<Bytes, Rejection> {
    let length = content.len() - range.len() + value.len();
    let mut reservation = budget.reserve();
    let has_memory = reservation.cover(MemoryNeed::Replay {
        body_length: length as u64,
        total_bytes: length,
    });
    if !has_memory {
        return Err(Rejection::Overloaded(Overload::BodyMemory));
    }

    let copy = move || {
        let before = &content[..range.start];
        let after = &content[range.end..];
        let rewritten = [before, value.as_bytes(), after].concat();
        reservation.attach_to(rewritten.into())
    };
    let copied = blocking::run_for_body(length, copy).await;

    copied.map_err(|_| Rejection::Draining)
}

/// Removes the headers or trailers that no longer fit the decoded and rewritten body: its `ETag`,
/// encoding, length and digests.
fn remove_stale_headers(headers: &mut HeaderList) {
    headers.retain(|(name, _)| {
        name != header::ETAG && !content_coding::ENCODED_ONLY.contains(&name.as_str())
    });
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, StatusCode};
    use oncegate_core::idempotency::{HashKey, Message, message::JsonPointer};

    use super::*;

    fn echo(id: u32) -> Echo {
        let body = format!(r#"{{"id":{id}}}"#);
        let request = Message {
            headers: &HeaderMap::new(),
            query: "",
            body: body.as_bytes(),
        };
        Echo::find(&JsonPointer::parse("/id").unwrap(), &request).unwrap()
    }

    /// Returns a response of about 100 kB that the upstream sent to a request with the value 1.
    fn large_response() -> StoredResponse {
        let name = HeaderName::from_static(ECHO_HASH_HEADER);
        let body = format!(r#"{{"id":null,"result":"{}"}}"#, "x".repeat(100_000));

        StoredResponse {
            status: Some(StatusCode::OK),
            headers: vec![(name, echo(1).hash(&HashKey::PLAIN))],
            body: StoredBody::Full {
                bytes: body.into(),
                trailers: Vec::new(),
            },
        }
    }

    async fn replay(id: u32, budget: &MemoryBudget) -> Result<StoredResponse, Rejection> {
        let mut stored = large_response();
        let echo = echo(id);

        apply(&mut stored, &echo, &echo.hash(&HashKey::PLAIN), budget).await?;
        Ok(stored)
    }

    #[tokio::test]
    async fn rewritten_body_counts_against_the_budget_until_it_is_dropped() {
        let budget = MemoryBudget::new(1 << 20);

        let rewritten = replay(2, &budget).await.unwrap();
        // The body is the 100,000 bytes of the result, and 20 bytes of JSON around them.
        assert_eq!(budget.used_bytes(), 100_020);

        drop(rewritten);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[tokio::test]
    async fn without_memory_only_the_first_value_is_replayed() {
        let budget = MemoryBudget::new(1000);

        assert_eq!(replay(1, &budget).await, Ok(large_response()));
        assert_eq!(
            replay(2, &budget).await,
            Err(Rejection::Overloaded(Overload::BodyMemory))
        );
    }
}
