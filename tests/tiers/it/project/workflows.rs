//! The GitHub workflows, as far as their steps can run here.

use std::{path::Path, process::Command};

use serde_json::Value;

use crate::support::repo::{read_repo_file, repo_root};

/// Runs `script` in `workspace`, which Git treats as another user's. Git's system and global
/// configuration are files in `container`.
fn run_in_container(script: &str, workspace: &Path, container: &Path) -> Result<(), String> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(workspace)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("GITHUB_WORKSPACE", workspace)
        .env("GIT_CONFIG_SYSTEM", container.join("system"))
        .env("GIT_CONFIG_GLOBAL", container.join("global"))
        // Git's own switch for tests, because only root can give a directory away.
        .env("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
        .output()
        .unwrap();

    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Returns the name and the steps of each job that runs in a container.
fn container_jobs() -> Vec<(String, Vec<Value>)> {
    let mut jobs = Vec::new();
    for file in std::fs::read_dir(repo_root().join(".github/workflows")).unwrap() {
        let file = file.unwrap().file_name().into_string().unwrap();
        let text = read_repo_file(&format!(".github/workflows/{file}"));
        let workflow: Value = serde_saphyr::from_str(&text).unwrap();

        for (name, job) in workflow["jobs"].as_object().unwrap() {
            if job.get("container").is_some() {
                let steps = job["steps"].as_array().unwrap().clone();
                jobs.push((format!("{file}: {name}"), steps));
            }
        }
    }
    jobs
}

#[test]
fn git_accepts_the_workspace_in_every_container_job() {
    let jobs = container_jobs();
    assert!(!jobs.is_empty());

    for (name, steps) in jobs {
        let container = tempfile::tempdir().unwrap();
        let container = container.path().canonicalize().unwrap();
        let workspace = container.join("workspace");
        run_in_container("git init workspace", &container, &container).unwrap();
        let run = |script: &str| run_in_container(script, &workspace, &container);

        let refusal = run("git ls-files").unwrap_err();
        assert!(refusal.contains("safe.directory"), "{refusal}");

        // Only unconditional steps before the job's first other command count.
        let setup = steps
            .iter()
            .filter(|step| step.get("if").is_none())
            .filter_map(|step| step["run"].as_str())
            .take_while(|script| script.starts_with("git config "));
        for script in setup {
            run(script).unwrap();
        }

        assert_eq!(run("git ls-files"), Ok(()), "{name}");
    }
}
