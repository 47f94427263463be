//! `oncegate drill`: loses responses on purpose, and checks that a client's retries get replays.

mod fields;
mod history;
mod relay;

use std::{ffi::OsString, io, net::SocketAddr, process::Command, sync::Arc, time::Duration};

use oncegate_core::routes::PathTemplate;
use rustix::process::{Pid, kill_process};
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    time::{sleep, timeout},
};

use self::relay::{Relay, Target};
use super::{Exit, blocking::block_on, error::CliError, output};

/// Time that the command gets to end by itself once the relay refuses writes.
const COMMAND_GRACE: Duration = Duration::from_secs(5);
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that the target gets to answer the writes that are still running at the end.
const ANSWER_GRACE: Duration = Duration::from_secs(60);

/// Lose responses on purpose, to test a client against a staging deployment
///
/// Relays a client's requests to the target, loses each successful response that is marked
/// `executed`, and checks that the client's retry gets a replay. Use it only for staging: the
/// operations really execute, and a wrong setup executes them more than once.
///
/// Exits with 0 if every successful write was executed or replayed, each method and path had a
/// replay for each loss, exactly N responses were lost, and the command succeeded. Otherwise it
/// exits with 1. At twice N losses, it stops forwarding writes.
///
/// Example: oncegate drill --target "$STAGING_URL" --operations 1 -- ./checkout-test
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// URL of the staging deployment. HTTPS uses the system's CAs, or SSL_CERT_FILE
    #[arg(long, value_name = "URL", value_parser = Target::parse)]
    target: Target,
    /// Number of successful operations that the client means to perform, without retries
    #[arg(long, value_name = "N")]
    operations: usize,
    /// IP address and port to listen on, in plain HTTP. Port 0 selects a free one
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Do not judge requests to this path, which has the syntax of a route's path (repeatable)
    #[arg(long, value_name = "PATH", value_parser = PathTemplate::parse)]
    ignore: Vec<PathTemplate>,
    /// Send the client's Host header instead of the target's
    #[arg(long)]
    keep_host: bool,
    /// Client to run, with the drill's URL in ONCEGATE_DRILL_URL. Without one, end with Ctrl-C
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    if args.operations == 0 {
        return Err(CliError::failed(
            "wrong-count: a drill without a loss shows nothing; set --operations to at least 1",
        ));
    }

    block_on(args.run())?
}

impl Args {
    async fn run(&self) -> Result<Exit, CliError> {
        let relay = Arc::new(Relay::new(self)?);
        let mut interrupts = Interrupts::new()
            .map_err(|error| CliError::failed(format!("cannot handle signals: {error}")))?;

        let cannot_bind = |error: io::Error| {
            let message = format!("cannot listen on {} (--listen): {error}", self.listen);
            CliError::new(Exit::CannotBind, message)
        };
        let listener = TcpListener::bind(self.listen).await.map_err(cannot_bind)?;
        let url = format!("http://{}", listener.local_addr().map_err(cannot_bind)?);
        tokio::spawn(Arc::clone(&relay).listen(listener));
        output::print(&format!("relaying {url} to {}\n", self.target));

        let command_result = if let Some((program, arguments)) = self.command.split_first() {
            let mut command = Command::new(program);
            command.args(arguments).env("ONCEGATE_DRILL_URL", &url);
            run_command(command, &relay, &mut interrupts).await
        } else {
            output::print("point your client at the first URL, and press Ctrl-C when it is done\n");
            interrupts.next().await;
            Ok(())
        };

        let is_complete = tokio::select! {
            finished = timeout(ANSWER_GRACE, relay.finish()) => finished.is_ok(),
            () = interrupts.next() => false,
        };

        let history = relay.history.lock();
        output::print(&format!("\n{}\n", history.answers()));
        if !is_complete {
            return Err(CliError::failed(
                "the target has not answered every write, so the drill has no result",
            ));
        }

        let failures = history.failures(self.operations, command_result);
        if failures.is_empty() {
            let losses = output::pluralize(self.operations, "response");
            return Ok(output::print(&format!(
                "passed: {losses} lost and replayed\n"
            )));
        }

        for failure in failures {
            output::print(&format!("{failure}\n"));
        }
        Ok(Exit::Failed)
    }
}

/// Runs the client to its end. The error says how it failed.
async fn run_command(
    mut command: Command,
    relay: &Relay,
    interrupts: &mut Interrupts,
) -> Result<(), String> {
    let program = command.get_program().display().to_string();
    let cannot_run = |error: io::Error| format!("cannot run {program}: {error}");
    let mut child = command.spawn().map_err(cannot_run)?;

    let ended = async {
        loop {
            match child.try_wait().map_err(cannot_run)? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(format!("{program} ended with {status}")),
                None => sleep(COMMAND_POLL_INTERVAL).await,
            }
        }
    };
    // A client that retries every error would never end.
    let overdue = async {
        relay.stopped.cancelled().await;
        sleep(COMMAND_GRACE).await;
    };
    tokio::select! {
        result = ended => return result,
        () = overdue => {}
        () = interrupts.next() => {}
    }

    let _ = kill_process(Pid::from_child(&child), rustix::process::Signal::TERM);
    Err(format!("{program} was stopped before it had ended"))
}

/// Receives Ctrl-C and SIGTERM from the moment of its creation.
struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
}

impl Interrupts {
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
