//! The file of the guide on HTML forms.

use crate::{
    page::Page,
    repo::{code_blocks, read_repo_file},
};

pub const PAGE: &str = "docs/guides/html-forms.md";

/// The line that the guide adds for a shop that posts every form to `/index.php`.
pub const QUERY_CONDITION: &str = r#"when = ["query:main_page=checkout_process"]"#;

/// Returns the file as printed, in shadow mode.
pub fn file() -> String {
    let example = read_repo_file("config/forms.toml");
    let (_comment, file) = example.split_once("\n\n").unwrap();
    file.to_owned()
}

pub fn enforcing_file() -> String {
    file().replace(r#"mode = "shadow""#, r#"mode = "enforce""#)
}

/// Applies the printed diff of the optional step to `file`.
pub fn with_optional_step(file: &str) -> String {
    let diff = code_blocks(PAGE, "diff").pop().unwrap();
    let lines_with = |sign| -> String {
        let lines = diff.split_inclusive('\n');
        lines.filter_map(|line| line.strip_prefix(sign)).collect()
    };

    let (removed, added) = (lines_with('-'), lines_with('+'));
    assert!(file.contains(&removed), "the file lacks {removed}");
    file.replace(&removed, &added)
}

/// Returns the `[[route]]` for a reader who already enforces, in shadow mode.
pub fn added_route() -> String {
    fragment("If you already enforce")
}

/// Puts the printed settings for Laravel in place of the two lines of `file` that they replace.
pub fn with_laravel_settings(file: &str) -> String {
    let line = |key| file.lines().find(|line| line.starts_with(key)).unwrap();

    file.replace(line("replay.keep_headers = "), "")
        .replace(line("scope = "), &fragment("With Laravel"))
}

fn fragment(section: &str) -> String {
    let section = Page::read(PAGE).section(section);
    section.blocks().next().unwrap().text.to_owned()
}

/// Returns the lines of the form's route.
pub fn route() -> String {
    file().split("[[route]]\n").nth(1).unwrap().to_owned()
}
