//! Attacks from clients, the upstream and the store. SECURITY.md describes the threat model.

mod caller_isolation;
mod crafted_requests;
mod malicious_upstream;
mod request_smuggling;
mod secrets;
