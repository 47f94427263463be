//! Serves the web console's static files under `/ui/`.
//!
//! The files contain no data and need no token. The scripts call the admin API with the token that
//! the operator enters.

use axum::{Router, response::Redirect, routing::get};
use http::header;

/// Records contain text from clients. Trusted Types without a policy makes the browser refuse to
/// parse any string as HTML, so a mistake in the scripts cannot turn that text into markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors \
     'none'; require-trusted-types-for 'script'; trusted-types 'none'";

const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, media type and content of each file.
const FILES: [(&str, &str, &str); 10] = [
    (
        "/ui/",
        "text/html; charset=utf-8",
        include_str!("console/index.html"),
    ),
    (
        "/ui/style.css",
        "text/css; charset=utf-8",
        include_str!("console/style.css"),
    ),
    (
        "/ui/icon.svg",
        "image/svg+xml",
        include_str!("console/icon.svg"),
    ),
    ("/ui/api.js", JAVASCRIPT, include_str!("console/api.js")),
    ("/ui/dom.js", JAVASCRIPT, include_str!("console/dom.js")),
    ("/ui/main.js", JAVASCRIPT, include_str!("console/main.js")),
    (
        "/ui/overview.js",
        JAVASCRIPT,
        include_str!("console/overview.js"),
    ),
    ("/ui/queue.js", JAVASCRIPT, include_str!("console/queue.js")),
    (
        "/ui/record.js",
        JAVASCRIPT,
        include_str!("console/record.js"),
    ),
    (
        "/ui/resolve.js",
        JAVASCRIPT,
        include_str!("console/resolve.js"),
    ),
];

/// `fallback` gets the other methods on `/`, which is not a file of the console.
pub(super) fn router<S: Clone + Send + Sync + 'static>(fallback: Router) -> Router<S> {
    // The target is relative, so that it also works behind a reverse proxy that adds a path prefix.
    let redirect = || get(async || Redirect::temporary("ui/"));
    let mut router = Router::new()
        .route("/", redirect().fallback_service(fallback))
        .route("/ui", redirect());
    for (path, media_type, content) in FILES {
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        router = router.route(path, get((headers, content)));
    }
    router
}
