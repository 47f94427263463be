//! Finds and checks the URL of the collector, the server that receives the spans.

use http::Uri;

use crate::telemetry::otlp::{
    Settings, TRACES_ENDPOINT_VAR, endpoint_variable, env_var, is_disabled,
};

/// Where spans are sent.
pub(super) struct Endpoint {
    /// The full URL, including its path.
    pub(super) url: String,
    /// The name of the variable or setting that gave it.
    pub(super) source: &'static str,
}

impl Endpoint {
    /// Returns the endpoint from the environment or else from `settings`, unless export is off.
    /// It is off if neither names an endpoint, or a variable such as `OTEL_SDK_DISABLED` says so.
    pub(super) fn find(settings: &Settings) -> Option<Self> {
        if is_disabled() {
            return None;
        }

        let Some(variable) = endpoint_variable() else {
            let base = settings.endpoint.as_ref()?;
            return Some(Self {
                url: traces_url(base),
                source: "telemetry.otlp_endpoint",
            });
        };

        // `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` holds the full URL, and
        // `OTEL_EXPORTER_OTLP_ENDPOINT` holds a base URL.
        let value = env_var(variable).unwrap_or_default();
        let url = if variable == TRACES_ENDPOINT_VAR {
            value
        } else {
            traces_url(&value)
        };
        Some(Self {
            url,
            source: variable,
        })
    }

    pub(super) fn host(&self) -> Option<String> {
        let uri: Uri = self.url.parse().ok()?;
        uri.authority().map(ToString::to_string)
    }
}

fn traces_url(base: &str) -> String {
    format!("{}/v1/traces", base.trim_end_matches('/'))
}

/// Checks the collector's URL, and returns whether it needs TLS.
pub(super) fn check_url(url: &str) -> Result<bool, String> {
    // An invalid URL becomes the default `Uri`, which has no scheme and is therefore rejected.
    let uri: Uri = url.parse().unwrap_or_default();
    let uses_tls = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        Some(_) | None => return Err("the endpoint must be an http or https URL".to_owned()),
    };

    let has_credentials = uri
        .authority()
        .is_some_and(|authority| authority.as_str().contains('@'));
    if has_credentials {
        let message = "the endpoint must not contain credentials: use OTEL_EXPORTER_OTLP_HEADERS";
        return Err(message.to_owned());
    }

    Ok(uses_tls)
}
