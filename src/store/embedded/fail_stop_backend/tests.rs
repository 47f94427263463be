//! Tests for write failures, incremental syncs and read retries.

use std::time::Duration;

use proptest::{collection::vec, prelude::*};

use super::*;

/// An in-memory file that fails after `remaining` modifications.
#[derive(Debug)]
struct FailingFile {
    content: Mutex<Vec<u8>>,
    remaining: Mutex<u32>,
    sync_time: Duration,
}

impl FailingFile {
    fn modify(&self) -> io::Result<MutexGuard<'_, Vec<u8>>> {
        let mut remaining = self.remaining.lock().unwrap();
        *remaining = remaining.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
        Ok(self.content.lock().unwrap())
    }
}

impl StorageBackend for FailingFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().unwrap().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let content = self.content.lock().unwrap();
        let from = offset as usize;
        out.copy_from_slice(content.get(from..from + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.modify()?.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        thread::sleep(self.sync_time);
        self.modify().map(drop)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.modify()?[offset as usize..offset as usize + data.len()].copy_from_slice(data);
        Ok(())
    }
}

#[derive(Clone, Debug)]
enum Step {
    Resize(u64),
    Write(prop::sample::Index, Vec<u8>),
    Sync,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => (0u64..200).prop_map(Step::Resize),
        6 => (any::<prop::sample::Index>(), vec(any::<u8>(), 1..40)).prop_map(|(at, bytes)| Step::Write(at, bytes)),
        1 => Just(Step::Sync),
    ]
}

proptest! {
    #[test]
    fn reads_match_writes_before_and_after_failure(steps in vec(any_step(), 1..40), remaining in 0u32..40) {
        let file = FailingFile { content: Mutex::new(vec![0; 100]), remaining: Mutex::new(remaining), sync_time: Duration::ZERO };
        let disk = FailStopBackend::new(file, FailureLatch::default());
        let mut expected = vec![0u8; 100];
        let mut at_failure = None;
        for step in steps {
            match step {
                Step::Resize(len) => {
                    disk.set_len(len).unwrap();
                    expected.resize(len as usize, 0);
                }
                Step::Write(at, bytes) => {
                    if bytes.len() > expected.len() {
                        continue;
                    }
                    let at = at.index(expected.len() - bytes.len() + 1);
                    disk.write(at as u64, &bytes).unwrap();
                    expected[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                Step::Sync => disk.sync_data().unwrap(),
            }
            prop_assert_eq!(disk.len().unwrap(), expected.len() as u64);
            let mut found = vec![0xEE; expected.len()];
            disk.read(0, &mut found).unwrap();
            prop_assert_eq!(&found, &expected);
            // Small reads cover partial overlaps with buffered writes.
            for (number, piece) in expected.chunks(7).enumerate() {
                let mut found = vec![0xEE; piece.len()];
                disk.read(number as u64 * 7, &mut found).unwrap();
                prop_assert_eq!(&found, piece);
            }
            if disk.failure().is_some() {
                let frozen = disk.shared.file.content.lock().unwrap().clone();
                prop_assert_eq!(at_failure.get_or_insert_with(|| frozen.clone()), &frozen, "the file changed after the failure");
            }
        }
    }
}

/// Writes 1 MiB in pages and returns the number of syncs.
fn count_syncs(incremental_sync: bool, sync_time: Duration) -> u32 {
    let file = FailingFile { content: Mutex::new(vec![0; 1 << 20]), remaining: Mutex::new(u32::MAX), sync_time };
    let disk = FailStopBackend::new(file, FailureLatch::default());
    disk.set_incremental_sync(incremental_sync);
    for page in 0..256 {
        disk.write(page * 4096, &[1; 4096]).unwrap();
    }
    u32::MAX - *disk.shared.file.remaining.lock().unwrap() - 256
}

#[test]
fn large_transaction_syncs_incrementally() {
    assert_eq!(count_syncs(false, Duration::ZERO), 0);
    // A busy machine makes syncs slower, and so fewer than 16.
    let syncs = count_syncs(true, Duration::ZERO);
    assert!((1..=16).contains(&syncs), "{syncs} syncs of 1 MiB");
}

#[test]
fn slow_disk_is_synced_less_often() {
    let syncs = count_syncs(true, Duration::from_millis(200));
    assert!((1..=4).contains(&syncs), "{syncs} syncs of 1 MiB");
}

#[test]
fn transient_read_error_is_retried() {
    for (failures, succeeds) in [(0, true), (3, true), (4, false)] {
        let mut remaining = failures;
        let read = read_with_retry(|| {
            if remaining == 0 {
                return Ok(());
            }
            remaining -= 1;
            Err(io::Error::other("transient read error"))
        });
        assert_eq!(read.is_ok(), succeeds, "{failures}");
    }
}
