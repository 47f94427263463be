//! A route that takes its condition, key, references and placeholders from one body.

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy},
    upstream::{Script, Upstream},
};

struct Format {
    /// What precedes a field's name in the configuration.
    prefix: &'static str,
    /// The route's further settings.
    settings: &'static str,
    /// The value of `attempt` in a retry. It is 1 in the first request.
    retry: &'static str,
    content_type: &'static str,
    body: &'static str,
    field: &'static str,
}

const FORMATS: [Format; 4] = [
    Format {
        prefix: "xml:/call/",
        settings: "fingerprint = { body = 'xml', ignore = ['/call/attempt'] }",
        retry: "2",
        content_type: "text/xml",
        body: "<call>FIELDS</call>",
        field: "<NAME>VALUE</NAME>",
    },
    Format {
        prefix: "json:/",
        settings: "replay.echo = 'json:/attempt'",
        retry: "2",
        content_type: "application/json",
        body: r#"{FIELDS"last":1}"#,
        field: r#""NAME":"VALUE","#,
    },
    Format {
        prefix: "form:",
        settings: "fingerprint = { body = 'form', ignore = ['attempt'] }",
        retry: "2",
        content_type: "application/x-www-form-urlencoded",
        body: "FIELDS",
        field: "NAME=VALUE&",
    },
    Format {
        prefix: "form:",
        settings: "",
        retry: "1",
        content_type: "multipart/form-data; boundary=B",
        body: "FIELDS--B--",
        field: "--B\r\nContent-Disposition: form-data; name=NAME\r\n\r\nVALUE\r\n",
    },
];

const REFERENCES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

impl Format {
    fn route(&self) -> String {
        let Self {
            prefix, settings, ..
        } = self;
        let references = REFERENCES.map(|name| format!("{prefix}{name}"));
        format!(
            "name = 'pay'\npath = '/api'\nwhen = ['{prefix}op=pay']\n\
             key.sources = ['{prefix}id']\nreference = {references:?}\n{settings}\n\
             unknown = 'probe'\nprobe.path = '/payments/{{key}}/to/{{{prefix}to}}'"
        )
    }

    fn request(&self, fields: &[(&str, &str)]) -> Req {
        let references = REFERENCES.map(|name| (name, name));
        let fields: String = fields
            .iter()
            .chain(&references)
            .map(|(name, value)| self.field.replace("NAME", name).replace("VALUE", value))
            .collect();

        Req::new("POST", "/api")
            .auth("alice")
            .header("Content-Type", self.content_type)
            .body(self.body.replace("FIELDS", &fields))
    }
}

/// Loses the response to every execution, and answers a probe for `target` with 200.
fn lose_responses(target: String) -> Script {
    Script::on_request(move |exchange| {
        if exchange.request.method == "POST" {
            exchange.execute();
            exchange.close();
        } else if exchange.request.target == target {
            exchange.respond(200, &[], br#"{"paid":true}"#);
        } else {
            exchange.respond(404, &[], b"");
        }
    })
}

#[test]
fn every_field_is_found_in_each_format_and_size() {
    for format in FORMATS {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream).route(&format.route()).start();

        // A large body is parsed on another thread, and a long placeholder is read again.
        for (key, note_bytes, to_bytes) in
            [("small", 1, 1), ("large", 64_000, 1), ("long", 1, 5_000)]
        {
            let (note, to) = ("n".repeat(note_bytes), "t".repeat(to_bytes));
            upstream.set_script(lose_responses(format!("/payments/{key}/to/{to}")));
            let send = |attempt: &str, to: &str| {
                let fields = [
                    ("note", &*note),
                    ("op", "pay"),
                    ("id", key),
                    ("attempt", attempt),
                    ("to", to),
                ];
                proxy.send(&format.request(&fields))
            };

            let problem = send("1", &to)
                .assert_problem(502, "outcome-unknown", "unknown")
                .json();
            let path = format!("/records/{}", problem["record_id"].as_str().unwrap());
            let record = Req::get(&path).auth(ADMIN_TOKEN).send(proxy.admin()).json();
            for name in REFERENCES {
                assert_eq!(
                    record["references"][format!("{}{name}", format.prefix)],
                    name
                );
            }

            send(format.retry, &to).assert_replayed(200);
            send("1", "other").assert_problem(422, "key-reused", "mismatch");
        }
        assert_eq!(upstream.executions_total(), 3, "{}", format.content_type);
    }
}
