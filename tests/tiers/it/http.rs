//! HTTP proxying: parsing, headers, streaming, TLS, timeouts and limits.

mod access_log;
mod client_address;
mod cors;
mod cors_any_origin;
mod error_formats;
mod error_json;
mod error_page;
mod framing;
mod headers;
mod key_forwarding;
mod limits;
mod lingering_close;
mod local_peer;
mod logged_causes;
mod problem_details;
mod routing;
mod streaming;
mod tls;
mod tls_credentials;
mod unlisted_proxy;
