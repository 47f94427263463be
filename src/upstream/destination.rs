//! How a request restricts the choice of an address.

use std::sync::Arc;

use http::StatusCode;

use super::Endpoint;

/// Which addresses a checkout may use.
#[derive(Clone, Debug)]
pub(crate) enum Destination {
    /// All, but those that are up first.
    Any,
    /// Those that are up.
    Up,
    /// Those that are up in the latest configuration, which may be newer than the request.
    UpAfterWait,
    /// The one that has answered a probe, unless any address has gone down since the probe began.
    /// Even if it is up again, that answer may have come from an API that was stopping.
    Probed {
        endpoint: Arc<Endpoint>,
        /// [`Balancer::times_down`](super::Balancer::times_down) before the probe.
        times_down: u64,
    },
    /// This one, although it is down.
    Trial {
        endpoint: Arc<Endpoint>,
        /// The status that its check gets, if any.
        check_status: Option<StatusCode>,
    },
}

impl Destination {
    /// Returns whether addresses are excluded, which is so only for a protected request. Such a
    /// request starts over, after a wait or a new probe, if no allowed address accepts it.
    pub(crate) fn is_restricted(&self) -> bool {
        match self {
            Self::Any => false,
            Self::Up | Self::UpAfterWait | Self::Probed { .. } | Self::Trial { .. } => true,
        }
    }

    pub(super) fn needs_up(&self) -> bool {
        match self {
            Self::Any | Self::Trial { .. } => false,
            Self::Up | Self::UpAfterWait | Self::Probed { .. } => true,
        }
    }
}
