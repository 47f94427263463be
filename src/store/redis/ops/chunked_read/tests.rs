//! Tests for sharing chunked reads.

use super::*;

const ID: RecordId = RecordId([1; 32]);

fn read_key(token: u8) -> ReadKey {
    (ID, ClaimToken([token; 16]))
}

#[test]
fn read_is_shared_and_removed_with_last_reader() {
    let reads = SharedReads::default();
    let (first, second, other) = (reads.join(read_key(1)), reads.join(read_key(1)), reads.join(read_key(2)));
    let record = |shared: &SharedRead<'_>| Arc::clone(shared.record.as_ref().unwrap());
    assert!(Arc::ptr_eq(&record(&first), &record(&second)));
    assert!(!Arc::ptr_eq(&record(&first), &record(&other)), "different tokens must not share a read");
    drop(first);
    assert!(Arc::ptr_eq(&record(&second), &record(&reads.join(read_key(1)))));
    drop((second, other));
    assert_eq!(reads.0.lock().unwrap().len(), 0);
}
