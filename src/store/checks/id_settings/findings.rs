//! What `oncegate doctor` reports about the stored ID settings.

use bytes::Bytes;
use oncegate_core::routes::id_settings::IdSettings;

use super::{
    stored::compare,
    verdict::{Mismatch, NEW_STORE, NEW_STORE_REMEDY, Verdict},
};
use crate::{
    BoxError,
    store::{backend::finding::Finding, checks::identity::Identity},
};

/// Reports whether an instance with the ID settings `own` could start, and the store's ID.
pub(crate) fn diagnose(own: &IdSettings, stored: Result<Option<Bytes>, BoxError>) -> Vec<Finding> {
    // If the read failed, or the value is missing or damaged, the identity is empty: it has no ID
    // and no mark. The verdict reports each of those cases.
    let value = stored.as_ref().ok().and_then(Option::as_deref);
    let identity = Identity::of(value).unwrap_or_default();

    let verdict = match &identity.moved {
        Some(mark) => Ok(Verdict::Incompatible(Mismatch::of_mark(mark))),
        None => stored.map(|stored| compare(own, stored.as_deref()).verdict),
    };
    let mut findings = vec![describe_verdict(own, verdict)];

    if let Some(id) = identity.store_id {
        let message = format!("{id}; all instances of this API must show the same");
        findings.push(Finding::ok("store ID", message));
    }
    findings
}

fn describe_verdict(own: &IdSettings, verdict: Result<Verdict, BoxError>) -> Finding {
    let check = "store configuration";
    if !own.is_enforcing() {
        return Finding::ok(check, "not compared, because no route enforces idempotency");
    }

    match verdict {
        Ok(Verdict::New) => Finding::warning(check, NEW_STORE, NEW_STORE_REMEDY),
        Ok(Verdict::Same) => Finding::ok(check, "this file derives the same record IDs"),
        Ok(Verdict::Revert(mismatch)) => {
            let remedy =
                "none is needed for a rollback: the previous settings start without a flag";
            Finding::warning(check, mismatch.to_string(), remedy)
        }
        Ok(Verdict::Incompatible(mismatch)) => {
            Finding::error(check, mismatch.to_string(), mismatch.remedy())
        }
        Err(error) => {
            let remedy = "fix any other problems with the store, and run this command again";
            Finding::warning(check, format!("cannot be read: {error}"), remedy)
        }
    }
}
