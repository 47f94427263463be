//! The `oncegate` subcommands.

mod commands;
mod doctor;
mod drain;
mod init;
mod keys;
mod openapi;
mod policy;
mod running_proxy;
mod top;
