//! The part of `oncegate drill` that takes half a minute.

use crate::support::{client::Req, drill::Drill, proxy::Proxy, upstream::Upstream};

#[test]
fn command_that_outlasts_an_unknown_outcome_passes_and_is_stopped_with_its_children() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let script = "(sleep 100; echo survived) & wait";
    let args = ["--fault=unknown", "--", "sh", "-c", script];
    let mut drill = Drill::start(proxy.address(), 1, &args);

    assert_eq!(Req::pay("k").send(&drill.address).status, 504);

    let output = drill.expect_failures(&[]);
    assert!(!output.contains("survived"), "{output}");
    assert_eq!(upstream.executions_total(), 1);
}
