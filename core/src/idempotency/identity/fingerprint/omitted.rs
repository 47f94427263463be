//! Finds the values that a fingerprint omits from a body, whether it is normalized or not: that of
//! `replay.echo`, and the credentials that a retry may have renewed.

use std::{borrow::Cow, ops::Range};

use crate::idempotency::{
    identity::echo::Echo,
    message::{FieldFormat, Fields},
    policy::{BodyFormat, FingerprintRules},
};

/// Replaces an omitted value in a body that is then normalized. It is valid in JSON and in a form.
const PLACEHOLDER: &[u8] = b"0";

/// The omitted values of one body. Most bodies have none.
#[derive(Default)]
pub(super) struct Omitted<'r> {
    /// The format of their fields, and so of the body. It is `None` if there are no values.
    pub(super) format: Option<FieldFormat>,
    /// Their positions in the body, or in the decoded document if it is XML. They are sorted, and
    /// do not overlap.
    pub(super) ranges: Vec<Range<usize>>,
    /// What the fingerprint has in their place: the purpose and the name of each field.
    pub(super) labels: Vec<&'r str>,
}

impl<'r> Omitted<'r> {
    pub(super) fn find(rules: &'r FingerprintRules, fields: &Fields<'_>) -> Self {
        let mut omitted = Self::default();

        if let Some(pointer) = &rules.echo
            && let Some(echo) = Echo::from_fields(pointer, fields)
        {
            omitted.labels.extend(["echo", pointer.as_str()]);
            omitted.format = Some(FieldFormat::Json);
            omitted.ranges.push(echo.range());
        }
        if rules.body == BodyFormat::None {
            return omitted;
        }

        for field in &rules.credentials {
            let reading = fields.get(field.source());
            if !matches!(&reading.text, Ok(Some(text)) if !text.is_empty()) {
                continue;
            }

            // The same bytes can be read both as a form and as JSON or XML, and two such values
            // could overlap. A value of the second format is therefore kept.
            let format = *omitted.format.get_or_insert(field.format());
            if format == field.format() && !omitted.ranges.contains(&reading.value_range) {
                let name = field.source().name();
                omitted.labels.extend(["credential", field.kind(), name]);
                omitted.ranges.push(reading.value_range.clone());
                omitted.ranges.sort_unstable_by_key(|range| range.start);
            }
        }
        omitted
    }

    /// Returns the parts of `text` before, between and after the values.
    pub(super) fn kept_parts<'t>(&self, text: &'t [u8]) -> impl Iterator<Item = &'t [u8]> {
        let starts = self.ranges.iter().map(|range| range.end);
        let ends = self.ranges.iter().map(|range| range.start);

        let bounds = [0].into_iter().chain(starts).zip(ends.chain([text.len()]));
        bounds.map(|(start, end)| text.get(start..end).unwrap_or_default())
    }

    /// Returns `body` with a placeholder for each value, unless that is longer than `max_bytes`.
    ///
    /// Two attempts may have values of different lengths. If those counted towards the limit, one
    /// attempt could be normalized and the other hashed raw, and their fingerprints would differ.
    pub(super) fn with_placeholders<'b>(
        &self,
        body: &'b [u8],
        max_bytes: usize,
    ) -> Option<Cow<'b, [u8]>> {
        if self.ranges.is_empty() {
            return (body.len() <= max_bytes).then_some(Cow::Borrowed(body));
        }

        let parts: Vec<_> = self.kept_parts(body).collect();
        let kept_bytes: usize = parts.iter().map(|part| part.len()).sum();
        let length = kept_bytes + self.ranges.len() * PLACEHOLDER.len();
        (length <= max_bytes).then(|| parts.join(PLACEHOLDER).into())
    }
}
