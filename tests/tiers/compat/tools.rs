//! Commands for the programs that `tests/run` installs. They run in `tests/tiers/compat`.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::support::repo::repo_root;

/// Returns a command that ignores any HTTP proxy in the environment.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(repo_root().join("tests/tiers/compat"));
    for name in ["http_proxy", "https_proxy", "all_proxy"] {
        command.env_remove(name).env_remove(name.to_uppercase());
    }
    command
}

/// Returns a command that runs `script` with Node.js. The script can `require` the packages in
/// `package.json`.
pub(crate) fn node(script: &str) -> Command {
    let mut node = command("node");
    node.env("NODE_PATH", installed("node/node_modules"))
        .arg(script);
    node
}

/// Returns a command that runs nginx in `dir`, with `site` in its `http` block.
pub(crate) fn nginx(dir: &Path, site: &str) -> Command {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path t;"));
    // A worker process would switch to a user who cannot read `dir`.
    let main = "daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {}";
    fs::write(
        dir.join("nginx.conf"),
        format!(
            "{main} http {{ access_log off; {}\n{site} }}",
            paths.join(" ")
        ),
    )
    .unwrap();
    let mut nginx = command("nginx");
    nginx
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(dir);
    nginx
}

/// Returns a Python interpreter that has the packages in `requirements.txt`.
pub(crate) fn python() -> Command {
    python_in("python")
}

/// Returns the interpreter of a virtual environment that `tests/run` installs.
pub(crate) fn python_in(venv: &str) -> Command {
    let mut python = command(installed(&format!("{venv}/bin/python")));
    python.env("PYTHONDONTWRITEBYTECODE", "1");
    python
}

/// Runs `command` to completion and returns its standard output. Panics if it fails.
pub(crate) fn stdout(command: &mut Command) -> String {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(
        output.status.success(),
        "{command:?} failed with {}:\n{stdout}\n{stderr}",
        output.status
    );
    stdout.into_owned()
}

/// Returns the location of a file that `tests/run` installs.
pub(crate) fn installed(path: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .parent()
        .unwrap()
        .join("compat")
        .join(path);
    assert!(
        path.exists(),
        "{} is missing; `tests/run` installs it for this tier",
        path.display()
    );
    path
}
