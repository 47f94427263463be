//! Which requests are protected, and which count as the same operation.

mod encoded_slash;
mod fingerprint;
mod hash_without_caller;
mod header_matrix;
mod https_redirect;
mod key_reuse;
mod key_sources;
mod key_validation;
mod keyless_route;
mod long_matches;
mod other_headers;
mod patterns;
mod record_identity;
mod route_fields;
mod trailing_slash;
mod unprotected;
mod when;
mod xml;
