//! `scope = ["client-cert"]`: certificates with similar names.

use std::fs;

use rcgen::{DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, SanType};

use crate::support::{
    client::Req,
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::Upstream,
};

#[test]
fn only_a_certificate_with_the_same_names_gets_the_replay() {
    let (ca, other_ca) = (TestCa::new(), TestCa::named("other CA"));
    let upstream = Upstream::payments();
    let config = tls_proxy(
        &ca,
        &upstream,
        ", client_ca = 'ca.crt', client_auth = 'optional'",
    )
    .defaults("scope = ['client-cert']")
    .defaults("anonymous = 'share'");
    let roots = [&ca, &other_ca].map(|ca| fs::read(ca.path("ca.crt")).unwrap());
    fs::write(config.dir().join("ca.crt"), roots.concat()).unwrap();
    let proxy = config.start();

    let utf8 = |text: &str| Some(DnValue::Utf8String(text.to_owned()));
    let bmp = |text: &str| Some(DnValue::BmpString(text.try_into().unwrap()));
    let executed = (201, "", "executed");
    let replayed = (201, "", "replayed");
    let changed = (409, "caller-changed", "mismatch");

    for (issuer, common_name, hosts, (status, problem, idempotency_status)) in [
        (&ca, utf8("me"), ["a", "b"], executed),
        (&ca, utf8("me"), ["a", "c"], changed),
        (&other_ca, utf8("me"), ["a", "b"], changed),
        // This character is encoded as the bytes `me`.
        (&ca, bmp("\u{6d65}"), ["a", "b"], executed),
        (
            &ca,
            None,
            ["a", "b"],
            (400, "caller-unknown", "not-executed"),
        ),
        (&ca, utf8("me"), ["a", "b"], replayed),
        (&ca, bmp("me"), ["b", "a"], replayed),
    ] {
        issuer.issue_with("client", "client.test", |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            params.subject_alt_names = hosts
                .map(|host| SanType::DnsName(host.try_into().unwrap()))
                .to_vec();
            params.distinguished_name = DistinguishedName::new();
            if let Some(name) = common_name {
                params.distinguished_name.push(DnType::CommonName, name);
            }
        });

        TlsClient::with_client_cert(&ca, issuer, "client")
            .send(proxy.address(), &Req::post("/pay").key("k1"))
            .assert_summary(status, problem, idempotency_status);
    }
    assert_eq!(upstream.executions_total(), 2);
}
