//! Finds records that share a reference with a record of another caller.
//!
//! Clients choose references, so a stranger can send someone else's order ID. An operator who looks
//! that ID up and attaches the result would hand the stranger the other caller's response.

use std::collections::{HashMap, HashSet};

use oncegate_core::idempotency::RecordId;

use crate::{
    admin::api_types::{ListQuery, RecordInfo},
    cli::{admin_client::AdminClient, error::CliError},
};

/// The error for an attempt to attach a response to a record that [`find`] returned.
pub(super) const REFUSAL: &str = "a record of another caller has the same reference; check whose \
     operation the response describes, then use --force";

/// Returns those of `ids` that share a reference value with a record of another caller.
///
/// Lists the whole store, because the other caller's record may be completed.
pub(super) fn find(
    client: &AdminClient,
    ids: impl IntoIterator<Item = RecordId>,
) -> Result<HashSet<RecordId>, CliError> {
    // The operator's database may ignore case and padding.
    let normalize = |value: &String| value.trim().to_lowercase();
    // For each reference value, the ID and caller of those of `ids` that have it.
    let mut holders: HashMap<String, Vec<(RecordId, Option<String>)>> = HashMap::new();
    for id in ids {
        let record: RecordInfo = client.find_record(id)?.unwrap_or_default();
        for value in record.references.values() {
            holders
                .entry(normalize(value))
                .or_default()
                .push((id, record.caller.clone()));
        }
    }
    let mut shared = HashSet::new();
    if holders.is_empty() {
        return Ok(shared);
    }
    for page in client.record_pages(ListQuery::default()) {
        for other in page?.records {
            let same_value = other
                .references
                .values()
                .filter_map(|value| holders.get(&normalize(value)))
                .flatten();
            shared.extend(
                same_value
                    .filter(|(_, caller)| *caller != other.caller)
                    .map(|(id, _)| *id),
            );
        }
    }
    Ok(shared)
}
