//! `admin.read_token` reads everything and changes nothing.

use crate::support::{
    admin::{expect_problem, get, id_of, release, single_record},
    client::{Req, Response},
    proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
    upstream::Upstream,
};

const READ_TOKEN: &str = "for-support-staff";

fn with_read_token(config: &ProxyBuilder, token: &str) -> ProxyBuilder {
    config
        .clone()
        .set("admin", &format!("read_token = '{token}'"))
}

fn read(proxy: &Proxy, path: &str) -> Response {
    Req::get(path).auth(READ_TOKEN).send(proxy.admin())
}

#[test]
fn only_the_get_operations_of_the_openapi_document_are_allowed() {
    let upstream = Upstream::payments();
    let proxy = with_read_token(&Proxy::builder(&upstream), READ_TOKEN)
        .set("admin", "show_responses = true")
        .start();
    proxy.send(&Req::pay("k")).assert_executed(201);
    let id = id_of(&single_record(&proxy, ""));

    let document = proxy.admin_get("/openapi.json").json();
    for (path, operations) in document["paths"].as_object().unwrap() {
        let target = path.replace("{id}", &id);
        for method in operations.as_object().unwrap().keys() {
            if method == "get" {
                assert_eq!(read(&proxy, &target).status, 200, "{path}");
                continue;
            }

            let change = Req::new(&method.to_uppercase(), &target)
                .auth(READ_TOKEN)
                .body(r#"{"reason": "r"}"#);
            expect_problem(change.send(proxy.admin()), 403, "admin.read_token");
            assert_eq!(read(&proxy, &target).status, 405, "{path}");
        }
    }
    proxy.send(&Req::pay("k")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);

    assert_eq!(release(&proxy, &id, false).status, 200);
    for (message, role) in [
        ("response read by operator", "read"),
        ("unauthorized admin request", "read"),
        ("record changed by operator", "admin"),
    ] {
        assert_eq!(proxy.wait_event(message)["role"], role, "{message}");
    }
    assert_eq!(proxy.log_count(READ_TOKEN), 0);
}

#[test]
fn reload_adds_and_removes_the_token() {
    let proxy = Proxy::builder(&Upstream::payments()).start();
    assert_eq!(read(&proxy, "/overview").status, 401);

    proxy
        .reload(&with_read_token(&proxy.config, READ_TOKEN))
        .unwrap();
    assert_eq!(read(&proxy, "/overview").json()["role"], "read");
    assert_eq!(get(&proxy, "/overview").json()["role"], "admin");
    let response = format!("/records/{}/response", "0".repeat(64));
    expect_problem(read(&proxy, &response), 403, "admin.show_responses");

    proxy
        .reload(&with_read_token(&proxy.config, ADMIN_TOKEN))
        .unwrap_err();
    assert_eq!(read(&proxy, "/overview").status, 200);

    proxy.reload(&with_read_token(&proxy.config, "")).unwrap();
    assert_eq!(read(&proxy, "/overview").status, 401);
}

#[test]
fn malformed_or_equal_token_is_refused_without_being_shown() {
    let inline = Proxy::builder(&Upstream::payments());
    let in_file = inline
        .clone()
        .set("admin", "token = ''")
        .set("admin", "token_file = 'secret'");
    std::fs::write(in_file.dir().join("secret"), "from-a-file\n").unwrap();

    for (config, token, cause) in [
        (&inline, "two words", "not allowed in a Bearer token"),
        (&inline, ADMIN_TOKEN, "must differ"),
        (&in_file, "from-a-file", "must differ"),
    ] {
        let (code, output) = with_read_token(config, token).start_expecting_exit();
        assert_eq!(code, 78, "{output}");
        assert!(
            output.contains(cause) && !output.contains(token),
            "{output}"
        );
    }
}
