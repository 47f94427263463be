//! The Redis commands and Lua scripts that claim, write, read and list records.

pub(super) mod claim;
pub(super) mod deletions;
pub(super) mod list;
pub(super) mod read;
pub(super) mod scripts;
pub(super) mod settings;
pub(super) mod write;
