//! `GET /records/{id}/response`: the only endpoint that shows a stored body.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use axum::{Extension, extract::State};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{StatusCode, header};
use oncegate_core::idempotency::{
    HeaderList, Record, RecordId, StoredBody, protocol::operator::ActionError,
};

use crate::{
    admin::{
        Admin,
        api_types::{ShownBody, ShownResponse},
        audit,
        error::ApiError,
        extract::{Json, RecordPath},
        operator::Operator,
    },
    store::StoreError,
    upstream::{
        coding::{Coding, applied},
        headers::stored_list,
    },
};

/// The longest body that is shown. Decoding stops there, because a small body can expand to any
/// size.
const MAX_BODY_BYTES: usize = 1 << 20;

pub(super) async fn show(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Operator>,
    RecordPath(id): RecordPath,
) -> Result<Json<ShownResponse>, ApiError> {
    let (route, result) = match read_record(&admin, &id).await {
        Ok(record) => (Some(record.route.clone()), response_of(&record).await),
        Err(error) => (None, Err(error)),
    };

    let route = route.as_ref().map(|route| &*route.0);
    let error = result.as_ref().err().map(|error| error.detail.as_str());
    let line = audit::response_read(operator, id, route, error);

    match result {
        Ok(mut shown) => {
            shown.warnings = line.warnings().await;
            Ok(Json(shown))
        }
        Err(error) => Err(line.annotate(error).await),
    }
}

async fn read_record(admin: &Admin, id: &RecordId) -> Result<Record, ApiError> {
    if !admin.show_responses.load(Relaxed) {
        let detail = "Stored responses are not shown. To read them, set \
                      `admin.show_responses = true` and reload.";
        return Err(ApiError::new(StatusCode::FORBIDDEN, detail));
    }

    match admin.store.read(id).await {
        Ok(Some(stored)) => Ok(stored.record),
        Ok(None) => Err(ActionError::NotFound.into()),
        Err(StoreError::Corrupt(error)) => Err(ApiError::conflict(format!(
            "The record cannot be read: {error}."
        ))),
        Err(error) => Err(error.into()),
    }
}

async fn response_of(record: &Record) -> Result<ShownResponse, ApiError> {
    // What a cancellation or a shadow record stores is never sent to a client.
    let is_placeholder = record.state.is_cancelled() || record.route.is_shadow();
    let stored = record.state.response().filter(|_| !is_placeholder);
    let Some((stored, status)) = stored.and_then(|stored| Some((stored, stored.status?))) else {
        let detail = "This record has no response. None has arrived, or the operation was \
                      cancelled, or resolved without one.";
        return Err(ApiError::new(StatusCode::NOT_FOUND, detail));
    };

    let content_type = stored
        .headers
        .iter()
        .find(|(name, _)| name == header::CONTENT_TYPE)
        .map(|(_, value)| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let mut shown = ShownResponse {
        status: status.into(),
        content_type,
        body: ShownBody::Text(None),
        truncated: false,
        problem: None,
        warnings: Vec::new(),
    };

    let encoded = match &stored.body {
        StoredBody::Full { bytes, .. } => bytes,
        StoredBody::NotStored(_) | StoredBody::NotLoaded => return Ok(shown),
    };
    let content = match decode(&stored.headers, encoded).await {
        Ok(content) => content,
        Err(reason) => {
            shown.problem = Some(format!("the body is shown as stored, because {reason}"));
            encoded.clone()
        }
    };

    shown.truncated = content.len() > MAX_BODY_BYTES;
    shown.body = to_body(&content);
    Ok(shown)
}

/// Removes the content coding. Decodes at most one byte more than [`MAX_BODY_BYTES`], which shows
/// that the content is longer.
async fn decode(headers: &HeaderList, encoded: &Bytes) -> Result<Bytes, &'static str> {
    let codings: Vec<_> = applied(stored_list(headers, header::CONTENT_ENCODING))
        .map(Coding::from_name)
        .collect();
    if codings.is_empty() || encoded.is_empty() {
        return Ok(encoded.clone());
    }
    let [Some(coding)] = codings[..] else {
        return Err("its content coding is not supported");
    };

    match coding
        .decode_start(encoded.clone(), MAX_BODY_BYTES + 1)
        .await
    {
        Ok(content) => Ok(content.into()),
        Err(_) => Err("its content coding is corrupt"),
    }
}

/// Converts at most [`MAX_BODY_BYTES`] of `content`.
fn to_body(content: &[u8]) -> ShownBody {
    let mut shown = content;
    if let Some((start, [_, ..])) = content.split_at_checked(MAX_BODY_BYTES) {
        // Text stays text if the limit falls within a character.
        shown = match str::from_utf8(start) {
            Err(error) if error.error_len().is_none() => &start[..error.valid_up_to()],
            Ok(_) | Err(_) => start,
        };
    }

    match str::from_utf8(shown) {
        Ok(text) => ShownBody::Text(Some(text.to_owned())),
        Err(_) => ShownBody::Base64(BASE64_STANDARD.encode(shown)),
    }
}
