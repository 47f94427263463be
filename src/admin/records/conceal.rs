//! Keeps what `${…}` has put in an ID setting out of the records that the API shows and searches.
//!
//! A record is concealed when it is written, unless an older release wrote it, or its route had the
//! value as a literal then.

use std::{collections::HashMap, sync::Arc};

use oncegate_core::{
    idempotency::{
        RouteName,
        record::{
            details::{References, RequestDetails},
            reference,
        },
    },
    routes::{Expansions, PathTemplate, RouteTable},
};

use super::search::Search;

#[derive(Default)]
pub(in crate::admin) struct Concealer {
    expansions: Expansions,
    templates: HashMap<RouteName, PathTemplate>,
}

impl Concealer {
    pub(in crate::admin) fn new(routes: &RouteTable) -> Self {
        let templates = routes
            .all()
            .map(|route| (route.name.clone(), route.matcher.path.clone()));

        Self {
            expansions: routes.expansions.clone(),
            templates: templates.collect(),
        }
    }

    /// Conceals the references in the `details` of a record of `route`.
    pub(super) fn conceal(&self, route: &RouteName, details: &mut Option<Arc<RequestDetails>>) {
        if !self.expansions.settings.is_empty()
            && let Some(details) = details
            && let References::Plain(references) = &mut Arc::make_mut(details).references
        {
            let template = self.templates.get(route);
            reference::conceal(references, |source, value| {
                self.expansions.conceal_reference(template, source, value)
            });
        }
    }

    /// Returns the search for `text` as a record of `route` would show it, if it is a path
    /// and that differs.
    ///
    /// A path from the API's own log thus finds its record. A part of a secret finds nothing, or a
    /// reader could guess it character by character.
    pub(super) fn conceal_search(&self, route: &RouteName, text: &str) -> Option<Search> {
        let path = Some(text.trim()).filter(|text| text.starts_with('/'))?;
        let shown = self
            .expansions
            .conceal_path(self.templates.get(route), path)?;
        Some(Search::new(&shown))
    }
}
