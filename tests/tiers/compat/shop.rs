//! Runs the Django REST Framework application in `shop/` on gunicorn.

use std::{fs, net::TcpStream, thread, time::Duration};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    server::Server,
    support::{client::Req, http1::Address, port::ReservedPort, proxy::ProxyBuilder},
    tools,
};

pub(crate) struct Shop {
    server: Option<Server>,
    port: ReservedPort,
    dir: TempDir,
    variables: Vec<(&'static str, String)>,
}

impl Shop {
    pub(crate) fn start() -> Self {
        Self::with_variables(Vec::new())
    }

    /// Starts the application with further environment variables.
    pub(crate) fn with_variables(variables: Vec<(&'static str, String)>) -> Self {
        let mut shop = Self {
            server: None,
            port: ReservedPort::new(),
            dir: tempfile::tempdir().unwrap(),
            variables,
        };
        shop.restart();
        shop
    }

    /// Stops gunicorn and waits until connections are refused.
    pub(crate) fn stop(&mut self) {
        self.server = None;
        // A killed worker can keep the socket open for a moment after its parent has exited.
        while TcpStream::connect(self.port.address).is_ok() {
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts gunicorn on the same port and data.
    pub(crate) fn restart(&mut self) {
        let mut gunicorn = tools::python();
        gunicorn
            .args([
                "-m",
                "gunicorn",
                "shop.wsgi",
                "--preload",
                "--workers=2",
                "--timeout=0",
                "--graceful-timeout=1",
            ])
            .args([
                "--no-control-socket",
                "--log-level=critical",
                "--bind",
                &self.port.address.to_string(),
            ])
            .envs(self.variables.clone())
            .env("DJANGO_SETTINGS_MODULE", "shop.settings")
            .env("SHOP_STATE_DIR", self.dir.path());
        self.server = Some(Server::start(&mut gunicorn, self.port.address));
    }

    /// Returns the configuration of a proxy in front of the application.
    pub(crate) fn proxy(&self) -> ProxyBuilder {
        ProxyBuilder::new(&self.url())
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.port.address)
    }

    /// Returns the number of payments made. Payment N has the ID `pay_N`.
    pub(crate) fn executions(&self) -> u64 {
        fs::metadata(self.dir.path().join("ledger")).map_or(0, |ledger| ledger.len())
    }

    /// Delays the responses to payments until `run` returns.
    pub(crate) fn while_slow<T>(&self, run: impl FnOnce() -> T) -> T {
        self.with_file("hold", run)
    }

    /// Kills each worker after its payment and before its response, until `run` returns.
    pub(crate) fn while_crashing<T>(&self, run: impl FnOnce() -> T) -> T {
        self.with_file("crash", run)
    }

    fn with_file<T>(&self, name: &str, run: impl FnOnce() -> T) -> T {
        let path = self.dir.path().join(name);
        fs::write(&path, "").unwrap();
        let result = run();
        fs::remove_file(path).unwrap();
        result
    }

    /// Returns the `access` and `refresh` tokens of `alice` or `bob`.
    pub(crate) fn log_in(&self, user: &str) -> Value {
        self.send(post(
            "/token",
            &json!({ "username": user, "password": "password" }),
        ))
    }

    /// Sends a request directly to the application and returns its JSON response.
    pub(crate) fn send(&self, request: Req) -> Value {
        request
            .send(&Address::Tcp(self.port.address))
            .assert_unmarked(200)
            .json()
    }
}

/// Builds a JSON request with a host that the application accepts.
pub(crate) fn post(path: &str, body: &Value) -> Req {
    Req::new("POST", path)
        .host("127.0.0.1")
        .header("Content-Type", "application/json")
        .body(body.to_string())
}
