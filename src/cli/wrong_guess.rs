//! Names what was meant by a command or flag that other programs have. clap itself finds only
//! similar spellings. The guess remains an error, so it never becomes an alias.

use std::ffi::OsString;

use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};

/// Each subcommand, and the guesses for it.
const SUBCOMMANDS: &[(&str, &[&str])] = &[
    ("run", &["serve", "server", "start", "proxy", "up"]),
    ("report", &["status", "stats", "info"]),
    ("check", &["validate", "verify", "lint", "test"]),
    ("drain", &["stop", "shutdown", "quit"]),
    ("keys", &["records"]),
    ("list", &["ls", "search", "find"]),
    ("show", &["get", "inspect"]),
];

/// Each long flag, and the guesses for it.
const FLAGS: &[(&str, &[&str])] = &[
    ("listen", &["--port", "-p", "--bind", "--host", "--address"]),
    (
        "store",
        &["--redis", "--redis-url", "--postgres", "--database", "--db"],
    ),
    (
        "upstream",
        &["--backend", "--target", "--api", "--url", "--to"],
    ),
    ("admin", &["--admin-port"]),
    ("config", &["--file", "-f"]),
    ("format", &["--json", "--output", "-o"]),
];

/// Replaces the suggestions of `error` if it is about a known guess. `args` are the arguments that
/// `root` has failed to parse.
pub(super) fn add_tip(error: &mut Error, root: &Command, args: impl Iterator<Item = OsString>) {
    let mut command = root;
    for arg in args {
        match command.find_subcommand(arg) {
            Some(subcommand) => command = subcommand,
            None => break,
        }
    }

    if error.kind() == ErrorKind::InvalidSubcommand
        && let Some(name) = meant(SUBCOMMANDS, error.get(ContextKind::InvalidSubcommand))
        && command.find_subcommand(name).is_some()
    {
        suggest(error, ContextKind::SuggestedSubcommand, name.to_owned());
    } else if error.kind() == ErrorKind::UnknownArgument
        && let Some(long) = meant(FLAGS, error.get(ContextKind::InvalidArg))
        && command
            .get_arguments()
            .any(|arg| arg.get_long() == Some(long))
    {
        suggest(error, ContextKind::SuggestedArg, format!("--{long}"));
    }
}

fn meant(
    table: &[(&'static str, &[&str])],
    invalid: Option<&ContextValue>,
) -> Option<&'static str> {
    let guess = invalid?.to_string();
    let (name, _) = table
        .iter()
        .find(|(_, guesses)| guesses.contains(&&*guess))?;
    Some(name)
}

fn suggest(error: &mut Error, kind: ContextKind, name: String) {
    // The other tips and the usage line reflect clap's own suggestion.
    error.remove(ContextKind::Suggested);
    error.remove(ContextKind::Usage);
    error.insert(kind, ContextValue::String(name));
}
