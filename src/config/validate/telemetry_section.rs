//! Validates the `[telemetry]` section.

use crate::{
    config::{file, sink::Sink},
    telemetry::otlp,
};

/// Builds the trace export settings. Reports an error if `otlp_endpoint` is set in a build without
/// OTLP support.
pub(super) fn resolve(section: &file::Telemetry, sink: &mut Sink) -> otlp::Settings {
    let setting = &section.otlp_endpoint;

    if setting.value.is_some() && !otlp::BUILT_IN {
        let message = "cannot export traces: this binary was built without the `otlp` feature";
        let hint = "use the container image, build with `cargo build --release --features otlp`, \
                    or remove `otlp_endpoint`";
        sink.error(setting.span.clone(), message).hint(hint);
    }

    otlp::Settings {
        endpoint: setting.value.clone().map(|endpoint| endpoint.0),
    }
}
