//! The allocator's settings for the process.

use crate::support::{proxy::Proxy, upstream::Upstream};

/// On a host that enables huge pages for every process, they would raise oncegate's memory use.
#[test]
fn transparent_huge_pages_are_disabled() {
    let proxy = Proxy::builder(&Upstream::payments()).start();

    assert_eq!(proxy.status_field("THP_enabled"), "0");
}
