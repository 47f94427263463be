//! `oncegate top`: shows a running instance's metrics as a live table.

mod scrape;
mod table;

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    time::{Duration, Instant},
};

use http::StatusCode;

use self::scrape::Scrape;
use super::{Exit, admin_client, error::CliError, output};
use crate::{config, http_client::Limits};

/// The body limit is large because the `/metrics` response grows with the number of routes.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(3), max_body_bytes: 16 << 20 };

/// Show live traffic statistics
///
/// Shows request rates, running and waiting requests, unknown outcomes and proxy overhead for each route, followed by
/// the store's status. Reads /metrics, which needs no token. Press Ctrl-C to exit. If standard output is not a
/// terminal, behaves like --once.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file to read admin.listen from [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE", conflicts_with = "admin")]
    config: Option<PathBuf>,

    /// Admin API address as HOST:PORT [default: admin.listen, or 127.0.0.1:9180]
    #[arg(long, value_name = "ADDR", value_parser = admin_client::parse_address)]
    admin: Option<String>,

    /// Refresh interval, such as 1s or 500ms
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_interval)]
    interval: Duration,

    /// Print totals since startup and exit
    #[arg(long)]
    once: bool,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = config::parse_duration(text)?;
    if interval < Duration::from_millis(100) { Err("must be at least 100ms".to_owned()) } else { Ok(interval) }
}

pub(super) fn execute(args: &Args) -> Exit {
    let address = match admin_client::resolve_address(args.config.as_deref(), args.admin.as_deref()) {
        Ok(address) => address,
        Err(exit) => return exit,
    };
    let exit = admin_client::block_on(async {
        if args.once || !io::stdout().is_terminal() {
            return print_once(&address).await;
        }
        tokio::select! {
            exit = refresh_loop(&address, args.interval) => exit,
            _ = tokio::signal::ctrl_c() => output::print("\n"),
        }
    });
    exit.unwrap_or_else(CliError::report)
}

async fn print_once(address: &str) -> Exit {
    match fetch_metrics(address).await {
        Ok(scrape) => output::print(&table::render(address, None, &scrape)),
        Err((exit, reason)) => {
            output::print_stderr(&format!("error: {reason}\n"));
            exit
        }
    }
}

async fn refresh_loop(address: &str, interval: Duration) -> Exit {
    let mut previous: Option<(Instant, Scrape)> = None;
    let mut ticks = tokio::time::interval(interval);
    loop {
        ticks.tick().await;
        let screen = match fetch_metrics(address).await {
            Ok(scrape) => {
                let now = Instant::now();
                let rates = previous.as_ref().map(|(at, scrape)| (scrape, now.duration_since(*at)));
                let screen = table::render(address, rates, &scrape);
                previous = Some((now, scrape));
                screen
            }
            // Only a failure of the first scrape is fatal. Later failures may just be a restart.
            Err((exit, reason)) if previous.is_none() => {
                output::print_stderr(&format!("error: {reason}\n"));
                return exit;
            }
            Err((_, reason)) => format!("{reason}\n"),
        };
        // Move the cursor home, disable line wrapping, and clear leftovers from the previous frame.
        let lines = screen.replace('\n', "\u{1b}[K\n");
        let printed = output::print(&format!("\u{1b}[H\u{1b}[?7l{lines}\u{1b}[J\u{1b}[?7h"));
        if printed != Exit::Ok {
            return printed;
        }
    }
}

async fn fetch_metrics(address: &str) -> Result<Scrape, (Exit, String)> {
    match admin_client::get(address, "/metrics", LIMITS).await {
        Ok((StatusCode::OK, text)) => Ok(Scrape::parse(&text)),
        Ok((status, _)) => {
            let reason =
                format!("{address} returned {} for /metrics; is this the oncegate admin API?", status.as_u16());
            Err((Exit::Failed, reason))
        }
        Err(error) => Err((Exit::Unavailable, admin_client::describe_error(address, &error))),
    }
}
