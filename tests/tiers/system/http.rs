//! Slow HTTP tests: idle connections, slow clients, DNS changes and certificate reloads.

mod abandoned_streams;
mod certificate_reload;
mod dns;
mod idle_connections;
mod slow_clients;
