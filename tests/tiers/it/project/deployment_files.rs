//! Static checks of the deployment files. `tests/tiers/docker/run`, `tests/tiers/packages/run` and
//! `tests/tiers/kubernetes` run them.

use std::path::Path;

use oncegate::internal::{config, store::Location};
use serde_json::Value;

use crate::support::{
    encryption::{HASH_KEY, KEY},
    page::starter,
    proxy::run_cli,
    repo::{read_repo_file, subcommands},
};

#[test]
fn files_name_the_current_versions() {
    let version = env!("CARGO_PKG_VERSION");
    for (file, text) in [
        (
            "Dockerfile",
            format!("FROM rust:{}-", env!("CARGO_PKG_RUST_VERSION")),
        ),
        ("Dockerfile", format!("image.version=\"{version}\"")),
        (
            "docker/kubernetes/example/oncegate.yaml",
            format!(":{version} "),
        ),
        ("docs/guides/docker.md", format!(":{version}\n")),
        ("CHANGELOG.md", format!("## [{version}]")),
    ] {
        assert!(read_repo_file(file).contains(&text), "{file}: {text}");
    }
}

/// A package holds only its own directory, and a clone on Windows has no symbolic links by default.
#[test]
fn core_package_has_copies_of_the_licences() {
    for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
        let copy = read_repo_file(&format!("core/{name}"));
        assert!(copy == read_repo_file(name), "copy {name} to core");
    }
}

// ---- docker/kubernetes

fn manifest(file: &str) -> Value {
    serde_saphyr::from_str(&read_repo_file(&format!("docker/kubernetes/{file}"))).unwrap()
}

/// Finds oncegate's container at any depth of a manifest or a patch.
fn sidecar(value: &Value) -> Option<&Value> {
    match value {
        Value::Object(members) if members.contains_key("image") => Some(value),
        Value::Object(members) => members.values().find_map(sidecar),
        Value::Array(items) => items.iter().find_map(sidecar),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

#[test]
fn pod_monitor_scrapes_the_admin_port_of_the_sidecar() {
    let (monitor, patch) = (
        manifest("podmonitor.yaml"),
        manifest("example/oncegate.yaml"),
    );
    let mut ports = sidecar(&patch).unwrap()["ports"].as_array().unwrap().iter();
    let admin = ports.find(|port| port["containerPort"] == 9180).unwrap();
    assert_eq!(
        monitor["spec"]["podMetricsEndpoints"][0]["port"],
        admin["name"]
    );
}

// ---- packaging/oncegate.service

/// Returns all values of `key` in the unit file, in order.
fn unit_values(key: &str) -> Vec<String> {
    let unit = read_repo_file("packaging/oncegate.service");
    unit.lines()
        .filter_map(|line| line.strip_prefix(key)?.strip_prefix('='))
        .map(str::to_owned)
        .collect()
}

#[test]
fn unit_runs_a_valid_command_on_the_default_config() {
    let config_path = "/etc/oncegate/oncegate.toml";

    assert!(run_cli(&["run", "--help"]).stdout.contains(config_path));
    let commands = subcommands();
    // `RestartPreventExitStatus` does not apply to `ExecStartPre`.
    assert_eq!(unit_values("ExecStartPre"), [""; 0]);

    let line = unit_values("ExecStart").remove(0);
    let words: Vec<_> = line.split(' ').collect();
    assert_eq!(words[..2], ["/usr/bin/oncegate", "run"]);
    assert!(commands.contains(&"run".to_owned()));
    assert_eq!(*words.last().unwrap(), config_path);

    let help = run_cli(&["run", "--help"]).stdout;
    for flag in words.iter().filter(|word| word.starts_with("--")) {
        assert!(help.contains(flag), "{line}");
    }
}

#[test]
fn unit_needs_only_systemd_239() {
    // Add a directive only if the manual pages of version 239 have it.
    let supported = "After AmbientCapabilities CapabilityBoundingSet Description Documentation \
         EnvironmentFile ExecReload ExecStart Group KillMode LimitNOFILE LockPersonality \
         MemoryDenyWriteExecute NoNewPrivileges PrivateDevices PrivateTmp PrivateUsers \
         ProtectControlGroups ProtectHome ProtectKernelModules ProtectKernelTunables ProtectSystem \
         RemoveIPC Restart RestartPreventExitStatus RestartSec RestrictAddressFamilies \
         RestrictNamespaces RestrictRealtime RuntimeDirectory StartLimitIntervalSec StateDirectory \
         StateDirectoryMode SystemCallArchitectures SystemCallErrorNumber SystemCallFilter \
         TimeoutStopSec Type UMask User WantedBy Wants WatchdogSec WorkingDirectory";
    let unit = read_repo_file("packaging/oncegate.service").replace("\\\n", "");

    for (key, _) in unit
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once('='))
    {
        assert!(supported.split(' ').any(|name| name == key), "{key}");
    }
    assert_eq!(unit_values("Type"), ["notify"]);
}

#[test]
fn unit_uses_documented_exit_codes() {
    let reference = read_repo_file("docs/reference/cli.md");
    let codes = unit_values("RestartPreventExitStatus").remove(0);
    for code in codes.split(' ') {
        assert!(reference.contains(&format!("\n| `{code}` |")), "{code}");
    }
    assert!(
        codes.split(' ').any(|code| code == "78"),
        "an invalid configuration would cause a restart loop"
    );
}

#[test]
fn unit_has_a_state_directory_for_the_default_store() {
    assert_eq!(
        unit_values("Environment"),
        [""; 0],
        "a variable would override the file"
    );

    let starter = starter()
        .replace("${file:oncegate.key}", KEY)
        .replace("${file:oncegate-hash.key}", HASH_KEY);
    let loaded = config::parse(
        &starter,
        "oncegate.toml",
        Path::new("/etc/oncegate"),
        &|_| None,
    )
    .unwrap();
    let Location::File(store) = &loaded.settings.store.location else {
        panic!("{:?}", loaded.settings.store)
    };
    assert_eq!(
        store.parent().unwrap(),
        Path::new("/var/lib").join(&unit_values("StateDirectory")[0])
    );
    assert_eq!(
        loaded.settings.admin.token_file.map(|file| file.path),
        Some(store.with_file_name("oncegate.token"))
    );
}
