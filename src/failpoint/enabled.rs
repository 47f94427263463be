//! The failpoint implementation, compiled only with the `failpoints` feature and in unit tests.
//!
//! `ONCEGATE_CRASH_AT` and `ONCEGATE_PANIC_AT` accept a point (`dispatched`), its nth occurrence
//! (`dispatched:2`), or a sequence (`dispatched,before-commit:3`). With a sequence, the crash or
//! panic happens at the last point, after the others have been reached in order.

use std::{io::Write, sync::LazyLock};

use oncegate_core::idempotency::WriteKind;
use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};
use strum::IntoEnumIterator;

use super::Point;

/// A deliberate bug in a wrapper around the store, used to verify that the soak tests detect its
/// consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum Defect {
    /// A claim is deleted when its lease expires, as with a simple TTL lock.
    TtlIsLease,
    /// A timed-out execution releases its key.
    ReleaseOnTimeout,
    /// A response is stored without checking the claim token.
    UnfencedCompletion,
    /// The response is sent to the client before it is stored.
    ResponseBeforeRecord,
}

/// The position of a failpoint within a store operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Before the operation is sent.
    Before,
    /// After the operation is sent, before its reply is processed.
    Sent,
    /// After the store has confirmed the operation.
    After,
}

pub(crate) const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " built with the `failpoints` feature: for tests only"
);

/// The name of each store operation, from which the names of its failpoints are derived.
const OPERATIONS: [(&str, WriteKind); 9] = [
    ("claim", WriteKind::Claim),
    ("takeover", WriteKind::Takeover),
    ("renewal", WriteKind::Renewal),
    ("completion", WriteKind::Completion),
    ("release", WriteKind::Release),
    ("restore", WriteKind::Restore),
    ("mark-unknown", WriteKind::MarkUnknown),
    ("mark-expired", WriteKind::MarkExpired),
    ("resolution", WriteKind::Resolution),
];

static PLAN: LazyLock<Result<Plan, String>> =
    LazyLock::new(|| Plan::parse(|name| std::env::var(name).ok()));

#[derive(Debug, Default)]
struct Plan {
    crash: Trigger,
    panic: Trigger,
    defect: Option<Defect>,
}

/// Determines when to crash or panic: when all of its steps have been completed in order.
#[derive(Debug, Default)]
struct Trigger {
    steps: Vec<Step>,
    progress: Mutex<Progress>,
}

/// A step is complete when `point` has been hit `count` times.
#[derive(derive_more::Debug)]
#[debug("({point:?}, {count})")]
struct Step {
    point: Point,
    count: usize,
}

#[derive(Debug, Default)]
struct Progress {
    completed_steps: usize,
    /// The hits so far on the current step.
    hits: usize,
}

/// Logs a warning that this is a test build. Exits with code 2 if a failpoint or defect name is
/// invalid, because the test would otherwise run without injecting anything.
pub(crate) fn announce() {
    match &*PLAN {
        Ok(plan) => {
            tracing::warn!(
                crash = ?plan.crash.steps,
                panic = ?plan.panic.steps,
                defect = ?plan.defect,
                "this binary was built with the `failpoints` feature; do not use it in production"
            );
        }
        Err(error) => {
            print_stderr(error);
            std::process::exit(2);
        }
    }
}

/// Marks a failpoint. Kills the process or panics if the environment selects this point.
pub(crate) fn hit(point: Point) {
    let Ok(plan) = &*PLAN else { return };

    let must_crash = plan.crash.count_hit(point);
    if must_crash {
        print_stderr(&format!("crashing at {}", point_name(point)));
        // SIGKILL ensures that no destructor runs and no buffer is flushed. The loop keeps this
        // thread from continuing until the signal takes effect.
        let _ = kill_process(getpid(), Signal::KILL);
        loop {
            std::thread::park();
        }
    }

    let must_panic = plan.panic.count_hit(point);
    if must_panic {
        print_stderr(&format!("panicking at {}", point_name(point)));
        std::panic::panic_any("failpoint");
    }
}

pub(crate) fn is_injected(defect: Defect) -> bool {
    PLAN.as_ref().is_ok_and(|plan| plan.defect == Some(defect))
}

/// Returns the names of all failpoints.
pub fn names() -> impl Iterator<Item = String> {
    named_points().into_iter().map(|(name, _)| name)
}

fn named_points() -> Vec<(String, Point)> {
    let mut points = Vec::new();
    for (name, operation) in OPERATIONS {
        let at = |stage| Point::Store(operation, stage);
        points.push((format!("before-{name}"), at(Stage::Before)));
        points.push((format!("{name}-sent"), at(Stage::Sent)));
        points.push((format!("after-{name}"), at(Stage::After)));
    }

    // `Point::iter` yields all variants except `Point::Store`, which is covered above.
    for point in Point::iter() {
        let name: &str = point.into();
        points.push((name.to_owned(), point));
    }
    points
}

/// Writes directly to stderr, because queued log lines are lost when the process is killed.
fn print_stderr(text: &str) {
    let _ = std::io::stderr().write_all(format!("failpoint: {text}\n").as_bytes());
}

impl Plan {
    fn parse(read_variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let trigger = |variable: &str| match read_variable(variable) {
            Some(text) => Trigger::parse(variable, &text),
            None => Ok(Trigger::default()),
        };
        let crash = trigger("ONCEGATE_CRASH_AT")?;
        let panic = trigger("ONCEGATE_PANIC_AT")?;

        let defect = read_variable("ONCEGATE_DEFECT")
            .map(|name| parse_defect(&name))
            .transpose()?;
        Ok(Self {
            crash,
            panic,
            defect,
        })
    }
}

impl Trigger {
    /// Parses `text`, the value of the environment variable `variable`. The name is for errors.
    fn parse(variable: &str, text: &str) -> Result<Self, String> {
        let mut trigger = Self::default();
        for step in text.split(',') {
            let step = Step::parse(step).map_err(|reason| format!("{variable}: {reason}"))?;
            trigger.steps.push(step);
        }
        Ok(trigger)
    }

    /// Counts a hit of `point`, and returns whether the trigger fires, which it does when this hit
    /// completes its last step.
    fn count_hit(&self, point: Point) -> bool {
        if self.steps.is_empty() {
            return false;
        }

        let mut progress = self.progress.lock();
        let Some(step) = self.steps.get(progress.completed_steps) else {
            return false;
        };
        if step.point != point {
            return false;
        }

        progress.hits += 1;
        if progress.hits == step.count {
            progress.completed_steps += 1;
            progress.hits = 0;
        }
        progress.completed_steps == self.steps.len()
    }
}

impl Step {
    /// Parses `NAME` or `NAME:COUNT`.
    fn parse(text: &str) -> Result<Self, String> {
        let (name, count) = text.split_once(':').unwrap_or((text, "1"));
        let Some(point) = parse_point(name) else {
            return Err(format!("unknown failpoint {name:?}"));
        };
        let Ok(count @ 1..) = count.parse() else {
            return Err(format!("the count in {text:?} must be a positive integer"));
        };
        Ok(Self { point, count })
    }
}

fn parse_defect(name: &str) -> Result<Defect, String> {
    name.parse()
        .map_err(|_| format!("ONCEGATE_DEFECT: unknown defect {name:?}"))
}

fn parse_point(name: &str) -> Option<Point> {
    let (_, point) = named_points()
        .into_iter()
        .find(|(known, _)| known == name)?;
    Some(point)
}

fn point_name(point: Point) -> String {
    let found = named_points()
        .into_iter()
        .find(|(_, known)| *known == point);
    found.map_or_default(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::WriteKind;

    use super::{Plan, Trigger, names, parse_point, point_name};
    use crate::failpoint::{Defect, Point, Stage};

    fn trigger(text: &str) -> Trigger {
        Trigger::parse("VARIABLE", text).unwrap()
    }

    /// Parses an environment that has only the variable `name`, and returns the plan's defect.
    fn defect_with(name: &str, value: &str) -> Result<Option<Defect>, String> {
        let plan = Plan::parse(|variable| (variable == name).then(|| value.to_owned()))?;
        Ok(plan.defect)
    }

    #[test]
    fn point_names_are_unique_and_round_trip() {
        let mut seen = std::collections::BTreeSet::new();
        for name in names() {
            assert_eq!(parse_point(&name).map(point_name), Some(name.clone()));
            let is_new = seen.insert(name.clone());
            assert!(is_new, "duplicate failpoint name {name}");
        }

        assert_eq!(
            parse_point("claim-sent"),
            Some(Point::Store(WriteKind::Claim, Stage::Sent))
        );
        // This name must not be parsed as the `-sent` stage of a store operation.
        assert_eq!(parse_point("response-sent"), Some(Point::ResponseSent));
    }

    #[test]
    fn trigger_fires_once_on_nth_hit() {
        let trigger = trigger("dispatched:2");
        let fires_after = |point| trigger.count_hit(point);

        assert!(!fires_after(Point::Dispatched));
        assert!(!fires_after(Point::Dispatch));
        assert!(fires_after(Point::Dispatched));
        assert!(!fires_after(Point::Dispatched));
    }

    #[test]
    fn sequence_fires_at_last_step() {
        let trigger = trigger("before-commit,dispatched:2");
        let fires_after = |point| trigger.count_hit(point);

        assert!(
            !fires_after(Point::Dispatched),
            "hits before the first step must not count"
        );
        assert!(!fires_after(Point::BeforeCommit));
        assert!(!fires_after(Point::Dispatched));
        assert!(fires_after(Point::Dispatched));
    }

    #[test]
    fn invalid_names_are_rejected() {
        for text in [
            "",
            "before",
            "before-lunch",
            "claim",
            "dispatched:0",
            "dispatched:x",
            "dispatched,",
            "claim-sent:",
        ] {
            assert!(Trigger::parse("VARIABLE", text).is_err(), "{text:?}");
        }

        assert_eq!(
            defect_with("ONCEGATE_DEFECT", "ttl-is-lease"),
            Ok(Some(Defect::TtlIsLease))
        );
        assert!(defect_with("ONCEGATE_DEFECT", "ttl").is_err());
        assert!(defect_with("ONCEGATE_CRASH_AT", "nowhere").is_err());
        assert!(defect_with("ONCEGATE_PANIC_AT", "nowhere").is_err());
        assert_eq!(defect_with("OTHER", "nowhere"), Ok(None));
    }
}
