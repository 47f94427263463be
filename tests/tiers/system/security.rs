//! Security tests that need Redis or are slow. SECURITY.md describes the threat model.

mod curl_authentication;
mod redis_injection;
mod resource_exhaustion;
mod store_tampering;
