//! Runs a route's probe for a sample request, without a proxy or a store
//! (`oncegate explain --probe`).

use std::collections::HashMap;

use http::request::Parts;
use oncegate_core::{
    idempotency::{
        FieldSource, IdempotencyKey, RecordId, StoredBody, StoredResponse, WallMillis,
        policy::probe_plan::{Placeholder, escape},
        record::FirstAttempt,
    },
    routes::{Expansion, Replacer, Route},
};

use crate::{
    config::{Settings, has_credential_name},
    proxy::protect::probe::{Proof, Subject, run_for_operator},
    telemetry::timestamp,
};

/// The sample request to probe for, with the key and record ID that were derived from it.
pub(crate) struct SampleProbe<'a> {
    pub(crate) route: &'a Route,
    pub(crate) head: &'a Parts,
    /// An empty authority stands for the upstream's.
    pub(crate) authority: &'a str,
    pub(crate) body: &'a [u8],
    pub(crate) key: &'a IdempotencyKey,
    pub(crate) record_id: RecordId,
    pub(crate) stamp: Option<&'a str>,
    /// When the request was first sent, or `None` for now.
    pub(crate) started_at: Option<WallMillis>,
}

impl SampleProbe<'_> {
    /// Adds a line to `steps` for each step of the probe, and one for what a retry would get, all
    /// without secrets. Fails if the route has no probe, or the probe is inconclusive.
    pub(crate) async fn run(
        &self,
        settings: &Settings,
        steps: &mut Vec<String>,
    ) -> Result<(), String> {
        let route = self.route;
        let Some(plan) = route.policy.probe() else {
            return Err(format!(
                "route `{}` does not set `unknown = \"probe\"`",
                route.name
            ));
        };

        let needs_stamp = plan
            .placeholders()
            .any(|placeholder| *placeholder == Placeholder::Stamp);
        if needs_stamp && self.stamp.is_none() {
            let message = "the probe is inconclusive: it needs a stamp, so pass one with --stamp";
            return Err(message.to_owned());
        }

        let subject = self.subject();
        let credentials = self.credentials(&subject.values);
        let in_settings = settings.routes.expansions.values.values().flatten();
        let secrets = Replacer::new(in_settings.chain(&credentials));

        let api = &settings.upstream;
        let lookup_service = plan
            .upstream
            .as_ref()
            .and_then(|url| settings.proxy.lookup_services.get(url));
        let destination = lookup_service.unwrap_or(api);
        let (head, authority) = (self.head, self.authority);
        // Wherever the probe goes, its headers are rewritten with the settings of `api`.
        let outcome =
            run_for_operator(api, destination, route, head, authority, subject, steps).await;

        if let Ok(Proof::Executed(_)) = outcome
            && !plan.tests_state()
            && !route.policy.unknown_if.is_empty()
        {
            let limit = "after a response that matched outcome.unknown_if, a retry would get \
                         outcome-unknown, because probe.match has no state";
            steps.push(limit.to_owned());
        }

        match &outcome {
            Ok(Proof::Executed(response)) => steps.push(describe_executed(response)),
            Ok(Proof::NotExecuted) => {
                let description = if plan.settle.is_some() {
                    "not executed: a retry would execute once probe.settle has passed"
                } else {
                    "not executed: a retry would get outcome-unknown, because probe.settle is \
                     not set"
                };
                steps.push(description.to_owned());
            }
            Err(_) => {}
        }

        // A step may quote the request, and a response that repeats the probe.
        for step in steps {
            *step = secrets.replace(step);
        }
        let describe = |reason| secrets.replace(&format!("the probe is inconclusive: {reason}"));
        outcome.map(drop).map_err(describe)
    }

    fn subject(&self) -> Subject {
        let attempt = FirstAttempt {
            has_sender: false,
            started_at: self.started_at.unwrap_or_else(timestamp::now),
            stamp: None,
        };
        let mut subject = Subject::new(
            self.route,
            self.head,
            self.body,
            self.key,
            self.record_id,
            attempt,
        );

        // The stamp was left out of `attempt`, so that the operator's text is used as it was typed,
        // without being parsed.
        if let Some(stamp) = self.stamp {
            subject.values.insert(Placeholder::Stamp, stamp.to_owned());
        }
        subject
    }

    /// Returns the credentials that the probe's URL or body can contain, escaped or not. They
    /// are redacted from the steps, which can quote that URL, for example as part of a redirect.
    fn credentials(&self, values: &HashMap<Placeholder, String>) -> Vec<Expansion> {
        let mut credentials = self.query_credentials();
        for (placeholder, value) in values {
            if let Placeholder::Field(field) = placeholder
                && self.is_credential(field)
            {
                credentials.push(value.clone());
            }
        }

        credentials
            .into_iter()
            .filter(|credential| !credential.is_empty())
            .flat_map(|credential| [escape(&credential), credential])
            .map(|expanded| Expansion {
                written: "…".to_owned(),
                expanded,
            })
            .collect()
    }

    /// Returns the value of each query parameter that identifies the caller, both as it was sent
    /// and decoded.
    fn query_credentials(&self) -> Vec<String> {
        let scope = &self.route.policy.scope;

        let mut credentials = Vec::new();
        for pair in self.head.uri.query().unwrap_or_default().split('&') {
            let Some((name, decoded)) = form_urlencoded::parse(pair.as_bytes()).next() else {
                continue;
            };

            if scope.query_names().any(|listed| listed == name) {
                let (_, as_sent) = pair.split_once('=').unwrap_or_default();
                credentials.push(as_sent.to_owned());
                credentials.push(decoded.into_owned());
            }
        }
        credentials
    }

    fn is_credential(&self, field: &FieldSource) -> bool {
        let scope = &self.route.policy.scope;
        let identifies_caller = scope
            .sources
            .iter()
            .any(|source| source.name() == field.name());

        let is_in_body = scope
            .body_fields()
            .any(|other| other.source().is_same_field(field));

        identifies_caller || is_in_body || has_credential_name(field)
    }
}

fn describe_executed(response: &StoredResponse) -> String {
    if let Some(status) = response.status
        && let StoredBody::Full { bytes, .. } = &response.body
    {
        let body = String::from_utf8_lossy(bytes);
        return format!("executed: a retry would get {} {body}", status.as_u16());
    }

    "executed: a retry would get response-not-stored".to_owned()
}
