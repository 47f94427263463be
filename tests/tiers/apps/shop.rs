//! Runs a web application that keeps its files in the directory `$SHOP_DIR`.

use std::{
    fs::{self, File},
    net::SocketAddr,
    process::Command,
};

use tempfile::TempDir;

use crate::{
    faults::wait_until_up,
    process_group::ProcessGroup,
    support::{http1::Address, port::ReservedPort},
    tools,
};

/// A running application, killed on drop.
pub(crate) struct Shop {
    /// Selects the application in `visit/customer.js` or `forms/shops.js`.
    pub(crate) name: &'static str,
    _process: ProcessGroup,
    pub(crate) port: ReservedPort,
    pub(crate) dir: TempDir,
}

impl Shop {
    pub(crate) fn start(name: &'static str, command: impl FnOnce(SocketAddr) -> Command) -> Self {
        let (port, dir) = (ReservedPort::new(), TempDir::new().unwrap());
        let log_path = dir.path().join("log");
        let log = File::create(&log_path).unwrap();

        let process = ProcessGroup::start(
            command(port.address)
                .env("SHOP_DIR", dir.path())
                .stdout(log.try_clone().unwrap())
                .stderr(log),
        );
        wait_until_up(&Address::Tcp(port.address), || {
            fs::read_to_string(&log_path).unwrap()
        });

        Self {
            name,
            _process: process,
            port,
            dir,
        }
    }

    pub(crate) fn laravel() -> Self {
        Self::php("laravel", "../apps/visit/laravel_shop.php")
    }

    /// Runs `script` for every request, in PHP's built-in server.
    pub(crate) fn php(name: &'static str, script: &str) -> Self {
        Self::start(name, |address| {
            let mut php = tools::command("php");
            php.env("PHP_CLI_SERVER_WORKERS", "4")
                .args(["-S", &address.to_string(), script]);
            php
        })
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.port.address)
    }
}
