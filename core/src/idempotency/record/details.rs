//! The request details in a record, which let an operator or a probe find the operation in other
//! systems.
//!
//! A probe depends on the stamp and the time of the first attempt, and a retry is compared with the
//! other headers and the sender hash. No decision to execute or replay depends on the rest.

use std::sync::Arc;

use http::Method;

use super::ClaimToken;
use crate::idempotency::identity::{
    other_headers::{HeaderHash, OtherHeaders},
    stamp::Stamp,
};

/// The maximum number of references in a record.
pub const MAX_REFERENCES: usize = 8;

/// The maximum length in bytes of [`Reference::source`].
pub const MAX_SOURCE_LEN: usize = 128;

/// The maximum length in bytes of [`Reference::value`].
pub const MAX_VALUE_LEN: usize = 255;

/// The `keep_path` setting stores the request path as an extra reference until the record is
/// completed. This is the [`Reference::source`] of that reference. It is empty, so that it differs
/// from every entry of the `reference` setting.
pub const KEPT_PATH: &str = "";

/// Describes the request that claimed a record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RequestDetails {
    /// The request method.
    pub method: Option<Method>,
    /// The `X-Request-Id` header, as in the access log: 1 to 128 bytes.
    pub request_id: Option<String>,
    /// The W3C trace ID, as in the access log.
    pub trace_id: Option<[u8; 16]>,
    /// The values selected by the route's `reference` and `keep_path` settings.
    pub references: References,
    /// The UUID that oncegate added to the forwarded request, if every attempt carried it.
    pub stamp: Option<Stamp>,
    /// After a takeover, when the record's first attempt arrived, in milliseconds since the Unix
    /// epoch.
    pub first_started_at: Option<u64>,
    /// Read this with [`Record::other_headers`](super::Record::other_headers).
    pub other_headers: Option<AttemptHeaders>,
    /// Read this with [`Record::sender`](super::Record::sender).
    pub sender: Option<AttemptSender>,
    /// Fields that the codec does not interpret: that of a
    /// [duplicate](crate::idempotency::shadow::duplicate), and those of newer releases. They are
    /// copied unchanged to every record that replaces this one.
    pub later_fields: Vec<u8>,
}

/// The other headers of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AttemptHeaders {
    /// The token of that attempt's record. A release that does not know this field copies it to
    /// the record of the next attempt, which has another token.
    pub token: ClaimToken,
    /// The hashes of the headers.
    pub hashes: OtherHeaders,
    /// The [IDs](OtherHeaders::operation_id) of the latest operations without a key that have had
    /// this record before, newest first. Unused places are zero.
    pub predecessors: Predecessors,
}

/// See [`AttemptHeaders::predecessors`].
pub type Predecessors = [u32; 7];

/// The sender hash of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AttemptSender {
    /// See [`AttemptHeaders::token`].
    pub token: ClaimToken,
    /// The hash.
    pub hash: HeaderHash,
}

/// The references of one record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum References {
    /// Readable references, at most [`MAX_REFERENCES`]. They are shared, because each write copies
    /// the details.
    Plain(Arc<[Reference]>),
    /// References encrypted by `store::rows::encoder`. A store returns this variant only if it
    /// cannot decrypt them, or if a refused write does not
    /// [need them](crate::idempotency::Write::needs_references).
    Encrypted(Vec<u8>),
}

/// A business identifier taken from a request, such as an order ID. `Debug` omits the value, which
/// must never be logged.
#[derive(Clone, PartialEq, Eq, Hash, derive_more::Debug)]
pub struct Reference {
    /// The entry in the `reference` setting, such as `json:/order_id`.
    pub source: String,
    /// The value. It can contain any character.
    #[debug(skip)]
    pub value: String,
}

impl RequestDetails {
    /// Returns the details that a completed record keeps, or `None` if it keeps nothing.
    ///
    /// Almost all records in a store are completed, so their size matters most. They keep only
    /// `other_headers`, `sender`, `later_fields` and what the route has opted into: its references
    /// and the stamp.
    pub(crate) fn after_completion(&self) -> Option<Arc<Self>> {
        let references = if let References::Plain(list) = &self.references {
            let kept = list
                .iter()
                .filter(|reference| reference.source != KEPT_PATH);
            References::Plain(kept.cloned().collect())
        } else {
            self.references.clone()
        };

        let kept = Self {
            references,
            stamp: self.stamp,
            other_headers: self.other_headers,
            sender: self.sender,
            later_fields: self.later_fields.clone(),
            ..Self::default()
        };
        if kept == Self::default() {
            return None;
        }

        Some(Arc::new(kept))
    }

    /// Fills in missing values from the record that a retry takes over. A retry need not repeat
    /// every header.
    ///
    /// `first_started_at` is when the first attempt arrived, in milliseconds since the Unix epoch.
    #[must_use]
    pub(crate) fn inheriting(&self, earlier: &Self, first_started_at: u64) -> Self {
        let request_id = self.request_id.as_ref().or(earlier.request_id.as_ref());

        // The stamp is sent in a field of the request, which `field_hash` identifies. A probe that
        // does not find the stamp concludes that no attempt was executed. That holds only if every
        // attempt carried the same stamp in the same field. So the first stamp is kept only if the
        // retry uses that field too.
        let stamp = match (earlier.stamp, self.stamp) {
            (Some(first), Some(own)) if own.field_hash == first.field_hash => Some(first),
            _ => None,
        };

        Self {
            method: self.method.clone(),
            request_id: request_id.cloned(),
            trace_id: self.trace_id.or(earlier.trace_id),
            references: self.references.inheriting(&earlier.references),
            stamp,
            first_started_at: Some(first_started_at),
            other_headers: None,
            sender: None,
            later_fields: earlier.later_fields.clone(),
        }
    }
}

impl References {
    /// Appends the `earlier` references whose source is missing here, as far as they fit.
    fn inheriting(&self, earlier: &Self) -> Self {
        let own = self.readable();

        let mut merged = own.to_vec();
        for reference in earlier.readable() {
            let is_replaced = own.iter().any(|new| new.source == reference.source);
            if !is_replaced {
                merged.push(reference.clone());
            }
        }

        merged.truncate(MAX_REFERENCES);
        Self::Plain(merged.into())
    }

    /// Returns the references, or an empty slice if they are encrypted.
    pub fn readable(&self) -> &[Reference] {
        match self {
            Self::Plain(references) => references,
            Self::Encrypted(_) => &[],
        }
    }
}

impl Default for References {
    fn default() -> Self {
        Self::Plain(Arc::default())
    }
}
