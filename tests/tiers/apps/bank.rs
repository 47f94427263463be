//! Runs the Django application in `bank.py` under gunicorn, on its own PostgreSQL server.

use std::{
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    process::{Child, Command, Stdio},
    sync::Mutex,
};

use crate::{
    faults::{App, Lock, wait_until_up},
    process_group::ProcessGroup,
    support::{http1::Address, port::ReservedPort, postgres::PostgresServer},
    tools,
};

/// A running application, killed on drop.
pub(crate) struct Bank {
    database: PostgresServer,
    port: ReservedPort,
    process: Mutex<Option<ProcessGroup>>,
}

impl Bank {
    pub(crate) fn start() -> Self {
        let bank = Self {
            database: PostgresServer::start(),
            port: ReservedPort::new(),
            process: Mutex::new(None),
        };
        bank.restart(|| ());
        bank
    }

    /// Returns the ID and reference of each of Alice's transfers, directly from the database.
    pub(crate) fn transfers(&self) -> Vec<(i64, String)> {
        let query = "SELECT t.id, reference FROM bank_transfer t JOIN auth_user u ON u.id = \
             owner_id WHERE username = 'alice'";
        let rows = self.database.sql(query);
        rows.lines()
            .map(|row| row.split_once('|').unwrap())
            .map(|(id, text)| (id.parse().unwrap(), text.to_owned()))
            .collect()
    }
}

impl App for Bank {
    fn address(&self) -> Address {
        Address::Tcp(self.port.address)
    }

    fn restart(&self, while_down: impl FnOnce()) {
        let mut process = self.process.lock().unwrap();
        *process = None;
        while_down();
        let mut gunicorn = gunicorn("bank", self.port.address);
        *process = Some(ProcessGroup::start(
            gunicorn.env("BANK_DATABASE_PORT", self.database.port().to_string()),
        ));
        wait_until_up(&self.address(), || "gunicorn did not start".to_owned());
    }

    fn lock(&self, lock: Lock) -> impl Sized {
        let mode = if lock == Lock::Writes {
            "EXCLUSIVE"
        } else {
            "ACCESS EXCLUSIVE"
        };
        let mut psql = Command::new("psql");
        let mut psql = Session(
            psql.args(["-XAtq", &self.database.url()])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        writeln!(
            psql.0.stdin.as_ref().unwrap(),
            "BEGIN; LOCK bank_transfer IN {mode} MODE; SELECT 'locked';"
        )
        .unwrap();
        assert_eq!(
            BufReader::new(psql.0.stdout.as_mut().unwrap())
                .lines()
                .next()
                .unwrap()
                .unwrap(),
            "locked"
        );
        psql
    }
}

/// Returns the command that serves `module`, which is in this directory.
pub(crate) fn gunicorn(module: &str, address: SocketAddr) -> Command {
    gunicorn_in("python", module, address)
}

/// Does the same as [`gunicorn`] in another virtual environment.
pub(crate) fn gunicorn_in(venv: &str, module: &str, address: SocketAddr) -> Command {
    let mut command = tools::python_in(venv);
    command
        .args([
            "-m",
            "gunicorn",
            module,
            "--chdir=../apps",
            "--threads=4",
            "--timeout=0",
            "--no-control-socket",
        ])
        .args(["--log-level=critical", "--bind", &address.to_string()]);
    command
}

/// psql in a transaction, which ends on drop.
struct Session(Child);

impl Drop for Session {
    fn drop(&mut self) {
        // `wait` closes standard input, which ends the session.
        let _ = self.0.wait();
    }
}
