//! The state of the connections to one Redis node, and what it means for a store operation.
//!
//! The *preflight checks* verify the server's role, settings and permissions. A *refusal* is an
//! error reply with which Redis declines a command.

use std::sync::Arc;

use crate::store::{
    StoreError,
    backend::redis::{conn::NodeConnections, preflight::NodeError},
    refusal::Refusal,
};

/// The refusals that have been reported since the state was last [`ConnectionState::Up`].
#[derive(Clone, Debug)]
pub(super) struct Refusals {
    /// A claim fails with this error if its deadline passes in `Rechecking`.
    first: Refusal,
    /// If this grows while the preflight checks run, their result may be outdated, so they run
    /// again.
    count: u64,
}

#[derive(Clone, Debug)]
pub(super) enum ConnectionState {
    Up(Arc<NodeConnections>),
    /// Redis refused a command because of permissions or its role. Claims wait until both are
    /// verified again, because a request could otherwise execute and then fail to store its
    /// response.
    Rechecking(Arc<NodeConnections>, Refusals),
    Reconnecting,
    Down(NodeError),
}

impl ConnectionState {
    pub(super) fn is_connecting(&self) -> bool {
        match self {
            Self::Reconnecting => true,
            Self::Up(_) | Self::Rechecking(..) | Self::Down(_) => false,
        }
    }

    /// Returns whether the preflight checks are due or running, so that a claim must wait.
    pub(super) fn awaits_preflight(&self) -> bool {
        match self {
            Self::Reconnecting | Self::Rechecking(..) => true,
            Self::Up(_) | Self::Down(_) => false,
        }
    }

    pub(super) fn into_connections(self) -> Result<Arc<NodeConnections>, StoreError> {
        if let Self::Rechecking(conns, _) = self {
            return Ok(conns);
        }
        self.into_connections_if_up()
    }

    pub(super) fn into_connections_if_up(self) -> Result<Arc<NodeConnections>, StoreError> {
        match self {
            Self::Up(conns) => Ok(conns),
            Self::Rechecking(_, refusals) => Err(StoreError::Refused(refusals.first)),
            Self::Down(error) => Err(error.into()),
            // With `store_down = "bypass"`, `Unreachable` lets a request execute unprotected. That
            // error would be premature here, because the attempt to connect may still succeed.
            Self::Reconnecting => Err(StoreError::Refused("reconnecting to Redis".into())),
        }
    }

    /// Moves from `Up` to `Rechecking`, or counts one more refusal there. Returns whether the state
    /// has changed.
    pub(super) fn add_refusal(&mut self, refusal: &Refusal) -> bool {
        match self {
            Self::Up(conns) => {
                let refusals = Refusals {
                    first: refusal.clone(),
                    count: 1,
                };
                *self = Self::Rechecking(Arc::clone(conns), refusals);
            }
            Self::Rechecking(_, refusals) => refusals.count += 1,
            // Reconnecting runs the preflight checks anyway.
            Self::Reconnecting | Self::Down(_) => return false,
        }
        true
    }

    pub(super) fn refusal_count(&self) -> u64 {
        match self {
            Self::Rechecking(_, refusals) => refusals.count,
            Self::Up(_) | Self::Reconnecting | Self::Down(_) => 0,
        }
    }

    /// Moves from `Rechecking` to `Up` after the preflight checks have passed, unless a refusal was
    /// added while they ran. `refusals_before` is the count from when they started. Returns whether
    /// the state has changed.
    pub(super) fn end_recheck(&mut self, refusals_before: u64) -> bool {
        let Self::Rechecking(conns, refusals) = self else {
            return false;
        };
        if refusals.count != refusals_before {
            return false;
        }

        *self = Self::Up(Arc::clone(conns));
        true
    }
}
