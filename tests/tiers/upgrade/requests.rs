//! The requests that each test sends, and their routes. The old and the new binary may put a header
//! in different hashes, but must still recognize each other's identical retries.

use serde_json::json;

use crate::{
    deployment::each_deployment,
    support::{
        backend::Backend,
        cancel::cancel,
        client::Req,
        jwt::hmac_token,
        proxy::{ProxyBuilder, stop},
    },
};

const JWT_SECRET: &str = "a-secret-of-sufficient-length-for-hs256";

/// As the value of a header, these stand for a JWT.
const GUEST_JWT: &str = "(a guest's JWT)";
const MACHINE_JWT: &str = "(a machine's JWT)";

const APP_KEY: (&str, &str) = ("X-API-Key", "shop");

/// The name and settings of each route. An old binary that lacks one of these settings refuses to
/// start, which fails every test.
#[rustfmt::skip]
const ROUTES: &[(&str, &str)] = &[
    ("default",  ""),
    ("everyone", "scope = []"),
    ("jwt",      "scope = ['jwt:sub', 'jwt:tenant_id']"),
    ("trusted",  "scope = ['trusted-header:X-Sub', 'trusted-header:X-Org']"),
    ("lookup",   "scope = ['forward-auth']\n\
                  forward_auth = { request = 'GET /me', identity = 'json:/id' }"),
];

/// The route and headers of a request.
#[rustfmt::skip]
const CASES: &[(&str, &[(&str, &str)])] = &[
    // An ordinary payment
    ("default",  &[("Authorization", "Bearer a")]),
    // An operation's header, a dry run and a session
    ("default",  &[APP_KEY, ("Upload-Length", "100")]),
    ("default",  &[APP_KEY, ("X-Dry-Run", "true")]),
    ("default",  &[APP_KEY, ("Cookie", "sessionid=alice")]),

    // A guest beside a tenant
    ("jwt",      &[("Authorization", GUEST_JWT), ("Cookie", "sessionid=a")]),
    ("trusted",  &[("X-Sub", "0"), ("X-Org", "5"), ("X-Auth-Token", "a")]),
    // A user behind the credential of an app or a machine
    ("lookup",   &[("Authorization", "Bearer app"), ("X-Member-Id", "1")]),
    ("jwt",      &[("Authorization", MACHINE_JWT), ("X-Forwarded-Email", "a@shop.test")]),
    ("default",  &[APP_KEY, ("X-Login", "a"), ("X-Member", "a"), ("X-Uid", "1")]),
    // A credential for testing. The second is `sk_test_a:`.
    ("lookup",   &[("Authorization", "Bearer sk_test_a")]),
    ("lookup",   &[("Authorization", "Basic c2tfdGVzdF9hOg==")]),
    // A header that only looks like a credential
    ("trusted",  &[("X-Sub", "7"), ("X-Object-Key", "a.png")]),
    ("everyone", &[("X-Object-Key", "a.png")]),
    // A path that a proxy has changed
    ("default",  &[APP_KEY, ("X-Forwarded-Prefix", "/shop-a")]),
    ("default",  &[APP_KEY, ("X-Envoy-Original-Path", "/shop-a/pay")]),

    // Client certificates
    ("default",  &[APP_KEY, ("X-ARR-ClientCert", "a"), ("Ssl-Client-Subject-Dn", "CN=a")]),
    ("default",  &[APP_KEY, ("CloudFront-Viewer-Cert-Pem", "a")]),
    // Further session cookies
    ("default",  &[APP_KEY, ("Cookie", "shop.session_token=a")]),
    ("default",  &[APP_KEY, ("Cookie", "shop_session=eyJpdiI6a; sessionid=a")]),
    // Further dry runs
    ("default",  &[APP_KEY, ("X-Validate-Only", "true")]),
    ("default",  &[APP_KEY, ("Prefer", "tx=rollback")]),
    // Without a key, only an older binary ignores these.
    ("default",  &[APP_KEY, ("PayPal-Request-Id", "1"), ("Repeatability-Request-ID", "1")]),
    ("default",  &[APP_KEY, ("Priority", "high")]),
    // Without a key, only this binary ignores these: a prefix, a word and a whole name.
    ("default",  &[APP_KEY, ("CDN-PullZoneId", "1"), ("X-Log-UUID", "1"), ("Remote-Host", "a")]),
];

pub(crate) fn with_routes(builder: ProxyBuilder) -> ProxyBuilder {
    let mut builder = builder
        .set("server", "trusted_proxies = ['127.0.0.1/32']")
        .set("jwt", &format!("secret = '{JWT_SECRET}'"));

    for (name, settings) in ROUTES {
        builder = builder.route(&format!(
            "name = '{name}'\npath = '/{name}/{{id}}'\nmethods = ['POST']\n\
             key = {{ sources = ['header:Idempotency-Key', 'request-hash'], window = '1h' }}\n\
             {settings}"
        ));
    }
    builder
}

/// Returns each case with a random key, with a guessable key and without a key. The upstream counts
/// each request as an operation of its own.
pub(crate) fn requests() -> Vec<Req> {
    let mut requests = Vec::new();
    for (number, (route, headers)) in CASES.iter().enumerate() {
        let mut request = Req::post(&format!("/{route}/{number}"));
        for &(name, value) in *headers {
            request = match value {
                GUEST_JWT => request.auth(&jwt("guest")),
                MACHINE_JWT => request.auth(&jwt("billing@clients")),
                _ => request.header(name, value),
            };
        }

        let random_key = format!("8e03978e-40d5-43e8-bc93-6894a57f{number:04}");
        requests.push(request.clone().key(&random_key));
        requests.push(request.clone().key(&format!("order-{number}")));
        requests.push(request);
    }
    requests
}

/// Returns the same token in each call, because a retry must be identical. It expires in 2100.
fn jwt(subject: &str) -> String {
    let claims = json!({ "sub": subject, "tenant_id": "5", "exp": 4_102_444_800_u64 });
    hmac_token(&json!({ "alg": "HS256" }), &claims, JWT_SECRET.as_bytes())
}

/// An older binary drops these headers, and this one compares them. They are not in [`CASES`],
/// whose peer is listed.
#[test]
fn hosts_from_an_unlisted_local_peer_are_replayed() {
    let request = Req::post("/default/hosts")
        .auth("a")
        .header("Forwarded", "for=192.0.2.1;host=shop.test;proto=https")
        .header("X-Forwarded-Host", "shop.test");
    let requests = [
        request.clone().key("8e03978e-40d5-43e8-bc93-6894a57f9324"),
        request.clone().key("order-1"),
        request,
    ];

    each_deployment(Backend::embedded, "hold", |deployment| {
        for (config, status) in [
            (&deployment.first, "executed"),
            (&deployment.second, "replayed"),
            (&deployment.first, "replayed"),
        ] {
            let unlisted = "trusted_proxies = ['127.0.0.6/32']";
            let proxy = config.clone().set("server", unlisted).start();
            for request in &requests {
                proxy.send(request).assert_marked(201, status);
            }
            stop(proxy);
        }
        assert_eq!(deployment.upstream.executions_total(), requests.len());
    });
}

/// A binary that does not know the suffix takes the key for invalid.
#[test]
fn cancellation_with_the_suffix_never_executes() {
    let request = Req::post("/lookup/cancelled")
        .auth("a")
        .header("Idempotency-Key", "order-1;cancel");

    each_deployment(Backend::embedded, "hold", |deployment| {
        let proxy = deployment.first.start();
        let response = proxy.send(&cancel(request.clone()));
        assert!([400, 410].contains(&response.status), "{response:?}");

        assert_eq!(proxy.send(&request).status, 400);
        assert_eq!(deployment.upstream.executions_total(), 0);
    });
}
