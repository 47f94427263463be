//! The file of the guide on HTML forms.

use crate::repo::code_blocks;

pub const PAGE: &str = "docs/guides/html-forms.md";

/// Returns the file as printed, in shadow mode.
pub fn file() -> String {
    code_blocks(PAGE, "toml").remove(0)
}

pub fn enforcing_file() -> String {
    file().replace("mode = \"shadow\"\n", "")
}

/// Returns the lines of the form's route.
pub fn route() -> String {
    file().split("[[route]]\n").nth(1).unwrap().to_owned()
}
