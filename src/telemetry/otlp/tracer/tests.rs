//! Tests of `otlp::tracer`.

use std::time::Instant;

use opentelemetry::trace::Tracer as _;
use tokio::net::TcpListener;

use super::*;

#[tokio::test]
async fn drop_exports_queued_spans_without_blocking() {
    let collector = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tracer = Tracer::try_start(&format!("http://{}/", collector.local_addr().unwrap()), &Arc::default()).unwrap();
    drop(tracer.0.as_ref().unwrap().tracer.start("queued"));
    let started = Instant::now();
    drop(tracer);
    // The collector never responds, so a blocking shutdown would take the SDK's whole timeout.
    assert!(started.elapsed() < Duration::from_secs(5));
    timeout(Duration::from_secs(60), collector.accept()).await.unwrap().unwrap();
}
