//! Compares the Dockerfile and the Compose file with the binary, its configuration and the repository.
//! `tests/docker` builds and runs the image.

use std::{collections::BTreeMap, fs, path::Path, process::Command, time::Duration};

use oncegate::{
    config::{self, LoadedConfig, Severity},
    proxy::ListenAddress,
    store::Location,
    upstream::Target,
};
use serde_json::Value;

use crate::support::{
    proxy::{binary, run_cli},
    repo::{read_repo_file, repo_root, subcommands},
};

pub(super) fn load_sidecar_config(env: &BTreeMap<String, String>) -> LoadedConfig {
    let file = repo_root().join("config/sidecar.toml");
    config::load(&file, &|name| env.get(name).cloned())
        .unwrap_or_else(|diagnostics| panic!("{}", diagnostics.render(false)))
}

pub(super) fn port(address: &str) -> u16 {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or_else(|| panic!("no port in {address}"))
}

pub(super) fn listen_port(loaded: &LoadedConfig) -> u16 {
    match &loaded.settings.proxy.listen {
        ListenAddress::Tcp(address) => port(address),
        ListenAddress::Unix(path) => panic!("expected a TCP listener, got {}", path.display()),
    }
}

// ---- Dockerfile

/// A Dockerfile instruction, with continuation lines joined.
#[derive(Debug)]
struct Instruction {
    stage: usize,
    keyword: String,
    arguments: String,
}

fn dockerfile() -> Vec<Instruction> {
    let mut instructions: Vec<Instruction> = Vec::new();
    let mut stage = 0;
    let mut continued: Option<String> = None;
    for line in read_repo_file("Dockerfile").lines() {
        if line.trim_start().starts_with('#') || (line.trim().is_empty() && continued.is_none()) {
            continue;
        }
        let line = continued.take().unwrap_or_default() + line.trim();
        if let Some(line) = line.strip_suffix('\\') {
            continued = Some(line.to_owned());
            continue;
        }
        let (keyword, arguments) = line.split_once(' ').unwrap();
        stage += usize::from(keyword == "FROM");
        instructions.push(Instruction { stage, keyword: keyword.to_owned(), arguments: arguments.trim().to_owned() });
    }
    assert!(continued.is_none(), "the Dockerfile ends with a line continuation");
    instructions
}

/// Returns the arguments of each `keyword` instruction in the final stage.
fn final_stage(keyword: &str) -> Vec<String> {
    let all = dockerfile();
    let last = all.last().unwrap().stage;
    all.into_iter()
        .filter(|instruction| instruction.stage == last && instruction.keyword == keyword)
        .map(|instruction| instruction.arguments)
        .collect()
}

fn single_instruction(keyword: &str) -> String {
    let mut all = final_stage(keyword);
    assert_eq!(all.len(), 1, "{keyword}");
    all.remove(0)
}

/// Parses an argument such as `["/oncegate", "run"]`.
fn parse_exec_form(argument: &str) -> Vec<String> {
    let start = argument.find('[').unwrap_or_else(|| panic!("not in exec form: {argument}"));
    serde_json::from_str(&argument[start..]).unwrap()
}

/// Returns whether `.dockerignore` includes `path` in the build context. The last matching pattern wins.
fn in_context(path: &str) -> bool {
    let mut inside = true;
    for line in
        read_repo_file(".dockerignore").lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (pattern, include) = line.strip_prefix('!').map_or((line, false), |pattern| (pattern, true));
        let covers = match pattern.strip_prefix("**/") {
            Some(name) => Path::new(path).iter().any(|part| part == name),
            None => pattern == "*" || Path::new(path).starts_with(pattern),
        };
        if covers {
            inside = include;
        }
    }
    inside
}

#[test]
fn dockerfile_copies_only_existing_files() {
    let all = dockerfile();
    let stages: Vec<_> = all
        .iter()
        .filter(|instruction| instruction.keyword == "FROM")
        .map(|instruction| {
            instruction
                .arguments
                .rsplit_once(" AS ")
                .unwrap_or_else(|| panic!("a stage without a name: {}", instruction.arguments))
                .1
        })
        .collect();
    assert_eq!(stages, ["build", "program", "runtime"]);
    // A `syntax=` directive needs an extra image pull and is not supported by the legacy builder.
    assert!(!read_repo_file("Dockerfile").contains("syntax="));
    let mut copied = Vec::new();
    for copy in all.iter().filter(|instruction| matches!(instruction.keyword.as_str(), "COPY" | "ADD")) {
        let (flags, mut paths): (Vec<_>, Vec<_>) =
            copy.arguments.split_whitespace().partition(|keyword| keyword.starts_with("--"));
        paths.pop().expect("a destination");
        match flags.iter().find_map(|flag| flag.strip_prefix("--from=")) {
            Some(stage) => {
                let index = stages.iter().position(|name| *name == stage).unwrap_or_else(|| panic!("no stage {stage}"));
                assert!(index + 1 < copy.stage, "{stage} is built before it is copied from");
            }
            None => copied.extend(paths),
        }
    }
    for path in &copied {
        assert!(repo_root().join(path).exists(), "COPY {path}");
        assert!(in_context(path), ".dockerignore leaves out {path}");
    }
    for needed in ["Cargo.toml", "Cargo.lock", "src", "LICENSE", "config/sidecar.toml", "docker/layout"] {
        assert!(copied.contains(&needed), "{needed} is not copied");
    }
    for left_out in
        ["target", ".git", "tests", "src/config/tests.rs", "config/oncegate.toml", "oncegate.db", "docker/compose.yaml"]
    {
        assert!(!in_context(left_out), "{left_out} is sent to the builder");
    }
}

#[test]
fn dockerfile_uses_the_manifest_rust_version() {
    let version = env!("CARGO_PKG_RUST_VERSION");
    let first = dockerfile().into_iter().find(|instruction| instruction.keyword == "FROM").unwrap();
    assert_eq!(first.arguments, format!("rust:{version}-bookworm AS build"));
}

#[test]
fn layout_script_produces_the_files_the_image_copies() {
    let dir = tempfile::tempdir().unwrap();
    let layout = repo_root().join("docker/layout");
    let status = Command::new(layout).arg(binary()).arg(dir.path()).status().unwrap();
    assert!(status.success(), "{status}");
    let copies = final_stage("COPY");
    for (part, destination) in [("root", "/"), ("state", "/var/lib/oncegate")] {
        assert!(dir.path().join(part).is_dir(), "{part}");
        assert!(
            copies.iter().any(|copy| copy.ends_with(&format!("/out/{part} {destination}"))),
            "{part} is not copied"
        );
    }
    let read_output =
        |path: &str| fs::read(dir.path().join("root").join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
    assert_eq!(
        read_output(parse_exec_form(&single_instruction("ENTRYPOINT"))[0].trim_start_matches('/')).len() as u64,
        fs::metadata(binary()).unwrap().len()
    );
    for (path, expected) in [
        ("usr/share/man/man1/oncegate.1", ".TH oncegate"),
        ("usr/share/bash-completion/completions/oncegate", "complete -F"),
        ("usr/share/zsh/vendor-completions/_oncegate", "#compdef oncegate"),
        ("usr/share/fish/vendor_completions.d/oncegate.fish", "complete -c oncegate"),
    ] {
        assert!(String::from_utf8(read_output(path)).unwrap().contains(expected), "{path}");
    }
    let state: Vec<_> = fs::read_dir(dir.path().join("state")).unwrap().collect();
    assert!(state.is_empty(), "{state:?}");
}

#[test]
fn image_ports_and_volume_match_sidecar_config() {
    let loaded = load_sidecar_config(&BTreeMap::new());
    let exposed: Vec<u16> = single_instruction("EXPOSE").split_whitespace().map(|port| port.parse().unwrap()).collect();
    let admin = loaded.settings.admin.listen.clone().unwrap();
    assert_eq!(exposed, [listen_port(&loaded), port(&admin)]);
    let volume = parse_exec_form(&single_instruction("VOLUME")).remove(0);
    let Location::File(path) = &loaded.settings.store.location else { panic!("{:?}", loaded.settings.store) };
    assert_eq!(path.parent().unwrap(), Path::new(&volume));
    // The runtime user must own the volume to create the store.
    let user = final_stage("USER").pop().unwrap();
    let owned = format!("--chown={user} ");
    assert!(final_stage("COPY").iter().any(|copy| copy.contains(&owned) && copy.ends_with(&format!(" {volume}"))));
    // The default configuration path of `run` and `healthcheck`.
    let help = run_cli(&["run", "--help"]).stdout;
    let destination = "/etc/oncegate/oncegate.toml";
    assert!(help.contains(destination), "{help}");
    assert!(final_stage("COPY").contains(&format!("config/sidecar.toml {destination}")));
}

// ---- docker/compose.yaml

fn compose() -> Value {
    serde_saphyr::from_str(&read_repo_file("docker/compose.yaml")).unwrap_or_else(|error| panic!("{error}"))
}

pub(super) fn strings(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|word| word.as_str().unwrap()).collect()
}

fn environment(service: &Value) -> BTreeMap<String, String> {
    let pairs = service["environment"].as_object().unwrap();
    pairs.iter().map(|(name, value)| (name.clone(), value.as_str().unwrap().to_owned())).collect()
}

/// Returns the name of the service whose network namespace `service` shares.
fn network_of<'a>(compose: &'a Value, service: &str) -> &'a str {
    compose["services"][service]["network_mode"].as_str().unwrap().strip_prefix("service:").unwrap()
}

#[test]
fn compose_exposes_only_the_proxy() {
    let compose = compose();
    let proxy = &compose["services"]["oncegate"];
    let api = &compose["services"]["api"];
    // A third service owns the network namespace, so the proxy and the API can restart independently.
    let owner = network_of(&compose, "oncegate");
    assert_eq!(owner, network_of(&compose, "api"));
    assert!(!["api", "oncegate"].contains(&owner), "{owner}");
    let loaded = load_sidecar_config(&environment(proxy));
    // The example cannot include an encryption key, so this one warning is expected.
    let warnings = loaded.warnings.iter().filter(|diagnostic| diagnostic.severity != Severity::Note);
    let warnings: Vec<_> = warnings.map(|diagnostic| diagnostic.message.as_str()).collect();
    assert_eq!(warnings, ["responses are stored unencrypted in a remote store"]);
    // The admin port is published on loopback only.
    let listen = listen_port(&loaded);
    assert_eq!(
        strings(&compose["services"][owner]["ports"]),
        [format!("${{ONCEGATE_PORT:-{listen}}}:{listen}"), "127.0.0.1:${ONCEGATE_ADMIN_PORT:-9180}:9180".to_owned()]
    );
    let api_environment = environment(api);
    assert_eq!(api_environment["HOST"], "127.0.0.1", "the API is reachable from outside its pod");
    match &loaded.settings.upstream.targets[0] {
        Target::Tcp { host, port } | Target::Tls { host, port } => {
            assert_eq!((host, port.to_string()), (&api_environment["HOST"], api_environment["PORT"].clone()));
        }
        Target::Unix(path) => panic!("{}", path.display()),
    }
    for (name, service) in compose["services"].as_object().unwrap() {
        assert!(name == owner || service["ports"].is_null(), "{name} publishes a port");
    }
}

#[test]
fn compose_environment_matches_sidecar_config() {
    let (proxy, configuration) = (&compose()["services"]["oncegate"], read_repo_file("config/sidecar.toml"));
    for name in environment(proxy).keys() {
        assert!(configuration.contains(&format!("${{{name}:-")), "{name}");
    }
}

#[test]
fn compose_proxy_has_healthcheck_sandbox_and_grace_period() {
    let compose = compose();
    let proxy = &compose["services"]["oncegate"];
    let probe = strings(&proxy["healthcheck"]["test"]);
    assert_eq!(probe[..2], ["CMD", "/oncegate"]);
    assert!(subcommands().contains(&probe[2].to_owned()), "{probe:?}");
    let help = run_cli(&[probe[2], "--help"]).stdout;
    for flag in &probe[3..] {
        assert!(help.contains(flag), "{probe:?}");
    }
    assert_eq!(proxy["read_only"], true);
    assert_eq!(strings(&proxy["cap_drop"]), ["ALL"]);
    let grace = proxy["stop_grace_period"].as_str().unwrap().strip_suffix('s').unwrap().parse().unwrap();
    let settings = load_sidecar_config(&environment(proxy)).settings.proxy;
    assert!(Duration::from_secs(grace) > settings.shutdown_delay + settings.shutdown_grace + Duration::from_secs(1));
}

// ---- Version

#[test]
fn image_and_changelog_have_the_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(single_instruction("LABEL").contains(&format!("image.version=\"{version}\"")));
    let log = read_repo_file("CHANGELOG.md");
    let headings: Vec<_> = log.lines().filter(|line| line.starts_with("## ")).collect();
    assert!(headings.iter().any(|heading| heading.starts_with(&format!("## [{version}]"))), "{headings:?}");
}
