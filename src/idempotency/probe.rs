//! Probe settings: how to query the upstream about an unknown outcome, and how to interpret the response.
//!
//! A probe is answered either by its status or, with `probe.results`, by a list of search results. `proxy::probe` sends
//! the requests.

mod template;

use std::time::Duration;

use http::StatusCode;
use serde_json::value::RawValue;

pub use self::template::{Placeholder, ProbePath, Template, Values};
use super::{extract::JsonPointer, status::StatusPattern};

/// A route's `probe` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePlan {
    /// The target of the `GET` request.
    pub path: ProbePath,
    /// Statuses meaning that the operation was executed or, for a search, that the body has the results.
    pub executed: Vec<StatusPattern>,
    /// Statuses meaning that the operation was not executed. They are trusted only after the outcome has been unknown
    /// for `settle`. Empty for a search.
    pub not_executed: Vec<StatusPattern>,
    /// How to read the response if `path` is a search.
    pub search: Option<Box<Search>>,
    /// The status to replay in place of the probe's own.
    pub status: Option<StatusCode>,
    /// The longest time for which the upstream may keep processing a request after its connection closes.
    pub settle: Duration,
}

/// How to find an operation in the JSON response of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Search {
    /// `probe.results`: the location of the array.
    pub results: JsonPointer,
    /// `probe.match`: the members that the operation's element has, and their values.
    pub conditions: Vec<(JsonPointer, Template)>,
    /// `probe.fetch`: the target whose response is replayed instead of the element.
    pub fetch: Option<ProbePath>,
}

impl Search {
    /// Returns the JSON text of the only element in `body` that matches, or `None` if the array is empty.
    ///
    /// # Errors
    /// Returns the reason, without any value, if the response proves nothing. In particular, an array without a match
    /// may be one page of a list whose filter the API ignored.
    pub fn find<'b>(&self, body: &'b [u8], values: Values<'_>) -> Result<Option<&'b RawValue>, String> {
        let expected = self.conditions.iter().map(|(pointer, value)| Ok((pointer, value.fill(values, |text| text)?)));
        let expected: Vec<_> = expected.collect::<Result<_, String>>()?;
        let document = serde_json::from_slice(body).map_err(|_| "the response is not JSON")?;
        let array = self.results.select(document).ok().flatten();
        let elements: Vec<&RawValue> = array
            .and_then(|array| serde_json::from_str(array.get()).ok())
            .ok_or("the response has no array at probe.results")?;
        let is_match = |element: &&RawValue| expected.iter().all(|(pointer, text)| pointer.has_text(element, text));
        match elements.iter().copied().filter(is_match).collect::<Vec<_>>()[..] {
            [] if elements.is_empty() => Ok(None),
            [element] => Ok(Some(element)),
            ref matches => Err(format!("{} of {} results satisfy probe.match", matches.len(), elements.len())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(results: &str, body: &str) -> Result<Option<String>, String> {
        let condition = |at, text| (JsonPointer::parse(at).unwrap(), Template::parse(text).unwrap());
        let conditions = vec![condition("/order", "{key}"), condition("/paid", "true")];
        let search = Search { results: JsonPointer::parse(results).unwrap(), conditions, fetch: None };
        let found = search.find(body.as_bytes(), &|_| Some("12345678901234567890123".to_owned()))?;
        Ok(found.map(|element| element.get().to_owned()))
    }

    #[test]
    fn element_is_compared_exactly_and_returned_unchanged() {
        let element = r#"{ "order": 12345678901234567890123, "paid": true, "amount": 1.10 }"#;
        let others =
            r#"{"order": 12345678901234567890124, "paid": true}, {"order": "12345678901234567890123"}, 1, null"#;
        assert_eq!(find("", &format!("[{others}, {element}]")), Ok(Some(element.to_owned())));
        assert_eq!(find("", &format!("[{others}]")).unwrap_err(), "0 of 4 results satisfy probe.match");
    }

    #[test]
    fn only_an_unambiguous_empty_array_is_a_miss() {
        assert_eq!(find("/a/b", r#" {"a": {"b": [ ]}} "#), Ok(None));
        for body in ["", "[]", "{}", r#"{"a": null}"#, r#"{"a": {}}"#, r#"{"a": "[]"}"#, r#"{"a": [1], "a": []}"#] {
            assert!(find("/a", body).is_err(), "{body}");
        }
    }
}
