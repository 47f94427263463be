//! Reads the options of trace export, apart from its endpoint, from the `OTEL_*` variables.

use std::time::Duration;

use opentelemetry::{Key, KeyValue};
use opentelemetry_sdk::{
    Resource,
    trace::{BatchConfig, BatchConfigBuilder},
};

use crate::telemetry::otlp::env_var;

/// Reads an option of the exporter. The variable for traces takes precedence over the general one.
fn exporter_var(option: &str) -> Option<String> {
    env_var(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"))
        .or_else(|| env_var(&format!("OTEL_EXPORTER_OTLP_{option}")))
}

pub(super) fn warn_about_unsupported_variables() {
    if let Some(protocol) = exporter_var("PROTOCOL")
        && protocol != "http/protobuf"
    {
        tracing::warn!(
            protocol,
            "ignoring OTEL_EXPORTER_OTLP_PROTOCOL: only http/protobuf is supported"
        );
    }

    if let Some(compression) = exporter_var("COMPRESSION")
        && compression != "none"
    {
        tracing::warn!(
            compression,
            "ignoring OTEL_EXPORTER_OTLP_COMPRESSION: compression is not supported"
        );
    }
}

/// Reads the certificates of a private CA, if the environment names a file.
pub(super) fn read_ca() -> Result<Option<Vec<u8>>, String> {
    let Some(file) = exporter_var("CERTIFICATE") else {
        return Ok(None);
    };

    let pem = std::fs::read(&file).map_err(|error| format!("cannot read {file}: {error}"))?;
    Ok(Some(pem))
}

/// Returns the timeout for one batch, which includes its retries.
pub(super) fn export_timeout() -> Duration {
    const DEFAULT_MILLIS: u64 = 10_000;

    let millis = exporter_var("TIMEOUT").and_then(|value| value.parse().ok());
    Duration::from_millis(millis.unwrap_or(DEFAULT_MILLIS))
}

/// Builds the OpenTelemetry resource (the attributes that describe this service) from the
/// environment. The service name and version default to oncegate's own.
pub(super) fn resource() -> Resource {
    // Each builder reads the environment. A builder cannot be inspected, so one is built to see
    // what it finds.
    let detected = Resource::builder().build();
    let mut builder = Resource::builder();

    // Without a configured name, the SDK reports one that starts with `unknown_service`.
    let detected_name = detected.get(&Key::from_static_str("service.name"));
    let is_unnamed = detected_name.is_none_or(|name| name.as_str().starts_with("unknown_service"));

    // The specification gives OTEL_SERVICE_NAME precedence over OTEL_RESOURCE_ATTRIBUTES, but the
    // SDK does the reverse, so the variable is applied again here.
    if let Some(name) = env_var("OTEL_SERVICE_NAME") {
        builder = builder.with_service_name(name);
    } else if is_unnamed {
        builder = builder.with_service_name("oncegate");
    }

    let detected_version = detected.get(&Key::from_static_str("service.version"));
    if detected_version.is_none() {
        let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
        builder = builder.with_attribute(version);
    }

    builder.build()
}

/// Reads the batch span processor's `OTEL_BSP_*` variables, within bounds. The SDK accepts any
/// number, but a delay of zero causes a busy loop, and the whole queue is allocated at startup.
pub(super) fn batch_config() -> BatchConfig {
    let queue_size = bounded_number("OTEL_BSP_MAX_QUEUE_SIZE", 2048);
    let batch_size = bounded_number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512);
    let delay_millis = bounded_number("OTEL_BSP_SCHEDULE_DELAY", 5000);

    BatchConfigBuilder::default()
        .with_max_queue_size(queue_size)
        .with_max_export_batch_size(batch_size)
        .with_scheduled_delay(Duration::from_millis(delay_millis as u64))
        .build()
}

fn bounded_number(variable: &str, default: usize) -> usize {
    const MAX: usize = 1 << 20;

    let Some(value) = env_var(variable) else {
        return default;
    };

    match value.parse() {
        Ok(number @ 1..=MAX) => number,
        Ok(_) | Err(_) => {
            tracing::warn!("ignoring {variable}: expected a number from 1 to {MAX}");
            default
        }
    }
}
