//! The programs that tests put in front of Redis or a Sentinel.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Command, Stdio},
};

use crate::support::{example_api::KillOnDrop, redis_topology::wait_for};

#[derive(Clone, Copy)]
pub(super) enum Program {
    Stunnel,
    HaProxy,
}

impl Program {
    /// Starts the program in `dir` with `config`, and waits until it listens on `address`.
    pub(super) fn start(self, dir: &Path, config: &str, address: SocketAddr) -> KillOnDrop {
        let (name, flags) = match self {
            Self::Stunnel => ("stunnel4", &[][..]),
            Self::HaProxy => ("haproxy", &["-q", "-db", "-f"][..]),
        };
        fs::write(dir.join("proxy.conf"), config).unwrap();

        let process = Command::new(name)
            .args(flags)
            .arg("proxy.conf")
            .current_dir(dir)
            .stdin(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {name}: {error}"));
        let process = KillOnDrop(process);

        wait_for(name, || TcpStream::connect(address).ok());
        process
    }
}
