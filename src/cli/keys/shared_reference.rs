//! Finds records that share a reference with a record of another caller.
//!
//! An operator who resolves a record can *attach* a response, which retries then receive. Clients
//! choose references, so that can leak a response:
//!
//! 1. An attacker sends a request with someone else's order ID, and its outcome becomes unknown.
//! 2. An operator looks up that order ID, finds the victim's order, and attaches its response to
//!    the attacker's record.
//! 3. The attacker retries, and receives the victim's response.

use std::collections::{HashMap, HashSet};

use oncegate_core::idempotency::RecordId;

use super::unreadable_references;
use crate::{
    admin::api_types::{ListQuery, RecordInfo},
    cli::{admin_client::AdminClient, error::CliError},
};

pub(super) const REJECTION: &str = "a record of another caller has the same reference; check whose \
     operation the response describes, then use --force";

/// Returns those of `ids` that share a reference value with a record of another caller.
///
/// Lists the whole store, because the other caller's record may be completed. Prints a warning if
/// some references cannot be read.
pub(super) fn find(
    client: &AdminClient,
    ids: impl IntoIterator<Item = RecordId>,
) -> Result<HashSet<RecordId>, CliError> {
    let mut holders_by_value: HashMap<String, Vec<Holder>> = HashMap::new();
    let mut has_unreadable = false;
    for id in ids {
        let Some(record) = client.find_record::<RecordInfo>(id)? else {
            continue;
        };

        has_unreadable |= record.problem.is_some();
        for value in record.reference_values() {
            let holders = holders_by_value.entry(normalize(value)).or_default();
            holders.push(Holder {
                id,
                caller: record.caller.clone(),
            });
        }
    }

    let mut shared = HashSet::new();
    if holders_by_value.is_empty() && !has_unreadable {
        return Ok(shared);
    }

    let mut unreadable = 0;
    for page in client.record_pages(ListQuery::default()) {
        let page = page?;
        unreadable += page.unreadable_references;

        for other in page.records {
            let holders_of_same_value = other
                .reference_values()
                .filter_map(|value| holders_by_value.get(&normalize(value)))
                .flatten();
            for holder in holders_of_same_value {
                if holder.caller != other.caller {
                    shared.insert(holder.id);
                }
            }
        }
    }

    unreadable_references::warn(unreadable, "another caller may have the same reference");
    Ok(shared)
}

struct Holder {
    id: RecordId,
    caller: Option<String>,
}

/// Removes differences of case and padding, because the operator's database may ignore them.
fn normalize(value: &str) -> String {
    value.trim().to_lowercase()
}
