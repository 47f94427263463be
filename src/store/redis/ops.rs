//! The Redis commands and Lua scripts that claim, swap, read and list records.

pub(super) mod chunked_read;
pub(super) mod claim;
pub(super) mod list;
pub(super) mod purge;
pub(super) mod record;
pub(super) mod release_unreadable;
pub(super) mod scripts;
pub(super) mod settings;
pub(super) mod tombstone;
