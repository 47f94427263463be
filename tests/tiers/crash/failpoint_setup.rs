//! Checks the failpoint mechanism itself: the binary warns that failpoints are enabled, rejects
//! unknown names, and every failpoint and defect is used by a test.

use oncegate::internal::failpoint;
use strum::VariantNames;

use crate::support::{
    proxy::{Proxy, run_cli},
    upstream::Upstream,
};

#[test]
fn failpoint_build_warns_in_version_and_log() {
    let version = run_cli(&["--version"]);
    assert!(
        version
            .stdout
            .contains("built with the `failpoints` feature"),
        "{version:?}"
    );

    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .env("ONCEGATE_CRASH_AT", "dispatched:2")
        .start();
    let warning = proxy.wait_log("a warning", |event| {
        event.to_string().contains("do not use it in production")
    });
    assert!(warning.to_string().contains("WARN"), "{warning}");
}

#[test]
fn invalid_failpoint_is_rejected_at_startup() {
    let upstream = Upstream::payments();

    for (variable, value, message) in [
        ("ONCEGATE_CRASH_AT", "nowhere", "unknown failpoint"),
        (
            "ONCEGATE_CRASH_AT",
            "dispatched:0",
            "the count in \"dispatched:0\" must be a positive integer",
        ),
        ("ONCEGATE_PANIC_AT", "before-lunch", "unknown failpoint"),
        ("ONCEGATE_DEFECT", "no-such-defect", "unknown defect"),
    ] {
        let (code, log) = Proxy::builder(&upstream)
            .env(variable, value)
            .start_expecting_exit();
        assert_eq!(code, 2, "{log}");
        assert!(
            log.contains(&format!("failpoint: {variable}: {message}")),
            "{log}"
        );
    }
}

#[test]
fn every_defect_has_a_test() {
    let path = format!(
        "{}/tests/tiers/crash/injected_defects.rs",
        env!("CARGO_MANIFEST_DIR")
    );
    let source = std::fs::read_to_string(path).unwrap();
    for defect in failpoint::Defect::VARIANTS {
        assert!(
            source.contains(&format!("Defect::Store(\"{defect}\"")),
            "{defect}"
        );
    }
}

#[test]
fn every_failpoint_has_a_crash_test() {
    let tests = ["kill.rs", "fixtures.rs"].map(|file| {
        std::fs::read_to_string(format!(
            "{}/tests/tiers/crash/{file}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .unwrap()
    });
    for name in failpoint::names() {
        let is_tested = tests.iter().any(|text| {
            text.contains(&format!("\"{name}\"")) || text.contains(&format!("\"{name}:"))
        });
        assert!(is_tested, "{name}");
    }
}
