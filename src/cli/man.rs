//! `oncegate man`: generates the man page from the help texts.

use std::io::{self, Write};

use clap::CommandFactory;
use clap_mangen::Man;

use super::{Cli, Exit, error::CliError, output};

pub(super) fn execute() -> Result<Exit, CliError> {
    let page = render_page()
        .map_err(|error| CliError::failed(format!("cannot generate the man page: {error}")))?;
    Ok(output::print(&page))
}

fn render_page() -> io::Result<String> {
    let mut command = Cli::command();
    command.build();
    let man = Man::new(command.clone());

    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    render_subcommands(&command, "ONCEGATE", &mut page)?;
    man.render_extra_section(&mut page)?;
    man.render_version_section(&mut page)?;

    Ok(escape_non_ascii(&String::from_utf8_lossy(&page)))
}

/// Appends a section (`.SH` in roff) for each subcommand of `parent`, recursively.
fn render_subcommands(
    parent: &clap::Command,
    parent_title: &str,
    page: &mut Vec<u8>,
) -> io::Result<()> {
    for command in parent.get_subcommands() {
        if command.get_name() == "help" {
            continue;
        }

        let title = format!("{parent_title} {}", command.get_name().to_uppercase());
        let subsections = render_subsections(command)?;
        write!(page, ".SH \"{title}\"\n{subsections}")?;

        render_subcommands(command, &title, page)?;
    }
    Ok(())
}

/// Returns the synopsis, description and options of `command` as subsections (`.SS` in roff).
fn render_subsections(command: &clap::Command) -> io::Result<String> {
    let man = Man::new(command.clone());

    let mut sections = Vec::new();
    man.render_synopsis_section(&mut sections)?;
    man.render_description_section(&mut sections)?;
    if command.get_arguments().next().is_some() {
        man.render_options_section(&mut sections)?;
    }

    Ok(String::from_utf8_lossy(&sections).replace(".SH ", ".SS "))
}

/// Replaces non-ASCII characters with roff escapes, because some roff implementations do not accept
/// UTF-8.
fn escape_non_ascii(page: &str) -> String {
    let mut escaped = String::new();
    for character in page.chars() {
        if character.is_ascii() {
            escaped.push(character);
        } else {
            escaped += &format!("\\[u{:04X}]", u32::from(character));
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_lists_subcommands(page: &str, parent: &clap::Command, parent_title: &str) {
        for command in parent.get_subcommands() {
            let title = format!("{parent_title} {}", command.get_name().to_uppercase());
            let heading = format!(".SH \"{title}\"");
            assert!(page.contains(&heading), "{heading}");

            for option in command.get_arguments().filter_map(clap::Arg::get_long) {
                let in_roff = format!("--{option}").replace('-', "\\-");
                assert!(page.contains(&in_roff), "{option}");
            }

            assert_lists_subcommands(page, command, &title);
        }
    }

    #[test]
    fn man_page_lists_all_commands_and_options() {
        let page = render_page().expect("writing to memory does not fail");

        assert_lists_subcommands(&page, &Cli::command(), "ONCEGATE");
        assert!(page.contains("Exit codes"));
    }

    #[test]
    fn man_page_is_ascii() {
        let page = render_page().expect("writing to memory does not fail");

        let non_ascii: Vec<char> = page
            .chars()
            .filter(|character| !character.is_ascii())
            .collect();
        assert!(non_ascii.is_empty(), "{non_ascii:?}");

        // The ellipsis in the help text must be escaped, not dropped.
        assert!(page.contains("\\[u2026]"));
        assert_eq!(
            escape_non_ascii("${file:…} é"),
            "${file:\\[u2026]} \\[u00E9]"
        );
    }
}
