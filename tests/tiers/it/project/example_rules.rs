//! Every configuration that a reader may copy follows the same rules.

use toml::{Table, Value};

use super::docs::pages;
use crate::support::{
    page::{Page, starter},
    proxy::run_cli_in,
    repo::{find_files, list_files, read_repo_file, repo_root},
};

/// The file of the README's Compose demo, which must start without any preparation.
const DEMO: &str = "docker/config/oncegate.toml";

/// It shows each key's default, and is not for copying.
const KEY_REFERENCE: &str = "config/reference.toml";

/// These routes of `webhooks.toml` refuse every request that has a key, so they store no record.
const REFUSING_ROUTES: [&str; 6] = [
    "slack-ssl-check",
    "slack-forms",
    "svix-other-id",
    "standard-other-id",
    "wechat-pay-hidden-id",
    "wechat-pay-other-root",
];

struct Example {
    name: String,
    text: String,
    settings: Table,
}

impl Example {
    fn new(name: &str, text: String) -> Self {
        let settings = toml::from_str(&text).unwrap_or_else(|error| panic!("{name}: {error}"));
        Self {
            name: name.to_owned(),
            text,
            settings,
        }
    }

    fn get(&self, section: &str, key: &str) -> Option<&Value> {
        self.settings.get(section)?.get(key)
    }

    /// Returns the names of the routes that store records without a reference.
    fn routes_without_reference(&self) -> Vec<&str> {
        let routes = self.settings.get("route").and_then(Value::as_array);

        let mut names = Vec::new();
        for route in routes.into_iter().flatten() {
            let inherited = |key| route.get(key).or_else(|| self.get("defaults", key));
            let name = route["name"].as_str().unwrap();

            let is_off = inherited("mode").and_then(Value::as_str) == Some("off");
            let references = inherited("reference").and_then(Value::as_array);
            if !is_off && !REFUSING_ROUTES.contains(&name) && references.is_none_or(Vec::is_empty) {
                names.push(name);
            }
        }
        names
    }
}

/// Returns the configurations that the repository ships, and those that `oncegate init` writes.
fn files() -> Vec<Example> {
    let mut files = Vec::new();
    for entry in repo_root().read_dir().unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if !name.starts_with('.') && !["target", "tests"].contains(&name.as_str()) {
            let paths = find_files(&name, "toml").into_iter();
            files.extend(paths.map(|path| Example::new(&path, read_repo_file(&path))));
        }
    }
    files.retain(|file| {
        let is_configuration = ["upstream", "route"].map(|key| file.settings.contains_key(key));
        is_configuration.contains(&true) && ![DEMO, KEY_REFERENCE].contains(&file.name.as_str())
    });
    assert!(files.len() >= 16, "found only {}", files.len());

    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_cli_in(dir.path(), &["init", "--compose", "."]).code, 0);
    let compose = std::fs::read_to_string(dir.path().join("config/oncegate.toml")).unwrap();
    files.push(Example::new("init --compose", compose));
    files.push(Example::new("init", starter()));
    files
}

/// Also returns each configuration that a page prints, or reaches by editing one.
fn files_and_pages() -> Vec<Example> {
    let demo = read_repo_file(DEMO);

    let mut examples = files();
    for page in pages() {
        let texts = Page::read(&page).configurations().into_iter();
        let texts = texts.filter(|text| *text != demo);
        examples.extend(texts.map(|text| Example::new(&page, text)));
    }
    examples
}

#[track_caller]
fn assert_all(examples: &[Example], follows_rule: impl Fn(&Example) -> bool) {
    let others = examples.iter().filter(|example| !follows_rule(example));
    let names: Vec<_> = others.map(|example| &example.name).collect();
    assert!(names.is_empty(), "{names:#?}");
}

/// A page says it in prose.
#[test]
fn each_file_begins_by_saying_what_it_protects() {
    assert_all(&files(), |file| file.text.starts_with("# Protects "));
}

/// A route that the reader adds would inherit them, although they fit only one operation. The table
/// `probe` has no effect on a route until that sets `unknown = "probe"`.
#[test]
fn defaults_neither_stamp_nor_probe() {
    assert_all(&files_and_pages(), |example| {
        let unknown = example.get("defaults", "unknown").and_then(Value::as_str);

        example.get("defaults", "stamp").is_none() && unknown != Some("probe")
    });
}

#[test]
fn each_protected_route_has_a_reference() {
    let mut failures = Vec::new();
    for example in files_and_pages() {
        for route in example.routes_without_reference() {
            failures.push(format!("{}: {route}", example.name));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn store_has_both_keys() {
    assert_all(&files_and_pages(), |example| {
        ["encryption_key", "hash_key"].into_iter().all(|key| {
            let value = example.get("store", key);
            value.is_some_and(|value| value.as_str() != Some(""))
        })
    });
}

#[test]
fn compose_files_that_reuse_the_demos_file_add_both_keys() {
    let mut files = list_files("docker", "yaml");
    files
        .retain(|path| path != "docker/compose.yaml" && read_repo_file(path).contains("./config:"));
    assert!(!files.is_empty());

    for path in files {
        let text = read_repo_file(&path);
        for variable in ["ONCEGATE_ENCRYPTION_KEY:", "ONCEGATE_HASH_KEY:"] {
            assert!(text.contains(variable), "{path} lacks {variable}");
        }
    }
}

#[test]
fn docker_run_commands_that_name_a_store_pass_the_keys() {
    for path in ["Dockerfile", "docker/README.md"] {
        let text = read_repo_file(path).replace("\\\n", "");
        let has_store =
            |line: &&str| line.contains("docker run") && line.contains("ONCEGATE_STORE");
        let commands = Vec::from_iter(text.lines().filter(has_store));

        assert!(!commands.is_empty(), "{path}");
        for command in commands {
            assert!(command.contains("--env-file ~/oncegate.env"), "{command}");
        }
    }
}
