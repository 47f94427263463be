//! The list of the repeats that shadow mode has forwarded.

use serde_json::{Value, json};

use crate::support::{
    admin::{expect_problem, expect_transition, get, id_of, list_all, release, resolve},
    backend::{Backend, each_durable_store, each_store},
    client::{Req, parallel},
    encryption::{KEY, OTHER, with_keys},
    keys::{duplicates, expect_success, keys, purge},
    proxy::{Proxy, ProxyBuilder},
    report::report,
    scripts::execute_and_disconnect,
    shadow::{PAY, send_and_count, shadow_stats},
    upstream::{Script, Upstream},
};

each_store! {
    repeat_is_listed_with_its_order_times_and_statuses => listed;
    row_says_what_the_report_says => assessed;
    forms_and_requests_without_keys_are_listed => forms;
    list_has_ten_for_one_operation_and_no_refusal => limited;
    long_outage_does_not_hide_a_double_payment => outage;
    duplicate_is_no_record_of_an_operation => inert;
}

each_durable_store! {
    list_outlasts_a_restart_and_enforcing_with_encrypted_references => outlasting;
}

/// Executes, and answers with the next of `statuses`, and after them with 201.
fn api(statuses: &'static [u16]) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        let status = statuses.get(exchange.execute() - 1).unwrap_or(&201);
        exchange.respond(*status, &[], b"secret response");
    }))
}

fn shadowing(backend: &Backend, upstream: &Upstream) -> ProxyBuilder {
    let builder = backend.proxy(upstream).route(PAY);
    builder.defaults("reference = ['json:/order']")
}

fn order(name: &str) -> Req {
    let body = json!({"order": name, "card": "secret card"});
    Req::pay(name).body(body.to_string())
}

fn send_times(proxy: &Proxy, request: &Req, times: usize) {
    for _ in 0..times {
        send_and_count(proxy, request);
    }
}

/// Returns the statuses and the assessment of each row, sorted.
fn assessments(proxy: &Proxy) -> Vec<String> {
    let mut rows = Vec::from_iter(duplicates(proxy, &[]).iter().map(|row| {
        let [original, text] = ["original_outcome", "assessment"].map(|name| row[name].as_str());
        let status = &row["upstream_status"];
        format!("{} -> {status}: {}", original.unwrap(), text.unwrap())
    }));
    rows.sort();
    rows
}

fn listed(backend: &Backend) {
    let upstream = api(&[]);
    let proxy = shadowing(backend, &upstream).start();
    let empty = keys(&proxy, &["duplicates"]);
    assert_eq!((&*empty.stdout, &*empty.stderr), ("", "no duplicates\n"));

    send_times(&proxy, &order("once"), 1);
    send_times(&proxy, &order("=A-1").header("X-Request-Id", "first"), 1);
    send_times(&proxy, &order("=A-1").header("X-Request-Id", "second"), 1);
    assert_eq!(upstream.executions_total(), 3);

    let [row] = &duplicates(&proxy, &[])[..] else {
        panic!("expected one row");
    };
    let time = |name: &str| row[name].as_str().unwrap();
    assert!(time("original_since") < time("since"), "{row}");
    let expected = json!({
        "id": row["id"], "state": "duplicate", "route": "pay", "request_id": "second",
        "references": {"json:/order": "=A-1"}, "since": row["since"], "upstream_status": 201,
        "original_since": row["original_since"], "original_outcome": "201",
        "assessment": "probably executed twice", "probably_executed_twice": true,
        "expires_at": row["expires_at"],
    });
    assert_eq!(*row, expected);
    let shown = get(&proxy, &format!("/records/{}", id_of(row))).json();
    assert_eq!(shown["retention_seconds"], 7.0 * 86_400.0);
    assert_eq!(shown["response"], Value::Null);

    let table = keys(&proxy, &["duplicates"]);
    let words = Vec::from_iter(table.stdout.split_whitespace()).join(" ");
    let (original, repeat) = (time("original_since"), time("since"));
    assert_eq!(
        words,
        format!(
            "ORIGINAL REPEAT ROUTE STATUSES ASSESSMENT REQUEST {original} {repeat} pay 201 -> 201 \
             probably executed twice json:/order=\"=A-1\" request_id=\"second\""
        )
    );
    assert!(table.stderr.contains("before you refund"), "{table:?}");
    assert!(!table.stderr.contains("`reference`"), "{table:?}");

    assert_eq!(
        expect_success(keys(&proxy, &["duplicates", "--format", "csv"])),
        format!(
            "id,route,assessment,original_since,original_outcome,since,upstream_status,json:/order,\
             request_id\n{},pay,\"probably executed twice\",{original},201,{repeat},201,'=A-1,second\n",
            id_of(row)
        )
    );

    for (options, count) in [
        (["--route", "pay"], 1),
        (["--route", "_shadow"], 0),
        (["--search", "a-1"], 1),
        (["--search", "second"], 1),
        (["--search", "once"], 0),
        (["--newer-than", original], 1),
        (["--newer-than", repeat], 0),
    ] {
        assert_eq!(duplicates(&proxy, &options).len(), count, "{options:?}");
    }
    assert!(report(&proxy, &[]).contains("`oncegate keys duplicates` lists them"));
}

fn assessed(backend: &Backend) {
    let upstream = api(&[500, 201, 201, 500]);
    let proxy = shadowing(backend, &upstream).start();

    send_times(&proxy, &order("A"), 4);
    upstream.set_script(execute_and_disconnect());
    send_times(&proxy, &order("B"), 2);
    upstream.set_script(Script::pay());
    send_times(&proxy, &order("B"), 1);

    assert_eq!(
        assessments(&proxy),
        [
            "201 -> 201: probably executed twice",
            "500 -> 201: enforcing would have replayed the error",
            "500 -> 500: may have executed twice",
            "unknown -> 201: probably executed twice",
            "unknown -> null: may have executed twice",
        ]
    );
    let text = report(&proxy, &[]);
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    for row in [
        "1 201 -> 201 probably executed twice",
        "1 500 -> 201 enforcing would have replayed the error",
        "1 unknown -> 201 probably executed twice",
    ] {
        assert!(text.contains(row), "{text}");
    }
    assert_eq!(upstream.executions_total(), 7);
}

fn forms(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(303, &[("Location", "/thanks")], b"");
    }));
    let builder = backend
        .proxy(&upstream)
        .defaults("reference = ['form:order']");
    let keyless = format!("{PAY}\nkey.sources = ['request-hash']");
    let proxy = builder.clone().route(&keyless).start();
    let form = |request: Req, body: &str| {
        let request = request.without("Content-Type").body(body);
        request.header("Content-Type", "application/x-www-form-urlencoded")
    };

    send_times(&proxy, &form(Req::post("/pay").auth("a"), "order=F+1"), 2);
    assert_eq!(
        assessments(&proxy),
        ["303 -> 303: probably executed twice, or two intended orders"]
    );
    let references = &duplicates(&proxy, &[])[0]["references"];
    assert_eq!(*references, json!({"form:order": "F 1"}));
    drop(proxy);

    // This route only hashes a form, so it copies a short one for its references.
    let proxy = builder.route(PAY).start();
    let padded = |name: &str, length: usize| format!("order={name}&x={}", "x".repeat(length - 11));
    send_times(&proxy, &form(Req::pay("k2"), &padded("F2", 65_536)), 2);
    assert_eq!(duplicates(&proxy, &["--search", "F2"]).len(), 1);

    let long = form(Req::pay("k3"), &padded("F3", 65_537));
    send_times(&proxy, &long.header("X-Request-Id", "long"), 2);
    let output = keys(&proxy, &["duplicates", "--search", "long"]);
    assert!(
        output.stdout.ends_with("  request_id=\"long\"\n"),
        "{output:?}"
    );
    assert!(output.stderr.contains("`pay` name no order"), "{output:?}");
    assert_eq!(upstream.executions_total(), 6);
}

fn limited(backend: &Backend) {
    let upstream = api(&[201, 409]);
    let proxy = shadowing(backend, &upstream).start();

    send_times(&proxy, &order("A"), 2);
    assert_eq!(duplicates(&proxy, &[]).len(), 0);

    parallel(25, |_| proxy.send(&order("A")));
    proxy.wait_until("all are counted", || {
        shadow_stats(&proxy)["would_replay"] == 26
    });
    upstream.stop();
    send_times(&proxy, &order("A"), 1);

    assert_eq!(duplicates(&proxy, &[]).len(), 10);
    assert_eq!(
        shadow_stats(&proxy)["unlisted"],
        json!({"limit": 15, "not-sent": 1, "refused": 1})
    );
    let text = report(&proxy, &[]);
    let fact = "leaves out 15 repeats, because it has at most ten for one operation";
    assert!(text.contains(fact), "{text}");
    assert_eq!(upstream.executions_total(), 27);
}

fn outage(backend: &Backend) {
    let upstream = api(&[503; 12]);
    let proxy = shadowing(backend, &upstream).start();

    send_times(&proxy, &order("A"), 14);

    let rows = assessments(&proxy);
    let successes = [
        "201 -> 201: probably executed twice",
        "unknown -> 201: probably executed twice",
    ];
    assert_eq!(rows[..2], successes);
    assert_eq!(rows[2..], ["unknown -> 503: may have executed twice"; 8]);
    assert_eq!(upstream.executions_total(), 14);
}

fn inert(backend: &Backend) {
    let upstream = api(&[500, 500]);
    let proxy = shadowing(backend, &upstream)
        .set("admin", "show_responses = true")
        .route("name = 'enforced'\npath = '/enforced'")
        .start();
    send_times(&proxy, &order("A"), 2);
    let id = id_of(&duplicates(&proxy, &[])[0]);

    for query in ["", "state=unknown", "state=completed", "status=5xx"] {
        assert_eq!(list_all(&proxy, query), [] as [Value; 0], "{query}");
    }
    for executed in [true, false] {
        let verdict = json!({"executed": executed, "reason": "r"});
        expect_problem(resolve(&proxy, &id, verdict), 409, "takes no verdict");
    }
    let response = get(&proxy, &format!("/records/{id}/response"));
    expect_problem(response, 404, "has no response");
    purge(&proxy, "--status 2xx,5xx --all-ages --reason r");
    assert_eq!(duplicates(&proxy, &[]).len(), 1);

    expect_transition(release(&proxy, &id, false), "duplicate", "free");
    assert_eq!(duplicates(&proxy, &[]).len(), 0);

    // A store that had taken the writes for a sign of data loss would refuse this.
    let payment = Req::post("/enforced").auth("a").key("k");
    proxy.send(&payment).assert_executed(500);
    assert_eq!(upstream.executions_total(), 3);
}

fn outlasting(backend: &Backend) {
    const ENFORCING: &str = "name = 'pay'\npath = '/pay'";
    let upstream = api(&[]);
    let builder = backend
        .proxy(&upstream)
        .defaults("reference = ['json:/order']");
    let with_key = |key: &str| with_keys(builder.clone(), &format!("{key:?}"));
    let mut proxy = with_key(KEY).route(PAY).start();
    let request = order("canary-order").auth("secret-token");
    send_times(&proxy, &request.header("X-Request-Id", "req-9"), 2);
    proxy.kill_9();

    let stored = match backend {
        Backend::Postgres(server) => {
            server.sql("SELECT encode(record, 'escape') FROM oncegate.records")
        }
        Backend::Redis(server) => {
            let keys = server.record_keys().into_iter();
            keys.map(|key| server.command(&["GET", &key])).collect()
        }
        Backend::Embedded | Backend::Memory => {
            let read = |name: &str| std::fs::read(proxy.config.dir().join(name)).unwrap();
            String::from_utf8_lossy(&["records.db", "records.db-wal"].map(read).concat()).into()
        }
    };
    assert!(stored.contains("req-9"));
    assert!(!stored.contains("canary") && !stored.contains("secret"));

    let proxy = with_key(KEY).route(ENFORCING).start();
    proxy.send(&order("new")).assert_executed(201);
    assert_eq!(duplicates(&proxy, &["--search", "canary-order"]).len(), 1);
    drop(proxy);

    let proxy = with_key(OTHER).route(ENFORCING).start();
    let output = keys(&proxy, &["duplicates"]);
    assert!(
        output.stdout.ends_with("  request_id=\"req-9\"\n"),
        "{output:?}"
    );
    assert!(output.stderr.contains("could not be read"), "{output:?}");
}
