//! A page of the documentation, and the steps that it prints.

use std::fs;

use crate::{proxy::run_cli_in, repo::read_repo_file};

/// The file to which a `diff` block applies, unless it names another.
pub const CONFIG_FILE: &str = "oncegate.toml";

/// The Markdown of a page, or of a part of it.
#[derive(Clone, Debug)]
pub struct Page {
    pub path: String,
    pub text: String,
}

/// A part of a page that a test can carry out.
#[derive(Debug)]
pub enum Step<'a> {
    Block(Block<'a>),
    /// The text of an HTML comment, such as `restart oncegate`, which stands for a step in prose.
    Comment(&'a str),
}

/// A fenced code block.
#[derive(Debug)]
pub struct Block<'a> {
    pub language: &'a str,
    /// What follows the language, such as `fragment` or the name of a file.
    pub label: Option<&'a str>,
    pub text: &'a str,
}

impl<'a> Block<'a> {
    fn parse(between_fences: &'a str) -> Self {
        let (info, text) = between_fences.split_once('\n').unwrap();
        let mut words = info.split_whitespace();
        Self {
            language: words.next().unwrap_or_default(),
            label: words.next(),
            text,
        }
    }
}

impl Page {
    /// Reads a page, given its path from the repository's root.
    pub fn read(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            text: read_repo_file(path),
        }
    }

    pub fn guide(name: &str) -> Self {
        Self::read(&format!("docs/guides/{name}.md"))
    }

    pub fn tutorial() -> Self {
        Self::read("docs/tutorial.md")
    }

    /// Returns the first section whose heading ends with `title`, with its subsections.
    pub fn section(&self, title: &str) -> Self {
        let mut lines = self
            .lines_with_levels()
            .skip_while(|(line, level)| level.is_none() || !line.trim_end().ends_with(title));
        let Some((heading, Some(own_level))) = lines.next() else {
            panic!("{} has no heading {title:?}", self.path);
        };

        let body: String = lines
            .take_while(|(_, level)| level.is_none_or(|level| level > own_level))
            .map(|(line, _)| line)
            .collect();
        Self {
            path: self.path.clone(),
            text: format!("{heading}{body}"),
        }
    }

    /// Returns each line, with its level if it is a heading.
    fn lines_with_levels(&self) -> impl Iterator<Item = (&str, Option<usize>)> {
        let mut in_block = false;
        self.text.split_inclusive('\n').map(move |line| {
            in_block ^= line.starts_with("```");
            let level = line.len() - line.trim_start_matches('#').len();
            (line, (level > 0 && !in_block).then_some(level))
        })
    }

    /// Leaves out a [section](Self::section).
    pub fn without(&self, title: &str) -> Self {
        self.replace(&self.section(title).text, "")
    }

    /// Puts in a reader's own value. Panics if the page lacks `printed`.
    pub fn replace(&self, printed: &str, own: &str) -> Self {
        assert!(
            self.text.contains(printed),
            "{} lacks {printed:?}",
            self.path
        );
        Self {
            path: self.path.clone(),
            text: self.text.replace(printed, own),
        }
    }

    pub fn steps(&self) -> Vec<Step<'_>> {
        let mut steps = Vec::new();
        let mut parts = self.text.split("```");
        while let Some(prose) = parts.next() {
            let comments = prose
                .lines()
                .filter_map(|line| line.trim().strip_circumfix("<!-- ", " -->"));
            steps.extend(comments.map(Step::Comment));
            steps.extend(parts.next().map(Block::parse).map(Step::Block));
        }
        steps
    }

    pub fn blocks(&self) -> impl Iterator<Item = Block<'_>> {
        self.steps().into_iter().filter_map(|step| match step {
            Step::Block(block) => Some(block),
            Step::Comment(_) => None,
        })
    }

    /// Returns each configuration that the page prints, writes with `cat`, or edits with a `diff`.
    ///
    /// A diff applies to the page's previous configuration. If there is none, or if the diff is an
    /// alternative to an earlier step, it applies to the starter file in either mode.
    pub fn configurations(&self) -> Vec<String> {
        let mut files: Vec<String> = Vec::new();
        for block in self.blocks() {
            match (block.language, block.label) {
                ("toml", None) => files.push(block.text.to_owned()),
                ("sh", _) => {
                    for (command, text) in written_configurations(block.text) {
                        let mut file = String::new();
                        if command.contains(">>") {
                            file = files.last().cloned().unwrap_or_else(enforcing_starter);
                        }
                        files.push(file + text);
                    }
                }
                ("diff", name) if name.unwrap_or(CONFIG_FILE).ends_with(".toml") => {
                    let previous = files.last().filter(|file| !repeats_route(file, block.text));
                    let edited = match previous.map(|file| apply_diff(file, block.text)) {
                        Some(Ok(file)) => Ok(file),
                        Some(Err(_)) | None => apply_diff(&enforcing_starter(), block.text)
                            .or_else(|_| apply_diff(&starter(), block.text)),
                    };
                    files.push(edited.unwrap_or_else(|error| panic!("{}: {error}", self.path)));
                }
                _ => {}
            }
        }
        files
    }
}

/// Returns whether `diff` adds a route with a name that `file` already has.
fn repeats_route(file: &str, diff: &str) -> bool {
    diff.lines()
        .filter_map(|line| line.strip_prefix("+name = "))
        .any(|name| file.contains(&format!("\nname = {name}")))
}

/// Returns the configuration that `oncegate init` writes.
pub fn starter() -> String {
    let dir = tempfile::tempdir().unwrap();
    let output = run_cli_in(dir.path(), &["init", "."]);
    assert_eq!(output.code, 0, "{output:?}");

    fs::read_to_string(dir.path().join(CONFIG_FILE)).unwrap()
}

/// Returns the configuration that most guides start with.
pub fn enforcing_starter() -> String {
    enforcing(&starter())
}

/// Takes a configuration out of shadow mode.
pub fn enforcing(file: &str) -> String {
    apply_diff(file, "-mode = \"shadow\"\n+mode = \"enforce\"").unwrap()
}

/// Returns the command and the text of each here-document that `script` writes to a TOML file.
fn written_configurations(script: &str) -> impl Iterator<Item = (&str, &str)> {
    script.split_inclusive("\nEND\n").filter_map(|part| {
        let (commands, text) = part.split_once(".toml <<'END'\n")?;
        Some((commands.lines().last()?, text.strip_suffix("END\n")?))
    })
}

/// Edits `file` as a reader would, given a diff without line numbers.
///
/// A line that starts with `@@` separates hunks. A hunk that only adds lines is appended. The diff
/// may leave out the comment at the end of a line.
///
/// # Errors
/// Fails unless each hunk fits in exactly one place.
pub fn apply_diff(file: &str, diff: &str) -> Result<String, String> {
    let mut lines: Vec<_> = file.lines().collect();
    let diff: Vec<_> = diff.lines().collect();

    for hunk in diff.split(|line| line.starts_with("@@")) {
        let mut position = find_hunk(&lines, hunk)?;
        for line in hunk {
            if line.starts_with('-') {
                lines.remove(position);
                continue;
            }
            if let Some(added) = line.strip_prefix('+') {
                lines.insert(position, added);
            }
            position += 1;
        }
    }
    Ok(lines.join("\n") + "\n")
}

/// Returns the index of the line at which `hunk` starts.
fn find_hunk(lines: &[&str], hunk: &[&str]) -> Result<usize, String> {
    let old: Vec<_> = hunk
        .iter()
        .filter(|line| !line.starts_with('+'))
        .map(|line| without_comment(line.get(1..).unwrap_or_default()))
        .collect();
    if old.is_empty() {
        return Ok(lines.len());
    }

    let lines: Vec<_> = lines.iter().copied().map(without_comment).collect();
    let places: Vec<_> = (0..lines.len())
        .filter(|&start| lines[start..].starts_with(&old))
        .collect();
    match places[..] {
        [start] => Ok(start),
        _ => Err(format!(
            "this diff fits in {} places:\n{}",
            places.len(),
            hunk.join("\n")
        )),
    }
}

fn without_comment(line: &str) -> &str {
    line.split_once(" # ")
        .map_or(line, |(code, _)| code)
        .trim_end()
}
