//! Serves the web console's static files under `/ui/`.
//!
//! The files contain no data and need no token. The scripts call the admin API with the token that
//! the operator enters.

use axum::{Router, response::Redirect, routing::get};
use http::header;

/// Records contain text from clients. Trusted Types without a policy makes the browser refuse to
/// parse any string as HTML, so a mistake in the scripts cannot turn that text into markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

struct StaticFile {
    path: &'static str,
    media_type: &'static str,
    content: &'static str,
}

const FILES: &[StaticFile] = &[
    StaticFile {
        path: "/ui/",
        media_type: "text/html; charset=utf-8",
        content: include_str!("console/index.html"),
    },
    StaticFile {
        path: "/ui/style.css",
        media_type: "text/css; charset=utf-8",
        content: include_str!("console/style.css"),
    },
    StaticFile {
        path: "/ui/icon.svg",
        media_type: "image/svg+xml",
        content: include_str!("console/icon.svg"),
    },
    StaticFile {
        path: "/ui/api.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/api.js"),
    },
    StaticFile {
        path: "/ui/dom.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/dom.js"),
    },
    StaticFile {
        path: "/ui/main.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/main.js"),
    },
    StaticFile {
        path: "/ui/overview.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/overview.js"),
    },
    StaticFile {
        path: "/ui/findings.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/findings.js"),
    },
    StaticFile {
        path: "/ui/instances.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/instances.js"),
    },
    StaticFile {
        path: "/ui/recent.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/recent.js"),
    },
    StaticFile {
        path: "/ui/records.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/records.js"),
    },
    StaticFile {
        path: "/ui/record.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/record.js"),
    },
    StaticFile {
        path: "/ui/resolve.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/resolve.js"),
    },
    StaticFile {
        path: "/ui/form.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/form.js"),
    },
    StaticFile {
        path: "/ui/batch.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/batch.js"),
    },
    StaticFile {
        path: "/ui/drafts.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/drafts.js"),
    },
    StaticFile {
        path: "/ui/unconfirmed.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/unconfirmed.js"),
    },
    StaticFile {
        path: "/ui/repeats.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/repeats.js"),
    },
    StaticFile {
        path: "/ui/routes.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/routes.js"),
    },
    StaticFile {
        path: "/ui/sharing.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/sharing.js"),
    },
    StaticFile {
        path: "/ui/list.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/list.js"),
    },
    StaticFile {
        path: "/ui/search.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/search.js"),
    },
    StaticFile {
        path: "/ui/update.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/update.js"),
    },
    StaticFile {
        path: "/ui/table.js",
        media_type: JAVASCRIPT,
        content: include_str!("console/table.js"),
    },
];

/// Returns the routes for the console's files, and redirects to them from `/` and `/ui`.
///
/// Only `GET` and `HEAD` are redirected. `fallback` handles any other method on `/`.
pub(super) fn router<S: Clone + Send + Sync + 'static>(fallback: Router) -> Router<S> {
    // The target is relative, so that it also works behind a reverse proxy that adds a path prefix.
    let redirect = || get(async || Redirect::temporary("ui/"));
    let mut router = Router::new()
        .route("/", redirect().fallback_service(fallback))
        .route("/ui", redirect());

    for file in FILES {
        let headers = [
            (header::CONTENT_TYPE, file.media_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        router = router.route(file.path, get((headers, file.content)));
    }
    router
}
