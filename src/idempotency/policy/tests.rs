//! Tests for formatting the entries of the `scope` setting.

use http::HeaderName;

use super::{HeaderNameOrd, ScopeSource};

#[test]
fn scope_source_displays_in_config_syntax() {
    let header = ScopeSource::Header(HeaderNameOrd(HeaderName::from_static("x-api-key")));
    assert_eq!(header.to_string(), "header:x-api-key");
    assert_eq!(ScopeSource::Cookie("Session".into()).to_string(), "cookie:Session");
}
