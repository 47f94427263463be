//! The listener reloads its certificate when the files change.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
};

use crate::support::{
    client::{Client, HOST, Req},
    tls::{TestCa, TlsClient, install_cert, tls_proxy},
    upstream::Upstream,
};

#[test]
fn certificate_reload_under_load_fails_no_request() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let proxy = tls_proxy(&ca, &upstream, "").start();

    let client = TlsClient::trusting(&ca);
    let (stop, failed, served) = (
        AtomicBool::new(false),
        AtomicUsize::new(0),
        AtomicUsize::new(0),
    );
    let record_result = |ok: bool| {
        if ok {
            served.fetch_add(1, SeqCst)
        } else {
            failed.fetch_add(1, SeqCst)
        }
    };

    std::thread::scope(|scope| {
        for worker in 0..4 {
            let (client, proxy, stop, record_result) = (&client, &proxy, &stop, &record_result);
            scope.spawn(move || {
                let mut connection = client.connect(proxy.address());
                for index in 0.. {
                    if stop.load(SeqCst) {
                        return;
                    }
                    let request = Req::pay(&format!("w{worker}-{index}"));
                    connection.send(&request.bytes());
                    record_result(
                        connection
                            .try_response_to("POST")
                            .is_some_and(|response| response.status == 201),
                    );
                    let fresh = client.try_connect(proxy.address()).map(Client::from_socket);
                    record_result(fresh.is_ok_and(|mut fresh| {
                        fresh.send(&request.bytes());
                        fresh
                            .try_response_to("POST")
                            .is_some_and(|response| response.is_replay())
                    }));
                }
            });
        }
        for round in 0..4 {
            let before = client.server_cert(proxy.address());
            let enough = served.load(SeqCst) + 20;
            proxy.wait_until("more requests are served", || served.load(SeqCst) >= enough);
            ca.issue("next", HOST);
            install_cert(&ca, "next", &proxy.config);
            if round % 2 == 1 {
                proxy.sighup();
            }
            proxy.wait_until("the new certificate is served", || {
                client.server_cert(proxy.address()) != before
            });
        }
        stop.store(true, SeqCst);
    });
    assert_eq!(
        failed.load(SeqCst),
        0,
        "requests failed ({} succeeded)",
        served.load(SeqCst)
    );
    assert_eq!(upstream.executions_total() * 2, served.load(SeqCst));
}

#[test]
fn symlink_swap_reloads_certificate() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let builder = tls_proxy(&ca, &upstream, "");
    // Mimic a Kubernetes secret mount: `tls.crt -> ..data/tls.crt` and `..data -> ..one`.
    let folder = |name: &str, file: &str| {
        ca.issue(file, HOST);
        let folder = builder.dir().join(name);
        std::fs::create_dir(&folder).unwrap();
        for extension in ["crt", "key"] {
            std::fs::copy(
                ca.path(&format!("{file}.{extension}")),
                folder.join(format!("tls.{extension}")),
            )
            .unwrap();
        }
    };

    folder("..one", "one");
    folder("..two", "two");
    let link = |to: &str, from: &Path| std::os::unix::fs::symlink(to, from).unwrap();
    link("..one", &builder.dir().join("..data"));
    for file in ["tls.crt", "tls.key"] {
        std::fs::remove_file(builder.dir().join(file)).unwrap();
        link(&format!("..data/{file}"), &builder.dir().join(file));
    }
    let proxy = builder.start();

    let client = TlsClient::trusting(&ca);
    let before = client.server_cert(proxy.address());
    link("..two", &builder.dir().join("..new"));
    std::fs::rename(builder.dir().join("..new"), builder.dir().join("..data")).unwrap();
    proxy.wait_until("the new certificate is served", || {
        client.server_cert(proxy.address()) != before
    });
    proxy.wait_event("listener certificate reloaded");
}

#[test]
fn invalid_certificate_files_are_logged_and_ignored() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let proxy = tls_proxy(&ca, &upstream, "").start();

    let client = TlsClient::trusting(&ca);
    let before = client.server_cert(proxy.address());
    let cert = proxy.config.dir().join("tls.crt");
    ca.issue("other", HOST);
    std::fs::copy(ca.path("other.crt"), &cert).unwrap();
    let reload_failure = |name: &'static str| {
        move |event: &serde_json::Value| {
            let text = event.to_string();
            text.contains("keeping the previous certificate") && text.contains(name)
        }
    };
    proxy.wait_log("the mismatched key", reload_failure("tls.key"));

    std::fs::write(&cert, "hello").unwrap();
    proxy.wait_log(
        "the invalid certificate",
        reload_failure("no PEM certificate found"),
    );
    std::fs::remove_file(&cert).unwrap();
    proxy.wait_log("the missing file", reload_failure("cannot read the file"));

    // A SIGHUP reload fails entirely.
    proxy.sighup();
    proxy.wait_log_text("not reloaded: the file is not valid");
    assert_eq!(client.server_cert(proxy.address()), before);

    client
        .send(proxy.address(), &Req::pay("k1"))
        .assert_executed(201);
    // Each failure is logged once.
    assert_eq!(proxy.log_count("keeping the previous certificate"), 3);
    install_cert(&ca, "other", &proxy.config);
    proxy.wait_until("the new certificate is served", || {
        client.server_cert(proxy.address()) != before
    });
}
