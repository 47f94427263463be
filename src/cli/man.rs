//! `oncegate man`: generates the man page from the help texts.

use clap::CommandFactory;
use clap_mangen::Man;

use super::{Cli, Exit, error::CliError, output};

pub(super) fn execute() -> Result<Exit, CliError> {
    let page = render_page()
        .map_err(|error| CliError::failed(format!("cannot generate the man page: {error}")))?;
    Ok(output::print(&page))
}

fn render_page() -> std::io::Result<String> {
    let mut command = Cli::command();
    command.build();
    let mut page = Vec::new();
    let main = Man::new(command.clone());
    main.render_title(&mut page)?;
    main.render_name_section(&mut page)?;
    main.render_synopsis_section(&mut page)?;
    main.render_description_section(&mut page)?;
    render_subcommands(&command, "ONCEGATE", &mut page)?;
    main.render_extra_section(&mut page)?;
    main.render_version_section(&mut page)?;
    Ok(escape_non_ascii(&String::from_utf8_lossy(&page)))
}

/// Appends a section for each subcommand, recursively.
fn render_subcommands(
    command: &clap::Command,
    path: &str,
    page: &mut Vec<u8>,
) -> std::io::Result<()> {
    for sub in command
        .get_subcommands()
        .filter(|sub| sub.get_name() != "help")
    {
        // Each subcommand gets one section (.SH), and its generated sections become subsections
        // (.SS).
        let path = format!("{path} {}", sub.get_name().to_uppercase());
        page.extend_from_slice(format!(".SH \"{path}\"\n").as_bytes());
        let man = Man::new(sub.clone());
        let mut section = Vec::new();
        man.render_synopsis_section(&mut section)?;
        man.render_description_section(&mut section)?;
        if sub.get_arguments().next().is_some() {
            man.render_options_section(&mut section)?;
        }
        page.extend_from_slice(
            String::from_utf8_lossy(&section)
                .replace(".SH ", ".SS ")
                .as_bytes(),
        );
        render_subcommands(sub, &path, page)?;
    }
    Ok(())
}

/// Replaces non-ASCII characters with roff escapes, because some roff implementations do not accept
/// UTF-8.
fn escape_non_ascii(page: &str) -> String {
    let escape = |c: char| {
        if c.is_ascii() {
            c.to_string()
        } else {
            format!("\\[u{:04X}]", u32::from(c))
        }
    };
    page.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn man_page_lists_all_commands_and_options() {
        let page = render_page().expect("writing to memory does not fail");
        fn check(page: &str, command: &clap::Command, path: &str) {
            for sub in command.get_subcommands() {
                let path = format!("{path} {}", sub.get_name().to_uppercase());
                let heading = format!(".SH \"{path}\"");
                assert!(page.contains(&heading), "{heading}");
                for option in sub
                    .get_arguments()
                    .filter_map(|argument| argument.get_long())
                {
                    assert!(
                        page.contains(&format!("\\-\\-{}", option.replace('-', "\\-"))),
                        "{option}"
                    );
                }
                check(page, sub, &path);
            }
        }
        check(&page, &Cli::command(), "ONCEGATE");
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
        assert_eq!(
            escape_non_ascii("${file:…} é"),
            "${file:\\[u2026]} \\[u00E9]"
        );
        // The ellipsis in the help text must be escaped, not dropped.
        assert!(page.contains("\\[u2026]"));
    }
}
