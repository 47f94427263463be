//! Runs Debian's Redmine package under Puma, as a separate instance in a temporary directory.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command},
    sync::{Arc, Mutex},
};

use rusqlite::Connection;
use tempfile::TempDir;

use crate::{
    faults::{App, Lock, START_TIMEOUT, wait_until_up},
    support::{http1::Address, port::ReservedPort},
};

const HOME: &str = "/usr/share/redmine";
/// The database that the package creates, with the schema and the default roles and trackers. It is
/// only copied.
const TEMPLATE: &str = "/var/lib/dbconfig-common/sqlite3/redmine/instances/default/redmine_default";

pub(crate) const API_KEY_HEADER: &str = "X-Redmine-API-Key";
pub(crate) const USERS: usize = 4;

/// Enables the REST API, and creates a private project with one member for each API key in the
/// arguments. The key is also the member's password.
const SETUP: &str = "
Setting.rest_api_enabled = '1'
Setting.notified_events = []
Setting.attachment_max_size = '30000'
project = Project.create!(name: 'Shop', identifier: 'shop', is_public: false)
ARGV.each_with_index do |key, n|
  user = User.create!(login: %(client#{n}), firstname: 'Client', lastname: n.to_s, mail: %(client#{n}@example.com))
  user.update!(password: key)
  Member.create!(project: project, principal: user, roles: [Role.givable.first])
  Token.create!(user: user, action: 'api').update_column(:value, key)
end
";

pub(crate) fn api_key(user: usize) -> String {
    format!("{user:040}")
}

/// A running Redmine, killed on drop.
pub(crate) struct Redmine {
    dir: Arc<TempDir>,
    port: ReservedPort,
    process: Mutex<Option<Child>>,
}

impl Redmine {
    /// Starts an instance that responds with 500 if its database stays locked for 200 ms.
    pub(crate) fn start() -> Self {
        Self::start_with(200)
    }

    /// Starts two instances that share their database, files and session key.
    pub(crate) fn start_pair() -> [Self; 2] {
        let first = Self::start_with(20_000);
        let second = Self {
            dir: Arc::clone(&first.dir),
            port: ReservedPort::new(),
            process: Mutex::new(None),
        };
        second.restart(|| ());
        [first, second]
    }

    fn start_with(lock_timeout: u32) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("oncegate-redmine-")
            .tempdir()
            .unwrap();
        for name in ["config", "files", "log", "tmp"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let database = dir.path().join("redmine.db");
        fs::copy(TEMPLATE, &database)
            .unwrap_or_else(|error| panic!("{TEMPLATE}: {error}; use `tests/run --install apps`"));
        let config = format!(
            "production:\n  adapter: sqlite3\n  database: {}\n  timeout: {lock_timeout}\n",
            database.display()
        );
        fs::write(dir.path().join("config/database.yml"), config).unwrap();
        fs::write(dir.path().join("config/secret_key.txt"), "0".repeat(32)).unwrap();
        let redmine = Self {
            dir: Arc::new(dir),
            port: ReservedPort::new(),
            process: Mutex::new(None),
        };
        let mut setup = redmine.command("ruby");
        let status = setup
            .args(["bin/rails", "runner", SETUP])
            .args((0..USERS).map(api_key))
            .status()
            .unwrap();
        assert!(status.success(), "{}", redmine.output());
        redmine.restart(|| ());
        redmine
    }

    fn command(&self, program: &str) -> Command {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.output_path())
            .unwrap();
        let mut command = Command::new(program);
        // The package looks for an instance's files in `instances/$REDMINE_INSTANCE`.
        command.env(
            "REDMINE_INSTANCE",
            format!("../../../..{}", self.dir.path().display()),
        );
        command
            .env("RAILS_ENV", "production")
            .current_dir(HOME)
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        command
    }

    fn output_path(&self) -> PathBuf {
        self.dir
            .path()
            .join(format!("output-{}", self.port.address.port()))
    }

    /// Returns what this instance has printed, which includes a line for each request.
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.output_path()).unwrap()
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.port.address)
    }

    pub(crate) fn stop(&self) {
        kill(&mut self.process.lock().unwrap());
    }

    /// Makes every issue an hour old.
    pub(crate) fn backdate_issues(&self) {
        let sql = "UPDATE issues SET created_on = datetime('now', '-1 hour'); COMMIT";
        self.begin("IMMEDIATE").execute_batch(sql).unwrap();
    }

    /// Starts a transaction of the given kind, which holds its lock until the connection is
    /// dropped.
    fn begin(&self, kind: &str) -> Connection {
        let database = Connection::open(self.dir.path().join("redmine.db")).unwrap();
        database.busy_timeout(START_TIMEOUT).unwrap();
        database.execute_batch(&format!("BEGIN {kind}")).unwrap();
        database
    }

    /// Returns the subject of each issue by its ID, directly from the database.
    pub(crate) fn issues(&self) -> BTreeMap<i64, String> {
        let database = self.begin("DEFERRED");
        let sql = "SELECT id, subject FROM issues WHERE project_id = (SELECT id FROM projects \
             WHERE identifier = 'shop')";
        let mut query = database.prepare(sql).unwrap();
        query
            .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))
            .unwrap()
            .map(Result::unwrap)
            .collect()
    }
}

impl App for Redmine {
    fn address(&self) -> Address {
        Address::Tcp(self.port.address)
    }

    fn restart(&self, while_down: impl FnOnce()) {
        let mut process = self.process.lock().unwrap();
        kill(&mut process);
        while_down();
        let bind = format!("tcp://{}", self.port.address);
        *process = Some(
            self.command("puma")
                .args(["--log-requests", "--threads", "1", "--bind", &bind])
                .spawn()
                .unwrap(),
        );
        wait_until_up(&self.address(), || self.output());
    }

    fn lock(&self, lock: Lock) -> impl Sized {
        self.begin(if lock == Lock::Writes {
            "IMMEDIATE"
        } else {
            "EXCLUSIVE"
        })
    }
}

impl Drop for Redmine {
    fn drop(&mut self) {
        kill(
            self.process
                .get_mut()
                .unwrap_or_else(std::sync::PoisonError::into_inner),
        );
    }
}

fn kill(process: &mut Option<Child>) {
    if let Some(mut child) = process.take() {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
