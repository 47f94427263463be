//! The sender hash.

use super::*;
use crate::idempotency::{
    ClaimRequest, ClaimToken, Fingerprint, Record, State, StoredResponse, WallMillis,
};

/// The payloads are `{"sub":"7"}`.
const JWTS: [&str; 2] = ["e30.eyJzdWIiOiI3In0.YQ", "e30.eyJzdWIiOiI3In0.Yg"];

impl Sender {
    fn trusting(mut self, names: &[&str]) -> Self {
        let source = |name: &&str| ScopeSource::TrustedHeader(name.parse().unwrap());
        self.policy.scope.sources = names.iter().map(source).collect();
        self
    }

    fn request(&self, lines: Headers<'_>) -> ClaimRequest {
        self.select(lines, |all| {
            ClaimRequest::new(all.request, Fingerprint([0; 32]), "a".into(), WallMillis(0))
        })
    }

    fn record(&self, lines: Headers<'_>) -> Record {
        let claim = self.request(lines).to_claim(ClaimToken([1; 16]), None);
        claim.record(State::Completed(StoredResponse::cancellation()))
    }

    fn has_empty_hash(&self, lines: Headers<'_>) -> bool {
        self.record(lines).sender() == Some(&HeaderHash::default())
    }

    fn retry(&self, first: Headers<'_>, second: Headers<'_>) -> Option<Difference> {
        self.request(second).difference_from(&self.record(first))
    }

    /// Returns how a retry differs that has the `same` headers, and another value of `name`.
    fn retry_with(&self, same: Headers<'_>, name: &str, values: [&str; 2]) -> Option<Difference> {
        let [first, second] = values.map(|value| [same, &[(name, value)]].concat());
        self.retry(&first, &second)
    }
}

#[test]
fn guest_beside_a_tenant_must_repeat_credentials_and_sessions() {
    for (sender, user, org, expected) in [
        (Sender::with_key("order-1"), "0", "5", USER),
        (Sender::without_key(), "guest", "5", USER),
        (Sender::with_key(UUID), "0", "5", None),
        (Sender::with_key("order-1"), "7", "000000", None),
    ] {
        let sender = sender.trusting(&["x-sub", "x-org"]);
        let caller = [("x-sub", user), ("x-org", org)];

        for (name, values) in [
            ("authorization", JWTS),
            ("cookie", ["sid=1", "sid=2"]),
            ("x-forwarded-viewer-cert", ["1", "2"]),
        ] {
            assert_eq!(
                sender.retry_with(&caller, name, values),
                expected,
                "{name} of {user}"
            );
        }
        assert_eq!(sender.retry_with(&caller, "x-request-id", ["1", "2"]), None);
    }

    // An API key is no ID.
    let sender = Sender::with_key("order-1");
    sender.select(&[("authorization", "0")], |all| {
        assert!(!all.request.is_guest)
    });
}

#[test]
fn stable_user_header_is_compared_with_any_scope_and_key() {
    let sender = Sender::with_key(UUID).looked_up_as("7");

    for name in [
        "x-email",
        "login",
        "x-member",
        "x_member_id",
        "x-memberid",
        "x-uid",
    ] {
        assert_eq!(sender.retry_with(&[], name, ["1", "2"]), USER, "{name}");
        assert_eq!(sender.retry(&[(name, "1")], &[]), USER, "{name}");
        assert_eq!(sender.retry(&[], &[(name, "1")]), USER, "{name}");
    }
    for name in ["x-device-id", "x-client-cert", "x-subject-dn", "x-remember"] {
        assert_eq!(sender.retry_with(&[], name, ["1", "2"]), None, "{name}");
    }

    // The user hash, which older instances compare too, has this header.
    let shared = Sender::with_key("order-1");
    assert!(shared.has_empty_hash(&[("x-member-id", "1")]));
    assert_eq!(shared.retry_with(&[], "x-subject-dn", ["1", "2"]), USER);
}

#[test]
fn header_that_the_lookup_verifies_may_be_renewed() {
    let mut sender = Sender::with_key(UUID).looked_up_as("7");
    sender.policy.scope.forward_auth = samples::forward_auth(&["x-login"]);

    assert_eq!(sender.retry_with(&[], "x-login", ["a", "b"]), None);
    assert_eq!(sender.retry_with(&[], "x-login", ["test-a", "b"]), USER);
    assert_eq!(sender.retry_with(&[], "cookie", ["test=1", "a=1"]), None);
}

#[test]
fn credential_for_testing_can_be_renewed_only_by_another() {
    let sender = Sender::with_key(UUID).looked_up_as("7");
    let retry = |values| sender.retry_with(&[], "authorization", values);

    // The last two are Basic for `rzp_test_a:b` and `api_user:sk_test_a`.
    for test in [
        "Bearer sk_test_a",
        "TEST-a",
        "test a",
        "Token  a--Sandbox",
        "Basic cnpwX3Rlc3RfYTpi",
        "basic YXBpX3VzZXI6c2tfdGVzdF9h",
    ] {
        assert_eq!(retry([test, "Bearer sk_live_a"]), USER, "{test}");
        assert_eq!(retry([test, "Bearer sk_test_b"]), None, "{test}");
    }
    for live in [
        "Bearer sk_live_test",
        "latest_a",
        "Bearer dGVzdDph",
        "Basic YTpi",
    ] {
        assert!(sender.has_empty_hash(&[("authorization", live)]), "{live}");
        assert_eq!(retry([live, "Bearer sk_test_a"]), USER, "{live}");
    }
    assert!(sender.has_empty_hash(&[("x-mode", "test")]));
}

#[test]
fn unverified_credential_is_compared_only_without_a_key() {
    let caller = [("x-sub", "7")];
    let signatures = ["a", "b"].map(|text| format!(r#"Digest username="a", response="{text}""#));

    for names in [&["x-sub"][..], &[]] {
        let sender = Sender::without_key().trusting(names);
        for (name, values, expected) in [
            ("x-object-key", ["a", "b"], USER),
            ("x-design-id", ["a", "b"], USER),
            ("authorization", ["a", "b"], None),
            ("x-token", JWTS, None),
            ("x-token", [&signatures[0], &signatures[1]], None),
            ("x-hmac-sha256", ["a", "b"], None),
            ("api-sign", ["a", "b"], None),
            ("x-forwarded-access-token", ["a", "b"], None),
        ] {
            assert_eq!(sender.retry_with(&caller, name, values), expected, "{name}");
        }

        let keyed = Sender::with_key("order-1").trusting(names);
        assert_eq!(keyed.retry_with(&caller, "x-object-key", ["a", "b"]), None);
    }

    let looked_up = Sender::without_key().looked_up_as("7");
    assert_eq!(looked_up.retry_with(&[], "x-api-key", ["a", "b"]), None);
}

#[test]
fn original_path_is_compared_and_never_makes_another_operation() {
    for sender in [Sender::with_key(UUID), Sender::without_key()] {
        for name in ["x-forwarded-prefix", "x-envoy-original-path"] {
            assert_eq!(sender.retry_with(&[], name, ["/a", "/b"]), USER, "{name}");
            assert_eq!(sender.retry_with(&[], name, ["/a", "/a"]), None, "{name}");
            assert_eq!(sender.retry(&[], &[(name, "/a")]), USER, "{name}");

            // The fingerprint ignores a trailing slash, and may ignore a query parameter.
            let same_path = ["/a/pay/?try=1", "/a/pay?try=2"];
            assert_eq!(sender.retry_with(&[], name, same_path), None, "{name}");
        }
    }

    let (sender, prefix) = (Sender::without_key(), ("x-forwarded-prefix", "/a"));
    assert_eq!(sender.retry(&[], &[prefix, ("x-state", "on")]), OPERATION);

    let exempting = Sender::without_key().exempting(prefix.0);
    assert_eq!(
        exempting
            .request(&[prefix])
            .difference_from(&sender.record(&[prefix])),
        None
    );
}

#[test]
fn host_or_prefix_in_the_hash_may_select_a_tenant() {
    let selects_tenant = |sender: &Sender, lines: Headers<'_>, host: (&str, &str)| {
        let lines = [lines, &[host]].concat();
        sender.select(&lines, |selection| selection.may_select_tenant())
    };
    let (host, no_host) = (("x-forwarded-host", "a.test"), ("forwarded", "for=_a"));

    let mut sender = Sender::with_key(UUID);
    sender.peer = PeerKind::Local;
    assert!(selects_tenant(&sender, &[], host));
    assert!(selects_tenant(
        &sender,
        &[("x-forwarded-prefix", "/a")],
        no_host
    ));
    assert!(!selects_tenant(&sender, &[("x-member-id", "7")], no_host));
    assert!(!selects_tenant(&sender.exempting(host.0), &[], host));
}

#[test]
fn validation_does_not_confirm_the_real_request() {
    for (line, expected) in [
        (("x-validate-only", "true"), USER),
        (("validateonly", "FALSE"), None),
        (("prefer", r#"return=minimal, TX = "rollback"; a"#), USER),
        (("prefer", "tx=commit"), None),
    ] {
        assert_eq!(
            Sender::with_key(UUID).retry(&[line], &[]),
            expected,
            "{line:?}"
        );
    }
}

#[test]
fn further_session_cookies_are_compared_for_a_shared_credential() {
    let retry = |sender: &Sender, cookie: &str| {
        let values = [1, 2].map(|number| format!("a=b; {cookie}{number}"));
        sender.retry_with(&[], "cookie", [&values[0], &values[1]])
    };
    let shared = Sender::with_key("order-1");

    for (cookie, expected) in [
        ("better-auth.session_token=", USER),
        ("shop_session=eyJpdiI6", USER),
        ("shop-session=eyJpdiI6", USER),
        ("sbjs_session=", None),
        ("XSRF-TOKEN=eyJpdiI6", None),
    ] {
        assert_eq!(retry(&shared, cookie), expected, "{cookie}");
        assert_eq!(retry(&Sender::with_key(UUID), cookie), None, "{cookie}");
    }
    assert!(shared.has_empty_hash(&[("cookie", "sid=1")]));

    // In these cases, the record ID or the caller tag covers every cookie.
    let [mut listed, mut included] = ["order-1"; 2].map(Sender::with_key);
    let mut keyless = Sender::without_key();
    listed.policy.scope.sources = vec![ScopeSource::Header(header::COOKIE)];
    included.policy.scope.caller_headers.include = vec![header::COOKIE];
    keyless.policy.scope.caller_headers.compares_cookies = true;
    for sender in [listed, included, keyless] {
        assert_eq!(retry(&sender, "session_token="), None);
    }
}

#[test]
fn hash_belongs_to_its_attempt_and_survives_a_verdict() {
    let sender = Sender::with_key(UUID);
    let record = sender.record(&[("x-member-id", "1")]);
    let other = sender.request(&[("x-member-id", "2")]);
    let token = ClaimToken([2; 16]);

    let resolved = record.resolved(token, StoredResponse::cancellation());
    assert_eq!(other.difference_from(&resolved), USER);

    // An older instance copies the field into the record of another attempt.
    assert_eq!(other.difference_from(&Record { token, ..record }), None);
}

#[test]
fn webhook_route_has_no_hash() {
    let mut sender = Sender::without_key();
    sender.policy.outcome = Preset::Webhook.into();

    assert_eq!(sender.record(&[("x-member-id", "1")]).details, None);
}

/// Records contain this hash, so a change would refuse their retries.
#[test]
fn hash_is_frozen_and_depends_on_the_hash_key() {
    let hash = |sender: &Sender| {
        let lines = [("x-member-id", "7"), ("authorization", "Bearer sk_test_a")];
        let hash = sender.request(&lines).sender.unwrap();
        hex::encode([&hash.rules[..], &hash.values].concat())
    };

    let mut sender = Sender::with_key(UUID).looked_up_as("7");
    let plain = hash(&sender);
    sender.hash_key = StoreKey::new([1; 32]).hash_key();
    assert_eq!(
        [plain, hash(&sender)],
        [
            "00000000a5b6fabd90b296bf83bf8b35",
            "00000000a862074a1a91cf0fcb5b0dac"
        ]
    );
}
