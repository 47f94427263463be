//! A shell that carries out a page's steps as they are printed.

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    path::PathBuf,
    process::{Child, ChildStdout, Stdio},
    thread,
    time::{Duration, Instant},
};

use regex::Regex;
use tempfile::TempDir;

use crate::support::{
    http1::DEADLINE,
    page::{Block, CONFIG_FILE, Page, Step, apply_diff},
    panics::assert_no_panic,
    proxy::{as_current_user, as_root, binary},
    repo::repo_root,
};

/// Ends the output of each command, and is followed by its exit code and the working directory.
const PROMPT: &str = "prompt of the test:";

/// Returns the numbered steps of the page about the example API.
pub(super) fn example_setup() -> Page {
    Page::guide("example-api")
        .without("Cause a failure")
        .without("Run nginx")
        .without("Sign JWTs")
}

/// A dash session with a new home directory, where the repository is `~/src/oncegate`.
///
/// It has its own network namespace, so the printed ports are free, and its own PID namespace, so
/// every server ends with it.
pub(super) struct Terminal {
    shell: Child,
    output: BufReader<ChildStdout>,
    working_dir: PathBuf,
    home: TempDir,
}

impl Terminal {
    /// Follows the page of the example API, which stands for a reader's own system: `oncegate`
    /// enforces the starter file in front of `api`, and has no records yet. The terminal is in the
    /// folder of that file.
    pub(super) fn with_own_oncegate() -> Self {
        let mut terminal = Self::open();
        terminal.follow(&example_setup());
        terminal
    }

    /// Starts only `api`, for a guide that creates its own configuration.
    pub(super) fn with_own_api() -> Self {
        let mut terminal = Self::open();
        terminal.follow(&example_setup().section("Start the API"));
        terminal
    }

    /// Causes the example API's failure with the heading `title`, and defines its function `pay`.
    pub(super) fn cause(&mut self, title: &str) {
        let failures = Page::guide("example-api").section("Cause a failure");
        self.follow_block(&failures.blocks().next().unwrap());
        self.follow(&failures.section(title));
    }

    /// Opens a terminal in the home directory, with no variables and nothing running.
    pub(super) fn open() -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut shell = as_root("unshare")
            .args(["--net", "--pid", "--kill-child", "--mount-proc"])
            .args(["sh", "-c", r#"busybox ip link set lo up && "$@""#, "sh"])
            .args(as_current_user())
            .args(["env", "-i"])
            .arg(format!("PATH={}", env::var("PATH").unwrap()))
            .arg(format!("HOME={}", home.path().display()))
            .arg(format!("REPO={}", repo_root().display()))
            .arg("dash")
            .current_dir(home.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut terminal = Self {
            output: BufReader::new(shell.stdout.take().unwrap()),
            shell,
            working_dir: home.path().to_owned(),
            home,
        };
        terminal.run(r#". "$REPO/tests/tiers/system/guides/terminal.sh""#);
        terminal.install(&["curl", "openssl", binary().to_str().unwrap()]);
        terminal
    }

    /// Puts programs that a page asks for on `PATH`, given their names or paths.
    pub(super) fn install(&mut self, programs: &[&str]) {
        for program in programs {
            self.run(&format!("add_to_path '{program}'"));
        }
    }

    /// Carries out the steps of `page`. CONTRIBUTING.md describes each kind.
    pub(super) fn follow(&mut self, page: &Page) {
        for step in page.steps() {
            match step {
                Step::Block(block) => self.follow_block(&block),
                Step::Comment(comment) => self.follow_comment(comment),
            }
        }
    }

    pub(super) fn follow_block(&mut self, block: &Block) {
        match (block.language, block.label) {
            ("sh", None) => self.expect(&format!("set -e\n{}", block.text), ""),
            ("sh", Some(label)) if let Some(name) = label.strip_prefix("server=") => {
                self.serve(name, block.text);
            }
            ("sh", Some(label)) if let Some(name) = label.strip_prefix("server-here=") => {
                let folder = self.working_dir.display();
                self.serve(name, &format!("cd '{folder}'\n{}", block.text));
            }
            ("console", None) => self.follow_transcript(block.text, Duration::ZERO),
            ("console", Some("eventually")) => self.follow_transcript(block.text, DEADLINE),
            ("diff", name) => self.edit(name.unwrap_or(CONFIG_FILE), block.text),
            ("sh" | "console", Some(label)) => assert_eq!(label, "fragment"),
            _ => {}
        }
    }

    fn follow_comment(&mut self, comment: &str) {
        match comment.split(' ').collect::<Vec<_>>()[..] {
            ["start", name] => self.start(name),
            ["stop", name] => self.stop(name),
            ["restart", name] => self.restart(name),
            ["restart", name, "without", "waiting"] => self.restart_without_waiting(name),
            _ => panic!("unknown step: {comment}"),
        }
    }

    /// Runs `commands` in a terminal of their own, and waits until they listen. Their output goes
    /// to `~/NAME.log`.
    pub(super) fn serve(&mut self, name: &str, commands: &str) {
        fs::write(self.home.path().join(".servers").join(name), commands).unwrap();
        self.start(name);
    }

    /// Repeats a [server's](Self::serve) last commands.
    pub(super) fn start(&mut self, name: &str) {
        self.run(&format!("start_server {name}"));
        self.wait_for(&format!("server_is_ready {name}"), "");
    }

    /// Presses Ctrl-C in a server's terminal, and waits for the server to exit.
    pub(super) fn stop(&mut self, name: &str) {
        self.run(&format!("stop_server {name}"));
    }

    pub(super) fn restart(&mut self, name: &str) {
        self.stop(name);
        self.start(name);
    }

    pub(super) fn restart_without_waiting(&mut self, name: &str) {
        self.run(&format!("stop_server {name}; start_server {name}"));
    }

    fn follow_transcript(&mut self, transcript: &str, timeout: Duration) {
        let transcript = format!("\n{transcript}").replace("\\\n", "");
        let mut steps = transcript
            .split("\n$ ")
            .skip(1)
            .map(|step| step.split_once('\n').unwrap_or((step, "")))
            .peekable();

        while let Some((command, expected)) = steps.next() {
            match steps.next_if(|(next, _)| *next == "echo $?") {
                Some((_, code)) => self.expect_within(
                    timeout,
                    &format!("{command}\necho exit code $?"),
                    &format!("{expected}\nexit code {code}"),
                ),
                None => self.expect_within(timeout, command, expected),
            }
        }
    }

    fn edit(&self, name: &str, diff: &str) {
        let file = self.file(name);
        match apply_diff(&file, diff) {
            Ok(edited) => self.write(name, &edited),
            Err(error) => panic!("{error}\n\n{name} is:\n{file}"),
        }
    }

    /// Returns what `commands` print to standard output and standard error. Each must succeed.
    pub(super) fn run(&mut self, commands: &str) -> String {
        let output = self.enter(&format!("set -e\n{commands}"));
        assert!(output.succeeded, "`{commands}` failed:\n{}", output.text);
        output.text
    }

    /// Asserts that the output of `command` [matches](Output::matches) `expected`.
    pub(super) fn expect(&mut self, command: &str, expected: &str) {
        self.expect_within(Duration::ZERO, command, expected);
    }

    /// Returns whether the output of `command` [matches](Output::matches) `expected`.
    pub(super) fn prints(&mut self, command: &str, expected: &str) -> bool {
        self.enter(command).matches(expected)
    }

    /// Repeats `command` until its output [matches](Output::matches) `expected`.
    pub(super) fn wait_for(&mut self, command: &str, expected: &str) {
        self.expect_within(DEADLINE, command, expected);
    }

    fn expect_within(&mut self, timeout: Duration, command: &str, expected: &str) {
        let deadline = Instant::now() + timeout;
        loop {
            let output = self.enter(command);
            if output.matches(expected) {
                return;
            }

            assert!(
                Instant::now() < deadline,
                "`{command}` should print:\n{expected}\nbut {} with:\n{}\noncegate.log:\n{}",
                if output.succeeded {
                    "succeeded"
                } else {
                    "failed"
                },
                output.text,
                self.log()
            );
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Asserts how many payments the example API has made.
    pub(super) fn expect_payments(&mut self, count: usize) {
        self.expect(
            "curl -sS http://127.0.0.1:9000/api/payments",
            &format!("{{\"count\": {count},…"),
        );
    }

    fn enter(&mut self, commands: &str) -> Output {
        writeln!(
            self.shell.stdin.as_mut().unwrap(),
            "{{ {commands}\n}} </dev/null 2>&1; echo \"{PROMPT}$? $PWD\"; set +e"
        )
        .expect("the shell should be running, which needs root or sudo");

        let mut text = String::new();
        while !text.contains(PROMPT) {
            let has_exited = self.output.read_line(&mut text).unwrap() == 0;
            assert!(!has_exited, "`{commands}` failed:\n{text}\n{}", self.log());
        }
        let (text, state) = text.split_once(PROMPT).unwrap();
        let (code, working_dir) = state.trim_end().split_once(' ').unwrap();
        self.working_dir = working_dir.into();

        // A restart truncates the log, so checking it only at the end would miss a panic.
        assert_no_panic(&self.log());
        assert_no_panic(text);
        Output {
            text: text.to_owned(),
            succeeded: code == "0",
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.home.path().join("oncegate.log")).unwrap_or_default()
    }

    /// Returns a file in the working directory, or nothing if it is missing.
    pub(super) fn file(&self, name: &str) -> String {
        fs::read_to_string(self.working_dir.join(name)).unwrap_or_default()
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.working_dir.join(name), text).unwrap();
    }
}

impl Drop for Terminal {
    /// Waiting closes the shell's input, so the shell exits.
    fn drop(&mut self) {
        let _ = self.shell.wait();

        if !thread::panicking() {
            assert_no_panic(&self.log());
        }
    }
}

struct Output {
    text: String,
    succeeded: bool,
}

impl Output {
    /// Whether the output has the lines of `expected` in that order, where `…` stands for any text.
    /// A failed command matches only if `expected` shows an error, and a pending restart only if
    /// `expected` shows one.
    fn matches(&self, expected: &str) -> bool {
        let error = Regex::new(r"(?m)^(HTTP/\S+ [45]|error|fail|curl:)").unwrap();
        if !self.succeeded && !error.is_match(expected) {
            return false;
        }

        let pending_restart = "NOT applied until a restart";
        if self.text.contains(pending_restart) && !expected.contains(pending_restart) {
            return false;
        }

        let mut lines = self.text.lines();
        expected
            .lines()
            .filter(|line| !matches!(line.trim(), "" | "…"))
            .all(|line| {
                let pattern = regex::escape(line).replace('…', ".*");
                let pattern = Regex::new(&format!("^{pattern}$")).unwrap();
                lines.any(|line| pattern.is_match(line.trim_end()))
            })
    }
}

#[test]
fn output_must_have_the_printed_lines_in_order() {
    let output = Terminal::open().enter("echo one; echo error: two; false");

    assert!(output.matches("o…\nerror: two"));
    for wrong in ["error: two\none", "on\nerror: two", "one", ""] {
        assert!(!output.matches(wrong), "{wrong}");
    }
}
