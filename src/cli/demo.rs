//! `oncegate demo`: shows how a retry causes a duplicate payment, and how oncegate prevents it.
//!
//! Runs a sample payment API, a client and a real oncegate instance in one process, connected over
//! loopback HTTP.

mod payment_api;
mod scenarios;

use std::{fs::Permissions, net::SocketAddr, os::unix::fs::PermissionsExt, time::Duration};

use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use self::payment_api::PaymentApi;
use super::{
    Exit,
    error::CliError,
    output::{self, BOLD, GREEN, RED, paint},
};
use crate::{BoxError, admin::auth, app::App, config};

const DEMO_TIMEOUT: Duration = Duration::from_secs(25);

/// Demonstrate oncegate with a sample payment API
///
/// Starts a payment API and oncegate on free local ports, then retries payments whose responses
/// were lost. The customer is charged twice without oncegate and once with it. Each step is checked
/// against the API's ledger. Exits with 0 if all checks pass, and removes its temporary files.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Keep the API and oncegate running until Ctrl-C, with unknown payments to resolve in the web
    /// console
    #[arg(long)]
    keep_running: bool,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let runtime = tokio::runtime::Runtime::new().map_err(demo_failed)?;
    let all_passed = runtime.block_on(run_demo(args.keep_running));
    runtime.shutdown_timeout(Duration::from_secs(1));
    Ok(if all_passed.map_err(demo_failed)? {
        Exit::Ok
    } else {
        Exit::Failed
    })
}

/// Runs all scenarios and returns whether every check passed.
async fn run_demo(keep_running: bool) -> Result<bool, BoxError> {
    let dir = tempfile::Builder::new()
        .prefix("oncegate-demo-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    let api = PaymentApi::start().await?;
    let token = auth::generate_token()?;
    let proxy = start_proxy(&api, &dir, &token).await?;
    let mut printer = Printer {
        passed: true,
        printed: Exit::Ok,
    };
    printer.intro(api.address, proxy.address());
    tokio::select! {
        result = scenarios::run_all(&mut printer, &api, proxy.address()) => result?,
        () = tokio::time::sleep(DEMO_TIMEOUT) => return Err(format!("timed out after {} s", DEMO_TIMEOUT.as_secs()).into()),
        // Handle signals so that the temporary directory is removed on Ctrl-C too.
        interrupted = wait_for_interrupt() => return interrupted.and(Err("interrupted".into())),
    }
    printer.finish(keep_running.then_some((api.address, proxy.address())));
    if keep_running {
        scenarios::leave_unknown_payments(&api, proxy.address()).await?;
        printer.console(
            proxy.admin_address().ok_or("the admin API is disabled")?,
            &token,
        );
        wait_for_interrupt().await?;
    }
    proxy.stop(Duration::from_secs(1)).await?;
    Ok(printer.passed && printer.printed == Exit::Ok)
}

/// Waits for Ctrl-C or SIGTERM.
async fn wait_for_interrupt() -> Result<(), BoxError> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        _ = terminate.recv() => {}
    }
    Ok(())
}

const CONFIG: &str = r#"
server.listen = "127.0.0.1:0"
upstream.url = "http://${API}"
# The disk is often busy right after a build. With the default timeout, a slow sync would cause 503s.
store.timeout = "5s"
admin = { listen = "127.0.0.1:0", token = "${TOKEN}" }
defaults.anonymous = "share"

[[route]]
name = "create-payment"
path = "/payments"
key.required = true
reference = ["json:/order_id"]
"#;

async fn start_proxy(api: &PaymentApi, dir: &TempDir, token: &str) -> Result<App, BoxError> {
    let text = CONFIG
        .replace("${API}", &api.address.to_string())
        .replace("${TOKEN}", token);
    let loaded = config::parse(&text, "demo", dir.path(), &|_| None)
        .map_err(|diagnostics| diagnostics.render(false))?;
    Ok(App::start(loaded.settings).await?)
}

fn demo_failed(error: impl std::fmt::Display) -> CliError {
    CliError::failed(format!("the demo failed: {error}"))
}

/// Prints steps and tracks whether all of them passed.
#[derive(Debug)]
struct Printer {
    passed: bool,
    /// The result of the last write to standard output.
    printed: Exit,
}

impl Printer {
    fn intro(&mut self, api: SocketAddr, proxy: &str) {
        self.print(&format!(
            "\n  {}\n\n  API        http://{api}   charges on every POST /payments, ignores \
             Idempotency-Key\n  oncegate   http://{proxy}   proxies to the API, using the embedded \
             store\n",
            paint(BOLD, "Retrying a payment, with and without oncegate"),
        ));
    }

    fn heading(&mut self, title: &str) {
        let head = format!("{:<38} {:<43} CHARGES", title, "RESPONSE");
        self.print(&format!("\n  {}\n", paint(BOLD, &head)));
    }

    /// Prints a row of the results table, followed by its check mark and a `note`.
    fn step(&mut self, row: &str, passed: bool, note: &str) {
        self.passed &= passed;
        let mark = if passed {
            paint(GREEN, "✓")
        } else {
            paint(RED, "✗ FAILED")
        };
        self.print(&format!(
            "{}\n",
            format!("  {row}  {mark} {note}").trim_end()
        ));
    }

    /// Prints `text`, unless an earlier write failed.
    fn print(&mut self, text: &str) {
        if self.printed == Exit::Ok {
            self.printed = output::print(text);
        }
    }

    /// Prints the summary and next steps. With `--keep-running`, `running` holds the API and proxy
    /// addresses.
    fn finish(&mut self, running: Option<(SocketAddr, &str)>) {
        let summary = if self.passed {
            paint(
                GREEN,
                "All checks passed. Charge counts come from the API's own ledger.",
            )
        } else {
            paint(RED, "Some checks failed.")
        };
        self.print(&format!("\n  {summary}\n\n{}", next_steps(running)));
    }

    fn console(&mut self, admin: SocketAddr, token: &str) {
        self.print(&format!(
            "  The API crashed during several payments. Compare them with its charges, and resolve \
             them:\n\n    Console   http://{admin}/ui/\n    Token     {token}\n\n"
        ));
    }
}

/// Returns example commands that produce an execution, a replay and a 422.
fn next_steps(running: Option<(SocketAddr, &str)>) -> String {
    let requests = |proxy: &str| {
        let request =
            format!("    curl -i http://{proxy}/payments -H 'Idempotency-Key: example-1'");
        [4200, 4200, 9900]
            .map(|amount| format!("{request} -d '{{\"amount\": {amount}}}'\n"))
            .concat()
    };
    match running {
        Some((api, proxy)) => format!(
            "  Still running (Ctrl-C to stop). In another terminal, send a payment, retry it, then \
             change the amount:\n\n{}\n  List the API's charges: curl http://{api}/payments\n  \
             Start your own proxy like the one at {proxy}: oncegate run --upstream \
             http://{api}\n\n",
            requests(proxy)
        ),
        None => format!(
            "  To try oncegate with your own API, here on port 9000:\n\n    oncegate run \
             --upstream http://127.0.0.1:9000\n\n  Then send a request (executed), retry it \
             (replayed) and change its body (422):\n\n{}\n  To use the sample API instead: \
             oncegate demo --keep-running\n\n",
            requests("127.0.0.1:8080")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn demo_checks_pass() {
        assert!(run_demo(false).await.expect("demo runs"));
    }
}
