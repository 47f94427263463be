//! The `oncegate` subcommands.

mod admin_connection;
mod batch_resolve;
mod color;
mod commands;
mod config_lookup;
mod doctor;
mod drain;
mod drill;
mod explain;
mod init;
mod key_sources;
mod keyless_verdicts;
mod keys;
mod long_listings;
mod openapi;
mod running_proxy;
mod search_order;
mod verdict_files;
mod webhook_verdicts;
mod wrong_guesses;
