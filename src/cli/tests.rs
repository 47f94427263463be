//! Tests of `cli`.

use clap::{CommandFactory, error::ErrorKind};

use super::*;

fn parse_error(arguments: &[&str]) -> ErrorKind {
    let arguments = std::iter::once("oncegate").chain(arguments.iter().copied());
    Cli::try_parse_from(arguments).expect_err("a usage error").kind()
}

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn config_file_conflicts_with_config_flags() {
    let both = ["run", "--config", "x.toml", "--upstream", "http://127.0.0.1:9000"];
    assert_eq!(parse_error(&both), ErrorKind::ArgumentConflict);
    for flag in [["--listen", "127.0.0.1:1"], ["--admin", "off"], ["--store", "memory:"], ["--require", "POST /"]] {
        let with_file = ["run", "--config", "x.toml", flag[0], flag[1]];
        assert_eq!(parse_error(&with_file), ErrorKind::ArgumentConflict, "{flag:?}");
        assert_eq!(parse_error(&["run", flag[0], flag[1]]), ErrorKind::MissingRequiredArgument, "{flag:?}");
    }
}

#[test]
fn every_command_and_option_has_a_help_text() {
    fn check(command: &clap::Command) {
        for sub in command.get_subcommands() {
            assert!(sub.get_about().is_some(), "{}", sub.get_name());
            for argument in sub.get_arguments() {
                assert!(argument.get_help().is_some(), "{} {}", sub.get_name(), argument.get_id());
            }
            check(sub);
        }
    }
    check(&Cli::command());
}

#[test]
fn help_lists_all_exit_codes() {
    let codes =
        [Exit::Ok, Exit::Failed, Exit::Usage, Exit::Unavailable, Exit::CannotBind, Exit::StoreFile, Exit::Config];
    let listed: Vec<u8> = AFTER_HELP.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect();
    assert_eq!(listed, codes.map(|code| code as u8));
}
