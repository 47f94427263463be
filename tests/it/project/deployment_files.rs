//! Static checks of the Kubernetes manifests and the systemd unit: the commands, ports, paths and variables they use
//! must exist.

use std::{collections::BTreeMap, path::Path, time::Duration};

use oncegate::{
    config::Severity,
    store::{Location, RedisEndpoint},
    upstream::Target,
};
use serde_json::Value;

use crate::{
    project::packaging::{listen_port, load_sidecar_config, port, strings},
    support::{
        proxy::run_cli,
        repo::{read_repo_file, subcommands},
    },
};

// ---- docker/kubernetes.yaml

fn manifests() -> Vec<Value> {
    let documents = read_repo_file("docker/kubernetes.yaml");
    let documents = documents.split("\n---\n").skip(1);
    documents
        .map(|document| serde_saphyr::from_str(document).unwrap_or_else(|error| panic!("{error}\n{document}")))
        .collect()
}

fn manifest(kind: &str, name: &str) -> Value {
    let mut all = manifests();
    all.retain(|document| document["kind"] == kind && document["metadata"]["name"] == name);
    assert_eq!(all.len(), 1, "{kind} {name}");
    all.remove(0)
}

fn pod(workload: &Value) -> &Value {
    &workload["spec"]["template"]["spec"]
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers"].into_iter().flat_map(|list| pod[list].as_array().into_iter().flatten())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a container's environment, with placeholder secrets and `$(NAME)` expanded.
fn environment(container: &Value) -> BTreeMap<String, String> {
    let mut environment: BTreeMap<String, String> = BTreeMap::new();
    for variable in list(&container["env"]) {
        let value = match variable["value"].as_str() {
            Some(value) => environment
                .iter()
                .fold(value.to_owned(), |value, (name, earlier)| value.replace(&format!("$({name})"), earlier)),
            None => {
                let secret = &variable["valueFrom"]["secretKeyRef"];
                assert_eq!(secret["name"], "oncegate");
                // The manifest's header comment must show how to create the secret.
                let key = secret["key"].as_str().unwrap();
                assert!(read_repo_file("docker/kubernetes.yaml").contains(&format!("--from-literal={key}=")), "{key}");
                "A".repeat(43) + "="
            }
        };
        assert!(!value.contains("$("), "{value}");
        environment.insert(variable["name"].as_str().unwrap().to_owned(), value);
    }
    environment
}

fn proxy_container(deployment: &Value) -> &Value {
    let sidecars = list(&pod(deployment)["initContainers"]);
    assert_eq!(sidecars.len(), 1);
    // A native sidecar starts before the API and stops after it.
    assert_eq!(sidecars[0]["restartPolicy"], "Always");
    &sidecars[0]
}

fn named_port(container: &Value, name: &str) -> u64 {
    let ports = list(&container["ports"]).iter();
    let mut named = ports.filter(|port| port["name"] == name).map(|port| port["containerPort"].as_u64().unwrap());
    named.next().unwrap_or_else(|| panic!("no port {name}"))
}

#[test]
fn sidecar_environment_matches_sidecar_config() {
    let deployment = manifest("Deployment", "legacy-api");
    let proxy = proxy_container(&deployment);
    let environment = environment(proxy);
    let configuration = read_repo_file("config/sidecar.toml");
    for name in environment.keys().filter(|name| name.starts_with("ONCEGATE_")) {
        assert!(configuration.contains(&format!("${{{name}:-")), "{name}");
    }
    let loaded = load_sidecar_config(&environment);
    let warnings = loaded.warnings.iter().filter(|diagnostic| diagnostic.severity != Severity::Note);
    let warnings: Vec<_> = warnings.map(|diagnostic| diagnostic.message.as_str()).collect();
    assert_eq!(warnings, [""; 0]);
    assert_eq!(named_port(proxy, "http"), u64::from(listen_port(&loaded)));
    let admin = loaded.settings.admin.listen.as_deref().unwrap();
    assert_eq!(named_port(proxy, "health"), u64::from(port(admin)));

    // The API listens on the configured upstream address, which is loopback only.
    let api = &list(&pod(&deployment)["containers"])[0];
    let api_listens = api_address(api);
    match &loaded.settings.upstream.targets[0] {
        Target::Tcp { host, port } | Target::Tls { host, port } => {
            assert_eq!((host.clone(), port.to_string()), api_listens)
        }
        Target::Unix(path) => panic!("{}", path.display()),
    }
    assert_eq!(api_listens.0, "127.0.0.1");

    // The Redis address refers to a Service in the manifest.
    let Location::Redis(address) = &loaded.settings.store.location else { panic!("{:?}", loaded.settings.store) };
    let RedisEndpoint::Tcp(host, port) = &address.endpoint else { panic!("{:?}", address.endpoint) };
    let service = manifest("Service", host);
    assert_eq!(service["spec"]["ports"][0]["port"], *port);
}

fn api_address(api: &Value) -> (String, String) {
    let environment = environment(api);
    (environment["HOST"].clone(), environment["PORT"].clone())
}

#[test]
fn probes_and_hooks_use_existing_endpoints_and_commands() {
    let commands = subcommands();
    let mut probes = 0;
    for workload in manifests() {
        for container in containers(pod(&workload)) {
            for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
                let get = &container[probe]["httpGet"];
                if get.is_object() && container["name"] == "api" {
                    // The kubelet can reach the API only through the sidecar.
                    probes += 1;
                    assert_eq!(probe, "readinessProbe");
                    assert_eq!(get["port"], pod(&workload)["initContainers"][0]["ports"][0]["containerPort"]);
                } else if get.is_object() {
                    probes += 1;
                    let path = get["path"].as_str().unwrap();
                    assert_eq!(
                        path,
                        if probe == "readinessProbe" { "/readyz?exclude=store" } else { "/livez" },
                        "{probe}"
                    );
                    assert_eq!(get["port"], "health", "{probe}");
                    named_port(container, "health");
                }
            }
            for run in [&container["livenessProbe"], &container["readinessProbe"], &container["lifecycle"]["preStop"]] {
                let command = list(&run["exec"]["command"]);
                if command.first().is_some_and(|program| program == "/oncegate") {
                    let command = strings(&run["exec"]["command"]);
                    assert!(commands.contains(&command[1].to_owned()), "{command:?}");
                    let help = run_cli(&[command[1], "--help"]).stdout;
                    for flag in command.iter().filter(|word| word.starts_with("--")) {
                        assert!(help.contains(flag), "{command:?}");
                    }
                }
            }
        }
    }
    assert_eq!(probes, 4);
}

#[test]
fn termination_grace_period_covers_the_drain() {
    let deployment = manifest("Deployment", "legacy-api");
    let pod = pod(&deployment);
    let api = &list(&pod["containers"])[0];
    let api_sleep = api["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64().unwrap();
    let proxy = load_sidecar_config(&environment(proxy_container(&deployment))).settings.proxy;
    let drain_time = proxy.shutdown_delay + proxy.shutdown_grace + Duration::from_secs(1);
    assert!(proxy.shutdown_delay >= Duration::from_secs(5), "load balancers need several seconds to remove the pod");
    // The API keeps running until the proxy has drained, then has ten seconds to exit.
    assert_eq!(
        strings(&proxy_container(&deployment)["lifecycle"]["preStop"]["exec"]["command"]),
        ["/oncegate", "drain", "--wait"]
    );
    assert!(Duration::from_secs(api_sleep) > drain_time, "{drain_time:?}");
    assert!(pod["terminationGracePeriodSeconds"].as_u64().unwrap() > api_sleep + 10);
}

// ---- docker/oncegate.service

/// Returns all values of `key` in the unit file, in order.
fn unit_values(key: &str) -> Vec<String> {
    let unit = read_repo_file("docker/oncegate.service");
    unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('=')).map(str::to_owned).collect()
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
fn unit_uses_documented_exit_codes() {
    let reference = read_repo_file("docs/reference/cli.md");
    let codes = unit_values("RestartPreventExitStatus").remove(0);
    for code in codes.split(' ') {
        assert!(reference.contains(&format!("\n| `{code}` |")), "{code}");
    }
    assert!(codes.split(' ').any(|code| code == "78"), "an invalid configuration would cause a restart loop");
}

#[test]
fn unit_has_a_state_directory_for_the_default_store() {
    let loaded = load_sidecar_config(&BTreeMap::new());
    let Location::File(store) = &loaded.settings.store.location else { panic!("{:?}", loaded.settings.store) };
    assert_eq!(store.parent().unwrap(), Path::new("/var/lib").join(&unit_values("StateDirectory")[0]));
}
