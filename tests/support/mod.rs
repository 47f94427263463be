//! Shared test harness: the oncegate process, scripted upstreams, raw HTTP clients, database servers and network
//! fault injection.

pub(crate) mod backend;
pub(crate) mod bystander;
pub(crate) mod client;
pub(crate) mod doctor;
pub(crate) mod fault_relay;
pub(crate) mod h2_client;
pub(crate) mod h2_upstream;
pub(crate) mod http1;
pub(crate) mod jwt;
pub(crate) mod metrics;
pub(crate) mod port;
pub(crate) mod postgres;
pub(crate) mod proxy;
pub(crate) mod redis;
pub(crate) mod redis_topology;
pub(crate) mod repo;
pub(crate) mod sync;
pub(crate) mod tls;
pub(crate) mod upstream;
