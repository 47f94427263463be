//! Takes a whole request through route selection, the override check, and the code that finds its
//! key, caller and fingerprint. Work that grows faster than the request exceeds libFuzzer's
//! `-timeout`.
//!
//! The input's first byte selects a configuration. Each line after it appends to one part of the
//! request:
//!
//! | Bytes of the line | Meaning |
//! |---|---|
//! | The first | The entry of [`PARTS`], counted from `A` |
//! | The second | The entry of [`COUNTS`], counted from `0` |
//! | The rest | The fragment, in which `~` stands for the number of the repetition |
//!
//! For example, `C1/a~` appends `/a0/a1/a2/a3` to the path.
#![no_main]

use std::{
    collections::BTreeMap,
    hint::black_box,
    sync::{Arc, LazyLock},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use oncegate_core::{
    idempotency::{
        Admission, Caller, ClaimRequest, Fingerprint, HashKey, IdentifiedRequest, PeerKind, Policy, ReceivedRequest,
        RequestHead, RouteName, WallMillis,
        identity::caller::{BodyCredentials, VerifiedIdentity},
        message::JsonPointer,
        policy::{Anonymous, BodyFormat, Mode, ScopeSource, condition::Condition},
        samples,
    },
    routes::{HostPattern, Route, RouteTable, samples::route},
};

const MAX_HEAD_BYTES: usize = 64 * 1024;
const MAX_HEADERS: usize = 100;
const MAX_BODY_BYTES: usize = 128 * 1024;

/// How often a fragment is repeated. Quadratic work often needs two long parts, so one line gets
/// less than half of the head.
const COUNTS: [usize; 4] = [1, 4, 200, usize::MAX];
const MAX_LINE_BYTES: usize = 30 * 1024;

fuzz_target!(|input: &[u8]| {
    let Some((&choice, lines)) = input.split_first() else {
        return;
    };

    let table = &TABLES[usize::from(choice) % TABLES.len()];
    Request::new(expand(lines)).handle(table);
});

// A longer part reaches no new code, so libFuzzer's own mutations rarely produce two of them. Every
// second mutation therefore replaces the input's long lines with two random ones.
fuzz_mutator!(
    |buffer: &mut [u8], size: usize, max_size: usize, seed: u32| {
        let mut random = fastrand::Rng::with_seed(seed.into());
        if random.bool() {
            return fuzzer_mutate(buffer, size, max_size);
        }

        let long_lines = [long_line(&mut random), long_line(&mut random)];
        let lines: Vec<&[u8]> = buffer[..size]
            .split(|&byte| byte == b'\n')
            .filter(|line| line.get(1).is_none_or(|&digit| count(digit) < usize::MAX))
            .chain(long_lines.iter().map(String::as_bytes))
            .collect();

        let mut input = lines.join(&b'\n');
        input.truncate(max_size);
        buffer[..input.len()].copy_from_slice(&input);
        input.len()
    }
);

/// Returns a line that fills a random part with a list.
fn long_line(random: &mut fastrand::Rng) -> String {
    const ITEMS: [&str; 8] = ["", "a", "a~", "a~=1", "%2F", "..", "\"a~\":[", "<a>"];
    const SEPARATORS: [&str; 8] = ["", " ", ",", ";", "&", "/", ".", "^"];

    let part = random.uppercase();
    let item = ITEMS[random.usize(..ITEMS.len())];
    let separator = SEPARATORS[random.usize(..SEPARATORS.len())];
    format!("{part}3{item}{separator}")
}

fn count(digit: u8) -> usize {
    COUNTS[usize::from(digit.wrapping_sub(b'0')) % COUNTS.len()]
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Method,
    Host,
    Path,
    Query,
    /// The body, in which `^` stands for a line break.
    Body,
    /// The payload of a JWT in `Authorization`. The fuzzer could not find its Base64 encoding.
    Claims,
    /// Headers of the form `NAME:VALUE`, with a `^` between them.
    OtherHeaders,
    /// The value of a header that oncegate reads. A `^` repeats the header.
    Header(&'static str),
}

const PARTS: [Part; 26] = [
    Part::Method,
    Part::Host,
    Part::Path,
    Part::Query,
    Part::Body,
    Part::Claims,
    Part::OtherHeaders,
    Part::Header("access-control-request-method"),
    Part::Header("authorization"),
    Part::Header("connection"),
    Part::Header("content-encoding"),
    Part::Header("content-type"),
    Part::Header("cookie"),
    Part::Header("forwarded"),
    Part::Header("idempotency-key"),
    Part::Header("origin"),
    Part::Header("signature"),
    Part::Header("signature-input"),
    Part::Header("soapaction"),
    Part::Header("x-api-key"),
    Part::Header("x-csrf-token"),
    Part::Header("x-forwarded-host"),
    Part::Header("x-http-method"),
    Part::Header("x-http-method-override"),
    Part::Header("x-method-override"),
    Part::Header("x-tenant"),
];

/// Returns the content of each part, as far as it fits in the head or the body.
fn expand(lines: &[u8]) -> BTreeMap<Part, Vec<u8>> {
    let mut parts = BTreeMap::<Part, Vec<u8>>::new();
    let (mut head_room, mut body_room) = (MAX_HEAD_BYTES, MAX_BODY_BYTES);

    for line in lines.split(|&byte| byte == b'\n') {
        let [letter, digit, fragment @ ..] = line else {
            continue;
        };
        let part = PARTS[usize::from(letter.wrapping_sub(b'A')) % PARTS.len()];
        let room = if part == Part::Body {
            &mut body_room
        } else {
            &mut head_room
        };

        let mut repeated = repeat(fragment, count(*digit), MAX_LINE_BYTES.min(*room));
        *room -= repeated.len();
        parts.entry(part).or_default().append(&mut repeated);
    }
    parts
}

fn repeat(fragment: &[u8], count: usize, max_bytes: usize) -> Vec<u8> {
    let count = count.min(max_bytes / fragment.len().max(1));
    if !fragment.contains(&b'~') {
        return fragment.repeat(count);
    }

    let pieces: Vec<_> = fragment.split(|&byte| byte == b'~').collect();
    (0..count)
        .flat_map(|number| pieces.join(number.to_string().as_bytes()))
        .take(max_bytes)
        .collect()
}

#[derive(Default)]
struct Request {
    method: Method,
    authority: String,
    target: String,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Request {
    fn new(parts: BTreeMap<Part, Vec<u8>>) -> Self {
        let mut request = Self::default();

        for (part, content) in parts {
            let text = String::from_utf8_lossy(&content);
            match part {
                Part::Method => request.method = text.parse().unwrap_or(Method::POST),
                Part::Host => request.authority = text.into_owned(),
                Part::Path => request.target = text.into_owned(),
                Part::Query => request.target += &format!("?{text}"),
                Part::Body => {
                    let lines: Vec<_> = content.split(|&byte| byte == b'^').collect();
                    request.body = lines.join(b"\r\n".as_slice());
                }
                Part::Claims => {
                    let token = format!("Bearer e30.{}.", URL_SAFE_NO_PAD.encode(&content));
                    request.add_header("authorization", token.as_bytes());
                }
                Part::OtherHeaders => {
                    for (name, value) in text.split('^').filter_map(|line| line.split_once(':')) {
                        request.add_header(name, value.as_bytes());
                    }
                }
                Part::Header(name) => {
                    for value in content.split(|&byte| byte == b'^') {
                        request.add_header(name, value);
                    }
                }
            }
        }
        request
    }

    /// Adds a header, unless the server would refuse it.
    fn add_header(&mut self, name: &str, value: &[u8]) {
        if self.headers.len() < MAX_HEADERS
            && let Ok(name) = name.parse::<HeaderName>()
            && let Ok(value) = HeaderValue::from_bytes(value)
        {
            self.headers.append(name, value);
        }
    }

    /// Takes the steps that the proxy takes before it claims a key.
    fn handle(&self, table: &RouteTable) {
        let head = RequestHead {
            method: &self.method,
            authority: &self.authority,
            target: &self.target,
            headers: &self.headers,
        };

        let mut routed = table.admit(&head, None);
        let scan = table.scan(Some(routed.route), &head, &self.body);
        if routed.body_limit.is_some() || routed.admission == Admission::NeedsBody {
            routed = table.admit(&head, Some(&scan.fields));
        }
        let admission = table.check_method_override(&head, routed.admission);
        let (Admission::Protect(key) | Admission::Shadow(Ok(key))) = admission else {
            return;
        };

        let policy = &routed.route.policy;
        let fingerprint = black_box(Fingerprint::compute(&policy.fingerprint, &head, &self.body));
        assert_eq!(scan.fingerprint(routed.route, &head, &key), fingerprint);
        let unverified = VerifiedIdentity::default();
        if let Ok(caller) = Caller::identify(&policy.scope, head.headers, head.query(), BodyCredentials::NONE, &unverified)
        {
            for peer in [PeerKind::Trusted, PeerKind::Local, PeerKind::Untrusted] {
                let received = ReceivedRequest::of_headers(self.headers.clone(), peer, &[]);
                let body = BodyCredentials::NONE;
                let request = IdentifiedRequest::new(policy, &received, body, &key, &caller, "fuzz", &HashKey::PLAIN);
                black_box(ClaimRequest::new(request, fingerprint, routed.route.name.clone(), WallMillis(0)));
            }
        }
    }
}

static TABLES: LazyLock<[RouteTable; 6]> = LazyLock::new(|| {
    let defaults = policy("header:idempotency-key", BodyFormat::Auto, &[]);

    let mut required = defaults.clone();
    required.key.required = true;
    required.key.per_path = true;

    let mut json = policy("json:/params/key", BodyFormat::Json, &["/params/time"]);
    json.fingerprint.echo = Some(JsonPointer::parse("/id").expect("a pointer"));

    let mut xml = policy("xml:/order/@key", BodyFormat::Xml, &["/order/time"]);
    xml.mode = Mode::Shadow;
    xml.scope.sources = vec![ScopeSource::Query("token".to_owned())];

    let mut form = policy("form:key", BodyFormat::Form, &["time"]);
    form.scope.sources = vec![ScopeSource::Cookie("session".to_owned())];

    let mut hashed = policy("request-hash", BodyFormat::Auto, &[]);
    hashed.scope.anonymous = Anonymous::Share;
    hashed.scope.caller_headers.compares_cookies = true;

    [defaults, required, json, xml, form, hashed].map(|policy| table(&policy))
});

fn policy(key: &str, body: BodyFormat, ignore: &[&str]) -> Policy {
    let mut policy = samples::policy();
    policy.key.sources = vec![key.parse().expect("a key source")];
    policy.fingerprint.body = body;
    policy.fingerprint.ignore = ignore.iter().map(ToString::to_string).collect();
    policy
}

/// Returns a route for each way to match a request. All of them have `policy`.
fn table(policy: &Policy) -> RouteTable {
    let route = |index, name, path| Route {
        index,
        policy: policy.clone(),
        ..route(name, path, &[])
    };

    let by_path = route(0, "path", "/orders/{id}");

    let mut by_host = route(1, "host", "/pay/{*rest}");
    by_host.matcher.host = Some(HostPattern::parse("*.example").expect("a host pattern").into());
    by_host.matcher.ignore_case = true;

    let mut by_condition = route(2, "when", "/rpc");
    by_condition.matcher.when = ["query:v=1", "json:/method=pay"]
        .map(|text| text.parse::<Condition>().expect("a condition").into())
        .into();

    let [by_pattern, by_position] = [
        (3, "pattern", "json:/method~=(?i).*(pay|refund).*"),
        (4, "position", "xml:/order/item[3]~=[0-9]+"),
    ]
    .map(|(index, name, condition)| {
        let mut route = route(index, name, "/match");
        route.matcher.when = vec![condition.parse::<Condition>().expect("a condition").into()];
        route
    });

    let routes = [by_path, by_host, by_condition, by_pattern, by_position];
    RouteTable {
        routes: routes.map(Arc::new).into(),
        defaults: Arc::new(route(5, RouteName::DEFAULTS, "/{*rest}")),
        authority: "api.example".to_owned(),
        expansions: Default::default(),
    }
}
