//! Runs a script that compares an application's view with and without oncegate.
//!
//! The script prints `stop API`, `start API`, `stop store` or `start store`, and waits for a line of
//! input. Its last line is a JSON object of what the application saw in each scenario.

use std::process::Command;

use serde_json::{Value, json};

use crate::{
    clients::Client,
    support::{proxy::Proxy, redis::RedisServer},
};

/// oncegate, and the Redis that has its records.
pub(crate) struct Gate {
    pub(crate) proxy: Proxy,
    store: RedisServer,
}

impl Gate {
    /// `start` gets `file` with the address of a new Redis.
    pub(crate) fn start(file: &str, start: impl FnOnce(&str) -> Proxy) -> Self {
        let store = RedisServer::start();
        assert!(file.contains("[store]\n"));
        let file = file.replace("[store]\n", &format!("[store]\nurl = '{}'\n", store.url()));

        let proxy = start(&file);
        proxy.wait_ready();
        Self { proxy, store }
    }

    /// After a long outage, oncegate refuses requests until its next health check, if it has one.
    fn wait_for_health_check(&self) {
        self.proxy.wait_until("the API is not marked as down", || {
            let log = self.proxy.log_text();
            log.rfind("an upstream address is up") >= log.rfind("an upstream address is down")
        });
    }
}

/// Runs `script`, and returns what it saw. Without a `gate`, there is no store to stop.
pub(crate) fn run(
    script: &mut Command,
    mut gate: Option<&mut Gate>,
    mut set_api_running: impl FnMut(bool),
) -> Value {
    let script = Client::spawn(script);
    loop {
        match (script.result().as_str(), &mut gate) {
            ("stop API", _) => set_api_running(false),
            ("start API", gate) => {
                set_api_running(true);
                if let Some(gate) = gate {
                    gate.wait_for_health_check();
                }
            }
            ("stop store", Some(gate)) => {
                gate.store.kill();
                gate.proxy.wait_not_ready();
            }
            ("start store", Some(gate)) => {
                gate.store.restart();
                gate.proxy.wait_ready();
            }
            ("stop store" | "start store", None) => {}
            (seen, _) => return serde_json::from_str(seen).unwrap(),
        }
        script.begin(&json!("done"));
    }
}
