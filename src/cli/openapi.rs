//! `oncegate openapi`: adds the idempotency header and error responses to an OpenAPI document.

mod additions;
mod augment;
mod document;
mod edit;
mod humanize;
mod yaml;

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use self::{
    augment::Augmented,
    document::{Document, Server, Syntax},
};
use super::{Exit, config_lookup, error::CliError, output};
use crate::plural::pluralize;

/// Add the idempotency header and errors to an OpenAPI document (experimental)
///
/// Adds the idempotency key, Idempotency-Status and oncegate's error responses to each protected
/// operation. Values and their order are preserved, but comments and formatting are not, so the
/// input is never overwritten. Supports OpenAPI 3.0 to 3.2 in YAML or JSON.
///
/// Example: oncegate openapi --config oncegate.toml openapi.yaml --out public.yaml
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// OpenAPI document, or - for standard input
    #[arg(value_name = "SPEC")]
    spec: PathBuf,

    /// Configuration file [default: $ONCEGATE_CONFIG, ./oncegate.toml, then
    /// /etc/oncegate/oncegate.toml]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Base URL used to match operations to routes, such as `https://api.example.com/v1`
    /// (repeatable) [default: the document's servers]
    #[arg(long, value_name = "URL")]
    server: Vec<String>,

    /// Output file, which must not be SPEC, or - for standard output
    #[arg(long, short, value_name = "FILE|-", default_value = "-")]
    out: PathBuf,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let loaded = config_lookup::load(args.config.as_deref(), "read routes from")?;
    let servers: Vec<Server> = args.server.iter().map(|url| Server::parse(url)).collect();
    let document = Document::read(&args.spec).map_err(CliError::failed)?;
    check_format(args, &document)?;

    let augmented =
        augment::augment(&document, &loaded.settings.routes, &servers).map_err(CliError::failed)?;

    if args.out == Path::new("-") {
        let printed = output::print(&augmented.text);
        if printed != Exit::Ok {
            return Ok(Exit::Failed);
        }
    } else {
        write_file(args, &augmented.text)?;
    }

    for note in &augmented.notes {
        output::print_stderr(&format!("warning: {note}\n"));
    }
    output::print_stderr(&summary(&document.name, &augmented));
    Ok(Exit::Ok)
}

/// Fails if the output would be YAML, although its reader expects JSON.
fn check_format(args: &Args, document: &Document) -> Result<(), CliError> {
    let is_named = |file: &Path, wanted: &str| {
        let extension = file.extension();
        extension.is_some_and(|extension| extension.eq_ignore_ascii_case(wanted))
    };
    let is_named_yaml = |file| is_named(file, "yaml") || is_named(file, "yml");
    let needs_json = is_named(&args.out, "json");
    let expects_yaml = is_named_yaml(&args.spec) || is_named_yaml(&args.out);

    let name = &document.name;
    match &document.syntax {
        Syntax::InvalidJson(reason) if needs_json || !expects_yaml => {
            Err(CliError::failed(format!(
                "{name}: invalid JSON: {reason}\n  hint: correct it, or write YAML with \
                 --out FILE.yaml"
            )))
        }
        Syntax::Yaml if needs_json => Err(CliError::usage(format!(
            "{name} is YAML, and so is the output; choose a name that ends in .yaml for --out"
        ))),
        Syntax::Json | Syntax::Yaml | Syntax::InvalidJson(_) => Ok(()),
    }
}

fn write_file(args: &Args, text: &str) -> Result<(), CliError> {
    let input = if args.spec == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        &args.spec
    };
    if is_same_file(input, &args.out) {
        return Err(CliError::usage(
            "--out is the input file, whose comments would be lost; choose another file",
        ));
    }

    fs::write(&args.out, text)
        .map_err(|error| CliError::failed(format!("cannot write {}: {error}", args.out.display())))
}

/// Returns whether both paths lead to one existing file, even through links.
fn is_same_file(one: &Path, other: &Path) -> bool {
    let (Ok(one), Ok(other)) = (fs::metadata(one), fs::metadata(other)) else {
        return false;
    };
    one.dev() == other.dev() && one.ino() == other.ino()
}

fn summary(name: &str, augmented: &Augmented) -> String {
    let total = pluralize(augmented.operations, "operation");
    let mut text = format!(
        "{name}: {total}, {} protected, {} changed\n",
        augmented.protected, augmented.changed
    );

    if augmented.operations > 0 && augmented.protected == 0 {
        text += "  hint: check route matching with `oncegate explain METHOD PATH`, or set the \
                 API's base URL with --server URL\n";
    }
    text
}
