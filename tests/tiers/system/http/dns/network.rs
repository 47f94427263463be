//! The name `api.test`, and hosts on loopback addresses for it to list.

use std::{
    fs, io,
    net::{Shutdown, TcpListener, TcpStream},
    path::PathBuf,
    process::Command,
    sync::mpsc,
    thread,
};

use tempfile::TempDir;

use crate::support::{port::ReservedPort, proxy::ProxyBuilder, repo::repo_root};

pub(super) struct Network {
    dir: TempDir,
    /// All addresses of a name share one port.
    port: ReservedPort,
}

impl Network {
    /// Creates a network whose DNS [lists](Self::list) `addresses`.
    pub(super) fn new(addresses: &str) -> Self {
        let network = Self {
            dir: tempfile::tempdir().unwrap(),
            port: ReservedPort::new(),
        };

        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .arg(network.file("fake_dns.so"))
            .arg(repo_root().join("tests/fixtures/fake_dns.c"))
            .status();
        assert!(compiled.unwrap().success());

        network.list(addresses);
        network
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn url(&self, scheme: &str) -> String {
        format!("{scheme}://api.test:{}", self.port.address.port())
    }

    pub(super) fn proxy(&self, upstream_url: &str) -> ProxyBuilder {
        ProxyBuilder::new(upstream_url)
            .env("LD_PRELOAD", self.file("fake_dns.so").to_str().unwrap())
            .env("FAKE_DNS", self.file("answer").to_str().unwrap())
            .env("FAKE_DNS_HOLD", self.file("hold").to_str().unwrap())
    }

    /// Makes lookups answer with `addresses`, which are separated by spaces.
    pub(super) fn list(&self, addresses: &str) {
        fs::write(self.file("next"), addresses).unwrap();
        fs::rename(self.file("next"), self.file("answer")).unwrap();
    }

    pub(super) fn stop_dns(&self) {
        fs::remove_file(self.file("answer")).unwrap();
    }

    pub(super) fn hold_answers(&self) {
        fs::write(self.file("hold"), "").unwrap();
    }

    pub(super) fn release_answers(&self) {
        fs::remove_file(self.file("hold")).unwrap();
    }

    /// Makes the server at `url` available at `address`.
    pub(super) fn host(&self, address: &str, url: &str) -> Host {
        let listener = TcpListener::bind((address, self.port.address.port())).unwrap();
        let (accepted, connections) = mpsc::channel();
        let host = Host {
            listener: listener.try_clone().unwrap(),
            connections,
        };

        let target = url.trim_start_matches("http://").to_owned();
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept()
                && let Ok(server) = TcpStream::connect(&target)
            {
                let _ = accepted.send(client.try_clone().unwrap());
                relay(client.try_clone().unwrap(), server.try_clone().unwrap());
                relay(server, client);
            }
        });
        host
    }
}

fn relay(mut from: TcpStream, mut to: TcpStream) {
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// Dropping a host closes its listener and its connections.
pub(super) struct Host {
    listener: TcpListener,
    connections: mpsc::Receiver<TcpStream>,
}

impl Host {
    pub(super) fn stop_listening(&self) {
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Read);
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.stop_listening();
        for connection in &self.connections {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}
