//! Limits how much pattern matching a decision may do, so that the proxy can repeat a long one on
//! another thread.
//!
//! A match costs the length of its value times the [size](Size) of its pattern. Which values a
//! decision matches, and how often, is known only while it runs. Each match therefore charges the
//! budget of the enclosing [`MatchBudget::run`], if there is one.
//!
//! A match that exceeds the budget is skipped, and `run` then discards the decision. A caller gets
//! either the result that it would get without a budget, or none.

use std::{cell::Cell, mem::DropGuard};

use regex_syntax::hir::{Hir, HirKind};

thread_local! {
    /// `None` once the budget has been exceeded.
    static REMAINING: Cell<Option<MatchBudget>> = const { Cell::new(Some(MatchBudget::Unlimited)) };
}

/// The total cost that the matches of one decision may have.
#[derive(Clone, Copy, Debug)]
pub enum MatchBudget {
    /// At most this cost.
    Limited(u64),
    /// Any cost.
    Unlimited,
}

impl MatchBudget {
    /// Returns the result of `decide`, or `None` if its matches exceed this budget.
    ///
    /// `decide` must have no side effects, because it continues after a match has been skipped.
    pub fn run<T>(self, decide: impl FnOnce() -> T) -> Option<T> {
        let outer = REMAINING.replace(Some(self));
        let _restore = DropGuard::new(outer, |outer| REMAINING.set(outer));

        let decision = decide();
        REMAINING.get().map(|_| decision)
    }

    fn after(self, cost: u64) -> Option<Self> {
        match self {
            Self::Limited(limit) => limit.checked_sub(cost).map(Self::Limited),
            Self::Unlimited => Some(self),
        }
    }
}

/// The number of literal bytes, classes and assertions in a pattern, with each count such as `{500}`
/// written out. At worst, a match tests each byte of its value against all of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size(u64);

impl Size {
    /// The parser limits the nesting of `pattern`, and so the depth of this recursion.
    pub(super) fn of(pattern: &Hir) -> Self {
        Self(match pattern.kind() {
            HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) => 1,
            HirKind::Literal(literal) => literal.0.len() as u64,
            HirKind::Capture(capture) => Self::of(&capture.sub).0,
            HirKind::Repetition(repetition) => {
                let copies = repetition.max.unwrap_or(repetition.min).max(1);
                Self::of(&repetition.sub).0.saturating_mul(copies.into())
            }
            HirKind::Concat(parts) | HirKind::Alternation(parts) => parts
                .iter()
                .map(|part| Self::of(part).0)
                .fold(0, u64::saturating_add),
        })
    }

    /// Charges a match on `length` bytes, and returns whether it may run.
    pub(super) fn try_charge(self, length: usize) -> bool {
        let cost = self.0.saturating_mul(length as u64);
        let remaining = REMAINING.get().and_then(|budget| budget.after(cost));

        REMAINING.set(remaining);
        remaining.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::MatchBudget::*;
    use crate::idempotency::policy::{KeyPattern, condition::Condition};

    fn matches(pattern: &str, value: &str) -> bool {
        let condition: Condition = format!("body~={pattern}").parse().unwrap();
        condition.pattern().unwrap().matches(value)
    }

    #[test]
    fn match_costs_its_length_times_the_size_of_its_pattern() {
        let value = "a".repeat(600);

        for (pattern, size) in [
            ("a+", 1),
            ("pay|refund|a*", 10),
            (".*a.{500}", 502),
            ("(?i).*(exception|fatal error)?.*", 22),
            ("((aa){10,}){1,3}", 60),
        ] {
            let cost = 600 * size;
            let as_key = KeyPattern::new(pattern).unwrap();
            let as_condition = || matches(pattern, &value);

            for decide in [&as_condition as &dyn Fn() -> bool, &|| {
                as_key.matches(&value)
            }] {
                assert_eq!(Limited(cost).run(decide), Some(true), "{pattern}");
                assert_eq!(Limited(cost - 1).run(decide), None, "{pattern}");
                assert_eq!(Unlimited.run(decide), Some(true), "{pattern}");
            }
        }
    }

    #[test]
    fn matches_of_one_decision_share_its_budget() {
        let decide = || ["aaa", "aaa", ""].map(|value| matches("a*", value));

        assert_eq!(Limited(6).run(decide), Some([true; 3]));
        assert_eq!(Limited(5).run(decide), None);
    }

    #[test]
    fn exceeded_budget_ends_with_its_decision_even_after_a_panic() {
        assert_eq!(Limited(0).run(|| matches("a", "a")), None);
        assert!(matches("a", "a"));

        catch_unwind(|| Limited(0).run(|| assert!(matches("a", "a")))).unwrap_err();
        assert!(matches("a", "a"));
    }
}
