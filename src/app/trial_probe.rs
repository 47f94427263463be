//! Runs a route's probe for a sample request, without a proxy or a store
//! (`oncegate explain --probe`).

use std::collections::HashMap;

use http::Request;
use oncegate_core::{
    idempotency::{
        FieldSource, IdempotencyKey, RecordId, RequestHead, StoredBody, StoredResponse, WallMillis,
        policy::probe_plan::{Placeholder, escape},
        record::FirstAttempt,
    },
    routes::Route,
};

use crate::{
    config::{Settings, is_credential_name},
    proxy::protect::probe::{Proof, Subject, run_for_operator},
    telemetry::timestamp,
};

/// The sample request to probe for, with the key and record ID that were derived from it.
pub(crate) struct TrialProbe<'a> {
    pub(crate) route: &'a Route,
    /// An empty `authority` stands for that of the upstream.
    pub(crate) head: RequestHead<'a>,
    pub(crate) body: &'a [u8],
    pub(crate) key: &'a IdempotencyKey,
    pub(crate) record_id: RecordId,
    pub(crate) stamp: Option<&'a str>,
    /// When the request was first sent, or `None` for now.
    pub(crate) started_at: Option<WallMillis>,
}

impl TrialProbe<'_> {
    /// Adds a line to `steps` for each step of the probe, without credentials, and returns what a
    /// retry would get. Fails if the route has no probe, or the probe is inconclusive.
    pub(crate) async fn run(
        &self,
        settings: &Settings,
        steps: &mut Vec<String>,
    ) -> Result<String, String> {
        let Self {
            route,
            head,
            body,
            key,
            record_id,
            stamp,
            started_at,
        } = *self;
        let RequestHead {
            authority,
            target,
            headers,
            ..
        } = head;
        let plan = route.policy.probe();
        let plan = plan
            .ok_or_else(|| format!("route `{}` does not set `unknown = \"probe\"`", route.name))?;
        if stamp.is_none()
            && plan
                .placeholders()
                .any(|placeholder| *placeholder == Placeholder::Stamp)
        {
            return Err(
                "the probe is inconclusive: it needs a stamp, so pass one with --stamp".to_owned(),
            );
        }
        let head = &mut Request::get(target)
            .body(())
            .map_err(|error| error.to_string())?
            .into_parts()
            .0;
        head.headers.clone_from(headers);
        let started_at = started_at.unwrap_or_else(timestamp::now);
        let mut subject = Subject::new(
            route,
            head,
            body,
            key,
            record_id,
            FirstAttempt {
                started_at,
                stamp: None,
            },
        );
        subject
            .values
            .extend(stamp.map(|stamp| (Placeholder::Stamp, stamp.to_owned())));
        let credentials = self.credentials(&subject.values);
        let api = &settings.upstream;
        let destination = plan
            .upstream
            .as_ref()
            .and_then(|url| settings.proxy.lookup_services.get(url))
            .unwrap_or(api);
        let outcome =
            run_for_operator(api, destination, route, head, authority, subject, steps).await;
        for step in steps {
            *step = credentials.iter().fold(step.clone(), |step, credential| {
                step.replace(credential, "…")
            });
        }
        match outcome.map_err(|reason| format!("the probe is inconclusive: {reason}"))? {
            Proof::Executed(StoredResponse {
                status: Some(status),
                body: StoredBody::Full { bytes, .. },
                ..
            }) => Ok(format!(
                "executed: a retry would get {} {}",
                status.as_u16(),
                String::from_utf8_lossy(&bytes)
            )),
            Proof::Executed(_) => {
                Ok("executed: a retry would get 409 response-not-stored".to_owned())
            }
            Proof::NotExecuted => Ok(match plan.settle {
                Some(_) => {
                    "not executed: a retry would execute once probe.settle has passed".to_owned()
                }
                None => "not executed: a retry would get 409, because probe.settle is not set"
                    .to_owned(),
            }),
        }
    }

    /// Returns each spelling of the credentials that the probe's URL can contain. A redirect often
    /// repeats that URL.
    fn credentials(&self, values: &HashMap<Placeholder, String>) -> Vec<String> {
        let scope = &self.route.policy.scope;
        let mut credentials = Vec::new();
        for pair in self.head.query().split('&') {
            if let Some((name, value)) = form_urlencoded::parse(pair.as_bytes()).next()
                && scope.query_names().any(|listed| listed == name)
            {
                credentials.extend([
                    pair.split_once('=').unwrap_or_default().1.to_owned(),
                    value.into_owned(),
                ]);
            }
        }
        let is_credential = |field: &FieldSource| {
            is_credential_name(field.name())
                || scope
                    .sources
                    .iter()
                    .any(|source| source.name() == field.name())
        };
        let placeholders = values
            .iter()
            .filter(|(name, _)| matches!(name, Placeholder::Field(field) if is_credential(field)));
        credentials.extend(placeholders.map(|(_, value)| value.clone()));
        credentials.retain(|credential| !credential.is_empty());
        credentials
            .into_iter()
            .flat_map(|credential| [escape(&credential), credential])
            .collect()
    }
}
