//! Release builds contain no failpoints: the default binary ignores their variables, and no shipped
//! build command enables the feature.

use toml::de::DeTable;

use crate::support::{
    client::Req,
    http1::find,
    proxy::{Proxy, binary, run_cli},
    repo::{list_files, read_repo_file},
    upstream::Upstream,
};

const VARIABLES: [&str; 3] = ["ONCEGATE_CRASH_AT", "ONCEGATE_PANIC_AT", "ONCEGATE_DEFECT"];

#[test]
fn default_binary_ignores_failpoint_variables() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store("file:records.db")
        .env("ONCEGATE_CRASH_AT", "dispatched")
        .env("ONCEGATE_PANIC_AT", "before-claim")
        .env("ONCEGATE_DEFECT", "caller-left-out")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    proxy.send(&Req::pay("k1").auth("b")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2, "one for each caller");
    assert_eq!(proxy.log_count("failpoint"), 0, "{}", proxy.log_text());

    let version = run_cli(&["--version"]).stdout;
    assert_eq!(version, format!("oncegate {}\n", env!("CARGO_PKG_VERSION")));
}

#[test]
fn default_binary_contains_no_failpoint_strings() {
    let bytes = std::fs::read(binary()).unwrap();
    assert!(
        find(&bytes, b"ONCEGATE_CONFIG").is_some(),
        "the search should find a known variable name"
    );
    for token in
        VARIABLES
            .into_iter()
            .chain(["unfenced-completion", "`failpoints` feature", "crashing at"])
    {
        assert!(
            find(&bytes, token.as_bytes()).is_none(),
            "{token} is in the binary"
        );
    }
}

#[test]
fn release_builds_do_not_enable_failpoints() {
    let manifest = read_repo_file("Cargo.toml");
    let manifest = DeTable::parse(&manifest).unwrap();
    for (feature, enables) in manifest.get_ref()["features"].get_ref().as_table().unwrap() {
        let enables = format!("{enables:?}");
        assert!(
            !enables.contains("failpoints"),
            "the feature {} turns it on: {enables}",
            feature.get_ref()
        );
    }

    let mut files = vec![
        "Dockerfile".to_owned(),
        "README.md".to_owned(),
        "docs/guides/docker.md".to_owned(),
        "docs/guides/systemd.md".to_owned(),
        "src/cli/init/services.yaml".to_owned(),
    ];
    files.extend(
        [
            "packaging/layout",
            "packaging/release",
            "docs/installation.md",
        ]
        .map(str::to_owned),
    );
    files.extend(list_files("docker", "yaml"));
    files.extend(list_files("docker", "toml"));
    files.extend(list_files("packaging", "service"));
    let mut builds = 0;
    for file in files {
        for line in read_repo_file(&file).lines() {
            assert!(
                !VARIABLES.iter().any(|name| line.contains(name)),
                "{file}: {line}"
            );
            let is_build = ["cargo build", "cargo install", "cargo run"]
                .iter()
                .any(|token| line.contains(token));
            builds += usize::from(is_build);
            assert!(!is_build || enables_at_most_otlp(line), "{file}: {line}");
        }
    }

    assert!(builds >= 4, "found only {builds} build commands");
    assert_eq!(
        read_repo_file("Dockerfile")
            .matches("cargo build --release --locked --features otlp ")
            .count(),
        2,
        "one build of the dependencies, and one of oncegate"
    );

    let release = read_repo_file("packaging/release");
    assert!(release.contains("options=(--release --locked --features otlp --bin oncegate)"));
    assert_eq!(release.matches("-features").count(), 1);
}

/// Returns whether a build command has no feature flag other than a single `--features otlp`.
fn enables_at_most_otlp(line: &str) -> bool {
    let is_code = |c: char| c.is_alphanumeric() || "-_=,/:.".contains(c);
    let words: Vec<_> = line
        .split(|c| !is_code(c))
        .map(|token| token.trim_end_matches([',', '.', ':']))
        .collect();
    let feature_flags = words.iter().zip(words.iter().skip(1).chain([&""]));
    let feature_flags: Vec<_> = feature_flags
        .filter(|(token, _)| token.contains("features") || token.starts_with("-F"))
        .collect();
    feature_flags
        .iter()
        .all(|(token, value)| (**token, **value) == ("--features", "otlp"))
        && feature_flags.len() <= 1
}
