//! Runs the README's quick start with the example API and curl, changing only the ports.

use std::process::Command;

use crate::support::{
    example_api::start_example_api,
    proxy::{Proxy, ProxyBuilder},
    repo::code_blocks,
};

#[test]
fn commands_print_the_documented_output() {
    let (_api, api_url) = start_example_api();
    let start = code_blocks("README.md", "sh")
        .into_iter()
        .find(|block| block.starts_with("cargo run -- run "))
        .expect("the README has a command that starts the proxy")
        .replace("http://127.0.0.1:9000", &api_url);
    let mut args: Vec<_> = start
        .strip_prefix("cargo run -- ")
        .unwrap()
        .split_whitespace()
        .collect();
    args.extend(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
    let proxy = Proxy::spawn_with(&ProxyBuilder::new(&api_url), &args);
    proxy.wait_ready();

    let set_key = code_blocks("README.md", "sh")
        .into_iter()
        .find(|block| block.starts_with("KEY="))
        .unwrap();
    let print_key = format!("{set_key}\nprintf %s $KEY");
    let key = Command::new("sh").args(["-c", &print_key]).output();
    let key = String::from_utf8(key.unwrap().stdout).unwrap();

    let transcript = code_blocks("README.md", "console")
        .concat()
        .replace(":8080", &format!(":{}", proxy.port()));
    let steps: Vec<_> = transcript
        .split("$ ")
        .filter_map(|step| step.split_once('\n'))
        .collect();
    assert_eq!(steps.len(), 4);
    for (command, documented) in steps {
        let output = Command::new("sh")
            .args(["-c", command])
            .env("KEY", &key)
            .env("no_proxy", "*")
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        for expected in documented.lines().filter(|line| !line.is_empty()) {
            assert!(
                stdout.lines().any(|line| line == expected),
                "{command}: missing `{expected}` in {output:?}"
            );
        }
    }
}
