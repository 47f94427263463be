//! Slow HTTP tests: idle connections, slow clients and certificate reloads.

mod abandoned_streams;
mod certificate_reload;
mod idle_connections;
mod slow_clients;
