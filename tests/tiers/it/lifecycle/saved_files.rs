//! Every text file that oncegate reads has the same effect however an editor has saved it.

use std::{fs, path::Path};

use serde_json::json;

use crate::support::{
    client::Req,
    encryption::{HASH_KEY, KEY},
    jwt::{Signer, claims, hmac_token, jwks},
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder, run_cli_in},
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::Upstream,
};

/// The ways in which Notepad and PowerShell save a text, each with a byte order mark and CRLF.
const ENCODINGS: [fn(&str) -> Vec<u8>; 3] = [
    |text| text.into(),
    |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
    |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
];

fn save(file: &Path, text: &str, encode: fn(&str) -> Vec<u8>) {
    let text = format!("\u{FEFF}{}", text.replace('\n', "\r\n"));
    fs::write(file, encode(&text)).unwrap();
}

fn save_again(file: &Path, encode: fn(&str) -> Vec<u8>) {
    save(file, &fs::read_to_string(file).unwrap(), encode);
}

fn check(config: &ProxyBuilder) -> String {
    config.write();
    let output = run_cli_in(config.dir(), &["check"]);
    output.stdout + &output.stderr
}

#[test]
fn route_matches_a_path_from_a_file() {
    for encode in ENCODINGS {
        let upstream = Upstream::payments();
        let config = Proxy::builder(&upstream)
            .set("store", "encryption_key = '${file:a.key}'")
            .set("store", "hash_key = '${file:b.key}'")
            .defaults("mode = 'off'")
            .route("name = 'hook'\npath = '/hook/${file:s}'\nmode = 'enforce'");
        for (name, text) in [("s", "secret"), ("a.key", KEY), ("b.key", HASH_KEY)] {
            save(&config.dir().join(name), &format!("{text}\n"), encode);
        }
        let proxy = config.start();

        let delivery = Req::post("/hook/secret").auth("a").key("k");
        proxy.send(&delivery).assert_executed(201);
        proxy.send(&delivery).assert_replayed(201);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn certificates_and_signing_keys_are_used() {
    let (ca, signer) = (TestCa::new(), Signer::es256("k"));
    ca.issue("client", "client.test");

    for encode in ENCODINGS {
        let upstream = Upstream::payments();
        let config = tls_proxy(
            &ca,
            &upstream,
            ", client_ca = 'ca.crt', client_auth = 'required'",
        )
        .set("jwt", "jwks = 'file:jwks.json'")
        .defaults("scope = ['jwt:sub']");
        for name in ["tls.crt", "tls.key", "ca.crt"] {
            save_again(&config.dir().join(name), encode);
        }
        save(&config.dir().join("jwks.json"), &jwks(&[&signer]), encode);
        let proxy = config.start();

        let payment = Req::pay("k").auth(&signer.token(&claims("alice")));
        TlsClient::with_client_cert(&ca, &ca, "client")
            .send(proxy.address(), &payment)
            .assert_executed(201);
    }
}

#[test]
fn certificate_may_have_a_comment_in_another_encoding() {
    let config = tls_proxy(&TestCa::new(), &Upstream::payments(), "");
    let file = config.dir().join("tls.crt");
    let pem = fs::read(&file).unwrap();
    fs::write(&file, [&b"subject=Jos\xE9\n"[..], &pem].concat()).unwrap();

    let output = check(&config);
    assert!(!output.contains("error"), "{output}");
}

#[test]
fn configuration_and_token_file_reach_the_instance() {
    let upstream = Upstream::payments();

    for encode in ENCODINGS {
        let dir = tempfile::tempdir().unwrap();
        let (file, token) = (dir.path().join("oncegate.toml"), dir.path().join("token"));
        let settings = format!(
            "[upstream]\nurl = '{}'\n[store]\nurl = 'memory:'\n[admin]\ntoken_file = 'token'\n",
            upstream.url()
        );
        save(&file, &settings, encode);
        save(&token, &format!("{ADMIN_TOKEN}\n"), encode);

        let check = run_cli_in(dir.path(), &["check"]);
        assert_eq!(check.code, 0, "{check:?}");

        let proxy = Proxy::builder(&upstream).start();
        let list = ["keys", "list", "--admin", &proxy.admin_address()];
        let listing = run_cli_in(dir.path(), &list);
        assert_eq!(listing.code, 0, "{listing:?}");
    }
}

#[test]
fn value_in_another_encoding_is_refused() {
    let config = Proxy::builder(&Upstream::payments()).route("name = 'a'\npath = '/${file:s}'");
    fs::write(config.dir().join("s"), b"Jos\xE9").unwrap();

    let output = check(&config);
    assert!(output.contains("it is not UTF-8"), "{output}");
}

#[test]
fn whitespace_around_a_secret_is_kept_with_a_warning() {
    const SECRET: &str = "a-secret-that-has-at-least-32-bytes";
    const WARNING: &str = "starts or ends with whitespace";
    let upstream = Upstream::payments();
    let with_secret = |value: &str| {
        Proxy::builder(&upstream)
            .set("jwt", &format!("secret = '{value}'"))
            .defaults("scope = ['jwt:sub']")
    };

    let config = with_secret("${file:s}");
    for (ending, warnings) in [("", 0), ("\r\n", 0), (" \n", 1), ("\n\n", 1)] {
        fs::write(config.dir().join("s"), format!("{SECRET}{ending}")).unwrap();

        let output = check(&config);
        assert_eq!(output.matches(WARNING).count(), warnings, "{output}");
        assert!(!output.contains(SECRET), "{output}");
    }
    assert!(check(&with_secret(&format!(" {SECRET}"))).contains(WARNING));

    let (header, secret) = (json!({ "alg": "HS256" }), format!("{SECRET}\n"));
    let token = hmac_token(&header, &claims("alice"), secret.as_bytes());
    let payment = Req::pay("k").auth(&token);
    config.start().send(&payment).assert_executed(201);
}

/// Such a route would never match, and its retries would execute again.
#[test]
fn invisible_character_in_a_route_is_named() {
    let check_route = |selector: &str, value: &str| {
        let route = format!("name = 'hook'\n{selector}");
        let config = Proxy::builder(&Upstream::payments()).route(&route);
        fs::write(config.dir().join("s"), value).unwrap();
        check(&config)
    };

    for (value, code) in [
        ("abc\u{200B}\n", "U+200B"),
        ("\u{FEFF}\u{FEFF}abc", "U+FEFF"),
    ] {
        let in_path = check_route("path = '/hook/${file:s}'", value);
        assert!(in_path.contains("not valid"), "{in_path}");

        let in_when = check_route("path = '/hook'\nwhen = ['header:X-T=${file:s}']", value);
        for output in [in_path, in_when] {
            assert!(output.contains(&format!("character {code}")), "{output}");
            assert!(!output.contains("abc"), "{output}");
        }
    }

    let output = check_route("path = '/hook\u{200B}'", "");
    assert!(output.contains("zero-width space"), "{output}");
}

fn openapi(document: &[u8]) -> String {
    let config = Proxy::builder(&Upstream::payments());
    config.write();
    fs::write(config.dir().join("api"), document).unwrap();

    let output = run_cli_in(config.dir(), &["openapi", "api"]);
    output.stdout + &output.stderr
}

#[test]
fn openapi_document_has_the_same_result() {
    let document = "openapi: 3.1.0\npaths:\n  /*:\n    post:\n      summary: Prix\u{A0}:\u{A0}5\n";
    let expected = openapi(document.as_bytes());
    assert!(expected.contains("Prix"), "{expected}");

    for encode in ENCODINGS {
        assert_eq!(openapi(&encode(&format!("\u{FEFF}{document}"))), expected);
    }
}

#[test]
fn mistake_in_an_openapi_document_is_named() {
    const COMMENT: &str = "no comments that start with";
    const SPACE: &str = "no-break space";
    let json = "{\n  \"openapi\": \"3.1.0\",\n  \"paths\": {}\n}\n";
    let yaml = "openapi: 3.1.0\ninfo:\n  title: a\n  version: b\npaths: {}\n";

    for (document, line, cause) in [
        (format!("// Generated\n{json}"), 1, COMMENT),
        (format!("/*\n * Generated\n */\n{json}"), 1, COMMENT),
        (
            json.replace("  \"paths", "  // None\n  \"paths"),
            3,
            COMMENT,
        ),
        (yaml.replace("title: ", "title:\u{A0}"), 3, SPACE),
        (yaml.replace("  version", "\u{A0} version"), 4, SPACE),
        (yaml.replace("  ", "\u{A0}\u{A0}"), 3, SPACE),
        (yaml.replace("openapi: ", "openapi:\u{A0}"), 1, SPACE),
    ] {
        let output = openapi(document.as_bytes());
        let is_named = output.contains(cause) && output.contains(&format!("api:{line}:"));
        assert!(is_named, "{document}\n{output}");
    }
}
