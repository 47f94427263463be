//! The client for the admin API, whose address and token come from the options or from `[admin]`.

use std::{
    cell::RefCell,
    collections::HashSet,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header, uri::Authority};
use oncegate_core::idempotency::{RecordId, WallMillis};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::yield_now;

use super::{
    Exit,
    blocking::{self, CommandRuntime},
    config_lookup,
    error::CliError,
    output,
};
use crate::{
    admin::{
        Settings,
        api_types::{ListQuery, MAX_PAGE_SIZE, RecordPage},
    },
    app::unsafe_text::escaped,
    config::{Diagnostics, Flags, Severity},
    http_client::{HttpClient, Limits, RequestError},
};

const UNEXPECTED_RESPONSE: &str = "unexpected response; is this the oncegate admin API?";

/// The report has about 1 KiB for each route. The timeout allows for a slow store.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    max_body_bytes: 128 << 20,
};

/// Half of the time after which the admin API closes an idle connection, so that no request is on
/// its way when it does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends its requests in turn on one connection, and opens another if that has been closed.
pub(super) struct AdminClient {
    pub(super) address: String,
    token: String,
    http: HttpClient,
    runtime: CommandRuntime,
    /// A command can send a million requests, which may all get the same warning.
    printed_warnings: RefCell<HashSet<String>>,
}

impl AdminClient {
    fn new(address: String, token: String) -> Result<Self, CliError> {
        Ok(Self {
            address,
            token,
            http: HttpClient::with_idle_timeout(IDLE_TIMEOUT, LIMITS),
            runtime: blocking::runtime()?,
            printed_warnings: RefCell::default(),
        })
    }

    pub(super) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        self.request(Method::GET, path, None)
    }

    pub(super) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, CliError> {
        self.request(Method::POST, path, body)
    }

    fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, CliError> {
        let (status, json) = self.exchange(method, path, body)?;
        self.decode(status, json)
    }

    /// Returns the JSON body of a 200 or 202, and prints its `warnings`. Other responses become
    /// errors that quote the `detail` member of the response.
    pub(super) fn decode<T: DeserializeOwned>(
        &self,
        status: StatusCode,
        json: Option<Value>,
    ) -> Result<T, CliError> {
        match (status, json) {
            (StatusCode::OK | StatusCode::ACCEPTED, Some(json)) => {
                self.print_warnings(&json);
                from_json(json)
            }
            (status, json) => Err(status_error(&self.address, status, json.as_ref())),
        }
    }

    fn print_warnings(&self, response: &Value) {
        let warnings = response["warnings"].as_array().into_iter().flatten();
        for warning in warnings.filter_map(Value::as_str) {
            let is_new = self
                .printed_warnings
                .borrow_mut()
                .insert(warning.to_owned());
            if is_new {
                output::print_stderr(&format!("warning: {warning}\n"));
            }
        }
    }

    /// Returns the record, or `None` if it does not exist.
    pub(super) fn find_record<T: DeserializeOwned>(
        &self,
        record_id: RecordId,
    ) -> Result<Option<T>, CliError> {
        let path = format!("/records/{record_id}");
        let (status, json) = self.exchange(Method::GET, &path, None)?;

        match (status, json) {
            (StatusCode::OK, Some(json)) => from_json(json).map(Some),
            // Only a 404 with JSON counts. One without JSON comes from some other server.
            (StatusCode::NOT_FOUND, Some(_)) => Ok(None),
            (status, json) => Err(status_error(&self.address, status, json.as_ref())),
        }
    }

    /// Returns the time on the instance's clock.
    pub(super) fn now(&self) -> Result<WallMillis, CliError> {
        let overview: Value = self.get("/overview")?;
        let now = overview["now"].as_str().and_then(WallMillis::from_rfc3339);
        now.ok_or_else(|| CliError::unavailable(UNEXPECTED_RESPONSE))
    }

    /// Returns the pages of `GET /records` with these filters. The iterator ends after the first
    /// error. The API may list a record more than once.
    pub(super) fn record_pages(
        &self,
        filters: ListQuery,
    ) -> impl Iterator<Item = Result<RecordPage, CliError>> {
        let mut next_query = Some(ListQuery {
            limit: Some(MAX_PAGE_SIZE),
            ..filters
        });

        std::iter::from_fn(move || {
            let mut query = next_query.take()?;
            let result = self.record_page(&query);

            if let Ok(page) = &result
                && page.cursor.is_some()
            {
                query.cursor = page.cursor.clone();
                next_query = Some(query);
            }
            Some(result)
        })
    }

    fn record_page(&self, query: &ListQuery) -> Result<RecordPage, CliError> {
        let encoded = serde_urlencoded::to_string(query).map_err(CliError::failed)?;
        self.get(&format!("/records?{encoded}"))
    }

    /// Sends a request with the token. Returns the status, and the body if it is JSON.
    pub(super) fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Option<Value>), CliError> {
        let Ok(bearer) = HeaderValue::try_from(format!("Bearer {}", self.token)) else {
            return Err(CliError::usage(
                "the admin token contains characters that are not allowed in an HTTP header",
            ));
        };

        let body = body.map_or_default(|json| Bytes::from(json.to_string()));
        let send_once = async || {
            let head = Request::builder()
                .method(&method)
                .uri(format!("http://{}{path}", self.address))
                .header(header::AUTHORIZATION, &bearer)
                .header(header::CONTENT_TYPE, "application/json")
                .header(header::CONNECTION, "keep-alive")
                .header("keep-alive", format!("timeout={}", IDLE_TIMEOUT.as_secs()));

            // The runtime has not run since the last response. This lets it see whether the
            // connection has been closed meanwhile, before it writes to it.
            yield_now().await;
            send(&self.http, head, body.clone()).await
        };

        let result = self.runtime.block_on(async {
            match send_once().await {
                // The connection may have been closed just as it was reused. Only a GET is
                // repeated, because any other request may have had its effect.
                Err(RequestError::Response(_)) if method == Method::GET => send_once().await,
                result => result,
            }
        });

        match result {
            Ok((status, text)) => Ok((status, serde_json::from_str(&text).ok())),
            Err(error) => Err(CliError::unavailable(describe_error(&self.address, &error))),
        }
    }
}

/// Sends a request. The response body is [`escaped`], so that it is safe to print.
async fn send(
    client: &HttpClient,
    head: http::request::Builder,
    body: Bytes,
) -> Result<(StatusCode, String), RequestError> {
    let response = client.send(head.body(body)?).await?;

    let text = escaped(&String::from_utf8_lossy(response.body()));
    Ok((response.status(), text))
}

/// Sends a GET request, and returns the status and body. Unlike [`AdminClient::get`], this sends no
/// token and accepts any status.
pub(super) async fn get(
    address: &str,
    path: &str,
    limits: Limits,
) -> Result<(StatusCode, String), RequestError> {
    let head = Request::get(format!("http://{address}{path}"));
    let no_tls = None;
    send(&HttpClient::new(no_tls, limits), head, Bytes::new()).await
}

pub(super) fn describe_error(address: &str, error: &RequestError) -> String {
    let RequestError::Connect(reason) = error else {
        return format!("no valid response from {address}: {error}");
    };

    format!(
        "cannot connect to the admin API at {address}: {reason}; check that oncegate is running, \
         or pass --admin HOST:PORT"
    )
}

fn from_json<T: DeserializeOwned>(json: Value) -> Result<T, CliError> {
    serde_json::from_value(json).map_err(|_| CliError::unavailable(UNEXPECTED_RESPONSE))
}

fn status_error(address: &str, status: StatusCode, problem: Option<&Value>) -> CliError {
    let detail = problem
        .and_then(|problem| problem["detail"].as_str())
        .unwrap_or(UNEXPECTED_RESPONSE);

    let exit = match status {
        // The token was rejected, or the store is unavailable. A 200 is an error only if it has no
        // JSON body, which means that it comes from some other server.
        StatusCode::UNAUTHORIZED
        | StatusCode::FORBIDDEN
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::OK => Exit::Unavailable,
        _ => Exit::Failed,
    };

    let message = format!("{address} returned {}: {detail}", status.as_u16());
    CliError::new(exit, message)
}

/// Options for connecting to the admin API.
#[derive(Debug, clap::Args)]
pub(super) struct AdminArgs {
    /// Configuration file to read admin.listen and admin.token from [default: $ONCEGATE_CONFIG,
    /// ./oncegate.toml, then /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,

    /// Admin API address as HOST:PORT [default: admin.listen, or 127.0.0.1:9180]
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    pub(super) admin: Option<String>,

    /// Admin token. Prefer the environment variable, because other users can see command lines
    /// [default: admin.token, then admin.token_file]
    #[arg(
        long,
        value_name = "TOKEN",
        env = "ONCEGATE_ADMIN_TOKEN",
        hide_env_values = true
    )]
    token: Option<String>,
}

pub(super) fn parse_address(text: &str) -> Result<String, &'static str> {
    const EXPECTED: &str = "expected HOST:PORT, such as 127.0.0.1:9180";

    let authority: Authority = text.parse().map_err(|_| EXPECTED)?;
    let has_user_info = text.contains('@');
    if authority.host().is_empty() || authority.port().is_none() || has_user_info {
        return Err(EXPECTED);
    }

    Ok(text.to_owned())
}

/// What to do if an `[admin]` setting that a command needs is invalid.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum OnError {
    Fail,
    /// Print the error and use the default, unless the file was named with `--config`.
    ///
    /// This is for `oncegate healthcheck` and `oncegate drain`. After a bad edit of the file, the
    /// instance keeps running with its last valid configuration. If these commands failed, an
    /// orchestrator would restart the healthy instance, or stop it without draining.
    UseDefault,
}

impl AdminArgs {
    pub(super) fn client(&self) -> Result<AdminClient, CliError> {
        self.client_or(OnError::Fail)
    }

    /// Creates a client. Reads only those settings from the configuration that the options do not
    /// give.
    pub(super) fn client_or(&self, on_error: OnError) -> Result<AdminClient, CliError> {
        let given_token = self.token.as_ref().filter(|token| !token.is_empty());

        let keys_to_load: &[&str] = match (&self.admin, given_token) {
            (Some(address), Some(token)) => {
                return AdminClient::new(connect_address(address), token.clone());
            }
            (Some(_), None) => &["token", "token_file"],
            (None, Some(_)) => &["listen"],
            (None, None) => &["listen", "token", "token_file"],
        };
        let settings = load_settings(self.config.as_deref(), keys_to_load, on_error)?;

        let address = match &self.admin {
            Some(address) => connect_address(address),
            None => configured_address(&settings)?,
        };
        let token = match given_token {
            Some(token) => token.clone(),
            None => configured_token(settings)?,
        };
        AdminClient::new(address, token)
    }
}

/// Loads only the settings of `[admin]` that are named in `keys`, and prints their warnings. `file`
/// is the value of `--config`. The rest of the configuration may be invalid.
pub(super) fn load_settings(
    file: Option<&Path>,
    keys: &[&str],
    on_error: OnError,
) -> Result<Settings, CliError> {
    let source = config_lookup::locate(file, Flags::default());
    let (settings, diagnostics) = source.load_admin(keys);

    let has_errors = diagnostics
        .iter()
        .any(|diagnostic| diagnostic.severity == Severity::Error);
    let may_use_defaults = on_error == OnError::UseDefault && file.is_none();
    if has_errors && !may_use_defaults {
        return Err(Diagnostics(diagnostics).into());
    }

    output::print_stderr(&output::diagnostics(&diagnostics));
    if has_errors {
        output::print_stderr(
            "warning: the configuration is not valid, trying the default address and token\n",
        );
    }
    Ok(settings)
}

pub(super) fn configured_address(settings: &Settings) -> Result<String, CliError> {
    match &settings.listen {
        Some(listen) => Ok(connect_address(listen)),
        None => Err(CliError::unavailable(
            "the admin API is disabled (admin.listen is \"off\")",
        )),
    }
}

/// Returns the token that `oncegate run` uses with these `settings`. If there is none, the exit
/// code is the same as for a 401 from the admin API.
pub(super) fn configured_token(settings: Settings) -> Result<String, CliError> {
    if let Some(token) = settings.token {
        return Ok(token);
    }

    let Some(file) = settings.token_file else {
        return Err(CliError::unavailable(
            "no admin token: admin.token and admin.token_file are empty\n  \
             hint: set $ONCEGATE_ADMIN_TOKEN as for `oncegate run`, or remove \
             `token_file = \"\"` and send oncegate SIGHUP to have one generated",
        ));
    };

    file.read().map_err(|error| {
        CliError::unavailable(format!(
            "no admin token: cannot use {}: {error}\n  \
             hint: `oncegate run` creates this file. Run this command in the same directory and \
             as the same user, or set admin.token, $ONCEGATE_ADMIN_TOKEN or \
             $ONCEGATE_ADMIN_TOKEN_FILE",
            file.path.display()
        ))
    })
}

/// Converts a listen address to one that a client can connect to, replacing a wildcard IP with
/// loopback.
pub(super) fn connect_address(address: &str) -> String {
    let Some((host, port)) = address.rsplit_once(':') else {
        return address.to_owned();
    };

    let bare_host = host.trim_start_matches('[').trim_end_matches(']');
    match bare_host.parse::<IpAddr>() {
        Ok(IpAddr::V4(ip)) if ip.is_unspecified() => format!("127.0.0.1:{port}"),
        Ok(IpAddr::V6(ip)) if ip.is_unspecified() => format!("[::1]:{port}"),
        Ok(_) | Err(_) => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_must_be_a_host_and_port() {
        for address in ["127.0.0.1:9180", "[::1]:9180", "admin.local:80"] {
            assert_eq!(parse_address(address).as_deref(), Ok(address));
        }

        for address in [
            "admin",
            ":9180",
            "admin:65536",
            "http://admin:9180",
            "other/admin:9180",
            "user@admin:9180",
        ] {
            assert!(parse_address(address).is_err(), "{address}");
        }
    }

    #[test]
    fn wildcard_address_maps_to_loopback() {
        for (listen, expected) in [
            ("0.0.0.0:9180", "127.0.0.1:9180"),
            ("[::]:9180", "[::1]:9180"),
            ("10.1.2.3:80", "10.1.2.3:80"),
            ("admin.local:80", "admin.local:80"),
        ] {
            assert_eq!(connect_address(listen), expected);
        }
    }
}
