//! A request that is held in memory, so that it can be built once for each try to send it.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, request};

use crate::{
    proxy::{ConfigSnapshot, Proxy, body, request::InboundHead},
    upstream::{RequestBody, headers::RequestKind},
};

/// The text that adds a stamp to a request body.
pub(super) struct StampText {
    pub(super) text: String,
    /// Where to insert the text, in bytes before the end of the body.
    pub(super) from_end: usize,
}

/// A complete request that can be rebuilt if the upstream provably did not process the first try.
pub(super) struct BufferedRequest {
    /// The head as rewritten for the upstream. The first try takes it, which saves a copy.
    pub(super) prepared_head: Option<Box<request::Parts>>,
    /// The head as the client sent it. A second try rewrites it again.
    pub(super) inbound: Arc<InboundHead>,
    body: Bytes,
    stamp: Option<StampText>,
}

impl BufferedRequest {
    /// `head` must be the outbound form of `inbound`.
    pub(super) fn new(
        head: request::Parts,
        inbound: &Arc<InboundHead>,
        body: &Bytes,
        stamp: Option<StampText>,
    ) -> Self {
        Self {
            prepared_head: Some(Box::new(head)),
            inbound: Arc::clone(inbound),
            body: body.clone(),
            stamp,
        }
    }

    /// Returns the request for the next try, or `None` if its head cannot be rewritten.
    pub(super) fn build(
        &mut self,
        proxy: &Proxy,
        config: &Arc<ConfigSnapshot>,
    ) -> Option<Request<RequestBody>> {
        let head = match self.prepared_head.take() {
            Some(head) => *head,
            None => self
                .inbound
                .outbound_head(proxy, config, RequestKind::Protected)
                .ok()?,
        };

        let body = match &self.stamp {
            None => body::full(self.body.clone()),
            Some(stamp) => {
                let position = self.body.len().saturating_sub(stamp.from_end);
                let mut after = self.body.clone();
                let before = after.split_to(position);
                body::concatenated([before, stamp.text.clone().into(), after])
            }
        };

        Some(Request::from_parts(head, body))
    }
}
