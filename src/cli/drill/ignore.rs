//! The requests that `--ignore` declares safe to repeat.
//!
//! A read by POST and an unprotected write look the same to the drill: both succeed without a
//! record. Only the user can tell them apart, so the drill never guesses.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use http::Request;
use oncegate_core::{
    idempotency::{
        FieldSource, Message,
        policy::condition::{Condition, Test},
    },
    routes::PathTemplate,
};

use crate::plural::pluralize;

/// One value of `--ignore`.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    text: String,
    selector: Selector,
}

#[derive(Clone, Debug)]
enum Selector {
    Path(PathTemplate),
    Condition(Condition),
}

impl Rule {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let selector = if text.starts_with('/') {
            Selector::Path(PathTemplate::parse(text).map_err(|error| error.to_string())?)
        } else {
            Selector::Condition(parse_condition(text)?)
        };

        Ok(Self {
            text: text.to_owned(),
            selector,
        })
    }

    fn matches(&self, request: &Request<Bytes>) -> bool {
        match &self.selector {
            Selector::Path(template) => template.matches_path(request.uri().path()),
            Selector::Condition(condition) => {
                let message = Message {
                    headers: request.headers(),
                    query: request.uri().query().unwrap_or(""),
                    body: request.body(),
                };
                // A request whose field cannot be read may be a write.
                condition.holds(&message) == Ok(true)
            }
        }
    }
}

fn parse_condition(text: &str) -> Result<Condition, String> {
    let condition: Condition = text.parse().map_err(|error| {
        format!("neither a path, which starts with `/`, nor a condition: {error}")
    })?;

    if condition.is_negated() || condition.test == Test::Absent {
        let message = "a negated condition would also hide the writes that you do not expect; \
                       name what is safe to repeat, as in `json:/method=login`";
        return Err(message.to_owned());
    }
    if condition.field == FieldSource::Body {
        return Err("`body` is only for responses; name a field, as in `when`".to_owned());
    }
    Ok(condition)
}

/// The rules of one drill, each with the number of requests that it has hidden.
pub(super) struct Ignored(Vec<(Rule, AtomicUsize)>);

impl Ignored {
    pub(super) fn new(rules: &[Rule]) -> Self {
        let counted = rules.iter().map(|rule| (rule.clone(), AtomicUsize::new(0)));
        Self(counted.collect())
    }

    /// Counts `request` under the first rule that matches it, and returns whether there is one.
    pub(super) fn take(&self, request: &Request<Bytes>) -> bool {
        let Some((_, count)) = self.0.iter().find(|(rule, _)| rule.matches(request)) else {
            return false;
        };

        count.fetch_add(1, Relaxed);
        true
    }

    /// Returns a line for each rule, because a pass says nothing about these requests.
    pub(super) fn summary(&self) -> String {
        let lines = self.0.iter().map(|(rule, count)| {
            let requests = pluralize(count.load(Relaxed), "request");
            format!("--ignore {}: {requests} not judged\n", rule.text)
        });
        lines.collect()
    }
}
