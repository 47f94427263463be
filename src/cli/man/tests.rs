//! Tests of `cli::man`.

use super::*;

#[test]
fn man_page_lists_all_commands_and_options() {
    let page = render_page().expect("writing to memory does not fail");
    fn check(page: &str, command: &clap::Command, path: &str) {
        for sub in command.get_subcommands() {
            let path = format!("{path} {}", sub.get_name().to_uppercase());
            let heading = format!(".SH \"{path}\"");
            assert!(page.contains(&heading), "{heading}");
            for option in sub.get_arguments().filter_map(|argument| argument.get_long()) {
                assert!(page.contains(&format!("\\-\\-{}", option.replace('-', "\\-"))), "{option}");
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
    let non_ascii: Vec<char> = page.chars().filter(|character| !character.is_ascii()).collect();
    assert!(non_ascii.is_empty(), "{non_ascii:?}");
    assert_eq!(escape_non_ascii("${file:…} é"), "${file:\\[u2026]} \\[u00E9]");
    // The ellipsis in the help text must be escaped, not dropped.
    assert!(page.contains("\\[u2026]"));
}
