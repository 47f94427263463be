//! Builds the client settings of the *lookup services*. A lookup service is a separate server,
//! named by `probe.upstream`, that answers probes instead of the API.

use std::{collections::BTreeMap, path::Path};

use super::addresses::{is_listener, resolve_socket_path};
use crate::{
    config::{file::ConfigFile, report::Report, types::WhenUnknown},
    proxy::ListenAddress,
    upstream::{self, HttpVersion},
};

/// Returns the client settings of each `probe.upstream` that is in use, by its URL. They have the
/// timeouts and limits of `api`, which is the `[upstream]` section. Reports a lookup service whose
/// address is oncegate's own.
pub(super) fn resolve(
    file: &ConfigFile,
    api: &upstream::Settings,
    listen: &ListenAddress,
    base_dir: &Path,
    report: &mut Report,
) -> BTreeMap<String, upstream::Settings> {
    let mut services = BTreeMap::new();

    for rules in file.all_rules() {
        if rules.unknown.value != WhenUnknown::Probe {
            continue;
        }
        let setting = &rules.probe.upstream;
        let Some(service) = &setting.value else {
            continue;
        };

        let target = resolve_socket_path(&service.0, base_dir);
        if is_listener(listen, &target) {
            let message = "`probe.upstream` equals `server.listen`";
            let hint = "name the lookup service, or remove `probe.upstream` to ask your API";
            report.error(setting.span.clone(), message).hint(hint);
        }

        // `probe.upstream` cannot be an https URL, and the API's HTTP version does not apply to it.
        let settings = upstream::Settings {
            targets: vec![target],
            http: HttpVersion::Http1,
            tls: None,
            ..api.clone()
        };
        services.insert(service.0.to_string(), settings);
    }

    services
}
