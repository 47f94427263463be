//! Tries `store.encryption_key` on a few stored records, for `oncegate doctor`.

use std::time::Duration;

use oncegate_core::idempotency::{RecordId, record::codec};

use crate::{
    BoxError,
    store::{
        Location, Settings,
        backend::{Row, Selection, embedded, finding::Finding, listing::Cursor},
        open::open_read_only,
        rows::encoder::RecordEncoder,
    },
    telemetry::log::with_sources,
};

const CHECK: &str = "store encryption";

const SAMPLE_SIZE: usize = 50;

/// Pages can be empty, as in a Redis database that holds many keys of other applications.
const MAX_PAGES: usize = 20;

/// Returns a warning if a sampled response cannot be replayed with the configured keys, or if no
/// sample can be read.
pub(crate) async fn diagnose(settings: &Settings) -> Option<Finding> {
    let mut rows = match sample(settings).await {
        Ok(rows) => rows,
        Err(error) => {
            let message = format!("cannot read any records: {}", with_sources(&*error));
            let remedy = "fix any other problems with the store, and run this command again";
            return Some(Finding::warning(CHECK, message, remedy));
        }
    };
    rows.retain(|(id, row)| has_response_to_replay(id, row));

    let encoder = RecordEncoder::new(&settings.keys);
    let mismatches: Vec<_> = rows
        .iter()
        .filter_map(|(id, row)| encoder.decode_prefix(id, &row.bytes).err())
        .filter(|error| error.is_key_mismatch())
        .collect();
    let example = mismatches.first()?;

    // A record does not say which hash key derived its ID. Two runs of `oncegate init` differ in
    // both keys, and a retry then never finds the record.
    let message = format!(
        "cannot decrypt {} of {} sampled responses: {example}. If they were also stored with \
         another store.hash_key, their retries execute again, and otherwise they get 409",
        mismatches.len(),
        rows.len()
    );
    let remedy = "give every instance the same store.encryption_key, and keep an old key listed \
                  until its records have expired";
    Some(Finding::warning(CHECK, message, remedy))
}

/// No client gets the response of a record that was written in shadow mode.
fn has_response_to_replay(id: &RecordId, row: &Row) -> bool {
    let summary = codec::decode_summary(id, &row.bytes, Duration::ZERO);

    summary.is_ok_and(|summary| !summary.route.is_shadow())
        && matches!(codec::response_offset(id, &row.bytes), Ok(Some(_)))
}

async fn sample(settings: &Settings) -> Result<Vec<(RecordId, Row)>, BoxError> {
    if let Location::File(path) = &settings.location {
        return embedded::sample_rows(path, SAMPLE_SIZE);
    }

    let backend = open_read_only(settings).await?;
    let mut rows = Vec::new();
    let mut cursor = Cursor::Start;
    for _ in 0..MAX_PAGES {
        let Some(page) = backend.scan(Selection::All, &cursor, SAMPLE_SIZE).await? else {
            break;
        };

        rows.extend(page.records);
        match page.next {
            Some(next) if rows.len() < SAMPLE_SIZE => cursor = next,
            Some(_) | None => break,
        }
    }
    Ok(rows)
}
