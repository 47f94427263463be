//! Finds the address and token of the admin API: in the command's options, or else in the `[admin]`
//! section of the configuration.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use http::uri::Authority;

use super::AdminClient;
use crate::{
    admin::Settings,
    cli::{config_lookup, error::CliError, output},
    config::{Diagnostics, Flags, Severity},
};

/// Options for connecting to the admin API.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AdminArgs {
    /// Configuration file to read admin.listen and admin.token from [default: $ONCEGATE_CONFIG,
    /// ./oncegate.toml, then /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    pub(in crate::cli) config: Option<PathBuf>,

    /// Admin API address as HOST:PORT [default: admin.listen, or 127.0.0.1:9180]
    #[arg(long, value_name = "ADDR", value_parser = parse_address)]
    admin: Option<String>,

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

/// Validates the `HOST:PORT` value of `--admin`.
pub(in crate::cli) fn parse_address(text: &str) -> Result<String, &'static str> {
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
pub(in crate::cli) enum OnError {
    Fail,
    /// Print the error and use the default, unless the file was named with `--config`.
    ///
    /// This is for `oncegate healthcheck` and `oncegate drain`. After a bad edit of the file, the
    /// instance keeps running with its last valid configuration. If these commands failed, an
    /// orchestrator would restart the healthy instance, or stop it without draining.
    UseDefault,
}

impl AdminArgs {
    pub(in crate::cli) fn client(&self) -> Result<AdminClient, CliError> {
        self.client_or(OnError::Fail)
    }

    /// Creates a client. Reads only those settings from the configuration that the options do not
    /// give.
    pub(in crate::cli) fn client_or(&self, on_error: OnError) -> Result<AdminClient, CliError> {
        let given_token = self.token.as_ref().filter(|token| !token.is_empty());

        let keys_to_load: &[&str] = match (&self.admin, given_token) {
            (Some(address), Some(token)) => {
                return Ok(AdminClient {
                    address: connect_address(address),
                    token: token.clone(),
                });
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
        Ok(AdminClient { address, token })
    }
}

/// Loads only the settings of `[admin]` that are named in `keys`, and prints their warnings. `file`
/// is the value of `--config`. The rest of the configuration may be invalid.
pub(in crate::cli) fn load_settings(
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

/// Returns the address at which a client reaches `admin.listen`.
pub(in crate::cli) fn configured_address(settings: &Settings) -> Result<String, CliError> {
    match &settings.listen {
        Some(listen) => Ok(connect_address(listen)),
        None => Err(CliError::unavailable(
            "the admin API is disabled (admin.listen is \"off\")",
        )),
    }
}

/// Returns the token that `oncegate run` uses with these `settings`. If there is none, the exit
/// code is the same as for a 401 from the admin API.
pub(in crate::cli) fn configured_token(settings: Settings) -> Result<String, CliError> {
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
pub(in crate::cli) fn connect_address(address: &str) -> String {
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
