//! Warns that a verdict does not stop a retry, if its route does not enforce on every instance.

use std::{cell::RefCell, collections::HashMap};

use oncegate_core::idempotency::policy::Mode;

use crate::{
    admin::api_types::RecordInfo,
    cli::{admin_client::AdminClient, output},
    report::{Report, document::RouteReport},
};

const MAY_HAVE_RUN: &str = "a retry can reach your API and run the operation again, whatever your \
     verdict. One may already have done so without changing the record, so check your backend";

/// Prints the warning about each route once.
pub(super) struct Enforcement {
    /// Why each route may not enforce, or `None` if it does or the warning has been printed.
    gaps: RefCell<HashMap<String, Option<String>>>,
    /// Why a route that is missing from `gaps` may not enforce.
    gap_of_others: &'static str,
}

impl Enforcement {
    /// Reads the report. A verdict does not depend on it, so a failure only changes the warning.
    pub(super) fn read(client: &AdminClient) -> Self {
        let Ok(report) = client.get::<Report>("/report") else {
            return Self {
                gaps: RefCell::default(),
                gap_of_others: "may not enforce, because the report cannot be read",
            };
        };

        let routes = report.routes.iter();
        let gaps = routes.map(|route| (route.name.clone(), gap(route)));
        Self {
            gaps: RefCell::new(gaps.collect()),
            gap_of_others: "no longer exists, so it does not enforce, unless another has taken its \
                            place",
        }
    }

    pub(super) fn warn_about(&self, record: &RecordInfo) {
        let Some(route) = &record.route else {
            return;
        };

        let earlier = self.gaps.borrow_mut().insert(route.clone(), None);
        if let Some(gap) = earlier.unwrap_or_else(|| Some(self.gap_of_others.to_owned())) {
            let warning = format!("warning: the route `{route}` {gap}\n  {MAY_HAVE_RUN}\n");
            output::print_stderr(&warning);
        }
    }
}

fn gap(route: &RouteReport) -> Option<String> {
    match route.mode {
        Mode::Shadow => Some("does not enforce, because it is in shadow mode".to_owned()),
        Mode::Off => Some("does not enforce, because it is off".to_owned()),
        Mode::Enforce if route.differs_on.is_empty() => None,
        Mode::Enforce => Some(format!(
            "does not enforce on every instance, or not alike: it may differ on {}",
            route.differs_on.join(", ")
        )),
    }
}
