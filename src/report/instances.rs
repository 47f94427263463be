//! Compares the statuses of the live instances, and words what that shows.

use std::{collections::BTreeSet, iter, time::Duration};

use oncegate_core::routes::RouteDigests;

use super::{
    document::{
        FindingReport, InstanceReport, Party,
        Severity::{self, Error, Note, Warning},
    },
    status::Status,
};
use crate::{
    plural::pluralize,
    store::backend::status::{READ_LIMIT, StatusRead},
    telemetry::log::with_sources,
};

/// How many instances or routes one finding names.
const MAX_NAMES: usize = 5;

/// A shorter difference in modes is only a warning, because every rollout causes one.
const LONG_DIFFERENCE: Duration = Duration::from_mins(1);

/// The live instances that share a store and a namespace.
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

    /// Returns the instances that are not draining.
    fn serving(&self) -> impl Iterator<Item = &Status> {
        self.statuses.iter().filter(|status| !status.draining)
    }

    pub(crate) fn serving_count(&self) -> usize {
        self.serving().count()
    }

    /// Returns the names of the instances that keep running other routes or modes than `routes`.
    pub(crate) fn without_routes(&self, routes: &RouteDigests) -> Vec<String> {
        let others = self.serving().filter(|status| status.digests != *routes);
        others.map(Status::name).collect()
    }

    /// Returns the finding `instances-differ`, unless they agree.
    pub(crate) fn disagreement(&self) -> Option<FindingReport> {
        differing_modes(&Vec::from_iter(self.serving()))
    }

    /// Returns the findings about these instances as seen by `own`, which is not among them.
    pub(super) fn findings(&self, own: &Status) -> impl Iterator<Item = FindingReport> {
        let serving = Vec::from_iter(self.with(own).filter(|status| !status.draining));
        let errors = self.statuses.iter().map(|other| other_errors(other, own));
        let notes = [
            self.other_routes(own),
            self.other_builds(own),
            self.truncated(),
            self.unreadable(),
        ];

        let all = [differing_modes(&serving)].into_iter().chain(errors);
        all.chain(notes).flatten()
    }

    /// Returns `own`, and then the other instances.
    pub(super) fn with<'a>(&'a self, own: &'a Status) -> impl Iterator<Item = &'a Status> {
        iter::once(own).chain(&self.statuses)
    }

    fn other_routes(&self, own: &Status) -> Option<FindingReport> {
        let names = name_list(self.without_routes(&own.digests))?;

        let title = format!("other routes run on {names}");
        Some(finding("other-routes", Note, &title, Self::REMEDY))
    }

    fn other_builds(&self, own: &Status) -> Option<FindingReport> {
        let others = self.serving().filter(|status| status.build != own.build);
        let names = name_list(others.map(Status::name))?;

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

fn other_errors(other: &Status, own: &Status) -> Option<FindingReport> {
    let kinds = Vec::from_iter(other.errors.difference(&own.errors).cloned()).join(", ");

    let title = format!("the instance {} has errors: {kinds}", other.name());
    let remedy = "for the details, run `oncegate report` on that instance";
    (!kinds.is_empty()).then(|| finding("other-instance", Error, &title, remedy))
}

fn differing_modes(serving: &[&Status]) -> Option<FindingReport> {
    let (first, others) = serving.split_first()?;
    let differing = Vec::from_iter(others.iter().filter(|other| differ(first, other)));
    let differing_names = name_list(differing.iter().map(|other| other.name()))?;

    let routes = differing
        .iter()
        .flat_map(|other| differing_routes(first, other).take(MAX_NAMES + 1));
    let routes = BTreeSet::from_iter(routes);
    let named = Vec::from_iter(routes.iter().take(MAX_NAMES).copied().cloned());

    let mut details = Vec::from_iter(named.iter().map(|route| sides(route, serving)));
    if routes.is_empty() {
        details.push(format!(
            "{} differs from {differing_names} in a route that a status leaves out",
            first.name()
        ));
    } else if routes.len() > MAX_NAMES {
        details.push("more routes differ".to_owned());
    }

    let title = "instances differ in what they enforce, so retries can execute again";
    let remedy = format!(
        "{}; instances in front of two different APIs need two values of `store.namespace` \
         (docs/guides/configuration-changes.md)",
        Instances::REMEDY
    );
    Some(FindingReport {
        routes: named,
        details,
        ..finding("instances-differ", severity(serving), title, &remedy)
    })
}

/// Says where `route` enforces, and where it does not.
fn sides(route: &str, serving: &[&Status]) -> String {
    let [enforcing, rest] = [Some(true), Some(false)].map(|enforces| {
        let side = serving.iter().filter(|one| one.enforces(route) == enforces);
        name_list(side.map(|one| one.name())).unwrap_or_default()
    });

    // A forged name must not end its quotation, and then read like oncegate's own advice.
    let route = route.replace('`', "'");
    format!("`{route}` enforces on {enforcing}, but not on {rest}")
}

/// An instance that has just started or changed must not hide an old difference between others.
fn severity(serving: &[&Status]) -> Severity {
    let mut settled = serving
        .iter()
        .filter(|one| one.mode_age() >= LONG_DIFFERENCE);
    match settled.next() {
        Some(first) if settled.any(|other| differ(first, other)) => Error,
        Some(_) | None => Warning,
    }
}

/// Returns whether some route enforces on only one of the two.
fn differ(one: &Status, other: &Status) -> bool {
    // Another `store.hash_key` changes the digest too, so complete lists have the last word.
    let is_truncated = one.omitted_routes > 0 || other.omitted_routes > 0;
    one.digests.enforcing_digest != other.digests.enforcing_digest
        && (is_truncated || differing_routes(one, other).next().is_some())
}

/// Returns the routes that are known to enforce on only one of the two.
fn differing_routes<'a>(one: &'a Status, other: &'a Status) -> impl Iterator<Item = &'a String> {
    // A truncated status knows only its own routes, so the other's need not be tried.
    let unlisted = (other.omitted_routes == 0).then(|| one.routes.keys());
    let unlisted = unlisted.into_iter().flatten();
    let unlisted = unlisted.filter(|route| !other.routes.contains_key(*route));

    other.routes.keys().chain(unlisted).filter(|route| {
        let both = one.enforces(route).zip(other.enforces(route));
        both.is_some_and(|(one, other)| one != other)
    })
}

/// Joins the first few of `names`. Returns `None` if there are none.
pub(crate) fn name_list(names: impl IntoIterator<Item = String>) -> Option<String> {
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
    use serde_json::{Value, json};

    use super::*;
    use crate::{report::status::tests::stored, store::backend::status::StoredStatus};

    /// Returns the findings that an instance with the changes `own` has about `others`.
    fn findings(own: Value, others: impl IntoIterator<Item = Value>) -> Vec<FindingReport> {
        let own = Status::decode(&stored(own)).unwrap();
        let others = Instances::decode(Ok(others.into_iter().map(stored).collect()));
        others.findings(&own).collect()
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

    #[test]
    fn only_errors_that_this_instance_lacks_are_findings() {
        let others = [
            json!({"host": "b", "errors": ["loop"]}),
            json!({"host": "c", "errors": ["loop", "new-kind", "reload-failed"], "build": "2"}),
        ];

        let findings = findings(json!({"errors": ["loop"]}), others);

        assert_eq!(kinds(&findings), ["other-instance", "other-builds"]);
        assert!(findings[0].fails_check && !findings[1].fails_check);
        assert_eq!(
            findings[0].title,
            "the instance c at :80 has errors: new-kind, reload-failed"
        );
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
