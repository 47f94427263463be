//! Upstream connections: HTTP/2, TLS, timeouts and failures.

mod addresses;
mod health_checks;
mod http2;
mod linger;
mod local_ports;
mod outcomes;
mod reuse;
mod tls;
