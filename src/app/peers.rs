//! Names the other instances in the messages about this one's ID settings.

use super::App;
use crate::{
    config::Settings,
    report::Instances,
    store::{
        STATUS_TIMEOUT, Store,
        checks::id_settings::{Mismatch, Peers, Warning},
    },
};

/// An instance, which may not have started yet.
pub(super) struct OwnInstance<'a> {
    pub(super) store: &'a Store,
    pub(super) settings: &'a Settings,
    /// The address on which it listens.
    pub(super) address: &'a str,
}

impl OwnInstance<'_> {
    pub(super) async fn log(&self, warning: Warning) {
        let peers = match warning {
            Warning::Reverted(_) | Warning::Accepted(_) => self.peers().await,
            Warning::NewStore | Warning::NeedlessFlag => Peers::default(),
        };
        warning.log(&peers);
    }

    pub(super) async fn name_peer(&self, mismatch: &mut Mismatch) {
        if let Mismatch::OtherHashKey { .. } = mismatch {
            mismatch.name_peer(&self.peers().await);
        }
    }

    /// If the statuses cannot be read, a message only names no instance.
    async fn peers(&self) -> Peers {
        let stored = self.store.read_statuses(STATUS_TIMEOUT).await;
        let others = Instances::decode(stored).without_own(self.address);
        others.peers(&self.settings.routes, &self.settings.store.hash_key)
    }
}

impl App {
    pub(super) fn own_instance(&self) -> OwnInstance<'_> {
        OwnInstance {
            store: &self.store,
            settings: &self.settings,
            address: &self.address,
        }
    }
}
