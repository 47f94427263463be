//! The query for a cluster node's *view*, which is its account of who serves which slots, and the
//! choice among the views of several nodes.

use redis::{Pipeline, RedisError};

use crate::store::{
    RedisEndpoint,
    backend::redis::{
        conn::connect::ConnectOptions,
        preflight::{self, NodeError},
        router::{
            discovery::PeerReply,
            slots::{ClusterView, is_cluster_disabled},
        },
    },
};

/// Returns the pipeline whose replies [`parse_view`] takes.
pub(crate) fn view_query() -> Pipeline {
    let mut query = Pipeline::new();
    query.cmd("CLUSTER").arg("SLOTS");
    query.cmd("CLUSTER").arg("INFO");
    query
}

/// Returns the most current view among the replies, or the most actionable error if there is none.
pub(super) fn best_view(
    replies: Vec<(RedisEndpoint, PeerReply)>,
    options: &ConnectOptions,
) -> Result<ClusterView, NodeError> {
    let mut views = Vec::new();
    let mut errors = Vec::new();
    for (node, reply) in replies {
        match parse_view(&node, reply, options) {
            Ok(view) => views.push(view),
            Err(error) => errors.push(error.context(&format!("Redis at {node}"))),
        }
    }

    if let Some(best) = views.into_iter().reduce(ClusterView::better) {
        return Ok(best);
    }
    if let Some(unusable) = errors.iter().find(|error| error.is_unusable()) {
        return Err(unusable.clone());
    }
    match errors.first() {
        Some(error) => Err(error.clone()),
        None => Err(NodeError::Unreachable(
            "no cluster node is known".to_owned(),
        )),
    }
}

/// Parses the reply of `node` to [`view_query`]. A view without any slots is an error.
pub(crate) fn parse_view(
    node: &RedisEndpoint,
    reply: PeerReply,
    options: &ConnectOptions,
) -> Result<ClusterView, NodeError> {
    let classify = |error| classify_error(&error, options);

    let mut results = reply.map_err(classify)?.into_iter();
    let (Some(slots), Some(info)) = (results.next(), results.next()) else {
        return Err(unexpected_reply());
    };
    let slots = slots.map_err(classify)?;
    let info = info.map_err(classify)?;

    let view = ClusterView::parse(node, slots, info).ok_or_else(unexpected_reply)?;
    if view.ranges.is_empty() {
        let text = "no slots are assigned yet";
        return Err(NodeError::Unreachable(text.to_owned()));
    }
    Ok(view)
}

fn classify_error(error: &RedisError, options: &ConnectOptions) -> NodeError {
    if is_cluster_disabled(error) {
        let text =
            "the server is not a cluster node: use redis:// in store.url for standalone Redis";
        return NodeError::Unusable(text.into());
    }
    preflight::classify_error(error, options)
}

fn unexpected_reply() -> NodeError {
    NodeError::Unreachable("unexpected reply to CLUSTER SLOTS or CLUSTER INFO".to_owned())
}
