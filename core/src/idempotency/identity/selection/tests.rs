mod sender;

use http::HeaderMap;

use super::*;
use crate::idempotency::{
    Caller, HashKey, IdempotencyKey, PeerKind, Policy, ReceivedRequest, StoreKey,
    identity::{
        caller::{BodyCredentials, UpstreamIdentity, VerifiedIdentity},
        coverage::Exemption,
        other_headers::Difference,
    },
    message::BodyField,
    policy::{BodyHeader, Preset, ScopeSource},
    samples,
};

type Headers<'a> = &'a [(&'a str, &'a str)];

const UUID: &str = "8e03978e-40d5-43e8-bc93-6894a57f9324";

/// Sends requests with one API key and one idempotency key.
struct Sender {
    policy: Policy,
    key: IdempotencyKey,
    verified: VerifiedIdentity,
    hash_key: HashKey,
    peer: PeerKind,
}

impl Sender {
    fn with_key(key: &str) -> Self {
        let policy = samples::policy();
        Self {
            key: IdempotencyKey::parse(key.as_bytes(), &policy.key).unwrap(),
            policy,
            verified: VerifiedIdentity::default(),
            hash_key: HashKey::PLAIN,
            peer: PeerKind::Trusted,
        }
    }

    fn without_key() -> Self {
        Self {
            key: IdempotencyKey::request_hash(&[1; 32]),
            ..Self::with_key("k")
        }
    }

    fn looked_up_as(mut self, id: &str) -> Self {
        self.policy.scope.sources = vec![ScopeSource::ForwardAuth];
        self.verified.upstream = Some(UpstreamIdentity::new(id));
        self
    }

    fn exempting(mut self, name: &str) -> Self {
        self.policy.scope.caller_headers.exclude = vec![name.parse().unwrap()];
        self
    }

    fn select<T>(&self, lines: Headers<'_>, read: impl FnOnce(Selection<'_>) -> T) -> T {
        let headers: HeaderMap = [("x-api-key", "shared")]
            .iter()
            .chain(lines)
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        let received = ReceivedRequest::of_headers(headers, self.peer, &[]);
        let caller = Caller::identify(
            &self.policy.scope,
            &received.parts.headers,
            "",
            BodyCredentials::NONE,
            &self.verified,
        )
        .unwrap();

        let (policy, body, key) = (&self.policy, BodyCredentials::NONE, &self.key);
        read(
            IdentifiedRequest::new(policy, &received, body, key, &caller, "", &self.hash_key)
                .select(),
        )
    }

    fn hash(&self, lines: Headers<'_>) -> OtherHeaders {
        self.select(lines, |selection| selection.other_headers())
            .unwrap()
    }

    fn compare(&self, first: Headers<'_>, second: Headers<'_>) -> Option<Difference> {
        self.hash(second).difference_from(&self.hash(first))
    }

    fn changes(&self, name: &str) -> Option<Difference> {
        self.compare(&[(name, "1")], &[(name, "2")])
    }

    fn changes_cookie(&self, name: &str) -> Option<Difference> {
        let [first, second] = [1, 2].map(|value| format!("theme=dark; {name}={value}"));
        self.compare(&[("cookie", &first)], &[("cookie", &second)])
    }
}

const OPERATION: Option<Difference> = Some(Difference::Operation);
const USER: Option<Difference> = Some(Difference::User);

#[test]
fn without_a_key_every_header_counts_unless_it_is_ignored() {
    let sender = Sender::without_key();

    for name in [
        "upload-length",
        "x-idempotency-key",
        "x-mandate",
        "x-delivery-date",
        "x-catalog-uuid",
        "x-up-validate",
        "x-retry-dry-run",
        "x-member-id",
        "x-forwarded-email",
        "prefer",
    ] {
        assert_eq!(sender.changes(name), OPERATION, "{name}");
        assert_eq!(sender.compare(&[], &[(name, "")]), OPERATION, "{name}");
        assert_eq!(sender.compare(&[(name, "")], &[]), OPERATION, "{name}");
    }

    for name in [
        "user-agent",
        "x-requested-with",
        "content-length",
        "content-digest",
        "x-amz-date",
        "sw8",
        "postman-token",
        "x-stainless-retry-count",
        "x-forwarded-for",
        "x_forwarded_proto",
        "x_real_ip",
        "traceparent",
        "x_request_id",
        "x-nws-log-uuid",
        "requestverificationtoken",
        // The caller tag covers these two.
        "x-tenant-id",
        "x-auth-token",
    ] {
        assert_eq!(sender.changes(name), None, "{name}");
    }
}

#[test]
fn some_headers_are_ignored_only_with_some_values() {
    let sender = Sender::without_key();

    for (lines, expected) in [
        (&[("if-none-match", r#"W/"1", "a,*,b""#)][..], None),
        (&[("if-none-match", "*")], OPERATION),
        (&[("range", "bytes=9-9"), ("if-range", r#""1""#)], None),
        (&[("range", "items=0-9")], OPERATION),
        (&[("priority", "u=1")], None),
        (&[("priority", "x, i")], None),
        (&[("priority", "urgent")], OPERATION),
        (&[("cdn-serverid", "1")], None),
        (&[("cdn-host", "a")], OPERATION),
        (&[("paypal-request-id", "1")], OPERATION),
        (&[("repeatability-request-id", "1")], OPERATION),
        (&[("cf-validate-only", "False")], None),
        (&[("cf-validate-only", "1")], OPERATION),
    ] {
        assert_eq!(sender.compare(&[], lines), expected, "{lines:?}");
    }
}

#[test]
fn each_header_has_hashes_or_a_reason() {
    use Exemption::{Excluded, HasKey, HopByHop, Ignored, NotNeededForCaller, Webhook};

    let coverage = |sender: &Sender, name: &str| {
        let lines = [(name, "sid=1"), ("connection", "x-dry-run")];
        sender.select(&lines, |all| all.request.coverage(&name.parse().unwrap()))
    };
    let keyed = Sender::with_key(UUID).exempting("x-hop");
    let mut keyless = Sender::without_key();
    keyless.policy.scope.caller_headers.compares_cookies = true;
    let mut webhook = Sender::with_key(UUID);
    webhook.policy.outcome = Preset::Webhook.into();
    let mut by_cookie = Sender::with_key(UUID);
    by_cookie
        .policy
        .scope
        .sources
        .push(ScopeSource::Cookie("sid".to_owned()));

    for (sender, name, expected) in [
        (&keyed, "authorization", Ok(vec![Hash::RecordId])),
        (&keyed, "idempotency-key", Ok(vec![Hash::RecordId])),
        (&keyed, "x-tenant", Ok(vec![Hash::CallerTag])),
        (&keyed, "host", Ok(vec![Hash::Fingerprint])),
        (&keyed, "soapaction", Ok(vec![Hash::Fingerprint])),
        (&keyed, "x-hop", Err(Excluded)),
        (&keyed, "x-dry-run", Err(HopByHop)),
        (&keyed, "forwarded", Err(NotNeededForCaller)),
        (&keyed, "cookie", Err(HasKey)),
        (&by_cookie, "cookie", Ok(vec![Hash::RecordId])),
        (&by_cookie, "accept", Err(HasKey)),
        (
            &keyless,
            "cookie",
            Ok(vec![Hash::CookiesInTag, Hash::Session]),
        ),
        (&keyless, "accept", Err(Ignored)),
        (&webhook, "x-tenant", Ok(vec![Hash::CallerTag])),
        (&webhook, "x-member-id", Err(Webhook)),
    ] {
        assert_eq!(coverage(sender, name), expected, "{name}");
    }
}

#[test]
fn common_header_is_selected_if_a_setting_lists_it() {
    let accept = || vec![header::ACCEPT];
    let [mut included, mut fingerprinted, mut from_body] = [UUID; 3].map(Sender::with_key);
    included.policy.scope.caller_headers.include = accept();
    fingerprinted.policy.fingerprint.headers = accept();
    from_body.policy.scope.caller_headers.from_body = vec![BodyHeader {
        name: header::ACCEPT,
        field: BodyField::new("json:/accept".parse().unwrap()).unwrap(),
    }];

    for (sender, hash) in [
        (included, Hash::CallerTag),
        (fingerprinted, Hash::Fingerprint),
        (from_body, Hash::CallerTag),
    ] {
        sender.select(&[("accept", "a")], |all| {
            assert_eq!(all.names(hash), ["accept"])
        });
    }
}

#[test]
fn order_of_headers_and_whitespace_do_not_count() {
    let sender = Sender::without_key();

    let first = [("a", "1"), ("b", "2")];
    assert_eq!(sender.compare(&first, &[("b", " 2\t"), ("a", "1")]), None);
    assert_eq!(sender.compare(&first, &[("a", "2"), ("b", "1")]), OPERATION);
}

#[test]
fn hop_by_hop_header_does_not_count() {
    let with = |value| [("connection", "X-Hop"), ("x-hop", value)];
    assert_eq!(Sender::without_key().compare(&with("1"), &with("2")), None);
}

#[test]
fn with_a_key_only_a_dry_run_is_another_operation() {
    for sender in [Sender::with_key(UUID), Sender::with_key("order-1")] {
        for name in [
            "x-dry-run",
            "dryrun",
            "x_dry_run",
            "precognition",
            "x-up-validate",
        ] {
            assert_eq!(sender.compare(&[(name, "true")], &[]), OPERATION, "{name}");
        }
        for name in ["prefer", "x-hop", "x-laundry", "x-remember", "x-guid"] {
            assert!(sender.hash(&[(name, "1")]).is_empty(), "{name}");
        }
    }
}

#[test]
fn users_of_a_shared_credential_are_told_apart() {
    let sender = Sender::with_key("order-1");

    for name in [
        "x-member-id",
        "x_member_id",
        "member",
        "x-uid",
        "x-tg-init-data",
    ] {
        assert_eq!(sender.changes(name), USER, "{name}");
    }
    for name in [
        "sessionid",
        "__Host-SESSION",
        "connect.sid",
        "_shop_session",
        "wordpress_logged_in_5c1",
        "__Secure-next-auth.session-token.0",
        "sb-abc-auth-token",
        ".AspNetCore.CookiesC1",
    ] {
        assert_eq!(sender.changes_cookie(name), USER, "{name}");
    }
    for name in [
        "_ga",
        "XSRF-TOKEN",
        "_hjSession_1",
        "intercom-session-x",
        "connectxsid",
    ] {
        assert_eq!(sender.changes_cookie(name), None, "{name}");
    }
}

#[test]
fn users_are_compared_only_if_the_first_request_named_one() {
    let sender = Sender::with_key("order-1");
    let (session, member) = (("cookie", "sid=1"), ("x-member-id", "1"));

    assert_eq!(sender.compare(&[], &[session, member]), None);
    assert_eq!(sender.compare(&[("cookie", "sid=")], &[session]), None);
    assert_eq!(
        sender.compare(&[("x-dry-run", "1")], &[("x-dry-run", "1"), session]),
        None
    );

    assert_eq!(sender.compare(&[session], &[]), USER);
    assert_eq!(sender.compare(&[session], &[session, member]), USER);
    assert_eq!(sender.compare(&[member], &[session, member]), USER);
}

#[test]
fn order_of_cookies_does_not_count() {
    let first = [("cookie", "sid=1; jwt=2")];
    let split = [("cookie", "jwt=2"), ("cookie", "a=b;sid=1")];
    assert_eq!(Sender::with_key("order-1").compare(&first, &split), None);
}

#[test]
fn users_are_not_compared_with_a_random_key() {
    for key in [
        UUID,
        "order:01890A5D-AC96-774B-BCCE-B302099A8057:1",
        "9f86d081-884c-1d65-2a2f-eaa0c55ad015",
        "9f86d081-884c-cd65-9a2f-eaa0c55ad015",
        "01ARZ3NDEKTSV4RRFFQ69G5FAV",
        "9f86d081884c7d659a2feaa0c55ad015",
    ] {
        let hashes = Sender::with_key(key).hash(&[("cookie", "sid=1"), ("x-member-id", "1")]);
        assert!(hashes.is_empty(), "{key}");
    }

    for key in [
        // Versions 1 and 5 are made from a time and from a name.
        "c232ab00-9414-11ec-b3c8-9f6bdeced846",
        "2ed6657d-e927-568b-95e1-2665a8aea6a2",
        "00000000-0000-0000-0000-000000000001",
        "00000000000000000000000001",
        "00000000000000000000000000000001",
        "81ARZ3NDEKTSV4RRFFQ69G5FAV",
        "1ORDER00000000000000000001",
        "9f86d081884c7d659a2feaa0c55ad01",
    ] {
        assert_eq!(Sender::with_key(key).changes_cookie("sid"), USER, "{key}");
    }
}

#[test]
fn only_a_guests_id_leaves_sessions_and_credentials_compared() {
    for sender in [|| Sender::with_key("order-1"), Sender::without_key] {
        let guest = sender().looked_up_as("0");
        assert_eq!(guest.changes_cookie("sessionid"), USER);
        assert_eq!(guest.changes("cart-token"), USER);

        let user = sender().looked_up_as("7");
        assert_eq!(user.changes_cookie("sessionid"), None);
        assert_eq!(user.changes("cart-token"), None);
    }

    let guest = Sender::with_key(UUID).looked_up_as("0");
    assert_eq!(guest.changes("cart-token"), None);
}

#[test]
fn only_a_jwt_that_names_a_user_is_not_shared() {
    // The payloads are `{"sub":"7"}` and `{"role":"anon"}`.
    for (payload, expected) in [("eyJzdWIiOiI3In0", None), ("eyJyb2xlIjoiYW5vbiJ9", USER)] {
        let token = format!("Bearer e30.{payload}.c2ln");
        let with = |member| [("authorization", &*token), ("x-member-id", member)];

        let sender = Sender::with_key("order-1");
        assert_eq!(sender.compare(&with("1"), &with("2")), expected);
    }
}

#[test]
fn certificate_of_another_pod_is_the_same_user() {
    let sender = Sender::with_key("order-1");
    let compare = |first, second| {
        let name = "x-forwarded-client-cert";
        sender.compare(&[(name, first)], &[(name, second)])
    };

    let gateway = r#"By=spiffe://api;Hash=01;Subject="a;b";URI=spiffe://gateway"#;
    let other_pod = r#"By=spiffe://api;Hash=02;Subject="a;b";URI=spiffe://gateway"#;
    let other_service = r#"By=spiffe://api;Hash=01;Subject="a;b";URI=spiffe://jobs"#;
    assert_eq!(compare(gateway, other_pod), None);
    assert_eq!(compare(gateway, other_service), USER);
    assert_eq!(compare("Hash=01;URI=", "Hash=02;URI="), USER);
}

#[test]
fn exempting_a_hop_or_the_cookies_applies_to_earlier_records_too() {
    for (sender, name, value) in [
        (Sender::without_key as fn() -> Sender, "x-hop", "1"),
        (|| Sender::with_key("order-1"), "cookie", "sid=1"),
    ] {
        let exempting = sender().exempting(name);
        assert_eq!(exempting.compare(&[(name, value)], &[]), None, "{name}");

        let [before, after] = [sender(), exempting].map(|sender| sender.hash(&[(name, value)]));
        assert_eq!(after.difference_from(&before), None, "{name}");
        assert_eq!(before.difference_from(&after), None, "{name}");
    }
}

#[test]
fn exempting_one_header_leaves_the_others_compared() {
    let first = Sender::with_key("order-1").hash(&[("x-member-id", "1"), ("cookie", "sid=1")]);

    for name in ["cookie", "x-hop", "x-device-id"] {
        let sender = Sender::with_key("order-1").exempting(name);
        let second = sender.hash(&[("x-member-id", "2"), ("cookie", "sid=1")]);
        assert_eq!(second.difference_from(&first), USER, "{name}");
    }

    for name in ["x-dry-run", "x-member-id"] {
        let sender = Sender::with_key("order-1").exempting(name);
        assert_eq!(sender.changes(name), None, "{name}");
    }
}

#[test]
fn webhook_route_compares_nothing() {
    let mut sender = Sender::without_key();
    sender.policy.outcome = Preset::Webhook.into();

    assert_eq!(
        sender.select(&[("x-hop", "1")], |all| all.other_headers()),
        None
    );
}

#[test]
fn filter_names_the_changed_and_the_added_header() {
    let sender = Sender::without_key();
    let first = sender.hash(&[("x-hop", "1"), ("x-same", "1")]);

    let second = [("x-hop", "2"), ("x-same", "1"), ("x-added", "1")];
    let changed = sender.select(&second, |selection| {
        let names = selection.changed_headers(&first);
        Vec::from_iter(names.iter().map(ToString::to_string))
    });
    assert_eq!(changed, ["x-added", "x-hop"]);
}

/// Records contain these hashes, so a change would refuse their retries or execute them again.
#[test]
fn hashes_are_frozen_and_depend_on_the_hash_key() {
    let headers = [
        ("x-dry-run", "1"),
        ("x-member-id", "7"),
        ("cookie", "sid=a"),
    ];
    let hash = |sender: &Sender| {
        let hashes = sender.hash(&headers);
        [
            hashes.operation,
            hashes.user,
            hashes.session,
            hashes.credentials,
        ]
        .map(|hash| hex::encode(hash.values))
    };

    let mut sender = Sender::with_key("order-1").looked_up_as("guest");
    assert_eq!(
        hash(&sender),
        [
            "0cc56d0827fa9027bf0cd82d",
            "8f2700edb161827be4276f6c",
            "8c704201095e2fc1bec7dfbf",
            "a1b31f804fc045a72f3ddf11"
        ]
    );

    sender.hash_key = StoreKey::new([1; 32]).hash_key();
    assert_eq!(
        hash(&sender),
        [
            "b4c514e8e8cc6da99da326ad",
            "66de64d6ce19f2bf5c02fce8",
            "84d2b72db76a98247ac56a62",
            "a4ffe8c9608f52680749945b"
        ]
    );
}
