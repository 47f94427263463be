//! Types the commands of the pages that lead to production, and of the probe guide's example, into
//! a shell, changing only the addresses.

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::support::{
    example_api::{KillOnDrop, start_example_api},
    http1::DEADLINE,
    panics::assert_no_panic,
    port::ReservedPort,
    postgres::PostgresServer,
    proxy::{binary, without_settings},
    redis::RedisServer,
    repo::{code_blocks, read_repo_file, repo_root},
    upstream::{Script, Upstream},
};

const END_OF_OUTPUT: &str = "end of the command's output";

/// Leaves only BusyBox's tools and the programs that the pages ask for on `PATH`.
const SET_UP_SHELL: &str = r#"
    set -e
    trap 'jobs -p >jobs; kill -9 $(cat jobs) 2>/dev/null' EXIT
    mkdir bin
    "$(command -v busybox)" --install -s bin
    for program in curl openssl oncegate; do ln -s "$(command -v $program)" bin; done
    ln -s "$(python3 -c 'import sys; print(sys.executable)')" bin/python3
    ln -sf "$(command -v dash)" bin/sh
    PATH=$PWD/bin
"#;

const DEPLOYMENT_GUIDE: &str = "docs/guides/deploy.md";

/// A dash session in a new directory, with the example API running. A command that fails ends it.
struct Terminal {
    shell: Child,
    output: BufReader<ChildStdout>,
    dir: TempDir,
    proxy_port: ReservedPort,
    admin_port: ReservedPort,
    api_url: String,
    _api: KillOnDrop,
}

impl Terminal {
    /// Follows the whole tutorial, which leaves oncegate stopped.
    fn after_tutorial() -> Self {
        let mut terminal = Self::open();
        terminal.follow(&read_repo_file("docs/tutorial.md"));
        // Two in shadow mode, one after enforcing, and one in the drill.
        terminal.expect_payments(4);
        terminal
    }

    fn open() -> Self {
        let (api, api_url) = start_example_api();
        let (dir, proxy_port, admin_port) = (
            tempfile::tempdir().unwrap(),
            ReservedPort::new(),
            ReservedPort::new(),
        );
        let mut shell = without_settings(&mut Command::new("dash"))
            .env(
                "PATH",
                format!(
                    "{}:{}",
                    binary().parent().unwrap().display(),
                    env::var("PATH").unwrap()
                ),
            )
            .env("ONCEGATE_LISTEN", proxy_port.address.to_string())
            .env("no_proxy", "*")
            .current_dir(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(shell.stdout.take().unwrap());
        let mut terminal = Self {
            shell,
            output,
            dir,
            proxy_port,
            admin_port,
            api_url,
            _api: api,
        };
        terminal.run(SET_UP_SHELL);
        terminal
    }

    /// Returns what `commands` print to standard output and standard error.
    fn run(&mut self, commands: &str) -> String {
        let commands = commands
            .replace("127.0.0.1:8080", &self.proxy_port.address.to_string())
            .replace("http://127.0.0.1:9000/", &format!("{}/", self.api_url));
        let input = self.shell.stdin.as_mut().unwrap();
        writeln!(
            input,
            "{{ {commands}\n}} </dev/null 2>&1; echo; echo \"{END_OF_OUTPUT}\""
        )
        .unwrap();
        let mut output = String::new();
        while !output.contains(END_OF_OUTPUT) {
            let has_exited = self.output.read_line(&mut output).unwrap() == 0;
            assert!(
                !has_exited,
                "`{commands}` failed:\n{output}\n{}",
                self.file("oncegate.log")
            );
        }

        // A restart truncates the log, so checking it only at the end would miss a panic.
        assert_no_panic(&self.file("oncegate.log"));
        assert_no_panic(&output);
        output
    }

    /// Repeats `command` until it prints `expected`, for results that a reader's typing would leave
    /// time for.
    fn wait_for(&mut self, command: &str, expected: &str) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let output = self.run(command);
            if has_lines(&output, expected) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "`{command}` printed:\n{output}\n{}",
                self.file("oncegate.log")
            );
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Runs the `sh` blocks and the commands in the `console` blocks of `markdown`, and compares
    /// the latter's output.
    fn follow(&mut self, markdown: &str) {
        for block in markdown.split("```").skip(1).step_by(2) {
            match block.split_once('\n').unwrap() {
                ("sh", commands) => {
                    self.run(commands);
                    self.use_free_ports();
                    if commands.ends_with("&\n") {
                        self.wait_for(
                            "if oncegate healthcheck --ready; then echo started; fi",
                            "started",
                        );
                    }
                }
                ("console", transcript) => {
                    for (command, expected) in transcript
                        .split("$ ")
                        .filter_map(|step| step.split_once('\n'))
                    {
                        self.expect(command, expected);
                    }
                }
                (language, _) => {
                    panic!("a reader would have to apply this {language} block by hand:\n{block}")
                }
            }
        }
    }

    fn expect(&mut self, command: &str, expected: &str) {
        if command == "oncegate report" {
            // Shadow mode and probe checks work in the background.
            self.wait_for(command, expected);
        } else {
            let output = self.run(command);
            assert!(
                has_lines(&output, expected),
                "`{command}` should print:\n{expected}\nbut printed:\n{output}"
            );
        }
    }

    /// Points a new configuration file at the example API, and gives it an admin port, for which
    /// there is no variable.
    fn use_free_ports(&self) {
        let config = self.file("oncegate.toml");
        if config.contains("http://127.0.0.1:9000") {
            let config = config.replace("http://127.0.0.1:9000", &self.api_url);
            let config = format!("admin.listen = \"{}\"\n{config}", self.admin_port.address);
            self.write_config(&config);
        }
    }

    fn write_config(&self, config: &str) {
        fs::write(self.dir.path().join("oncegate.toml"), config).unwrap();
    }

    fn start_oncegate(&mut self) {
        self.follow("```sh\noncegate run >oncegate.log 2>&1 &\n```");
    }

    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    fn expect_payments(&mut self, count: usize) {
        self.expect(
            &format!("curl -s {}/api/payments", self.api_url),
            &format!("{{\"count\": {count},…"),
        );
    }
}

impl Drop for Terminal {
    /// Waiting closes the shell's input, so it stops its jobs and exits.
    fn drop(&mut self) {
        let _ = self.shell.wait();

        if !thread::panicking() {
            assert_no_panic(&self.file("oncegate.log"));
        }
    }
}

/// Whether `output` has each line of `expected`, in which `…` stands for any text.
fn has_lines(output: &str, expected: &str) -> bool {
    expected
        .lines()
        .filter(|line| !line.is_empty())
        .all(|line| {
            let pattern = regex::escape(line).replace('…', ".*");
            regex::Regex::new(&format!("(?mR)^{pattern}$"))
                .unwrap()
                .is_match(output)
        })
}

#[test]
fn quick_start_prints_the_documented_output() {
    let mut terminal = Terminal::open();
    terminal.run(&format!(
        "python3 '{}/tests/tiers/system/quick_start.py' {} {} {}",
        repo_root().display(),
        terminal.api_url,
        terminal.proxy_port.address,
        terminal.admin_port.address
    ));
    terminal.expect_payments(1);
}

#[test]
fn tutorial_enforces_its_route_with_its_final_hash_key() {
    let mut terminal = Terminal::after_tutorial();

    let config = terminal.file("oncegate.toml");
    assert!(
        config.lines().any(|line| line.starts_with("hash_key")),
        "{config}"
    );
    assert!(!config.contains("shadow"), "{config}");

    // The unencrypted records of shadow mode are never replayed.
    let findings = terminal.run("oncegate doctor");
    assert!(!findings.contains("store encryption"), "{findings}");

    // The final file still finds the records that were written since it began to enforce.
    terminal.start_oncegate();
    terminal.expect("./pay alice $KEY A-2", "Idempotency-Status: replayed");
    terminal.expect_payments(4);

    // The client also keeps its key and fails after an unknown outcome.
    terminal.run(
        "oncegate drill --target http://127.0.0.1:8080 --operations 1 --fault unknown \
         -- ./pay alice $(uuid) A-4",
    );
    terminal.expect_payments(5);
}

#[test]
fn tutorial_prints_the_same_on_redis() {
    let redis = RedisServer::start();
    let store = format!("\n[store]\nurl = \"{}\"\n", redis.url());

    let mut terminal = Terminal::open();
    terminal.follow(&read_repo_file("docs/tutorial.md").replace("\n[store]\n", &store));

    terminal.expect_payments(4);
    assert_eq!(redis.record_keys().len(), 2);
}

#[test]
fn benchmarks_use_the_file_that_the_tutorial_ends_with() {
    let terminal = Terminal::after_tutorial();
    let tutorial = terminal.file("oncegate.toml");

    terminal.write_config(&read_repo_file("benches/payment/oncegate.toml"));
    terminal.use_free_ports();
    let benchmark = terminal.file("oncegate.toml");

    assert_eq!(
        benchmark.parse::<toml::Table>().unwrap(),
        tutorial.parse::<toml::Table>().unwrap()
    );
}

#[test]
fn copy_of_the_route_needs_only_a_reload() {
    let mut terminal = Terminal::after_tutorial();
    terminal.start_oncegate();

    let config = terminal.file("oncegate.toml");
    let mut sections = config.split("\n\n");
    let route = sections.find(|section| section.starts_with("[[route]]"));
    let copy = route
        .unwrap()
        .replace("create-payment", "copy")
        .replace("/api/", "/");
    terminal.write_config(&format!("{config}{copy}"));
    terminal.run("oncegate reload; sed s,/api/,/, pay > pay-copy; KEY=$(uuid)");
    terminal.expect("sh pay-copy alice $KEY A-4", "Idempotency-Status: executed");

    terminal.run("kill $!; wait $!");
    terminal.start_oncegate();
    terminal.expect("sh pay-copy alice $KEY A-4", "Idempotency-Status: replayed");
    terminal.expect("sh pay-copy bob $KEY A-4", "Idempotency-Status: executed");

    let without_python = terminal.run(r#"! ./pay alice "$(PATH=; uuid)" A-5"#);
    assert!(!without_python.contains("HTTP/"), "{without_python}");
    terminal.expect_payments(6);
}

#[test]
fn finished_file_runs_on_postgresql_with_the_printed_operator_commands() {
    let postgres = PostgresServer::start();
    let mut terminal = Terminal::after_tutorial();

    let finished = code_blocks(DEPLOYMENT_GUIDE, "toml").concat();
    let [tutorial, guide] = [&terminal.file("oncegate.toml"), &finished]
        .map(|file| file.parse::<toml::Table>().unwrap());
    assert_eq!(tutorial["defaults"], guide["defaults"]);
    assert_eq!(tutorial["route"], guide["route"]);

    let (_second_api, second_url) = start_example_api();
    let store_url = guide["store"]["url"].as_str().unwrap();
    let config = finished
        .replace(store_url, &postgres.url())
        .replace("0.0.0.0:9180", &terminal.admin_port.address.to_string())
        .replace("http://app1:9000", &terminal.api_url)
        .replace("http://app2:9000", &second_url);
    terminal.write_config(&config);

    let text = read_repo_file(DEPLOYMENT_GUIDE);
    let cron_job = text
        .lines()
        .find_map(|line| line.strip_prefix("  */5 * * * * "));
    terminal.expect(cron_job.unwrap(), "error: …");
    terminal.start_oncegate();
    assert_eq!(terminal.run(cron_job.unwrap()).trim(), END_OF_OUTPUT);

    terminal.run(r#"oncegate doctor; sed 's/4200/4200, \\"drop_response\\": true/' pay > crash"#);
    let output = terminal.run("KEY=$(uuid); ! sh crash alice $KEY A-1017");
    let record_id = regex::Regex::new("[0-9a-f]{64}").unwrap().find(&output);
    let record_id = record_id.expect(&output).as_str();
    for command in code_blocks("docs/guides/unknown-outcomes.md", "sh")[0].lines() {
        let command = command
            .replace("KEY", "$KEY")
            .replace("USER_ID", "1")
            .replace("RECORD_ID", record_id);
        terminal.expect(&command, &format!("…{record_id}…"));
    }

    let ledgers = format!(
        "curl -s {}/payments {second_url}/payments",
        terminal.api_url
    );
    assert_eq!(terminal.run(&ledgers).matches("A-1017").count(), 1);
}

#[test]
fn probe_guide_recovers_after_no_answer() {
    let guide = read_repo_file("docs/guides/probes.md");
    let (_, example) = guide.split_once("## Try it with the example API").unwrap();
    let mut terminal = Terminal::open();
    terminal.follow(example.split("\n## ").next().unwrap());
    terminal.expect_payments(1);
}

#[test]
fn tutorials_client_does_not_retry_in_shadow_mode() {
    let api = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target != "/api/payments" {
            return exchange.respond(200, &[], br#"{"id": 1}"#);
        }
        exchange.execute();
        exchange.respond(500, &[], b"");
    }));
    let mut terminal = Terminal::open();
    terminal.api_url = api.url();

    // These blocks create the file, start oncegate and write the client.
    for commands in &code_blocks("docs/tutorial.md", "sh")[..3] {
        terminal.follow(&format!("```sh\n{commands}```"));
    }
    terminal.expect("./pay alice k1 A-1 || echo failed", "failed");

    assert_eq!(api.executions_total(), 1);
}
