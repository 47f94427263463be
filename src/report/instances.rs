//! Compares the statuses of the live instances, and words what that shows.

mod differences;
mod errors;

use std::{collections::BTreeMap, iter};

use oncegate_core::{
    idempotency::{HashKey, policy::Mode},
    routes::{RouteDigests, RouteTable, TableProtection},
};

use self::differences::{Aspect, differ};
use super::{
    document::{
        FindingReport, InstanceReport, Party, RouteReport,
        Severity::{self, Error, Note},
    },
    status::{Status, instance_name},
};
use crate::{
    plural::pluralize,
    store::{
        backend::status::{READ_LIMIT, StatusRead},
        checks::id_settings::Peers,
    },
    telemetry::log::with_sources,
};

/// How many instances or differences one finding names.
const MAX_NAMES: usize = 5;

/// Shadow mode and enforcement have separate records, so neither finds those of the other.
const UNCOUNTED_REPEATS: &str = "instances differ in this route's mode, so repeats between them \
                                 are in no count, and not in the list of duplicates";

/// The live instances that share a store and a namespace.
#[derive(Default)]
pub(crate) struct Instances {
    /// In the order of their names.
    pub(super) statuses: Vec<Status>,
    /// Why some instances may be missing.
    pub(crate) gap: Option<String>,
}

impl Instances {
    /// The cure for differing digests, which a variable in `mode` or another key can cause too.
    pub(crate) const REMEDY: &str = "give every instance the same file, variables and \
                                     `store.hash_key`, and reload or restart it";

    pub(crate) fn decode(stored: StatusRead) -> Self {
        let all = stored.as_deref().unwrap_or_default();
        let mut statuses = Vec::from_iter(all.iter().filter_map(Status::decode));
        statuses.sort_by_cached_key(Status::name);

        let gap = match (&stored, all.len() - statuses.len()) {
            (Err(error), _) => Some(format!(
                "cannot read the statuses of other instances: {}",
                with_sources(error)
            )),
            (Ok(_), _) if all.len() >= READ_LIMIT => Some(format!(
                "there are over {} statuses, so instances may be missing",
                READ_LIMIT - 1
            )),
            (Ok(_), 0) => None,
            (Ok(_), 1) => Some("1 status cannot be read, so an instance may be missing".into()),
            (Ok(_), count) => Some(format!(
                "{count} statuses cannot be read, so instances may be missing"
            )),
        };
        Self { statuses, gap }
    }

    /// Returns these instances without those on this host that listen on `address`.
    #[must_use]
    pub(crate) fn without_own(mut self, address: &str) -> Self {
        let name = instance_name(address);
        self.statuses.retain(|status| status.name() != name);
        self
    }

    /// Returns the instances that are not draining.
    fn serving(&self) -> impl Iterator<Item = &Status> {
        self.statuses.iter().filter(|status| !status.draining)
    }

    pub(crate) fn serving_count(&self) -> usize {
        self.serving().count()
    }

    /// Returns the names of the instances that keep running other routes than those with these
    /// digests.
    pub(super) fn without_routes(
        &self,
        digests: &RouteDigests,
        protection: Option<&TableProtection>,
    ) -> Vec<String> {
        let others = self.serving().filter(|status| {
            let both = status.protection.as_ref().zip(protection);
            status.digests != *digests || both.is_some_and(|(theirs, ours)| theirs != ours)
        });
        others.map(Status::name).collect()
    }

    /// Returns what a message about the ID settings of `routes` and `key` says of these instances.
    pub(crate) fn peers(&self, routes: &RouteTable, key: &HashKey) -> Peers {
        // The digests of a large table take a while.
        if self.statuses.is_empty() {
            return Peers::default();
        }
        let (digests, protection) = (routes.digests(key), routes.protection(key).table);

        let mut by_hash_key = BTreeMap::new();
        for status in self.serving() {
            if let Some(table) = &status.protection {
                let name = by_hash_key.entry(table.hash_key.clone());
                name.or_insert_with(|| status.name());
            }
        }

        let differences = differences::find(&Vec::from_iter(self.serving()));
        Peers {
            by_hash_key,
            with_other_settings: name_list(self.without_routes(&digests, Some(&protection))),
            do_disagree: differences.iter().any(|one| match one.aspect {
                Aspect::HashKey | Aspect::IdSettings | Aspect::Requests => true,
                Aspect::Mode | Aspect::EncryptionKeys => false,
            }),
        }
    }

    /// Returns the finding `instances-differ`, unless they agree.
    pub(crate) fn disagreement(&self) -> Option<FindingReport> {
        differences::report(&Vec::from_iter(self.serving()))
    }

    /// Returns the findings about these instances as seen by `own`, which is not among them.
    pub(super) fn findings(&self, own: &Status) -> Vec<FindingReport> {
        let serving = Vec::from_iter(self.with(own).filter(|status| !status.draining));
        let notes = [
            self.other_routes(own),
            self.other_builds(own),
            self.truncated(),
            self.unreadable(),
        ];

        let mut findings = Vec::from_iter(differences::report(&serving));
        findings.extend(errors::report(own, &self.statuses));
        findings.extend(notes.into_iter().flatten());
        findings
    }

    /// Notes in the `routes` of `own` where other instances treat them differently.
    pub(super) fn mark_routes(&self, own: &Status, routes: &mut [RouteReport]) {
        let mut modes: BTreeMap<&str, Vec<Mode>> = BTreeMap::new();
        for (name, route) in self.serving().flat_map(|other| &other.routes) {
            modes.entry(name).or_default().push(route.mode);
        }
        for route in routes.iter_mut() {
            let others = modes.get(&*route.name).into_iter().flatten();
            if others.copied().any(|mode| mode != route.mode) {
                route.card.facts.push(UNCOUNTED_REPEATS.to_owned());
            }
        }

        let differing = Vec::from_iter(self.serving().filter(|other| differ(own, other)));

        for route in routes.iter_mut().filter(|one| one.mode == Mode::Enforce) {
            let others = differing.iter();
            let others = others.filter(|other| !other.enforces_like(own, &route.name));
            route.differs_on = others.take(MAX_NAMES).map(|one| one.name()).collect();
        }
    }

    /// Returns `own`, and then the other instances.
    pub(super) fn with<'a>(&'a self, own: &'a Status) -> impl Iterator<Item = &'a Status> {
        iter::once(own).chain(&self.statuses)
    }

    fn other_routes(&self, own: &Status) -> Option<FindingReport> {
        let names = name_list(self.without_routes(&own.digests, own.protection.as_ref()))?;

        let title = format!("other routes run on {names}");
        Some(finding("other-routes", Note, &title, Self::REMEDY))
    }

    fn other_builds(&self, own: &Status) -> Option<FindingReport> {
        let names = names(self.serving().filter(|status| status.build != own.build))?;

        let title = format!("other builds run on {names}");
        let remedy = "finish the upgrade (docs/upgrading.md)";
        Some(finding("other-builds", Note, &title, remedy))
    }

    fn truncated(&self) -> Option<FindingReport> {
        let truncated = self.statuses.iter().filter(|one| one.omitted_routes > 0);
        let omissions = name_list(truncated.map(|status| {
            let routes = pluralize(status.omitted_routes, "route");
            format!("{routes} of {}", status.name())
        }))?;

        let title = format!("a status is limited to 4 KiB, so the counts leave out {omissions}");
        let remedy = "the metrics have the counts of every route";
        Some(finding("status-truncated", Note, &title, remedy))
    }

    fn unreadable(&self) -> Option<FindingReport> {
        let title = self.gap.as_ref()?;
        let remedy = "this report covers only the instances that it lists, or only this one";
        Some(finding("status-unreadable", Note, title, remedy))
    }
}

impl Status {
    /// Returns this instance's entry in the report of `own`.
    pub(super) fn report(&self, own: &Self) -> InstanceReport {
        let (is_this, age_seconds) = (self.id == own.id, self.age.as_secs());
        let mut text = if is_this {
            format!("oncegate {}, this instance", self.build)
        } else {
            format!("oncegate {}, updated {age_seconds} s ago", self.build)
        };
        if self.draining {
            text += ", draining";
        }
        if !self.errors.is_empty() && self.errors.iter().all(|kind| self.has_ended(kind)) {
            text += ", its errors have ended";
        }

        InstanceReport {
            id: self.id.clone(),
            name: self.name(),
            build: self.build.clone(),
            is_this,
            draining: self.draining,
            age_seconds,
            errors: Vec::from_iter(self.errors.iter().cloned()),
            omitted_routes: self.omitted_routes,
            text,
        }
    }
}

/// Returns the [list](name_list) of the names of `instances`.
fn names<'s>(instances: impl IntoIterator<Item = &'s Status>) -> Option<String> {
    name_list(instances.into_iter().map(Status::name))
}

/// Joins the first few of `names`. Returns `None` if there are none.
fn name_list(names: impl IntoIterator<Item = String>) -> Option<String> {
    let mut names = names.into_iter();
    let list = Vec::from_iter(names.by_ref().take(MAX_NAMES)).join(", ");

    match names.count() {
        0 => (!list.is_empty()).then_some(list),
        more => Some(format!("{list} and {more} more")),
    }
}

fn finding(kind: &str, severity: Severity, title: &str, remedy: &str) -> FindingReport {
    FindingReport {
        kind: kind.to_owned(),
        severity,
        party: (severity > Note).then_some(Party::Oncegate),
        routes: Vec::new(),
        has_ended: false,
        fails_check: severity == Error,
        title: title.to_owned(),
        details: Vec::new(),
        remedy: Some(remedy.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::{Severity::Warning, *};
    use crate::{report::status::tests::stored, store::backend::status::StoredStatus};

    /// Returns the findings that an instance with the changes `own` has about `others`.
    fn findings(own: Value, others: impl IntoIterator<Item = Value>) -> Vec<FindingReport> {
        let own = Status::decode(&stored(own)).unwrap();
        let others = Instances::decode(Ok(others.into_iter().map(stored).collect()));
        others.findings(&own)
    }

    fn kinds(findings: &[FindingReport]) -> Vec<&str> {
        findings.iter().map(|finding| &*finding.kind).collect()
    }

    fn shadowing(host: &str, mode_age_ms: u64) -> Value {
        json!({
            "host": host, "mode_age_ms": mode_age_ms, "enforcing_digest": "other",
            "routes": {"pay": {"mode": "shadow"}},
        })
    }

    #[test]
    fn difference_is_an_error_once_both_sides_are_a_minute_old() {
        for (own_age, other_age, severity) in [
            (60_000, 59_999, Warning),
            (59_999, u64::MAX, Warning),
            (60_000, 60_000, Error),
        ] {
            let own = json!({"mode_age_ms": own_age});
            let findings = findings(own, [shadowing("b", other_age)]);

            assert_eq!(kinds(&findings), ["instances-differ", "other-routes"]);
            assert_eq!(findings[0].severity, severity);
            assert_eq!(findings[0].fails_check, severity == Error);
            assert_eq!(
                findings[0].details,
                ["`pay` enforces on a at :80, but not on b at :80"]
            );
        }
    }

    #[test]
    fn age_in_the_store_counts_towards_the_minute() {
        let sides = [json!({"mode_age_ms": 50_000}), shadowing("b", 50_000)];
        let sides = sides.map(|changes| StoredStatus {
            age: Some(Duration::from_secs(10)),
            ..stored(changes)
        });

        let finding = Instances::decode(Ok(sides.into())).disagreement();

        assert_eq!(finding.unwrap().severity, Error);
    }

    #[test]
    fn new_or_draining_instance_sees_an_old_difference_between_others() {
        for own in [json!({}), json!({"draining": true})] {
            let old = json!({"host": "b", "mode_age_ms": 60_000});

            let findings = findings(own, [old, shadowing("c", 60_000)]);

            assert_eq!(findings[0].severity, Error);
        }
    }

    #[test]
    fn draining_instance_does_not_differ() {
        let mut draining = shadowing("b", 0);
        draining["draining"] = true.into();

        assert!(findings(json!({}), [draining.clone()]).is_empty());
        assert_eq!(kinds(&findings(draining, [json!({})])), ["other-routes"]);
    }

    #[test]
    fn missing_route_has_the_default_mode() {
        let without_pay =
            |mode| json!({"routes": {}, "default_mode": mode, "enforcing_digest": ""});

        let enforcing = findings(json!({}), [without_pay("enforce")]);
        let shadowing = findings(json!({}), [without_pay("shadow")]);

        assert_eq!(kinds(&enforcing), ["other-routes"]);
        let remedy = enforcing[0].remedy.as_ref().unwrap();
        assert!(
            remedy.contains("variables and `store.hash_key`"),
            "{remedy}"
        );
        assert_eq!(shadowing[0].routes, ["pay"]);
    }

    #[test]
    fn name_of_a_route_stays_quoted() {
        let routes = json!({"pay": {"mode": "enforce"}, "x`; run `y": {"mode": "enforce"}});

        let findings = findings(
            json!({}),
            [json!({"routes": routes, "enforcing_digest": ""})],
        );

        assert!(findings[0].details[0].starts_with("`x'; run 'y` enforces on"));
    }

    #[test]
    fn digest_decides_about_routes_that_are_left_out() {
        let truncated = |digest| json!({"host": "b", "routes": {}, "omitted_routes": 9, "enforcing_digest": digest});

        let same = findings(json!({}), [truncated("e")]);
        let other = findings(json!({}), [truncated("other")]);

        assert_eq!(kinds(&same), ["status-truncated"]);
        assert!(same[0].title.ends_with("leave out 9 routes of b at :80"));
        assert_eq!(
            other[0].details,
            ["a at :80 differs from b at :80 in a route that a status leaves out"]
        );
    }

    fn titles(findings: &[FindingReport]) -> Vec<&str> {
        findings.iter().map(|finding| &*finding.title).collect()
    }

    #[test]
    fn only_errors_that_this_instance_lacks_are_findings() {
        let others = [
            json!({"host": "b", "errors": ["loop", "new-kind"]}),
            json!({"host": "c", "errors": ["loop", "new-kind", "reload-failed"], "build": "2"}),
        ];

        let findings = findings(json!({"errors": ["loop"]}), others);

        assert_eq!(
            titles(&findings),
            [
                "the error `new-kind` occurs on b at :80, c at :80",
                "the error `reload-failed` occurs on c at :80",
                "other builds run on c at :80"
            ]
        );
        assert!(findings[1].fails_check && !findings[2].fails_check);
        assert_eq!(findings[0].party, Some(Party::Oncegate));
    }

    #[test]
    fn error_has_ended_only_once_it_has_on_every_instance() {
        let slow = |host, has_ended| {
            let causes = json!({"api-slow": {"party": "api", "has_ended": has_ended}});
            json!({"host": host, "errors": ["api-slow"], "causes": causes})
        };

        let partly = findings(json!({}), [slow("b", true), slow("c", false)]);
        assert_eq!(titles(&partly), ["the error `api-slow` occurs on c at :80"]);
        assert_eq!(partly[0].details, ["it has ended on b at :80"]);
        assert_eq!(partly[0].party, Some(Party::Api));

        let ended = findings(json!({}), [slow("b", true)]);
        assert_eq!(ended[0].severity, Note);
        assert!(ended[0].has_ended && ended[0].fails_check);

        assert!(findings(slow("a", true), [slow("b", true)]).is_empty());
        assert_eq!(findings(slow("a", true), [slow("b", false)]).len(), 1);
    }

    #[test]
    fn party_of_a_later_build_is_left_out() {
        let other = json!({"errors": ["new"], "causes": {"new": {"party": "a later one"}}});

        assert_eq!(findings(json!({}), [other])[0].party, None);
    }

    /// Returns an instance of this build with the digest `digest`, which has run for a minute.
    fn current(host: &str, digest: &str) -> Value {
        json!({
            "host": host, "mode_age_ms": 60_000, "encryption_keys": ["k"],
            "protection": {"hash_key": "h", "defaults": "d", "digest": digest},
        })
    }

    #[test]
    fn change_on_any_instance_starts_the_minute_again() {
        for (age, severity) in [(59_999, Warning), (60_000, Error)] {
            let mut changed = current("c", "new");
            (changed["mode_age_ms"], changed["has_changed"]) = (age.into(), true.into());

            let findings = findings(current("a", "old"), [current("b", "new"), changed]);

            assert_eq!(findings[0].severity, severity);
        }
    }

    #[test]
    fn status_without_the_digest_is_compared_by_its_modes_and_hides_no_difference() {
        let same = findings(current("a", "1"), [json!({"host": "b"})]);
        assert!(same.is_empty(), "{same:?}");

        let shadow = findings(current("a", "1"), [shadowing("b", 0)]);
        assert_eq!(shadow[0].routes, ["pay"]);

        let others = findings(json!({}), [current("b", "1"), current("c", "2")]);
        assert_eq!(
            others[0].details,
            ["b at :80 differs from c at :80 in a route that only one of them has"]
        );
    }

    #[test]
    fn every_instance_needs_the_first_encryption_key_of_each() {
        let with_keys = |host, keys: &str| {
            let mut status = current(host, "1");
            status["encryption_keys"] = keys.split(',').collect();
            status
        };

        for (one, other, do_differ) in [
            ("old", "old,new", false),
            ("old,new", "new,old", false),
            ("new,old", "new", false),
            ("", ",new", false),
            ("old", "new,old", true),
            ("old,new", "new", true),
            ("", "new,", true),
        ] {
            let findings = findings(with_keys("a", one), [with_keys("b", other)]);

            assert_eq!(findings.len(), usize::from(do_differ), "{one} | {other}");
        }
    }

    #[test]
    fn many_statuses_give_short_findings() {
        let others = (0..READ_LIMIT).map(|number| shadowing(&format!("b{number}"), 0));

        let findings = findings(json!({}), others);

        assert_eq!(
            kinds(&findings),
            ["instances-differ", "other-routes", "status-unreadable"]
        );
        assert!(findings[0].details[0].ends_with("b1000 at :80 and 996 more"));
    }
}
