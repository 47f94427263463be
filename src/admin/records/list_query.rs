//! Parses the query string of `GET /records?state=…&route=…&cursor=…&limit=…`.

use std::collections::BTreeSet;

use super::truncate;
use crate::{
    idempotency::{RecordSummary, StateKind, codec::DecodeError},
    store::{Cursor, listing::MAX_PAGE_SIZE},
};

const DEFAULT_LIMIT: usize = 100;

/// The filters and pagination of a list request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListQuery {
    state: Option<StateFilter>,
    route: Option<String>,
    pub(super) cursor: Cursor,
    pub(super) limit: usize,
}

/// The values of the `state` parameter. A claimed record whose lease has expired matches `Unknown`, not `Claimed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StateFilter {
    Claimed,
    Completed,
    Unknown,
    Unreadable,
}

const STATES: [(&str, StateFilter); 4] = [
    ("unknown", StateFilter::Unknown),
    ("claimed", StateFilter::Claimed),
    ("completed", StateFilter::Completed),
    ("unreadable", StateFilter::Unreadable),
];

impl ListQuery {
    /// Parses a query string. Unknown, repeated and invalid parameters produce an error that names the parameter.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut query = Self { state: None, route: None, cursor: Cursor::Start, limit: DEFAULT_LIMIT };
        let mut seen = BTreeSet::new();
        for (name, value) in form_urlencoded::parse(text.as_bytes()) {
            match &*name {
                "state" => {
                    let known = STATES.iter().find(|(label, _)| *label == value);
                    let error = || {
                        format!(
                            "`state` must be unknown, claimed, completed or unreadable, got `{}`.",
                            truncate(&value)
                        )
                    };
                    query.state = Some(known.ok_or_else(error)?.1);
                }
                "route" => query.route = Some(value.into_owned()),
                "cursor" => {
                    let error = |_| format!("`cursor` must come from the previous page, got `{}`.", truncate(&value));
                    query.cursor = value.parse().map_err(error)?;
                }
                "limit" => {
                    let limit = value.parse().ok().filter(|limit| (1..=MAX_PAGE_SIZE).contains(limit));
                    let error =
                        || format!("`limit` must be between 1 and {MAX_PAGE_SIZE}, got `{}`.", truncate(&value));
                    query.limit = limit.ok_or_else(error)?;
                }
                other => {
                    return Err(format!(
                        "Unknown parameter `{}`. Expected state, route, cursor or limit.",
                        truncate(other)
                    ));
                }
            }
            if !seen.insert(name.to_string()) {
                return Err(format!("Parameter `{name}` was given twice."));
            }
        }
        Ok(query)
    }

    /// Returns whether a record passes the state and route filters.
    pub(super) fn matches(&self, decoded: &Result<RecordSummary, DecodeError>) -> bool {
        let (state, route) = match decoded {
            Ok(summary) => {
                let state = match summary.effective_state() {
                    StateKind::Claimed => StateFilter::Claimed,
                    StateKind::Completed => StateFilter::Completed,
                    StateKind::Unknown(_) => StateFilter::Unknown,
                };
                (state, Some(&*summary.route.0))
            }
            Err(_) => (StateFilter::Unreadable, None),
        };
        self.state.is_none_or(|filter| filter == state)
            && self.route.as_ref().is_none_or(|filter| route == Some(filter.as_str()))
    }
}
