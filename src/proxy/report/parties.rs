//! The four parties, each with a fact and its troubles.

use oncegate_core::idempotency::{WallMillis, policy::Mode};

use super::{
    evidence,
    traffic::{Traffic, total},
    wording::duration_text,
};
use crate::{
    fault::Party,
    plural::pluralize,
    proxy::IdempotencyStatus,
    report::{Checks, PartyState, RouteReport, Trouble, requests},
};

pub(super) struct Parties<'a> {
    pub(super) traffic: &'a [Traffic<'a>],
    pub(super) routes: &'a [RouteReport],
    pub(super) checks: &'a Checks,
    pub(super) routes_loaded_at: WallMillis,
    pub(super) now: WallMillis,
}

impl Parties<'_> {
    /// Returns the troubles of all parties, with the most urgent first.
    pub(super) fn troubles(&self) -> Vec<Trouble> {
        let faults =
            evidence::collect(self.traffic, &self.checks.conditions, self.routes_loaded_at);

        let mut ranked = Vec::new();
        for (fault, evidence) in faults {
            let trouble = evidence.to_trouble(fault, self.name(fault.party()), self.now);
            ranked.push((evidence.urgency(&trouble), trouble));
        }

        ranked.sort_by(|(first, _), (second, _)| second.cmp(first));
        ranked.into_iter().map(|(_, trouble)| trouble).collect()
    }

    pub(super) fn states(&self, troubles: &[Trouble]) -> Vec<PartyState> {
        let state = |party| PartyState {
            party,
            name: self.name(party).to_owned(),
            fact: self.fact(party),
            trouble: troubles
                .iter()
                .find(|trouble| trouble.party == party)
                .cloned(),
        };
        [Party::Clients, Party::Oncegate, Party::Store, Party::Api]
            .map(state)
            .into()
    }

    fn name(&self, party: Party) -> &str {
        match party {
            Party::Clients => "Clients",
            Party::Oncegate => "oncegate",
            Party::Store => self.checks.store_name,
            Party::Api => "API",
        }
    }

    /// Returns something that was measured. It never says that all is well, which nobody can know.
    fn fact(&self, party: Party) -> String {
        match party {
            Party::Clients => requests(total(self.traffic, |_| true).count()),
            Party::Oncegate => self.own_fact(),
            Party::Store => self.store_fact(),
            Party::Api => self.api_fact(),
        }
    }

    fn own_fact(&self) -> String {
        if self.checks.is_draining {
            return "draining".to_owned();
        }

        // Without any `[[route]]`, `[defaults]` counts even while it is idle.
        let is_counted = |route: &&RouteReport| route.listed || self.routes.len() == 1;
        let count = |mode| {
            self.routes
                .iter()
                .filter(is_counted)
                .filter(|route| route.mode == mode)
                .count() as u64
        };

        match (count(Mode::Enforce), count(Mode::Shadow)) {
            (enforced, 0) => format!("{} enforced", pluralize(enforced, "route")),
            (0, shadowed) => format!("{} in shadow mode", pluralize(shadowed, "route")),
            (enforced, shadowed) => {
                format!("{enforced} of {} routes enforced", enforced + shadowed)
            }
        }
    }

    fn store_fact(&self) -> String {
        if let Some(ratio) = self.checks.store_usage {
            return format!("{:.0}% full", ratio * 100.0);
        }

        let stored = total(self.traffic, |answer| {
            answer.is(IdempotencyStatus::Executed) && !answer.repeat
        });
        format!("{} stored", pluralize(stored.count(), "new answer"))
    }

    fn api_fact(&self) -> String {
        let successes = total(self.traffic, |answer| answer.is_success() && !answer.repeat);
        if successes.count() == 0 {
            return "0 successes".to_owned();
        }
        format!(
            "last success {} ago",
            duration_text(self.now.since(successes.last_at))
        )
    }
}
