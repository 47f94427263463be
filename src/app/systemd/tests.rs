//! Tests for parsing systemd's environment variables. Integration tests cover the notifications.

use super::*;

fn timeout_for(usec: Option<&'static str>, pid: Option<&'static str>) -> Option<Duration> {
    let variable = move |name: &str| if name == "WATCHDOG_USEC" { usec } else { pid };
    watchdog_timeout(|name| variable(name).map(OsString::from), 7)
}

#[test]
fn watchdog_requires_valid_timeout_and_matching_pid() {
    let expected = Some(Duration::from_secs(30));
    assert_eq!(timeout_for(Some("30000000"), None), expected);
    assert_eq!(timeout_for(Some("30000000"), Some("7")), expected);
    assert_eq!(timeout_for(Some("30000000"), Some("8")), None);
    assert_eq!(timeout_for(Some("30000000"), Some("seven")), None);
    for invalid in [None, Some("0"), Some(""), Some("-1"), Some("30s")] {
        assert_eq!(timeout_for(invalid, None), None, "{invalid:?}");
    }
    assert_eq!(timeout_for(Some("1"), None), Some(Duration::from_millis(1)));
}

#[test]
fn connect_rejects_invalid_socket_names() {
    for name in ["vsock:2:1234", "relative", "@", "/nowhere/at/all", ""] {
        assert!(connect(OsStr::new(name)).is_err(), "{name}");
    }
}
