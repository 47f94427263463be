//! `oncegate drill`: withholds successful responses, and checks how a client handles that.

mod fields;
mod history;
mod ignore;
mod relay;

use std::{
    ffi::OsString,
    io::{self, IsTerminal},
    net::SocketAddr,
    os::unix::process::CommandExt,
    process::Command,
    sync::Arc,
    time::Duration,
};

use rustix::process::{Pid, kill_process, kill_process_group};
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    time::{sleep, timeout},
};

use self::{
    history::{CommandEnd, Fault},
    relay::{Relay, Target},
};
use super::{Exit, blocking::block_on, error::CliError, output};
use crate::plural::pluralize;

/// Time that the command gets to end by itself once the relay refuses writes.
const COMMAND_GRACE: Duration = Duration::from_secs(5);
/// Time for which a client that keeps running after an unknown outcome is watched.
const OBSERVATION_TIME: Duration = Duration::from_secs(30);
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that the target gets to answer the writes that are still running at the end.
const ANSWER_GRACE: Duration = Duration::from_secs(60);

/// Lose responses on purpose, to test a client against a staging deployment (experimental)
///
/// Relays a client's requests to the target, loses each successful response that is marked
/// `executed`, and checks that the client's retry gets a replay. Use it only for staging: the
/// operations really execute, and a wrong setup executes them more than once.
///
/// Exits with 0 if every successful write was executed or replayed, each method and path had a
/// replay for each loss, exactly N responses were lost, and the command succeeded. Otherwise it
/// exits with 1, as it does if the target leaves the outcome of a write in doubt. At twice N
/// executions, it stops forwarding writes.
///
/// With `--fault unknown`, the client is told that the outcome is unknown instead. It passes if
/// there is exactly one execution, and the command fails or is still running 30 seconds later.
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
    /// What the client gets in place of a success
    #[arg(long, value_enum, default_value_t = Fault::LostResponse)]
    fault: Fault,
    /// IP address and port to listen on, in plain HTTP. Port 0 selects a free one
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Do not judge the requests that are safe to repeat, such as a login. Name them by a route's
    /// path, or by a condition as in `when`, such as json:/method=login (repeatable)
    #[arg(long, value_name = "PATH|CONDITION", value_parser = ignore::Rule::parse)]
    ignore: Vec<ignore::Rule>,
    /// Send the client's Host header instead of the target's
    #[arg(long)]
    keep_host: bool,
    /// Client to run, with the drill's URL in ONCEGATE_DRILL_URL. Without one, end with Ctrl-C
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    if args.fault == Fault::Unknown && (args.operations != 1 || args.command.is_empty()) {
        return Err(CliError::usage(
            "--fault unknown needs --operations 1, and the client's command after `--`",
        ));
    }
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

        let command_end = if let Some((program, arguments)) = self.command.split_first() {
            let mut command = Command::new(program);
            command.args(arguments).env("ONCEGATE_DRILL_URL", &url);
            run_command(command, &relay, &mut interrupts)
                .await
                .unwrap_or_else(|error| {
                    CommandEnd::Aborted(format!("cannot run {}: {error}", program.display()))
                })
        } else {
            output::print("point your client at the first URL, and press Ctrl-C when it is done\n");
            interrupts.next().await;
            CommandEnd::Succeeded
        };

        tokio::select! {
            _ = timeout(ANSWER_GRACE, relay.finish()) => {}
            () = interrupts.next() => {}
        }

        let history = relay.history.lock();
        let ignored = relay.ignored.summary();
        output::print(&format!("\n{}{ignored}\n", history.answers()));

        let mut failures = history.failures(self.fault, self.operations, relay.running.len());
        failures.extend(command_end.failure(self.fault));
        if failures.is_empty() {
            let summary = match self.fault {
                Fault::LostResponse => {
                    let losses = pluralize(self.operations, "response");
                    format!("{losses} lost and replayed")
                }
                Fault::Unknown => "1 execution, and the command reported no success".to_owned(),
            };
            return Ok(output::print(&format!("passed: {summary}\n")));
        }

        for failure in failures {
            output::print(&format!("{failure}\n"));
        }
        Ok(Exit::Failed)
    }
}

/// Runs the client until it ends or has to be stopped.
async fn run_command(
    mut command: Command,
    relay: &Relay,
    interrupts: &mut Interrupts,
) -> io::Result<CommandEnd> {
    // A process group lets the drill stop the children of a script too, but only the foreground
    // group may read from a terminal.
    let has_own_group = !io::stdin().is_terminal();
    if has_own_group {
        command.process_group(0);
    }
    let mut child = command.spawn()?;
    let program = command.get_program().display();

    let ended = async {
        loop {
            match child.try_wait()? {
                Some(status) if status.success() => return Ok(CommandEnd::Succeeded),
                Some(status) => {
                    return Ok(CommandEnd::Failed(format!("{program} ended with {status}")));
                }
                None => sleep(COMMAND_POLL_INTERVAL).await,
            }
        }
    };
    // A client that retries every error would never end.
    let overdue = async {
        relay.stopped.cancelled().await;
        sleep(COMMAND_GRACE).await;
    };
    let observed = async {
        relay.sent_unknown.cancelled().await;
        sleep(OBSERVATION_TIME).await;
    };

    let aborted = CommandEnd::Aborted(format!("{program} was stopped before it had ended"));
    let end = tokio::select! {
        result = ended => return result,
        () = observed => CommandEnd::StillRunning,
        () = overdue => aborted,
        () = interrupts.next() => aborted,
    };

    output::print(&format!("stopping {program}\n"));
    let kill = if has_own_group {
        kill_process_group
    } else {
        kill_process
    };
    let _ = kill(Pid::from_child(&child), rustix::process::Signal::TERM);
    Ok(end)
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
