//! Application servers with their stock connection settings, 3 ms away. None may lose a request,
//! however it closes its connections. Each runs a small application in `ledger/` that appends the
//! request's query to a file.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use crate::{
    server::Server,
    support::{
        client::{Req, parallel},
        http1::Address,
        port::ReservedPort,
        proxy::ProxyBuilder,
        repo::repo_root,
    },
    tools,
};

const CLIENTS: usize = 8;

/// The delay in each direction. On loopback, a close arrives too soon to cross a request.
const DELAY: Duration = Duration::from_millis(3);

/// Starts a relay to `target`. Returns its address and the number of connections that it has
/// accepted.
fn start_relay(target: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let (address, connections) = (
        listener.local_addr().unwrap(),
        Arc::new(AtomicUsize::new(0)),
    );
    let accepted = Arc::clone(&connections);
    thread::spawn(move || {
        for client in listener.incoming() {
            accepted.fetch_add(1, SeqCst);
            let (client, server) = (client.unwrap(), TcpStream::connect(target).unwrap());
            copy_delayed(client.try_clone().unwrap(), server.try_clone().unwrap());
            copy_delayed(server, client);
        }
    });
    (address, connections)
}

/// Delivers the data from `from`, and its end, after [`DELAY`].
fn copy_delayed(mut from: TcpStream, mut to: TcpStream) {
    to.set_nodelay(true).unwrap();
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        loop {
            let length = from.read(&mut buffer).unwrap_or(0);
            if sender
                .send((Instant::now() + DELAY, buffer[..length].to_vec()))
                .is_err()
                || length == 0
            {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// What a server does with a connection after a response.
#[derive(Clone, Copy)]
enum Connections {
    Closed,
    /// Closed after this many milliseconds, which is too soon for reuse.
    ClosedAfter(u64),
    /// Kept for this many milliseconds.
    KeptFor(u64),
}

/// Starts the server that `command` returns for a directory and an address, and sends it bursts of
/// requests.
fn assert_nothing_is_lost(
    connections: Connections,
    command: impl FnOnce(&Path, SocketAddr) -> Command,
) {
    let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
    for entry in fs::read_dir(repo_root().join("tests/tiers/compat/ledger"))
        .unwrap()
        .map(Result::unwrap)
    {
        fs::copy(entry.path(), dir.path().join(entry.file_name())).unwrap();
    }
    // Apache's workers run as another user.
    let ledger = dir.path().join("ledger.txt");
    fs::write(&ledger, "").unwrap();
    fs::set_permissions(&ledger, fs::Permissions::from_mode(0o666)).unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = command(dir.path(), port.address);
    let _server = Server::start(
        command.current_dir(dir.path()).env("LEDGER", &ledger),
        port.address,
    );
    let request = |name: &str| Req::post(&format!("/pay?{name}")).auth("alice").body("{}");
    // The first request may compile the application.
    request("first")
        .send(&Address::Tcp(port.address))
        .assert_unmarked(201);

    let (relay, accepted) = start_relay(port.address);
    let proxy = ProxyBuilder::new(&format!("http://{relay}"))
        .reuse_connections()
        .start();
    // These surround the times at which oncegate stops reusing a connection and has its evidence.
    let mut pauses = vec![0, 1000, 0, 480, 500, 980];
    if let Connections::ClosedAfter(timeout) | Connections::KeptFor(timeout) = connections {
        pauses.extend(vec![timeout - 8; (15_000 / timeout).clamp(1, 4) as usize]);
    }
    let mut sent = vec!["first".to_owned()];
    for (burst, pause) in pauses.into_iter().enumerate() {
        let names = parallel(CLIENTS, |client| {
            // The clients start 2 ms apart, so that some request is likely to cross a close.
            thread::sleep(Duration::from_millis(pause + 2 * client as u64));
            [0, 1, 2, 3, 4, 5].map(|number| {
                let name = format!("{burst}-{client}-{number}");
                if (client + number) % 2 == 0 {
                    proxy.send(&request(&name).key(&name)).assert_executed(201);
                    proxy.send(&request(&name).key(&name)).assert_replayed(201);
                } else {
                    proxy.send(&request(&name)).assert_unmarked(201);
                }
                name
            })
        });
        sent.extend(names.into_iter().flatten());
    }

    let ledger = fs::read_to_string(ledger).unwrap();
    let mut executed: Vec<_> = ledger.lines().collect();
    executed.sort_unstable();
    sent.sort_unstable();
    assert_eq!(executed, sent);
    let (requests, accepted) = (sent.len() - 1, accepted.load(SeqCst));
    let is_reused = matches!(connections, Connections::KeptFor(_));
    assert_eq!(
        accepted < requests,
        is_reused,
        "{accepted} connections for {requests} requests"
    );
}

fn uwsgi(option: &str, address: SocketAddr) -> Command {
    let mut uwsgi = tools::command("uwsgi_python3");
    uwsgi.args([
        "--plugin=http",
        option,
        &address.to_string(),
        "--wsgi-file=wsgi.py",
        "--master",
        "--processes=4",
    ]);
    uwsgi.args(["--die-on-term", "--logto=uwsgi.log"]);
    uwsgi
}

#[test]
fn uwsgi_with_its_http_router() {
    assert_nothing_is_lost(Connections::Closed, |_, address| uwsgi("--http", address));
}

#[test]
fn uwsgi_with_an_http_socket() {
    assert_nothing_is_lost(Connections::Closed, |_, address| {
        uwsgi("--http-socket", address)
    });
}

fn gunicorn(threads: &str, address: SocketAddr) -> Command {
    let mut gunicorn = tools::python();
    gunicorn.args([
        "-m",
        "gunicorn",
        "wsgi",
        "--workers=2",
        threads,
        "--no-control-socket",
        "--log-level=error",
    ]);
    gunicorn.args(["--graceful-timeout=1", "--bind", &address.to_string()]);
    gunicorn
}

#[test]
fn gunicorn_with_sync_workers() {
    assert_nothing_is_lost(Connections::Closed, |_, address| {
        gunicorn("--threads=1", address)
    });
}

#[test]
fn gunicorn_with_threads() {
    assert_nothing_is_lost(Connections::KeptFor(2000), |_, address| {
        gunicorn("--threads=4", address)
    });
}

fn apache(dir: &Path, address: SocketAddr, settings: &str) -> Command {
    let modules = "/usr/lib/apache2/modules";
    let files = fs::read_dir(modules)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let php = files
        .filter(|name| name.starts_with("libphp"))
        .max()
        .expect("mod_php should be installed");
    let config = format!(
        "LoadModule mpm_prefork_module {modules}/mod_mpm_prefork.so\n\
         LoadModule authz_core_module {modules}/mod_authz_core.so\n\
         LoadModule php_module {modules}/{php}\nServerName localhost\nListen {address}\n\
         User www-data\nGroup www-data\nPidFile apache.pid\nErrorLog apache.log\nDocumentRoot .\n\
         SetHandler application/x-httpd-php\n{settings}\n"
    );
    fs::write(dir.join("apache.conf"), config).unwrap();
    fs::rename(dir.join("pay.php"), dir.join("pay")).unwrap();
    let mut apache = tools::command("apache2");
    // Apache signals its whole process group when it stops. With NO_DETACH, it has its own.
    apache
        .args(["-DNO_DETACH", "-f", "apache.conf", "-d"])
        .arg(dir);
    apache
}

#[test]
fn apache_with_mod_php() {
    assert_nothing_is_lost(Connections::KeptFor(5000), |dir, address| {
        apache(dir, address, "")
    });
}

#[test]
fn apache_with_a_short_idle_timeout() {
    let command = |dir: &Path, address| apache(dir, address, "KeepAliveTimeout 300ms");
    assert_nothing_is_lost(Connections::ClosedAfter(300), command);
}

#[test]
fn tomcat() {
    assert_nothing_is_lost(Connections::KeptFor(20_000), |dir, address| {
        let base = dir.join("tomcat");
        for directory in ["conf", "logs", "temp", "webapps/ROOT/WEB-INF"] {
            fs::create_dir_all(base.join(directory)).unwrap();
        }

        // The connector is that of the stock `server.xml`.
        let server = format!(
            r#"<Server port="-1"><Service name="Catalina">
                 <Connector address="{}" port="{}" protocol="HTTP/1.1" connectionTimeout="20000"/>
                 <Engine name="Catalina" defaultHost="localhost"><Host name="localhost" appBase="webapps"/></Engine>
               </Service></Server>"#,
            address.ip(),
            address.port()
        );
        fs::write(base.join("conf/server.xml"), server).unwrap();
        fs::rename(dir.join("pay.jsp"), base.join("webapps/ROOT/pay.jsp")).unwrap();
        fs::rename(
            dir.join("web.xml"),
            base.join("webapps/ROOT/WEB-INF/web.xml"),
        )
        .unwrap();
        let mut tomcat = tools::command("/usr/share/tomcat10/bin/catalina.sh");

        // These options shorten startup.
        let options =
            "-XX:TieredStopAtLevel=1 -Dtomcat.util.scan.StandardJarScanFilter.jarsToSkip=*.jar";
        tomcat
            .arg("run")
            .env("CATALINA_BASE", base)
            .env("CATALINA_OPTS", options)
            .stderr(Stdio::null());
        tomcat
    });
}

#[test]
fn node() {
    // Node.js announces 5 seconds, and closes one second later.
    assert_nothing_is_lost(Connections::KeptFor(6000), |_, address| {
        let mut node = tools::command("node");
        node.args(["server.js", &address.port().to_string()]);
        node
    });
}
