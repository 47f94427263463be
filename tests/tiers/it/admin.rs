//! The admin API: authentication, record management and metrics.

mod authentication;
mod console;
mod metrics;
mod openapi;
mod records;
mod token_file;
