//! Checks the documentation's commands, configurations, links and reference tables against the
//! program.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use oncegate::internal::config;
use serde_json::Value;

use crate::support::{
    encryption::{OTHER, write_key_files},
    jwt::{Signer, jwks},
    page::Page,
    proxy::{run_cli, run_cli_in},
    repo::{
        code_blocks, inline_code, list_files, read_repo_file, repo_root, subcommands, table_column,
    },
    tls::TestCa,
};

const CLI_REFERENCE: &str = "docs/reference/cli.md";
const HTTP_REFERENCE: &str = "docs/reference/http.md";
const TROUBLESHOOTING: &str = "docs/troubleshooting.md";

pub(super) fn pages() -> Vec<String> {
    let mut pages = list_files("docs", "md");
    pages.extend(
        [
            "README.md",
            "CONTRIBUTING.md",
            "RELEASING.md",
            "SECURITY.md",
            "benches/README.md",
            "docker/README.md",
        ]
        .map(str::to_owned),
    );
    pages
}

#[test]
fn configurations_are_valid() {
    let env = |name: &str| (name == "ONCEGATE_ADMIN_TOKEN").then(|| "token".to_owned());
    let dir = tempfile::tempdir().unwrap();
    write_key_files(dir.path());
    for secret in ["new.key", "admin-token.key", "store-password"] {
        fs::write(dir.path().join(secret), OTHER).unwrap();
    }
    fs::write(dir.path().join("jwks.json"), jwks(&[&Signer::es256("a")])).unwrap();

    let ca = TestCa::new();
    ca.issue("tls", "localhost");
    for (issued, printed) in [
        ("tls.crt", "tls/server.crt"),
        ("tls.key", "tls/server.key"),
        ("tls.crt", "clients/ca.crt"),
    ] {
        let copy = dir.path().join(printed);
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(ca.path(issued), copy).unwrap();
    }

    let mut files = Vec::new();
    for page in pages() {
        let configurations = Page::read(&page).configurations();
        files.extend(configurations.into_iter().map(|text| (page.clone(), text)));

        for excerpt in code_blocks(&page, "toml excerpt") {
            let text = format!("upstream.url = 'http://127.0.0.1:9000'\n{excerpt}");
            files.push((page.clone(), text));
        }
    }
    assert!(files.len() >= 20, "found only {}", files.len());
    for example in list_files("docs/examples", "toml") {
        files.push((example.clone(), read_repo_file(&example)));
    }

    let mut failures = Vec::new();
    for (name, text) in files {
        match config::parse(&text, &name, dir.path(), &env) {
            Ok(parsed) if parsed.warnings.len() == text.matches("# check warns").count() => {}
            Ok(parsed) => failures.push(format!(
                "{name}: {}",
                config::render(&parsed.warnings, false)
            )),
            Err(diagnostics) => failures.push(diagnostics.render(false)),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn guides_have_one_shape_and_are_listed() {
    let lists = ["docs/README.md", "docs/site/summary.txt"].map(read_repo_file);

    for guide in list_files("docs/guides", "md") {
        let text = read_repo_file(&guide);
        for part in [
            "You need",
            "\n## 1. ",
            "Check that it works\n",
            "\n## Next\n",
        ] {
            assert!(text.contains(part), "{guide} lacks {part:?}");
        }
        assert!(text.matches("[!WARNING]").count() <= 2, "{guide}");

        let link = guide.trim_start_matches("docs/");
        assert!(lists.iter().all(|list| list.contains(link)), "{guide}");
    }
}

#[test]
fn only_one_guide_starts_the_example_api() {
    let starts_it = |guide: &String| {
        let page = Page::read(guide);
        let mut blocks = page.blocks();
        blocks.any(|block| block.text.contains("_api.py") || block.label == Some("server=api"))
    };

    let guides = list_files("docs/guides", "md");
    let starting: Vec<_> = guides.into_iter().filter(starts_it).collect();

    assert_eq!(starting, ["docs/guides/example-api.md"]);
}

#[test]
fn documented_commands_and_flags_exist() {
    let commands = subcommands();
    let mut documented = BTreeSet::from(["help".to_owned()]);
    for page in pages() {
        let text = read_repo_file(&page).replace("\\\n", "");
        let scripts = code_blocks(&page, "sh").concat().replace("\\\n", "");
        let prompts = text.lines().filter_map(|line| line.strip_prefix("$ "));
        for line in scripts.lines().chain(prompts).chain(inline_code(&text)) {
            let Some(args) = line
                .strip_prefix("oncegate ")
                .or_else(|| line.strip_prefix("cargo run -- "))
            else {
                continue;
            };
            let args: Vec<_> = args
                .split_whitespace()
                .take_while(|arg| !["|", "#", "&&"].contains(arg))
                .collect();
            let is_name = |arg: &str| arg.starts_with(|first: char| first.is_ascii_lowercase());
            if !is_name(args[0]) || args[0] == "help" {
                continue;
            }
            let mut help = run_cli(&[args[0], "--help"]);
            if help.stdout.contains("\nCommands:\n") && args.get(1).is_some_and(|arg| is_name(arg))
            {
                help = run_cli(&[args[0], args[1], "--help"]);
            }
            assert_eq!(help.code, 0, "{page}: unknown command in `{line}`");

            for flag in args.iter().filter(|arg| arg.starts_with("--")) {
                assert!(
                    help.stdout.contains(flag.split('=').next().unwrap()),
                    "{page}: unknown {flag} in `{line}`"
                );
            }
            documented.insert(args[0].to_owned());
        }
    }

    for command in commands {
        assert!(
            documented.contains(&command),
            "`oncegate {command}` is not documented"
        );
    }
}

#[test]
fn help_lists_the_commands_in_the_order_of_use() {
    assert_eq!(subcommands()[..4], ["demo", "init", "check", "run"]);
}

#[test]
fn experimental_features_say_so_on_their_pages_and_in_their_help() {
    let upgrading = read_repo_file("docs/upgrading.md");
    let (_, section) = upgrading.split_once("# Experimental features\n").unwrap();
    let (list, _) = section.split_once("**").unwrap();

    for rest in list.split("](").skip(1) {
        let (link, _) = rest.split_once(')').unwrap();
        let (page, fragment) = link.split_once('#').unwrap_or((link, ""));

        let text = read_repo_file(&format!("docs/{page}"));
        let mut lines = text
            .lines()
            .skip_while(|line| !fragment.is_empty() && anchor(line) != fragment);
        assert!(lines.nth(2).unwrap().contains("[experimental]"), "{link}");
    }

    for command in ["migrate", "openapi", "drill", "report", "doctor"] {
        let help = run_cli(&[command, "--help"]).stdout;
        assert!(help.contains("experimental"), "{help}");
    }
}

/// The tests that run these commands cannot tell, because both work with BusyBox on Linux.
#[test]
fn commands_use_neither_proc_nor_sed_in_place() {
    for page in pages() {
        let commands = code_blocks(&page, "sh").concat() + &code_blocks(&page, "console").concat();
        for unportable in ["/proc/", "sed -i"] {
            assert!(!commands.contains(unportable), "{page}: {unportable}");
        }
    }
}

/// Converts a Markdown heading to the anchor that GitHub generates for it.
fn anchor(heading: &str) -> String {
    let title = heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .replace(' ', "-");
    title
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
        .collect()
}

/// Whether `target` exists, and has a heading for `fragment` unless that is empty.
fn resolves(target: &Path, fragment: &str) -> bool {
    if fragment.is_empty() {
        return target.exists();
    }

    let text = fs::read_to_string(target).unwrap_or_default();
    text.lines()
        .any(|line| line.starts_with('#') && anchor(line) == fragment)
}

#[test]
fn links_in_messages_alerts_and_comments_resolve() {
    let link = regex::Regex::new(r"(docs/[\w/-]+\.md)#?([\w-]*)").unwrap();
    let sources = [
        ("src", &["rs", "js", "json", "toml", "sql"][..]),
        ("core/src", &["rs"]),
        ("config", &["toml", "yaml", "conf"]),
        ("docker", &["toml", "yaml"]),
        ("docs/examples", &["toml", "py", "js"]),
        ("packaging", &["service"]),
    ];

    let mut broken = Vec::new();
    for (dir, extensions) in sources {
        for file in extensions
            .iter()
            .flat_map(|extension| list_files(dir, extension))
        {
            for found in link.captures_iter(&read_repo_file(&file)) {
                if !resolves(&repo_root().join(&found[1]), &found[2]) {
                    broken.push(format!("{file}: {}", &found[0]));
                }
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn links_and_paths_resolve() {
    let mut broken = Vec::new();
    for page in pages() {
        let text = read_repo_file(&page);
        let links = text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
            let mut target = repo_root().join(&page);
            if !path.is_empty() {
                target.set_file_name(path);
            }
            if !resolves(&target, fragment) {
                broken.push(format!("{page}: {link}"));
            }
        }

        let directories = [
            "benches/",
            "config/",
            "core/",
            "docker/",
            "docs/",
            "packaging/",
            "src/",
            "tests/",
            ".ci/",
        ];
        for path in inline_code(&text).filter_map(|code| code.split_whitespace().next()) {
            if directories
                .iter()
                .any(|directory| path.starts_with(directory))
                && !repo_root().join(path).exists()
            {
                broken.push(format!("{page}: {path}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn invariants_name_code_that_exists() {
    let source: String = ["src", "core/src", "tests/shared", "tests/tiers"]
        .iter()
        .flat_map(|directory| list_files(directory, "rs"))
        .map(|file| read_repo_file(&file))
        .collect();
    let words: BTreeSet<_> = source
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .collect();

    for column in [1, 2] {
        for name in table_column("docs/architecture.md", "Invariants", column) {
            assert!(name.split("::").all(|part| words.contains(part)), "{name}");
        }
    }
}

#[test]
fn exit_code_table_matches_help() {
    let help = run_cli(&["--help"]).stdout;
    let list = help
        .split("Exit codes:")
        .nth(1)
        .unwrap()
        .split("Signals")
        .next()
        .unwrap();
    let codes = list
        .lines()
        .filter_map(|line| line.split_whitespace().next()?.parse::<u8>().ok());
    assert_eq!(
        table_column(CLI_REFERENCE, "Exit codes", 0),
        codes.map(|code| code.to_string()).collect()
    );
}

/// Returns the text of each section of the troubleshooting page by its anchor, without its
/// subsections.
fn troubleshooting_sections() -> BTreeMap<String, String> {
    let text = read_repo_file(TROUBLESHOOTING);
    let sections = text
        .split("\n#")
        .map(|section| section.split_once('\n').unwrap());
    sections
        .map(|(heading, text)| (anchor(heading), text.to_owned()))
        .collect()
}

#[test]
fn troubleshooting_has_a_section_for_each_problem_type() {
    let sections = troubleshooting_sections();
    for problem in table_column(HTTP_REFERENCE, "Problem types", 1) {
        assert!(
            sections.contains_key(&problem),
            "{TROUBLESHOOTING}: no section for {problem}"
        );
    }
}

#[test]
fn each_alert_links_to_the_troubleshooting_section_that_explains_it() {
    let sections = troubleshooting_sections();
    let rules: Value =
        serde_saphyr::from_str(&read_repo_file("config/prometheus/alerts.yaml")).unwrap();
    let mut alerts = BTreeSet::new();
    for rule in rules["groups"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|group| group["rules"].as_array().unwrap())
    {
        let alert = rule["alert"].as_str().unwrap();
        let link = rule["annotations"]["runbook"]
            .as_str()
            .unwrap_or_else(|| panic!("{alert} has no runbook"));
        let section = link
            .strip_prefix(&format!("{TROUBLESHOOTING}#"))
            .and_then(|anchor| sections.get(anchor));
        assert!(
            section.is_some_and(|text| text.contains(&format!("`{alert}`"))),
            "{link} does not explain {alert}"
        );
        alerts.insert(alert);
    }

    let text = read_repo_file(TROUBLESHOOTING);
    assert_eq!(
        inline_code(&text)
            .filter(|code| code.starts_with("Oncegate"))
            .collect::<BTreeSet<_>>(),
        alerts
    );
}

fn enum_labels<T: strum::VariantNames>() -> BTreeSet<String> {
    T::VARIANTS.iter().map(ToString::to_string).collect()
}

#[test]
fn idempotency_status_table_matches_source() {
    assert_eq!(
        table_column(HTTP_REFERENCE, "Idempotency-Status values", 0),
        enum_labels::<oncegate::internal::proxy::IdempotencyStatus>()
    );
}

#[test]
fn unknown_reason_table_matches_source() {
    assert_eq!(
        table_column("docs/reference/records.md", "Unknown reasons", 0),
        enum_labels::<oncegate_core::idempotency::record::UnknownReasonKind>()
    );
}

/// Returns the output that the CLI reference shows for a command.
fn documented_output(command: &str) -> String {
    let text = read_repo_file(CLI_REFERENCE).replace("\\\n", "");
    let (_, rest) = text
        .split_once(&format!("\n$ {command}"))
        .unwrap_or_else(|| panic!("no example of {command}"));
    rest.split_once('\n')
        .unwrap()
        .1
        .split("```")
        .next()
        .unwrap()
        .to_owned()
}

fn non_empty_lines(text: &str) -> Vec<&str> {
    text.lines()
        .map(str::trim_end)
        .filter(|line| !line.is_empty())
        .collect()
}

#[test]
fn explain_prints_the_documented_output() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(
        dir.path().join("oncegate.toml"),
        &code_blocks("README.md", "toml")[0],
    )
    .unwrap();

    let mut args = vec![
        "explain",
        "--config",
        "oncegate.toml",
        "POST",
        "/api/payments",
        "-d",
        r#"{"amount": 4200}"#,
    ];
    for header in [
        "Host: shop.example",
        "Authorization: Bearer alice",
        "Idempotency-Key: order-1",
    ] {
        args.extend(["-H", header]);
    }

    let explain = run_cli_in(dir.path(), &args);
    assert_eq!(
        non_empty_lines(&explain.stdout),
        non_empty_lines(&documented_output("oncegate explain"))
    );
}

/// The `docker` tier runs this file.
#[test]
fn compose_example_is_printed_as_shipped() {
    assert_eq!(
        code_blocks("README.md", "toml")[0],
        read_repo_file("docker/config/oncegate.toml")
    );
}

#[test]
fn demo_prints_the_documented_output() {
    let demo = run_cli(&["demo"]);
    assert_eq!(demo.code, 0, "{demo:?}");

    // The Retry-After value depends on the machine's speed, and the column padding depends on that
    // value.
    let variable = regex::Regex::new(r"after \d+| +").unwrap();
    let rows = |output: &str| -> Vec<String> {
        output
            .lines()
            .filter(|line| line.contains(['✓', '✗']) || line.contains("CHARGES"))
            .map(|line| variable.replace_all(line.trim(), " ").into())
            .collect()
    };
    assert!(rows(&demo.stdout).len() > 5, "{}", demo.stdout);
    assert_eq!(
        rows(&demo.stdout),
        rows(&code_blocks("README.md", "text")[0])
    );
}
