//! `GET /openapi.json`. The file of that name has the paths, and the few schemas that are not
//! derived from a type.

use std::sync::LazyLock;

use schemars::generate::SchemaSettings;
use serde_json::Value;

use super::api_types::{
    Comparison, Draining, PurgePage, PurgeRequest, RecordDetails, RecordPage, Reindexed,
    ReleaseRequest, Reloaded, ResolveRequest, StateChange, UnknownSummary,
};
use crate::report::Report;

pub(super) static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let mut settings = SchemaSettings::draft2020_12();
    settings.definitions_path = "/components/schemas".into();

    let mut requests = settings.clone().for_deserialize().into_generator();
    requests.subschema_for::<(ResolveRequest, ReleaseRequest, PurgeRequest)>();

    let mut responses = settings.for_serialize().into_generator();
    responses.subschema_for::<(RecordPage, RecordDetails, StateChange, PurgePage)>();
    responses.subschema_for::<(
        Comparison,
        Draining,
        Reindexed,
        Reloaded,
        Report,
        UnknownSummary,
    )>();

    let mut document: Value =
        serde_json::from_str(include_str!("openapi.json")).expect("the embedded file is JSON");
    for (name, schema) in requests.definitions().iter().chain(responses.definitions()) {
        document["components"]["schemas"][name] = schema.clone();
    }
    document
});
