//! Tests for TLS client settings and error messages.

use super::*;

fn self_signed() -> (Vec<u8>, Vec<u8>) {
    let generated = rcgen::generate_simple_self_signed(["redis.test".to_owned()]).unwrap();
    (generated.cert.pem().into_bytes(), generated.signing_key.serialize_pem().into_bytes())
}

fn invalid_setting(settings: ClientSettings) -> Setting {
    Client::new(settings).unwrap_err().setting
}

#[test]
fn error_identifies_invalid_setting() {
    let (cert, key) = self_signed();
    let other = self_signed().1;
    let with = |ca: Option<&[u8]>, cert: Option<&[u8]>, key: Option<&[u8]>| ClientSettings {
        ca: ca.map(<[u8]>::to_vec),
        cert: cert.map(<[u8]>::to_vec),
        key: key.map(<[u8]>::to_vec),
        server_name: None,
        unverified: false,
    };
    Client::new(with(Some(&cert), Some(&cert), Some(&key))).unwrap();
    Client::new(with(Some(&cert), None, None)).unwrap();
    assert_eq!(invalid_setting(with(Some(b"hello"), None, None)), Setting::Ca);
    assert_eq!(invalid_setting(with(Some(&key), None, None)), Setting::Ca);
    assert_eq!(invalid_setting(with(Some(&cert), Some(&cert), None)), Setting::Key);
    assert_eq!(invalid_setting(with(Some(&cert), None, Some(&key))), Setting::Cert);
    assert_eq!(invalid_setting(with(Some(&cert), Some(&key), Some(&key))), Setting::Cert);
    assert_eq!(invalid_setting(with(Some(&cert), Some(&cert), Some(&cert))), Setting::Key);
    assert_eq!(invalid_setting(with(Some(&cert), Some(&cert), Some(&other))), Setting::Key);
    let invalid_name = ClientSettings { server_name: Some("not a name".to_owned()), ..with(Some(&cert), None, None) };
    assert_eq!(invalid_setting(invalid_name), Setting::ServerName);
}

#[test]
fn encrypted_key_and_missing_key_have_distinct_errors() {
    for text in [
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIHs\n-----END ENCRYPTED PRIVATE KEY-----\n",
        "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nMIHs\n-----END EC PRIVATE KEY-----\n",
    ] {
        assert!(private_key(text.as_bytes()).unwrap_err().contains("passphrase"));
    }
    assert!(private_key(b"hello").unwrap_err().contains("no PEM private key found"));
}

#[test]
fn debug_output_redacts_private_key() {
    let (cert, key) = self_signed();
    let settings = ClientSettings {
        ca: Some(cert.clone()),
        cert: Some(cert),
        key: Some(key),
        server_name: None,
        unverified: false,
    };
    let client = Client::new(settings).unwrap();
    assert!(!format!("{client:?}").contains("PRIVATE"), "{client:?}");
}

#[test]
fn wrapped_tls_error_is_explained() {
    let error = io::Error::new(io::ErrorKind::InvalidData, Error::InvalidCertificate(CertificateError::UnknownIssuer));
    let wrapped = io::Error::other(error);
    assert!(explain_error(&wrapped, "store.tls").unwrap().contains("store.tls.ca"));
    assert_eq!(explain_error(&io::Error::other("else"), "store.tls"), None);
}
