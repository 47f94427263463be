//! Commands use `./oncegate.toml` when no configuration file is named.

use std::fs;

use crate::support::{
    client::Req,
    proxy::{Proxy, run_cli, run_cli_in},
    upstream::Upstream,
};

#[test]
fn run_check_doctor_and_keys_use_the_file_in_the_working_directory() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream);
    let file = config.dir().join("oncegate.toml");
    fs::write(&file, config.toml()).unwrap();
    for command in ["check", "doctor"] {
        let output = run_cli_in(config.dir(), &[command]);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stdout.contains("oncegate.toml"), "{output:?}");
    }

    let proxy = Proxy::spawn_with(&config, &["run"]);
    proxy.wait_ready();
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");
    assert_eq!(upstream.executions("k1"), 1);

    // `keys` reads the admin address from the file, so replace port 0 with the bound port.
    let config = config.set("admin", &format!("listen = \"{}\"", proxy.admin().tcp()));
    fs::write(&file, config.toml()).unwrap();
    let keys = run_cli_in(config.dir(), &["keys", "list", "--state", "completed"]);
    assert_eq!((keys.code, keys.stdout.matches("completed").count()), (0, 1), "{keys:?}");
}

#[test]
fn named_file_overrides_the_file_in_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("oncegate.toml"), "not TOML").unwrap();
    fs::write(dir.path().join("other.toml"), "[upstream]\nurl = \"http://127.0.0.1:9000\"\n").unwrap();
    assert_eq!(run_cli_in(dir.path(), &["check"]).code, 78);
    assert_eq!(run_cli_in(dir.path(), &["check", "other.toml"]).code, 0);
}

#[test]
fn check_accepts_the_config_option() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("oncegate.toml"), "not TOML").unwrap();
    fs::write(dir.path().join("other.toml"), "[upstream]\nurl = \"http://127.0.0.1:9000\"\n").unwrap();
    for option in ["--config", "-c"] {
        let output = run_cli_in(dir.path(), &["check", option, "other.toml"]);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stdout.starts_with("other.toml: valid"), "{output:?}");
    }
    let both = run_cli_in(dir.path(), &["check", "--config", "other.toml", "oncegate.toml"]);
    assert_eq!(both.code, 78, "{both:?}");
    assert!(both.stdout.contains("other.toml: valid") && both.stdout.contains("oncegate.toml: not valid"), "{both:?}");
}

#[test]
fn check_without_any_file_suggests_init() {
    let output = run_cli(&["check"]);
    assert_eq!(output.code, 78);
    assert!(output.stderr.contains("oncegate init"), "{output:?}");
}
