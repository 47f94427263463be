//! Orders a search so that its exact matches come first, where no limit can cut them off.
//!
//! The admin API orders only each page. Partial matches are therefore held back until the last one.
//! If there are too many to hold, the rest of the store is read twice: for its exact matches, and
//! then for the others.

use std::iter;

use super::CliError;
use crate::{
    admin::api_types::{ListQuery, RecordPage},
    cli::admin_client::AdminClient,
};

/// After this many partial matches, no further page of them is held in memory.
const MAX_HELD_RECORDS: usize = 1000;

/// Like [`AdminClient::record_pages`], but no partial match precedes an exact one.
pub(super) fn pages(
    client: &AdminClient,
    filters: ListQuery,
) -> impl Iterator<Item = Result<RecordPage, CliError>> {
    let mut next_query = Some(filters);
    let mut held = Vec::new();
    let mut second_reading_from = None;
    let mut is_second_reading = false;

    iter::from_fn(move || {
        let mut query = next_query.take()?;
        let mut page = match client.record_pages(query.clone()).next()? {
            Ok(page) => page,
            Err(error) => return Some(Err(error)),
        };

        if is_second_reading {
            // The first reading has counted these.
            page.unreadable_references = 0;
        } else {
            let exact_matches = page.records.len().saturating_sub(page.partial_matches);
            held.extend(page.records.drain(exact_matches..));

            if page.cursor.is_none() {
                page.records.append(&mut held);
                page.cursor = second_reading_from.take();
                query.exact = None;
                is_second_reading = true;
            } else if held.len() >= MAX_HELD_RECORDS && second_reading_from.is_none() {
                second_reading_from.clone_from(&page.cursor);
                query.exact = Some(true);
            }
        }

        query.cursor.clone_from(&page.cursor);
        next_query = page.cursor.is_some().then_some(query);
        Some(Ok(page))
    })
}
