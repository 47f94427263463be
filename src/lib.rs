//! A reverse proxy that adds `Idempotency-Key` support to an unmodified HTTP API.
//!
//! When a request has an idempotency key, oncegate *claims* a record for that caller and key,
//! forwards the request, stores the response, and replays it to every retry. If the API gives no
//! answer or the process crashes, the outcome is *unknown*, and by default the request is not sent
//! again.
//!
//! This library is the implementation of the `oncegate` binary, which uses only [`Cli`]. Its
//! modules are private, so read them with `cargo doc --document-private-items`.
//!
//! # Where to start
//!
//! - The crate [`oncegate_core`] defines records, their state transitions, and what a request does
//!   next. It performs no I/O, so this crate decides whether a request was sent, whether a write
//!   was applied, and whether a lease is still valid.
//! - [`store`] holds the records. Every change to a record is a compare-and-swap,
//!   [`store::Store::swap`].
//! - [`server`] accepts connections, [`proxy`] handles each request, and [`upstream`] sends it to
//!   the API.
//! - [`cli`] loads the [`config`], and [`app`] starts, reloads and stops the other components.
//!
//! `docs/architecture.md` has the full module map, the request flow, the record states and the
//! invariants.

#![allow(
    rustdoc::private_intra_doc_links,
    reason = "the documentation is built with the private items"
)]

mod admin;
mod answer;
mod app;
mod cli;
mod config;
mod failpoint;
mod fault;
mod file_error;
mod host_port;
mod http_client;
mod jwt;
mod plural;
mod proxy;
mod report;
mod runtime;
mod server;
mod store;
mod sys;
mod telemetry;
mod text_file;
mod tls;
mod upstream;

#[doc(hidden)]
pub mod internal;

pub use cli::Cli;

/// A type-erased error.
type BoxError = Box<dyn std::error::Error + Send + Sync>;
