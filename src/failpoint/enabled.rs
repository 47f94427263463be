//! The failpoint implementation, compiled only with the `failpoints` feature and in unit tests.
//!
//! `ONCEGATE_CRASH_AT` and `ONCEGATE_PANIC_AT` accept a point (`dispatched`), its nth occurrence
//! (`dispatched:2`), or a sequence (`dispatched,before-commit:3`). With a sequence, the crash or
//! panic happens at the last point, after the others have been reached in order.

use std::{io::Write, sync::LazyLock};

use oncegate_core::idempotency::WriteKind;
use parking_lot::Mutex;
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

/// The version string printed by `--version`.
pub(crate) const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " built with the `failpoints` feature: for tests only"
);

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

/// The failures requested through environment variables.
static PLAN: LazyLock<Result<Plan, String>> =
    LazyLock::new(|| Plan::parse(|name| std::env::var(name).ok()));

#[derive(Debug, Default)]
struct Plan {
    crash: Trigger,
    panic: Trigger,
    defect: Option<Defect>,
}

/// Determines when to crash or panic: after each `(point, count)` step, in order, has been hit
/// `count` times.
#[derive(Debug, Default)]
struct Trigger {
    steps: Vec<(Point, usize)>,
    /// The number of completed steps, and the hits so far on the current step.
    progress: Mutex<(usize, usize)>,
}

/// Logs a warning that this is a test build. Exits with code 2 if a failpoint or defect name is
/// invalid, because the test would otherwise run without injecting anything.
pub(crate) fn announce() {
    match &*PLAN {
        Ok(plan) => {
            tracing::warn!(
                crash = ?plan.crash.steps, panic = ?plan.panic.steps, defect = ?plan.defect,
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
    if plan.crash.fires_at(point) {
        print_stderr(&format!("crashing at {}", point_name(point)));
        // SIGKILL ensures that no destructor runs and no buffer is flushed.
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
        loop {
            std::thread::park();
        }
    }
    if plan.panic.fires_at(point) {
        print_stderr(&format!("panicking at {}", point_name(point)));
        std::panic::panic_any("failpoint");
    }
}

/// Returns whether `ONCEGATE_DEFECT` selects `defect`.
pub(crate) fn is_injected(defect: Defect) -> bool {
    PLAN.as_ref().is_ok_and(|plan| plan.defect == Some(defect))
}

/// Returns the names of all failpoints.
pub fn names() -> impl Iterator<Item = String> {
    named_points().map(|(name, _)| name)
}

fn named_points() -> impl Iterator<Item = (String, Point)> {
    let store = OPERATIONS.into_iter().flat_map(|(name, operation)| {
        [
            (
                format!("before-{name}"),
                Point::Store(operation, Stage::Before),
            ),
            (format!("{name}-sent"), Point::Store(operation, Stage::Sent)),
            (
                format!("after-{name}"),
                Point::Store(operation, Stage::After),
            ),
        ]
    });
    store.chain(Point::iter().map(|point| (<&str>::from(point).to_owned(), point)))
}

/// Writes directly to stderr, because queued log lines are lost when the process is killed.
fn print_stderr(text: &str) {
    let _ = std::io::stderr().write_all(format!("failpoint: {text}\n").as_bytes());
}

impl Plan {
    fn parse(variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let trigger = |name: &str| {
            variable(name).map_or(Ok(Trigger::default()), |text| Trigger::parse(name, &text))
        };
        let defect = |text: String| {
            text.parse()
                .map_err(|_| format!("ONCEGATE_DEFECT: unknown defect {text:?}"))
        };
        Ok(Self {
            crash: trigger("ONCEGATE_CRASH_AT")?,
            panic: trigger("ONCEGATE_PANIC_AT")?,
            defect: variable("ONCEGATE_DEFECT").map(defect).transpose()?,
        })
    }
}

impl Trigger {
    fn parse(variable: &str, text: &str) -> Result<Self, String> {
        let step = |label: &str| {
            let (name, times) = label.split_once(':').unwrap_or((label, "1"));
            let point = parse_point(name)
                .ok_or_else(|| format!("{variable}: unknown failpoint {name:?}"))?;
            match times.parse() {
                Ok(times @ 1..) => Ok((point, times)),
                Ok(_) | Err(_) => Err(format!(
                    "{variable}: the count in {label:?} must be a positive integer"
                )),
            }
        };
        let steps = text.split(',').map(step).collect::<Result<_, _>>()?;
        Ok(Self {
            steps,
            progress: Mutex::default(),
        })
    }

    fn fires_at(&self, point: Point) -> bool {
        if self.steps.is_empty() {
            return false;
        }
        let mut progress = self.progress.lock();
        let (completed, hits) = &mut *progress;
        let Some((_, times)) = self
            .steps
            .get(*completed)
            .filter(|(wanted, _)| *wanted == point)
        else {
            return false;
        };
        *hits += 1;
        if *hits == *times {
            (*completed, *hits) = (*completed + 1, 0);
        }
        *completed == self.steps.len()
    }
}

fn parse_point(name: &str) -> Option<Point> {
    named_points().find_map(|(known, point)| (known == name).then_some(point))
}

fn point_name(point: Point) -> String {
    named_points()
        .find_map(|(name, known)| (known == point).then_some(name))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::WriteKind;

    use super::{Plan, Trigger, names, parse_point, point_name};
    use crate::failpoint::{Defect, Point, Stage};

    fn trigger(text: &str) -> Trigger {
        Trigger::parse("VARIABLE", text).unwrap()
    }

    #[test]
    fn point_names_are_unique_and_round_trip() {
        let mut seen = std::collections::BTreeSet::new();
        for label in names() {
            assert_eq!(parse_point(&label).map(point_name), Some(label.clone()));
            assert!(
                seen.insert(label.clone()),
                "duplicate failpoint name {label}"
            );
        }
        assert_eq!(
            parse_point("claim-sent"),
            Some(Point::Store(WriteKind::Claim, Stage::Sent))
        );
        // Must not be parsed as the `-sent` stage of a store operation.
        assert_eq!(parse_point("response-sent"), Some(Point::ResponseSent));
    }

    #[test]
    fn trigger_fires_once_on_nth_hit() {
        let trigger = trigger("dispatched:2");
        let reached: Vec<bool> = [
            Point::Dispatched,
            Point::Dispatch,
            Point::Dispatched,
            Point::Dispatched,
        ]
        .into_iter()
        .map(|point| trigger.fires_at(point))
        .collect();
        assert_eq!(reached, [false, false, true, false]);
    }

    #[test]
    fn sequence_fires_at_last_step() {
        let trigger = trigger("before-commit,dispatched:2");
        assert!(
            !trigger.fires_at(Point::Dispatched),
            "hits before the first step must not count"
        );
        assert!(!trigger.fires_at(Point::BeforeCommit));
        assert!(!trigger.fires_at(Point::Dispatched));
        assert!(trigger.fires_at(Point::Dispatched));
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
        let plan = |name: &'static str, value: &'static str| {
            Plan::parse(move |variable| (variable == name).then(|| value.to_owned()))
                .map(|plan| plan.defect)
        };
        assert_eq!(
            plan("ONCEGATE_DEFECT", "ttl-is-lease"),
            Ok(Some(Defect::TtlIsLease))
        );
        assert!(plan("ONCEGATE_DEFECT", "ttl").is_err());
        assert!(plan("ONCEGATE_CRASH_AT", "nowhere").is_err());
        assert!(plan("ONCEGATE_PANIC_AT", "nowhere").is_err());
        assert_eq!(plan("OTHER", "nowhere"), Ok(None));
    }
}
