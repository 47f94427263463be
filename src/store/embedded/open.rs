//! Opens, locks and recovers the embedded store.
//!
//! Before the store serves any request, the journal is replayed and the previous process's claims are changed to
//! unknown outcomes.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};

use redb::{Builder, Database, DatabaseError, StorageBackend, StorageError, backends::FileBackend};
use tokio::sync::Semaphore;

use super::{
    EmbeddedStore, MAX_BLOCKING_READS, QUEUE_CAPACITY,
    clock::{Clock, StartupTime},
    fail_stop_backend::{FailStopBackend, FailureLatch},
    files::{Files, journal_path_for},
    journal::Journal,
    merger::{MergeResult, Merger},
    space::SpaceUsage,
    tables::{AccessError, JournalState, Snapshot, Tables},
    writer,
};
use crate::{
    idempotency::StoreTime,
    runtime::memory_budget::MemoryBudget,
    store::{BoxError, OpenError, RecordEncoder},
};

/// redb's page cache, in addition to the operating system's.
const CACHE_BYTES: usize = 32 << 20;

/// A longer gap since the last write is logged, because it may indicate a wrong system clock.
const DOWNTIME_WARNING: Duration = Duration::from_secs(12 * 3600);

/// An unrecognized file is an error. Treating it as an empty store would lose every key.
const NOT_A_STORE: &str = "the file is not a valid oncegate store; set store.url to another file, or delete it if \
    its creation was interrupted";

/// Opens or creates the store at `path`. Blocks on disk I/O and crash recovery.
pub(in crate::store) fn open(
    path: &Path,
    timeout: Duration,
    max_size: u64,
    encoder: RecordEncoder,
) -> Result<EmbeddedStore, OpenError> {
    let failed = |source: BoxError| OpenError::File { path: path.to_owned(), source };
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600) // The file holds stored responses.
        .open(path)
        .map_err(|error| failed(with_hint(error)))?;
    let metadata = file.metadata().map_err(|error| failed(error.into()))?;
    if !metadata.is_file() {
        return Err(failed("the path is not a regular file".into()));
    }
    check_file_system(path, &file).map_err(failed)?;
    if metadata.len() == 0 {
        let journal_path = journal_path_for(path);
        if journal_path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            return Err(failed(
                format!(
                    "the store file is missing or empty, but its journal {} exists; restore the store file, or \
                     delete the journal to discard all keys",
                    journal_path.display()
                )
                .into(),
            ));
        }
        tracing::info!(file = %path.display(), "creating a new, empty store");
        // Sync the directory so that the new file survives a power loss.
        parent_directory(path)
            .and_then(|directory| File::open(directory)?.sync_all())
            .map_err(|error| failed(error.into()))?;
    }
    let backend = FileBackend::new(file).map_err(|error| failed(error.into()))?;
    let mut space = SpaceUsage::new(max_size, 0);
    space.refresh(path);
    let mut files = None;
    let open_journal = |must_exist| {
        let (journal, opened_files) = Files::open_journal(path, &metadata, must_exist)?;
        files = Some(opened_files);
        Ok(journal)
    };
    let mut store = start(backend, open_journal, StartupTime::current(), encoder, journal_capacity(space.disk_size()))
        .map_err(|error| match error {
            StartError::InUse => OpenError::InUse(path.to_owned()),
            StartError::Failed(source) => failed(source),
        })?;
    store.files = files;
    store.space = space;
    spawn_writer(store, timeout).map_err(|error| failed(error.into()))
}

/// Scales the journal with the disk size, so that it does not fill a small disk.
fn journal_capacity(disk_size: Option<u64>) -> u64 {
    disk_size.map_or(u64::MAX, |size| size / 64).clamp(1 << 20, 64 << 20)
}

/// An open store whose threads have not started yet.
pub(super) struct RecoveredStore<B> {
    pub(super) merger: Merger,
    /// The database backend, shared with the merger.
    pub(super) disk: FailStopBackend<B>,
    pub(super) journal: Journal<B>,
    /// The state of the database after recovery.
    pub(super) initial: MergeResult,
    pub(super) encoder: RecordEncoder,
    pub(super) space: SpaceUsage,
    /// `None` for in-memory test backends.
    pub(super) files: Option<Files>,
}

/// An error from [`start`].
#[derive(Debug)]
pub(super) enum StartError {
    /// The database is locked by another process or handle.
    InUse,
    Failed(BoxError),
}

impl<E: Into<redb::Error>> From<E> for StartError {
    fn from(error: E) -> Self {
        Self::Failed(Box::new(error.into()))
    }
}

/// Opens the database, then replays the journal and marks unfinished claims as unknown in one transaction.
///
/// `journal` opens the journal file, and its argument is whether the file must exist. `capacity` is the size of a new
/// journal in bytes.
pub(super) fn start<B: StorageBackend>(
    backend: B,
    journal: impl FnOnce(bool) -> Result<B, BoxError>,
    now: StartupTime,
    encoder: RecordEncoder,
    capacity: u64,
) -> Result<RecoveredStore<B>, StartError> {
    let failure = FailureLatch::default();
    let disk = FailStopBackend::new(backend, failure.clone());
    // redb can panic on corrupt page contents.
    let opened = catch_unwind(AssertUnwindSafe(|| {
        let database = open_database(disk.clone())?;
        recover(database, journal, now, &failure, capacity)
    }));
    let (merger, journal, initial) = opened
        .unwrap_or_else(|_| Err(StartError::Failed("the file is corrupt; restore the store from a backup".into())))?;
    if let Some(reason) = failure.reason() {
        return Err(StartError::Failed(reason.to_owned().into()));
    }
    Ok(RecoveredStore { merger, disk, journal, initial, encoder, space: SpaceUsage::new(u64::MAX, 0), files: None })
}

fn open_database<B: StorageBackend>(disk: FailStopBackend<B>) -> Result<Database, StartError> {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder.set_repair_callback(|_| tracing::info!("repairing the store after an unclean shutdown"));
    builder.create_with_backend(disk).map_err(|error| {
        if matches!(error, DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch) {
            return StartError::InUse;
        }
        if let DatabaseError::Storage(StorageError::Io(cause)) = &error
            && cause.kind() == io::ErrorKind::InvalidData
        {
            return StartError::Failed(NOT_A_STORE.into());
        }
        error.into()
    })
}

fn recover<B: StorageBackend>(
    database: Database,
    open_journal: impl FnOnce(bool) -> Result<B, BoxError>,
    now: StartupTime,
    failure: &FailureLatch,
    capacity: u64,
) -> Result<(Merger, Journal<B>, MergeResult), StartError> {
    let failed = |error: AccessError| StartError::Failed(Box::new(error));
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    let mut tables = Tables::open(&transaction).map_err(failed)?;
    if let Some(format) = tables.check_format().map_err(failed)? {
        return Err(StartError::Failed(
            format!("this version of oncegate does not support store format {format}; use the version that wrote it")
                .into(),
        ));
    }
    let journal_state = tables.journal_state().map_err(failed)?;
    let file = open_journal(matches!(journal_state, JournalState::NeedsReplay(_))).map_err(StartError::Failed)?;
    let opened = match journal_state {
        JournalState::NeedsReplay(checkpoint) => {
            Journal::replay(file, failure.clone(), checkpoint, |id, row| tables.put(id, row))
        }
        JournalState::Clean { previous } => {
            Journal::create(file, failure.clone(), capacity, previous).map(|journal| (journal, StoreTime::default()))
        }
    };
    let (mut journal, latest) = opened.map_err(|error| StartError::Failed(error.into()))?;
    let latest = latest.max(tables.clock().map_err(failed)?);
    let clock = Clock::new(now, tables.clock_sample().map_err(failed)?, latest);
    let now = clock.now();
    let downtime = now.0.saturating_sub(latest.0);
    if !latest.0.is_zero() && downtime > DOWNTIME_WARNING {
        tracing::warn!(
            hours = downtime.as_secs() / 3600,
            "the store has been unused for a long time according to the system clock; keys past their retention have \
             expired and will execute again if retried"
        );
    }
    let recovered = tables.recover(now).map_err(failed)?;
    tables.set_clock(now).map_err(failed)?;
    let checkpoint = journal.checkpoint();
    tables.set_checkpoint(Some(checkpoint)).map_err(failed)?;
    let used = tables.finish().map_err(failed)?;
    transaction.commit()?;
    journal.release(checkpoint);
    if recovered > 0 {
        tracing::warn!(
            claims = recovered,
            "requests were in flight when the previous process stopped; their outcome is unknown, and they will not \
             execute again unless their route allows it"
        );
    }
    let snapshot = Arc::new(Snapshot::new(&database).map_err(failed)?);
    let merger = Merger { database, clock, failure: failure.clone() };
    Ok((merger, journal, MergeResult { snapshot, used, is_merge: true }))
}

/// Returns how long a claim may wait for journal space. It is below `timeout`, so that the caller gets a rejection
/// instead of timing out.
pub(super) fn max_claim_delay(timeout: Duration) -> Duration {
    timeout * 3 / 4
}

/// Starts the writer thread, which starts the merger.
pub(super) fn spawn_writer<B: StorageBackend>(
    store: RecoveredStore<B>,
    timeout: Duration,
) -> io::Result<EmbeddedStore> {
    let (jobs, queue) = mpsc::channel();
    let (alive, closed) = mpsc::channel::<()>();
    thread::Builder::new().name("oncegate-store".to_owned()).spawn(move || {
        writer::run(store, &queue, max_claim_delay(timeout));
        // Signals to `EmbeddedStore::drop` that the files are closed.
        drop(alive);
    })?;
    Ok(EmbeddedStore {
        jobs: Some(jobs),
        queue_permits: Arc::new(Semaphore::new(QUEUE_CAPACITY)),
        read_permits: Arc::new(Semaphore::new(MAX_BLOCKING_READS)),
        timeout,
        memory: MemoryBudget::new(u64::MAX),
        closed: Mutex::new(closed),
    })
}

/// Rejects file systems with unreliable locks or syncs, which would silently allow duplicate executions.
fn check_file_system(path: &Path, file: &File) -> Result<(), BoxError> {
    let kind = rustix::fs::fstatfs(file).map_err(io::Error::from)?.f_type as u64 & 0xFFFF_FFFF;
    if let Some(reason) = network_fs_error(kind) {
        return Err(reason.into());
    }
    if let Some(reason) = file_system_warning(kind) {
        tracing::warn!(file = %path.display(), "{reason}");
    }
    Ok(())
}

/// Returns an error message if `kind` (a `statfs` type) is NFS or SMB.
pub(super) fn network_fs_error(kind: u64) -> Option<&'static str> {
    const NFS: u64 = 0x6969;
    const SMB: [u64; 3] = [0x517B, 0xFF53_4D42, 0xFE53_4D42];
    (kind == NFS || SMB.contains(&kind)).then_some(
        "the store is on a network file system, where locks and syncs are unreliable; use a local disk or Redis \
         (store.url = \"redis://…\")",
    )
}

/// Returns a warning if `kind` is not persistent or may not enforce locks between machines.
pub(super) fn file_system_warning(kind: u64) -> Option<&'static str> {
    const TMPFS: [u64; 2] = [0x0102_1994, 0x8584_58F6];
    const OVERLAYFS: u64 = 0x794C_7630;
    // virtiofs reports itself as FUSE.
    const FUSE_AND_9P: [u64; 2] = [0x6573_5546, 0x0102_1997];
    if FUSE_AND_9P.contains(&kind) {
        return Some(
            "the store is on a shared file system that may not enforce locks between machines; make sure that no \
             other instance uses this file",
        );
    }
    if TMPFS.contains(&kind) {
        return Some("the store is on an in-memory file system, so a reboot loses all keys");
    }
    (kind == OVERLAYFS).then_some("the store is inside the container and will be deleted with it; put it on a volume")
}

/// Adds a suggested fix to common I/O errors.
pub(super) fn with_hint(error: io::Error) -> BoxError {
    const HINTS: [(io::ErrorKind, &str); 4] = [
        (io::ErrorKind::NotFound, "the directory does not exist; create it"),
        (io::ErrorKind::PermissionDenied, "this user needs read and write access; change the owner of the directory"),
        (io::ErrorKind::ReadOnlyFilesystem, "the file system is mounted read-only; put the store on a writable volume"),
        (io::ErrorKind::IsADirectory, "the path is a directory; specify a file inside it"),
    ];
    match HINTS.iter().find(|(kind, _)| *kind == error.kind()) {
        Some((_, hint)) => format!("{hint} ({error})").into(),
        None => error.into(),
    }
}

pub(super) fn parent_directory(path: &Path) -> io::Result<&Path> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Ok(Path::new(".")),
        Some(parent) => Ok(parent),
        None => Err(io::ErrorKind::InvalidFilename.into()),
    }
}
