//! Fetching and refreshing a JWKS from a URL, including identity provider outages.

use std::{
    io::{Read, Write},
    net::TcpListener,
    path::Path,
    sync::Arc,
};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::json;

use crate::support::{
    client::{Req, Response, parallel},
    jwt::{AUDIENCE, ISSUER, Signer, claims, jwks},
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    upstream::{Script, Upstream},
};

/// Configures JWT verification with the JWKS at `{url}/keys`. The `/open` route does not use JWTs.
fn proxy_builder(upstream: &Upstream, url: &str) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults("scope = [\"jwt:sub\"]")
        .set("jwt", &format!("jwks = \"{url}/keys\""))
        .set("jwt", &format!("issuer = {ISSUER:?}"))
        .set("jwt", &format!("audience = [{AUDIENCE:?}]"))
        .route("name = \"open\"\npath = \"/open\"\nscope = [\"header:Authorization\"]")
}

fn serve_jwks(keys: String) -> Script {
    Script::on_request(move |exchange| {
        exchange.respond(
            200,
            &[("Content-Type", "application/json")],
            keys.as_bytes(),
        )
    })
}

fn pay_as_alice(proxy: &Proxy, signer: &Signer) -> Response {
    proxy.send(&Req::pay("k1").auth(&signer.token(&claims("alice"))))
}

fn assert_identity_unavailable(response: &Response) {
    response.assert_problem(503, "identity-unavailable", "not-executed");
    assert!(
        response
            .header("retry-after")
            .unwrap()
            .parse::<u64>()
            .unwrap()
            > 0
    );
    assert_eq!(response.header("www-authenticate"), None);
}

#[test]
fn unavailable_jwks_at_startup_is_503_until_fetched() {
    let (upstream, idp) = (Upstream::payments(), Upstream::payments());
    let signer = Signer::es256("k");
    idp.stop();
    let proxy = proxy_builder(&upstream, &idp.url())
        .skip_ready_wait()
        .start();
    proxy.wait_log_text("cannot load the JWKS");

    let ready = proxy.admin_get("/readyz");
    assert_eq!(
        (ready.status, &ready.json()["reasons"]),
        (503, &json!(["jwt: no signing keys available"]))
    );
    assert_identity_unavailable(&pay_as_alice(&proxy, &signer));

    // Without keys no token can be verified, so this is 503 instead of 401.
    assert_identity_unavailable(&proxy.send(&Req::pay("k1").auth("nonsense")));

    // A missing token is 401 with or without keys.
    proxy
        .send(&Req::post("/pay").key("k1"))
        .assert_problem(401, "caller-unknown", "not-executed");

    // Requests that need no token are unaffected.
    assert_eq!(proxy.send(&Req::get("/pay")).status, 201);
    proxy
        .send(&Req::post("/open").key("k1").auth("a"))
        .assert_executed(201);
    assert_eq!(upstream.requests().len(), 2);

    idp.restart();
    idp.set_script(serve_jwks(jwks(&[&signer])));
    proxy.wait_ready();
    pay_as_alice(&proxy, &signer).assert_executed(201);

    let fetch = idp.last_request();
    assert_eq!(
        (fetch.method.as_str(), fetch.target.as_str()),
        ("GET", "/keys")
    );
    assert!(fetch.header("authorization").is_none() && fetch.header("host").is_some());

    // Cached keys keep working during an outage.
    idp.stop();
    pay_as_alice(&proxy, &signer).assert_replayed(201);
}

#[test]
fn key_rotation_fetches_new_keys_and_drops_removed_ones() {
    let (upstream, idp) = (Upstream::payments(), Upstream::payments());
    let (old, new) = (Signer::es256("old"), Signer::ed25519("new"));
    idp.set_script(serve_jwks(jwks(&[&old])));
    let proxy = proxy_builder(&upstream, &idp.url()).start();

    pay_as_alice(&proxy, &old).assert_executed(201);
    idp.set_script(serve_jwks(jwks(&[&old, &new])));
    pay_as_alice(&proxy, &new).assert_replayed(201);
    pay_as_alice(&proxy, &old).assert_replayed(201);
    assert_eq!(idp.requests().len(), 2);

    idp.set_script(serve_jwks(jwks(&[&new])));
    pay_as_alice(&proxy, &old).assert_replayed(201);

    proxy.sighup();
    proxy.wait_until("the old key is rejected", || {
        pay_as_alice(&proxy, &old).status == 401
    });
    pay_as_alice(&proxy, &new).assert_replayed(201);
    assert_eq!((idp.requests().len(), upstream.executions("k1")), (3, 1));
}

#[test]
fn unknown_key_ids_trigger_a_single_fetch() {
    let (upstream, idp) = (Upstream::payments(), Upstream::payments());
    let signer = Signer::es256("k");
    let latch = Latch::new();
    let script_latch = latch.clone();
    idp.set_script(serve_jwks(jwks(&[&signer])));
    let proxy = proxy_builder(&upstream, &idp.url()).start();
    let keys = jwks(&[&signer]);

    idp.set_script(Script::on_request(move |exchange| {
        script_latch.wait();
        exchange.respond(200, &[], keys.as_bytes());
    }));
    let address = proxy.address();
    let opener = std::thread::spawn(move || {
        // Requests may arrive during or after the fetch. Neither may trigger another one.
        latch.wait_for_waiters(1);
        latch.open();
    });
    let responses = parallel(50, |index| {
        let unknown_signer = Signer::es256(&format!("stranger-{index}"));
        Req::pay("k1")
            .auth(&unknown_signer.token(&claims("alice")))
            .send(address)
    });
    opener.join().unwrap();
    for response in responses {
        response.assert_problem(401, "caller-unknown", "not-executed");
    }
    assert_eq!(idp.requests().len(), 2);
    pay_as_alice(&proxy, &signer).assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn slow_oversized_or_invalid_jwks_is_rejected() {
    let (upstream, idp) = (Upstream::payments(), Upstream::payments());
    let signer = Signer::es256("k");
    let latch = Latch::new();
    let script_latch = latch.clone();
    idp.set_script(Script::on_request(move |_| script_latch.wait()));
    let slow = proxy_builder(&upstream, &idp.url())
        .skip_ready_wait()
        .start();
    idp.wait_requests(1);

    assert_identity_unavailable(&pay_as_alice(&slow, &signer));
    slow.send(&Req::post("/open").key("k1").auth("a"))
        .assert_executed(201);
    slow.wait_log_text("no complete response within 5 s");

    latch.open();
    // An endless response body.
    idp.set_script(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        while exchange.chunk(&[b' '; 65536]) {}
    }));
    let huge = proxy_builder(&upstream, &idp.url())
        .skip_ready_wait()
        .start();
    huge.wait_log_text("larger than 256 KiB");
    assert_identity_unavailable(&pay_as_alice(&huge, &signer));
    assert!(huge.peak_memory() < 100 << 20, "{}", huge.peak_memory());

    for (script, message) in [
        (
            Script::on_request(|exchange| exchange.respond(302, &[("Location", "/other")], b"")),
            "redirects are not followed",
        ),
        (
            Script::on_request(|exchange| exchange.respond(500, &[], b"{\"keys\":[]}")),
            "500",
        ),
        (
            serve_jwks("{\"keys\":[]}".to_owned()),
            "no usable signing key",
        ),
        (serve_jwks("<html>".to_owned()), "not a JSON Web Key Set"),
        (
            serve_jwks("{\"keys\":[\n{},\n]}".to_owned()),
            "invalid JSON: trailing comma at line 3",
        ),
    ] {
        idp.set_script(script);
        let before = idp.requests().len();
        let proxy = proxy_builder(&upstream, &idp.url())
            .skip_ready_wait()
            .start();
        proxy.wait_log_text(message);

        assert_eq!(proxy.admin_get("/readyz").status, 503, "{message}");
        assert_identity_unavailable(&pay_as_alice(&proxy, &signer));

        drop(proxy);
        assert!(
            idp.requests()[before..]
                .iter()
                .all(|request| request.target == "/keys"),
            "{message}"
        );
    }
}

#[test]
fn reload_with_unreachable_jwks_fails_and_keeps_old_config() {
    let (upstream, idp, other) = (
        Upstream::payments(),
        Upstream::payments(),
        Upstream::payments(),
    );
    let (signer, other_signer) = (Signer::es256("k"), Signer::es256("o"));
    idp.set_script(serve_jwks(jwks(&[&signer])));
    other.stop();
    let builder = proxy_builder(&upstream, &idp.url());
    let proxy = builder.start();

    pay_as_alice(&proxy, &signer).assert_executed(201);
    let moved = builder
        .clone()
        .set("jwt", &format!("jwks = \"{}/keys\"", other.url()));
    moved.write();
    proxy.sighup();
    proxy.wait_log_text("not reloaded: cannot load signing keys");
    let metrics = proxy.admin_get("/metrics");
    assert!(
        metrics
            .text()
            .contains("\noncegate_config_last_reload_successful 0"),
        "{}",
        metrics.text()
    );
    pay_as_alice(&proxy, &signer).assert_replayed(201);

    other.restart();
    other.set_script(serve_jwks(jwks(&[&other_signer])));
    proxy.sighup();
    proxy.wait_event("reloaded");
    pay_as_alice(&proxy, &other_signer).assert_replayed(201);
    pay_as_alice(&proxy, &signer).assert_problem(401, "caller-unknown", "not-executed");

    // A new audience takes effect even if the JWKS is unchanged.
    moved.clone().set("jwt", "audience = [\"refunds\"]").write();
    proxy.sighup();
    proxy.wait_until("the old audience is rejected", || {
        pay_as_alice(&proxy, &other_signer).status == 401
    });
    assert_eq!(upstream.executions("k1"), 1);
}

/// Serves `keys` over HTTPS with a new CA, which is written to `dir/ca.crt`. Returns the port.
fn start_https_server(dir: &Path, keys: String) -> u16 {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = KeyPair::generate().unwrap();
    std::fs::write(
        dir.join("ca.crt"),
        params.self_signed(&ca_key).unwrap().pem(),
    )
    .unwrap();
    let issuer = Issuer::new(params, ca_key);
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(vec!["localhost".to_owned()])
        .unwrap()
        .signed_by(&key, &issuer)
        .unwrap();
    let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .unwrap()
    .with_no_client_auth()
    .with_single_cert(vec![certificate.der().clone()], key)
    .unwrap();
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let session = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = rustls::StreamOwned::new(session, stream);
            let mut request = [0; 4096];
            // The read fails if the client rejects the certificate.
            if stream.read(&mut request).is_ok_and(|read| read > 0) {
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", keys.len());
                let _ = stream
                    .write_all(head.as_bytes())
                    .and_then(|()| stream.write_all(keys.as_bytes()));
                stream.conn.send_close_notify();
                let _ = stream.flush();
            }
        }
    });
    port
}

#[test]
fn https_jwks_requires_a_trusted_certificate() {
    let upstream = Upstream::payments();
    let signer = Signer::es256("k");
    let dir = tempfile::tempdir().unwrap();
    let port = start_https_server(dir.path(), jwks(&[&signer]));
    let mut trusting = proxy_builder(&upstream, &format!("https://localhost:{port}"));

    trusting.environment.push((
        "SSL_CERT_FILE".to_owned(),
        dir.path().join("ca.crt").display().to_string(),
    ));
    pay_as_alice(&trusting.start(), &signer).assert_executed(201);

    let mut wrong_hostname =
        proxy_builder(&upstream, &format!("https://127.0.0.1:{port}")).skip_ready_wait();
    wrong_hostname.environment.clone_from(&trusting.environment);
    let other = tempfile::tempdir().unwrap();
    start_https_server(other.path(), String::new());
    let mut wrong_ca =
        proxy_builder(&upstream, &format!("https://localhost:{port}")).skip_ready_wait();
    wrong_ca.environment.push((
        "SSL_CERT_FILE".to_owned(),
        other.path().join("ca.crt").display().to_string(),
    ));
    for builder in [wrong_hostname, wrong_ca] {
        let proxy = builder.start();
        proxy.wait_log_text("the TLS handshake failed: invalid peer certificate");
        assert_identity_unavailable(&pay_as_alice(&proxy, &signer));
    }
    assert_eq!(upstream.executions("k1"), 1);
}
