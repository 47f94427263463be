//! With each choice that the files in `config/nginx` offer for the client's address, a private page
//! opens only for the client that is allowed.

use std::{fs, net::SocketAddr};

use crate::{
    reverse_proxies::{ReverseProxy, STRANGER},
    support::{port::ReservedPort, repo::read_repo_file},
    tools,
};

pub(crate) const HTTP: &str = "config/nginx/nginx.conf";
pub(crate) const FASTCGI: &str = "config/nginx/nginx-fastcgi.conf";

const PLACEHOLDER: &str = "CHOOSE_REAL_IP;";

/// The only client that may read the private page.
const OFFICE: &str = "127.0.0.3";

/// oncegate takes this address for that of another host.
const OTHER_HOST: &str = "127.0.0.6";

#[derive(Clone, Copy)]
pub(crate) enum Choice {
    /// The two lines that the file prints.
    ForwardedFor,
    /// The lines that nginx had before oncegate was added.
    Keep(&'static str),
}

/// Returns `file` after a reader has made `choice`.
pub(crate) fn site(file: &str, choice: Choice) -> String {
    let text = read_repo_file(file);
    let lines = match choice {
        Choice::ForwardedFor => text
            .lines()
            .filter_map(|line| line.trim().strip_prefix('#'))
            .filter(|line| line.ends_with(';'))
            .collect(),
        Choice::Keep(lines) => lines.to_owned(),
    };
    text.replace(PLACEHOLDER, &lines)
}

/// Runs `file` with a page at `/connect` that only `allowed` may read.
fn private_site(file: &str, choice: Choice, allowed: &str) -> ReverseProxy {
    ReverseProxy::start(|dir, address| {
        fs::write(dir.join("connect"), "private").unwrap();
        let page = format!("location = /connect {{ root {dir:?}; allow {allowed}; deny all; }}");
        let site = site(file, choice).replace("127.0.0.1:9000;", &format!("{address}; {page}"));
        tools::nginx(dir, &site)
    })
}

/// Runs an nginx that connects from `peer`, and gives its client's address only in `header`.
fn front_nginx(target: SocketAddr, peer: &str, header: &str) -> ReverseProxy {
    ReverseProxy::nginx_location(&format!(
        "location / {{
            proxy_pass http://{target};
            proxy_bind {peer};
            proxy_set_header {header} $remote_addr;
        }}"
    ))
}

/// Returns the statuses for the office, for a stranger, and for a stranger who claims the office's
/// address in `X-Forwarded-For`.
fn statuses(entry: SocketAddr) -> [String; 3] {
    let forged = format!("X-Forwarded-For: {OFFICE}");

    [
        (OFFICE, "X-A: a"),
        (STRANGER, "X-A: a"),
        (STRANGER, &forged),
    ]
    .map(|(client, header)| {
        let mut curl = tools::command("curl");
        curl.args(["-q", "-sS", "-o", "/dev/null", "-w", "%{http_code}"])
            .args(["--interface", client, "-H", header])
            .arg(format!("http://{entry}/connect"));
        tools::stdout(&mut curl)
    })
}

const ONLY_THE_OFFICE: [&str; 3] = ["200", "403", "403"];
const NOBODY: [&str; 3] = ["403"; 3];

#[test]
fn nginx_does_not_start_until_the_reader_has_chosen() {
    for file in [HTTP, FASTCGI] {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::new());
        let site = read_repo_file(file).replace("127.0.0.1:9000", &port.address.to_string());

        let output = tools::nginx(dir.path(), &site).arg("-t").output().unwrap();

        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{file}");
        assert!(error.contains("\"CHOOSE_REAL_IP\""), "{error}");
    }
}

#[test]
fn clients_that_connect_themselves_keep_their_address() {
    for file in [HTTP, FASTCGI] {
        let nginx = private_site(file, Choice::ForwardedFor, OFFICE);
        let proxy = nginx.oncegate().start();
        assert_eq!(statuses(proxy.address().tcp()), ONLY_THE_OFFICE, "{file}");

        // The guide's public block takes over these clients.
        let public = front_nginx(proxy.address().tcp(), "127.0.0.1", "X-Forwarded-For");
        assert_eq!(statuses(public.port.address), ONLY_THE_OFFICE, "{file}");
    }
}

#[test]
fn relay_on_this_host_gives_what_it_gave_without_oncegate() {
    let trusts_a_cdn = "set_real_ip_from 203.0.113.0/24; real_ip_header X-Forwarded-For;";

    for file in [HTTP, FASTCGI] {
        for before in ["", trusts_a_cdn] {
            let nginx = private_site(file, Choice::Keep(before), OFFICE);
            let proxy = nginx.oncegate().start();

            for target in [proxy.address().tcp(), nginx.port.address] {
                let relay = ReverseProxy::haproxy_before(target, "mode tcp");
                assert_eq!(statuses(relay.port.address), NOBODY, "{file}");
            }
        }
    }
}

#[test]
fn proxy_on_this_host_that_sets_x_real_ip_gives_what_it_gave_without_oncegate() {
    let before = Choice::Keep("set_real_ip_from 127.0.0.1; real_ip_header X-Real-IP;");

    for file in [HTTP, FASTCGI] {
        for (choice, expected) in [(Choice::Keep(""), NOBODY), (before, ONLY_THE_OFFICE)] {
            let nginx = private_site(file, choice, OFFICE);
            let proxy = nginx.oncegate().start();

            for target in [proxy.address().tcp(), nginx.port.address] {
                let front = front_nginx(target, "127.0.0.1", "X-Real-IP");
                assert_eq!(statuses(front.port.address), expected, "{file}");
            }
        }
    }
}

#[test]
fn listed_proxy_on_another_host_gives_the_clients_address() {
    for file in [HTTP, FASTCGI] {
        let nginx = private_site(file, Choice::ForwardedFor, OFFICE);
        let listed = format!("trusted_proxies = ['{OTHER_HOST}']");
        let proxy = nginx.oncegate().set("server", &listed).start();

        let front = front_nginx(proxy.address().tcp(), OTHER_HOST, "X-Forwarded-For");
        assert_eq!(statuses(front.port.address), ONLY_THE_OFFICE, "{file}");
    }
}

#[test]
fn unlisted_proxy_on_another_host_opens_no_page() {
    for file in [HTTP, FASTCGI] {
        for allowed in [OFFICE, "127.0.0.1"] {
            let nginx = private_site(file, Choice::ForwardedFor, allowed);
            let proxy = nginx.oncegate().start();

            let front = front_nginx(proxy.address().tcp(), OTHER_HOST, "X-Real-IP");
            assert_eq!(statuses(front.port.address), NOBODY, "{file} {allowed}");
        }
    }
}

/// Squid sends `unknown` with `forwarded_for off`, and nginx sends `unix:` for a client on a socket.
#[test]
fn listed_proxy_that_sends_no_address_opens_no_page() {
    for file in [HTTP, FASTCGI] {
        let nginx = private_site(file, Choice::ForwardedFor, "127.0.0.1");
        let listed = format!("trusted_proxies = ['{OTHER_HOST}']");
        let proxy = nginx.oncegate().set("server", &listed).start();

        for entry in ["unknown", "unix:", "203.0.113.7:0", "255.255.255.255"] {
            let front = ReverseProxy::nginx_location(&format!(
                "location / {{
                    proxy_pass http://{};
                    proxy_bind {OTHER_HOST};
                    proxy_set_header X-Forwarded-For {entry};
                }}",
                proxy.address().tcp()
            ));
            assert_eq!(statuses(front.port.address), NOBODY, "{file} {entry}");
        }
    }
}
