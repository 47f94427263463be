//! Tests for journal replay.

use redb::backends::InMemoryBackend;

use super::*;

const NOW: StoreTime = StoreTime(Duration::from_secs(1_800_000_000));

fn record_id(number: usize) -> RecordId {
    RecordId([number as u8; 32])
}

/// Reopens the journal and returns the rows after its checkpoint.
fn replayed(journal: Journal<InMemoryBackend>) -> (Vec<(RecordId, Option<Bytes>)>, Journal<InMemoryBackend>) {
    let mut rows = Vec::new();
    let (journal, latest) = Journal::replay(journal.file, FailureLatch::default(), journal.checkpoint, |id, row| {
        rows.push((*id, row.map(Bytes::copy_from_slice)));
        Ok(())
    })
    .unwrap();
    assert_eq!(latest, if rows.is_empty() { StoreTime::default() } else { NOW });
    (rows, journal)
}

fn append(journal: &mut Journal<InMemoryBackend>, rows: &[(RecordId, Option<Bytes>)]) {
    let batch = Batch::encode(rows.iter().map(|(id, row)| (id, row.as_ref())));
    assert!(journal.fits(batch.len()));
    assert!(journal.append(batch, NOW));
}

#[test]
fn replay_returns_unmerged_rows_after_wraparound() {
    let mut journal = Journal::create(InMemoryBackend::new(), FailureLatch::default(), 7 * PAGE, None).unwrap();
    let mut unmerged = Vec::new();
    for number in 0..60 {
        // A row of one or two pages, an empty row and a deletion.
        let rows = [
            (record_id(number), Some(vec![number as u8; 100 + number % 2 * 5000].into())),
            (record_id(number + 1), Some(Bytes::new())),
            (record_id(number + 2), None),
        ];
        if !journal.fits(2 * PAGE) {
            journal.release(journal.checkpoint());
            unmerged.clear();
        }
        append(&mut journal, &rows);
        unmerged.extend(rows);
        let found;
        (found, journal) = replayed(journal);
        assert_eq!(found, unmerged, "after batch {number}");
    }
    assert_eq!(journal.length, 8 * PAGE);
}

#[test]
fn response_body_cannot_forge_a_batch() {
    // Forge a batch that is valid except for the journal ID.
    let mut other = Journal::create(InMemoryBackend::new(), FailureLatch::default(), 8 * PAGE, None).unwrap();
    append(&mut other, &[(record_id(1), None)]);
    append(&mut other, &[(record_id(2), None)]);
    let mut forged = vec![0; PAGE as usize];
    other.file.read(3 * PAGE, &mut forged).unwrap();

    let mut journal = Journal::create(InMemoryBackend::new(), FailureLatch::default(), 8 * PAGE, None).unwrap();
    let padding = PAGE as usize - BATCH_HEADER_LEN - 36;
    append(&mut journal, &[(record_id(3), Some([vec![0; padding], forged.clone()].concat().into()))]);
    let mut page = vec![0; PAGE as usize];
    journal.file.read(3 * PAGE, &mut page).unwrap();
    assert_eq!(page, forged, "the forged batch should be page-aligned");
    // Corrupt the enclosing batch's length to simulate a torn write.
    journal.file.write(2 * PAGE + 31, &[0xFF]).unwrap();
    let (found, _) = replayed(journal);
    assert_eq!(found, []);
}
