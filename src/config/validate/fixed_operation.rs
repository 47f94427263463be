//! Checks that a client cannot choose what a lookup or a probe by POST does. It could otherwise
//! make oncegate repeat a write, even in a background check.

use oncegate_core::{
    idempotency::{
        FieldSource,
        policy::{
            Mode, Policy, Written,
            condition::{Condition, Test},
            json_template::{JsonTemplate, Slot},
            probe_plan::{Placeholder, ProbePath},
        },
    },
    routes::canonical,
};

use crate::config::{file::Rules, sink::Sink, value::Span};

/// The members or query parameters that name the operation in GraphQL, with or without persisted
/// queries, in JSON-RPC, and for Parse Server.
const OPERATION_MEMBERS: [&str; 6] = [
    "/query",
    "/operationName",
    "/documentId",
    "/extensions/persistedQuery/sha256Hash",
    "/method",
    "/_method",
];

/// Stands for the value of one placeholder in a target. It needs no escape.
const MARK: &str = "~placeholder~";

const BODY_HINT: &str = "write the name or the query of a read in its place, and pass the client's \
    values in other members of the body";
const PATH_HINT: &str = "move it to `probe.body`; if your API needs it in the URL, probe by GET, or \
    let a lookup service (`probe.upstream`) build that URL from the body";

/// Checks `policy`, which was built from `rules`. `when` has the conditions of its route.
pub(super) fn check(rules: &Rules, when: &[Written<Condition>], policy: &Policy, sink: &mut Sink) {
    let lookup = policy.scope.forward_auth.as_ref();
    let lookup_body = lookup.and_then(|auth| auth.body.as_ref());
    let probe = policy
        .probe()
        .and_then(|plan| Some((&plan.path, plan.body.as_ref()?)));
    if policy.mode == Mode::Off || (lookup_body.is_none() && probe.is_none()) {
        return;
    }

    let selectors = Selectors::new(when, policy);
    if let Some(body) = lookup_body {
        selectors.check_body(body, &rules.forward_auth.body.0.span, sink);
    }
    if let Some((path, body)) = probe {
        selectors.check_body(body.expanded(), &rules.probe.body.0.span, sink);
        selectors.check_path(path.expanded(), &rules.probe.path.span, sink);
    }
}

/// The fields by which the API may choose an operation.
struct Selectors<'a> {
    when: Vec<&'a Condition>,
    policy: &'a Policy,
}

impl<'a> Selectors<'a> {
    fn new(when: &'a [Written<Condition>], policy: &'a Policy) -> Self {
        // `when` may also tell kinds of credential apart, and the request needs the client's.
        let is_credential = |field: &FieldSource| match field {
            FieldSource::Header(name) => policy.scope.lookup_headers().contains(name),
            FieldSource::Json(_) | FieldSource::Xml(_) | FieldSource::Form(_) => {
                let mut credentials = policy.scope.body_fields();
                credentials.any(|credential| credential.source().is_same_field(field))
            }
            FieldSource::Query(name) => policy.scope.query_names().any(|listed| listed == name),
            FieldSource::Body => false,
        };

        let when = when.iter().map(Written::expanded);
        Self {
            when: when.filter(|one| !is_credential(&one.field)).collect(),
            policy,
        }
    }

    fn check_body(&self, body: &JsonTemplate, span: &Option<Span>, sink: &mut Sink) {
        for Slot {
            name,
            placeholder,
            pointer,
            ..
        } in body.slots()
        {
            if self.is_at(pointer) || self.is_read_by(placeholder) {
                reject(name, span, BODY_HINT, sink);
            }
        }
    }

    fn check_path(&self, path: &ProbePath, span: &Option<Span>, sink: &mut Sink) {
        for (name, placeholder) in path.0.named_placeholders() {
            // The target shows where this placeholder goes, whatever characters its name has.
            let value = |other: &Placeholder| if other == placeholder { MARK } else { "x" };
            let Ok(target) = path.target(&|other| Some(value(other).to_owned())) else {
                continue;
            };
            let (in_path, query) = target.split_once('?').unwrap_or((&target, ""));

            let is_in_selector = query.split('&').any(|pair| {
                let (parameter, value) = pair.split_once('=').unwrap_or((pair, ""));
                parameter.contains(MARK)
                    || (value.contains(MARK) && self.is_at(&format!("/{parameter}")))
            });

            if selects_endpoint(placeholder, in_path)
                || is_in_selector
                || self.is_read_by(placeholder)
            {
                reject(name, span, PATH_HINT, sink);
            }
        }
    }

    /// Returns whether a selector is at `pointer`. Many frameworks merge the query, a form and the
    /// members of a JSON body, and some ignore the case of a name.
    fn is_at(&self, pointer: &str) -> bool {
        let is_same = |other: &str| other.eq_ignore_ascii_case(pointer);
        let is_field = |condition: &&Condition| match &condition.field {
            FieldSource::Json(other) => is_same(other.as_str()),
            FieldSource::Form(name) | FieldSource::Query(name) => is_same(&format!("/{name}")),
            FieldSource::Header(_) | FieldSource::Xml(_) | FieldSource::Body => false,
        };

        OPERATION_MEMBERS.into_iter().any(is_same) || self.when.iter().any(is_field)
    }

    /// Returns whether `placeholder` copies a value that selects the route, other than the key.
    fn is_read_by(&self, placeholder: &Placeholder) -> bool {
        let Placeholder::Field(field) = placeholder else {
            return false;
        };

        let mut conditions = self.when.iter();
        conditions.any(|one| one.field.is_same_field(field) && one.test != Test::Present)
            && !placeholder.identifies_operation(&self.policy.key)
    }
}

/// Returns whether `placeholder`, which is at each [`MARK`] in `path`, can choose the endpoint.
fn selects_endpoint(placeholder: &Placeholder, path: &str) -> bool {
    let Some((_, after)) = path.rsplit_once(MARK) else {
        return false;
    };

    match placeholder {
        // Any segment can name the operation, as in `/rpc/{json:/op}/run`.
        Placeholder::Key | Placeholder::Field(_) | Placeholder::Result(_) => true,
        // These may name a tenant or an object, as in `/shops/{shop}/search`. But the last segment
        // names the operation in `/rpc/{op}.json`, and what it changes in `/orders/{stamp}`.
        Placeholder::Parameter(_)
        | Placeholder::RecordId
        | Placeholder::Stamp
        | Placeholder::Since => {
            let later_segments = after.find('/').map_or("/", |start| &after[start..]);
            canonical(later_segments) == "/"
        }
    }
}

fn reject(name: &str, span: &Option<Span>, hint: &str, sink: &mut Sink) {
    let message = format!("`{{{name}}}` would let a client choose what this request does");
    sink.error(span.clone(), message).hint(hint);
}
