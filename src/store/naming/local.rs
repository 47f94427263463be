//! This instance's settings that affect record IDs, and their comparison with a store's history.

use std::sync::Arc;

use super::{
    history::{Description, Entry, StoredConfig},
    view::{Conflict, NamingView, OtherConfig, Stage},
};
use crate::{
    idempotency::{NamingKey, WallMillis},
    routes::{Route, RouteTable},
    store::admission::SuspendReason,
};

#[derive(Debug)]
pub(super) struct LocalConfig {
    /// The digest and description with each naming key, preferred first. Never empty.
    variants: Vec<(String, Description)>,
    defaults: Arc<Route>,
}

impl LocalConfig {
    pub(super) fn new(routes: &RouteTable, namespace: &str, keys: &[NamingKey]) -> Self {
        let variant = |key: &NamingKey| {
            let key_id = key.id();
            let digest = routes.naming_digest(namespace, key_id.as_ref().map(|id| id.0.as_slice()));
            let description = Description {
                namespace: namespace.to_owned(),
                key_id: key_id.map(|id| id.to_string()),
                table_digest: hex::encode(routes.naming_digest("", None).0),
                table: routes.naming_table(),
            };
            (hex::encode(digest.0), description)
        };
        Self { variants: keys.iter().map(variant).collect(), defaults: Arc::clone(&routes.defaults) }
    }

    pub(super) fn namespace(&self) -> &str {
        &self.variants[0].1.namespace
    }

    /// Returns the configuration that this instance writes to a new store, or with `--accept-config-change`.
    pub(super) fn preferred(&self) -> Entry {
        let (digest, description) = self.variants[0].clone();
        Entry { digest, description: Some(description), ..Entry::default() }
    }

    /// Returns the description of `entry`. If it has only a digest, that must be one of this instance's.
    pub(super) fn describe<'a>(&'a self, entry: &'a Entry) -> Option<&'a Description> {
        let own = self.variants.iter().find(|(digest, _)| *digest == entry.digest).map(|(_, own)| own);
        // A description that contradicts its digest is damaged, and `--accept-config-change` would not replace it.
        let is_intact = |stored: &&Description| {
            own.is_none_or(|own| !own.changes_all_ids(stored) && own.table_digest == stored.table_digest)
        };
        entry.description.as_ref().filter(is_intact).or(own)
    }

    /// Returns the flag that switches the store to this configuration.
    pub(super) fn flag_for(&self, stored: &StoredConfig) -> String {
        let is_rollback = stored.history.is_rollback(&self.preferred());
        let value = if is_rollback { format!("={}", stored.id()) } else { String::new() };
        format!("--accept-config-change{value}")
    }

    pub(super) fn compare(&self, stored: &StoredConfig, now: WallMillis) -> NamingView {
        self.try_compare(stored, now).unwrap_or_else(|changes| NamingView {
            revision: Some(stored.revision),
            suspension: Some(SuspendReason::ConfigMismatch),
            conflict: Some(self.conflict(stored, &changes, "All requests with an idempotency key")),
            ..NamingView::default()
        })
    }

    /// Fails with the differences if they can affect every request.
    fn try_compare(&self, stored: &StoredConfig, now: WallMillis) -> Result<NamingView, String> {
        let current = self.describe(&stored.history.current).ok_or(
            "the store has only a hash of its configuration, so compare `scope`, `key`, the routes that override \
             them, `store.namespace` and `store.encryption_key` with the previous file",
        )?;
        let mut variants = self.variants.iter().map(|(_, own)| own).enumerate();
        let (key_index, own) = variants
            .find(|(_, own)| !own.changes_all_ids(current))
            .ok_or_else(|| self.variants[0].1.changes_from(current))?;
        let mut view = NamingView { revision: Some(stored.revision), key_index, ..NamingView::default() };
        if own.table_digest != current.table_digest {
            view.conflict = Some(self.conflict(stored, &own.changes_from(current), "Requests whose record ID changes"));
            view.others.push(self.other(current, Stage::Current)?);
        }
        for entry in stored.history.superseded.iter().filter(|entry| !entry.is_expired(now)) {
            let stage = entry.expires_at.map_or(Stage::GracePeriod, |time| Stage::Until(WallMillis(time)));
            let old = entry.description.as_ref();
            view.is_changing |= stage == Stage::GracePeriod;
            if stage == Stage::GracePeriod && old.is_none_or(|old| old.changes_all_ids(own)) {
                view.suspension = Some(SuspendReason::ConfigChanging);
            }
            if let Some(old) = old.filter(|old| old.table_digest != own.table_digest || old.namespace != own.namespace)
            {
                view.others.push(self.other(old, stage)?);
            }
        }
        Ok(view)
    }

    fn other(&self, description: &Description, stage: Stage) -> Result<OtherConfig, String> {
        let routes = description.table.to_routes(&self.defaults);
        let routes = routes.ok_or("the store's configuration has settings that need a newer version of oncegate")?;
        Ok(OtherConfig { namespace: description.namespace.clone(), routes, stage })
    }

    fn conflict(&self, stored: &StoredConfig, changes: &str, affected: &str) -> Conflict {
        let flag = self.flag_for(stored);
        let mut remedy = format!("use the store's settings, or switch the store to these with `oncegate run {flag}`");
        if stored.history.is_rollback(&self.preferred()) {
            remedy.push_str(
                ". These settings were superseded, so this is expected on an old instance during a deploy, and the \
                 flag would roll the deploy back",
            );
        }
        Conflict {
            message: format!(
                "the store was written with a different configuration: {changes}. {affected} get 503, because their \
                 retries could execute again"
            ),
            remedy,
        }
    }
}
