//! `oncegate completions`: generates shell completion scripts.

use clap::CommandFactory;
use clap_complete::Shell;

use super::{Cli, Exit, output};

/// Print a shell completion script
///
/// Example: oncegate completions bash > /usr/share/bash-completion/completions/oncegate
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Shell to generate the script for
    shell: Shell,
}

pub(super) fn execute(args: &Args) -> Exit {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "oncegate", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}
