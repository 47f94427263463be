//! Resolves the paths of Unix sockets, and reports an address that clashes with `server.listen`.

use std::path::Path;

use super::span_or_fallback;
use crate::{
    config::{file::ConfigFile, report::Report},
    format_host_port,
    proxy::ListenAddress,
    upstream::{self, Target},
};

/// Resolves the path of a Unix socket against `base_dir`, the configuration file's directory.
pub(super) fn resolve_socket_path(target: &Target, base_dir: &Path) -> Target {
    match target {
        Target::Unix(path) => Target::Unix(base_dir.join(path)),
        Target::Tcp { .. } | Target::Tls { .. } => target.clone(),
    }
}

/// Like [`resolve_socket_path`], for the address of a listener.
pub(super) fn resolve_listen(listen: &ListenAddress, base_dir: &Path) -> ListenAddress {
    match listen {
        ListenAddress::Unix(path) => ListenAddress::Unix(base_dir.join(path)),
        ListenAddress::Tcp(_) => listen.clone(),
    }
}

/// Reports an admin or upstream address that equals `server.listen`. Both listeners may use port 0
/// (any free port).
///
/// Nothing is reported if either listener is invalid, because its default address then stands in
/// for it, and a clash with that would be misleading.
pub(super) fn check(
    listen: &ListenAddress,
    upstream: Option<&upstream::Settings>,
    file: &ConfigFile,
    report: &mut Report,
) {
    let admin_listen = &file.admin.listen;
    if report.is_invalid(&file.server.listen) || report.is_invalid(admin_listen) {
        return;
    }

    if let ListenAddress::Tcp(address) = listen
        && admin_listen.value.0.as_ref() == Some(address)
        && !address.ends_with(":0")
    {
        let span = span_or_fallback(admin_listen, &file.server.listen);
        let message = format!("`server.listen` and `admin.listen` are both {address}");
        report.error(span, message);
    }

    if let Some(upstream) = upstream
        && upstream
            .targets
            .iter()
            .any(|target| is_listener(listen, target))
    {
        let span = file.upstream.url.as_ref().and_then(|url| url.span.clone());
        let message =
            "`upstream.url` equals `server.listen`: oncegate would forward requests to itself";
        report.error(span, message);
    }
}

/// Returns whether `target` is oncegate's own address, as far as the text shows.
pub(super) fn is_listener(listen: &ListenAddress, target: &Target) -> bool {
    match (listen, target) {
        (ListenAddress::Unix(listen), Target::Unix(path)) => listen == path,
        (ListenAddress::Tcp(listen), Target::Tcp { host, port } | Target::Tls { host, port }) => {
            format_host_port(host, *port).eq_ignore_ascii_case(listen)
        }
        (ListenAddress::Unix(_) | ListenAddress::Tcp(_), _) => false,
    }
}
