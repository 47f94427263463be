//! Helpers for tests that compare files in the repository with the binary.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use super::{page::Page, proxy::run_cli};

/// Returns the repository root.
pub fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(3)
        .unwrap()
        .to_owned()
}

/// Reads a file relative to the repository root.
pub fn read_repo_file(path: &str) -> String {
    fs::read_to_string(repo_root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the subcommands listed by `oncegate --help`.
pub fn subcommands() -> Vec<String> {
    let help = run_cli(&["--help"]).stdout;
    let list = help
        .split("Commands:")
        .nth(1)
        .unwrap()
        .split("Options:")
        .next()
        .unwrap();
    list.lines()
        .filter_map(|line| {
            line.strip_prefix("  ")
                .filter(|line| !line.starts_with(' '))?
                .split_whitespace()
                .next()
        })
        .map(str::to_owned)
        .collect()
}

/// Lists the files under `dir` with the given extension, relative to the repository root. Panics if
/// there are none.
pub fn list_files(dir: &str, extension: &str) -> Vec<String> {
    let files = find_files(dir, extension);
    assert!(!files.is_empty(), "no .{extension} files in {dir}");
    files
}

/// Like [`list_files`], but there may be none.
pub fn find_files(dir: &str, extension: &str) -> Vec<String> {
    let mut pending = vec![repo_root().join(dir)];
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(
                path.strip_prefix(repo_root())
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .to_owned(),
            );
        }
    }
    files.sort();
    files
}

/// Returns the contents of a page's code blocks of one kind, such as `sh` or `toml fragment`.
pub fn code_blocks(page: &str, kind: &str) -> Vec<String> {
    let (language, label) = match kind.split_once(' ') {
        Some((language, label)) => (language, Some(label)),
        None => (kind, None),
    };

    Page::read(page)
        .blocks()
        .filter(|block| block.language == language && block.label == label)
        .map(|block| block.text.to_owned())
        .collect()
}

pub fn inline_code(text: &str) -> impl Iterator<Item = &str> {
    text.split('`')
        .skip(1)
        .step_by(2)
        .filter(|code| !code.contains('\n'))
}

/// Returns the inline code in one column of the first table after `heading`.
pub fn table_column(page: &str, heading: &str, column: usize) -> BTreeSet<String> {
    let text = read_repo_file(page);
    let (_, section) = text
        .split_once(&format!("# {heading}\n"))
        .unwrap_or_else(|| panic!("{page}: no {heading}"));
    let rows = section
        .lines()
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'));
    let values: BTreeSet<_> = rows
        .skip(2)
        .flat_map(|row| inline_code(row.split('|').nth(column + 1).unwrap()))
        .map(str::to_owned)
        .collect();
    assert!(!values.is_empty(), "{page}: no table under {heading}");
    values
}
