//! A command, flag or setting that a new user guesses is refused, with a hint at what was meant.

use std::assert_matches;

use crate::support::proxy::{CliOutput, run_cli, run_cli_with_env};

fn run_line(line: &str) -> CliOutput {
    run_cli(&line.split(' ').collect::<Vec<_>>())
}

/// Checks a file with `lines` and an upstream, and returns the exit code and the output.
fn check(lines: &str, variables: &[(&str, &str)]) -> (i32, String) {
    let dir = tempfile::tempdir().unwrap();
    let file = format!("upstream.url = 'http://127.0.0.1:9000'\n{lines}\n");
    std::fs::write(dir.path().join("oncegate.toml"), file).unwrap();

    let output = run_cli_with_env(dir.path(), &["check"], variables);
    (output.code, output.stdout + &output.stderr)
}

#[test]
fn guessed_command_or_flag_gets_one_tip() {
    for (line, meant) in [
        ("serve", "run"),
        ("start --upstream http://127.0.0.1:9000", "run"),
        ("status", "report"),
        ("validate oncegate.toml", "check"),
        ("stop", "drain"),
        ("keys get", "show"),
        ("run --port 8080", "--listen"),
        ("run -p 8080", "--listen"),
        (
            "run --upstream http://127.0.0.1:9000 --redis=redis://127.0.0.1",
            "--store",
        ),
        ("run --backend http://127.0.0.1:9000", "--upstream"),
        ("keys list --json", "--format"),
    ] {
        let output = run_line(line);

        assert_eq!((output.code, &*output.stdout), (2, ""), "{line}");
        let tips: Vec<_> = output
            .stderr
            .lines()
            .filter(|line| line.contains("tip:"))
            .collect();
        assert_matches!(tips[..], [tip] if tip.ends_with(&format!("exists: '{meant}'")), "{line}: {output:?}");
    }
}

#[test]
fn tip_names_only_what_the_command_has() {
    for (line, missing) in [
        ("doctor --port 8080", "'--listen'"),
        ("keys start", "'run'"),
    ] {
        let output = run_line(line);

        assert_eq!(output.code, 2, "{line}");
        assert!(!output.stderr.contains(missing), "{line}: {output:?}");
    }
}

#[test]
fn guessed_table_or_key_names_the_setting() {
    for (lines, hint) in [
        (
            "[redis]\nurl = 'redis://127.0.0.1'",
            r#"`url = "redis://HOST:6379/0"` in `[store]`"#,
        ),
        (
            "[store.redis]\nhost = 'cache'",
            r#"`url = "redis://HOST:6379/0"` in `[store]`"#,
        ),
        (
            "[database]\nname = 'shop'",
            r#"`url = "postgres://USER@HOST/DB"` in `[store]`"#,
        ),
        ("[store]\ntype = 'redis'", "`url` in `[store]`"),
        (
            "[backend]\nport = 9000",
            r#"`url = "http://HOST:PORT"` in `[upstream]`"#,
        ),
        (
            "[server]\nport = 8080",
            r#"`listen = "HOST:PORT"` in `[server]`"#,
        ),
        (
            "[admin]\nport = 9180",
            r#"`listen = "HOST:PORT"` in `[admin]`"#,
        ),
    ] {
        let (code, text) = check(lines, &[]);

        assert!(code == 78 && text.contains(hint), "{lines}: {text}");
    }
}

#[test]
fn variable_without_braces_is_refused_in_any_setting() {
    for (lines, hint) in [
        ("store.url = '$REDIS_URL'", "`${REDIS_URL}`"),
        ("server.max_connections = '$LIMIT'", "`${LIMIT}`"),
        ("server.trusted_proxies = ['$BALANCER']", "`${BALANCER}`"),
        // This would be a valid token.
        ("admin.token = '$ADMIN_TOKEN'", "`${NAME}`"),
    ] {
        let (code, text) = check(lines, &[]);

        assert!(code == 78 && text.contains(hint), "{lines}: {text}");
        assert_eq!(text.matches("help:").count(), 1, "{text}");
        assert!(!text.contains("ADMIN_TOKEN"), "{text}");
    }
}

#[test]
fn variable_without_braces_in_a_longer_value_gets_a_warning() {
    for (lines, hint) in [
        ("store.url = 'file:$HOME/oncegate.db'", "`${HOME}`"),
        ("store.url = 'redis://:$S3CRET@127.0.0.1'", "`${NAME}`"),
    ] {
        let (code, text) = check(lines, &[]);

        assert!(code == 0 && text.contains(hint), "{lines}: {text}");
        assert!(!text.contains("S3CRET"), "{text}");
    }
}

#[test]
fn other_dollar_signs_are_literal() {
    for (lines, variable) in [
        ("admin.token = 'long-enough-pa$SWORD'", "UNUSED"),
        ("[[route]]\nname = 'odata'\npath = '/$batch'", "UNUSED"),
        ("admin.token = '${TOKEN}'", "TOKEN"),
        ("", "ONCEGATE_ADMIN_TOKEN"),
    ] {
        let (code, text) = check(lines, &[(variable, "$LOOKS_LIKE_A_VARIABLE")]);

        assert!(code == 0 && !text.contains("expanded"), "{lines}: {text}");
    }
}
