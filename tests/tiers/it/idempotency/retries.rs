//! What a retry or a cancellation gets.

mod cancel;
mod conflict_status;
mod content_coding;
mod echo;
mod replay;
mod retry_after;
mod waiting;
