//! Tests for TLS server settings, reloading and certificate identities.

use super::*;
use crate::tls::Identity;

fn self_signed(change: impl FnOnce(&mut rcgen::CertificateParams)) -> (Vec<u8>, Vec<u8>) {
    let mut params = rcgen::CertificateParams::new(vec!["api.test".to_owned()]).unwrap();
    change(&mut params);
    let key = rcgen::KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap().pem().into_bytes(), key.serialize_pem().into_bytes())
}

fn inline(bytes: &[u8]) -> Pem {
    Pem { bytes: bytes.to_vec(), file: None }
}

fn settings(cert: &[u8], key: &[u8]) -> ServerSettings {
    ServerSettings { cert: inline(cert), key: inline(key), client_ca: None, client_auth: ClientAuth::None }
}

#[test]
fn error_identifies_invalid_setting() {
    let (cert, key) = self_signed(|_| {});
    let other = self_signed(|_| {}).1;
    let invalid_setting = |settings| Server::new(settings).unwrap_err().setting;
    Server::new(settings(&cert, &key)).unwrap();
    assert_eq!(invalid_setting(settings(b"hello", &key)), Setting::Cert);
    assert_eq!(invalid_setting(settings(&key, &key)), Setting::Cert);
    assert_eq!(invalid_setting(settings(&cert, &cert)), Setting::Key);
    assert_eq!(invalid_setting(settings(&cert, &other)), Setting::Key);
    for client_auth in [ClientAuth::Optional, ClientAuth::Required] {
        let with =
            |ca: Option<&[u8]>| ServerSettings { client_ca: ca.map(inline), client_auth, ..settings(&cert, &key) };
        Server::new(with(Some(&cert))).unwrap();
        assert_eq!(invalid_setting(with(None)), Setting::Ca);
        assert_eq!(invalid_setting(with(Some(b"hello"))), Setting::Ca);
    }
    assert!(!format!("{:?}", Server::new(settings(&cert, &key))).contains("PRIVATE"));
}

#[test]
fn reload_detects_changes_and_reports_invalid_file() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| {
        let file = dir.path().join(name);
        std::fs::write(&file, bytes).unwrap();
        Pem { bytes: bytes.to_vec(), file: Some(file) }
    };
    let (cert, key) = self_signed(|_| {});
    let server = Server::new(ServerSettings {
        cert: write("c", &cert),
        key: write("k", &key),
        client_ca: Some(write("a", &cert)),
        client_auth: ClientAuth::Optional,
    })
    .unwrap();
    assert_eq!(server.reload(), Ok(None));
    let (cert, key) = self_signed(|_| {});
    write("c", &cert);
    let error = server.reload().unwrap_err();
    assert_eq!((error.file, &*error.reason), (dir.path().join("k"), "the private key does not match the certificate"));
    write("k", &key);
    let new = server.reload().unwrap().unwrap();
    assert!(new != server && new.reload() == Ok(None));
    write("a", b"hello");
    assert_eq!(new.reload().unwrap_err().file, dir.path().join("a"));
    std::fs::remove_file(dir.path().join("c")).unwrap();
    assert_eq!(new.reload().unwrap_err().file, dir.path().join("c"));
}

fn identity_of(change: impl FnOnce(&mut rcgen::CertificateParams)) -> Option<Identity> {
    certificate::identity(&certificates(&self_signed(change).0).unwrap()[0])
}

fn subject(attributes: &[(&str, &str)]) -> Option<Identity> {
    let owned = |(kind, value): &(&str, &str)| ((*kind).to_owned(), value.as_bytes().to_vec());
    Some(Identity::Subject(attributes.iter().map(owned).collect()))
}

#[test]
fn identity_is_first_uri_or_subject() {
    use rcgen::{DistinguishedName, DnType, DnValue, SanType};
    let uri = |text: &str| SanType::URI(text.try_into().unwrap());
    let with_uris = |params: &mut rcgen::CertificateParams| {
        params.subject_alt_names.extend([uri("spiffe://a/one"), uri("spiffe://a/two")]);
    };
    assert_eq!(identity_of(with_uris), Some(Identity::Uri("spiffe://a/one".to_owned())));
    let cn = |value: DnValue| {
        move |params: &mut rcgen::CertificateParams| {
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::OrganizationName, "Org");
            params.distinguished_name.push(DnType::CommonName, value);
        }
    };
    let expected = subject(&[("2.5.4.10", "Org"), ("2.5.4.3", "me")]);
    assert_eq!(identity_of(cn(DnValue::Utf8String("me".to_owned()))), expected);
    // The ASN.1 string type does not affect the identity.
    assert_eq!(identity_of(cn(DnValue::PrintableString("me".try_into().unwrap()))), expected);
    // A value containing `, CN=` must not be split into two attributes.
    let crafted = identity_of(cn(DnValue::Utf8String("me, CN=you".to_owned())));
    assert_eq!(crafted, subject(&[("2.5.4.10", "Org"), ("2.5.4.3", "me, CN=you")]));
    assert_eq!(identity_of(|params| params.distinguished_name = DistinguishedName::new()), None);
}

#[test]
fn validity_period_is_parsed() {
    let (cert, key) = self_signed(|params| {
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    });
    let server = Server::new(settings(&cert, &key)).unwrap();
    assert_eq!(server.validity(), Some(Validity { not_before: 1_577_836_800, not_after: 1_609_459_200 }));
}
