//! The admin API: authentication, record management and metrics.

mod audit_log;
mod authentication;
mod console;
mod metrics;
mod openapi;
mod read_token;
mod records;
mod responses;
mod token_file;
