//! Resource limits under heavy load. These tests run one at a time.

mod concurrent_duplicates;
mod descriptors;
mod hostile_bodies;
mod hostile_connections;
mod keys_list;
mod large_bodies;
mod many_streams;
mod resource_limits;
mod slow_store;
mod stalled_uploads;
mod store_flood;
mod unread_responses;
mod unread_uploads;
mod waiting_duplicates;

/// The resident memory that an attack may add to `limits.body_memory`, in a test that frees many
/// large bodies. The allocator keeps those resident for a while, which can add 60 MiB whatever the
/// budget. The attack's bodies must be larger together, so that the test can fail.
///
/// `docs/reference/limits.md` allows 128 MiB. The other 32 MiB are for the idle process.
const ALLOCATOR_ALLOWANCE_MIB: u64 = 96;
