//! Shared test harness: the oncegate process, scripted upstreams, raw HTTP clients, database
//! servers and network fault injection.

#![allow(
    missing_docs,
    reason = "a helper is documented where its name does not explain it"
)]
#![allow(
    clippy::new_without_default,
    reason = "these constructors bind ports and generate keys"
)]

pub mod admin;
pub mod backend;
pub mod bystander;
pub mod cancel;
pub mod client;
pub mod comparison;
pub mod disconnect;
pub mod disk;
pub mod doctor;
pub mod drill;
pub mod encryption;
pub mod example_api;
pub mod fault_relay;
pub mod forms_guide;
pub mod h2_client;
pub mod h2_upstream;
pub mod http1;
pub mod instances;
pub mod isolation;
pub mod jwt;
pub mod keys;
pub mod metrics;
pub mod outcomes;
pub mod page;
pub mod panics;
pub mod port;
pub mod postgres;
pub mod probe;
pub mod problems;
pub mod proxy;
pub mod redis;
pub mod redis_topology;
pub mod repo;
pub mod report;
pub mod scripts;
pub mod settings;
pub mod shadow;
pub mod sync;
pub mod tls;
pub mod upstream;
