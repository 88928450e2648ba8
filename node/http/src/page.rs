//! The web page: the files of `page/`, compiled in.
//!
//! They contain no cluster data, so they are served without a token. The page gets its data from the API.

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// The page may load only its own files and call only its own node. Trusted Types make the browser refuse to parse a
/// string as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! files {
    ($($media_type:literal: $($name:literal),+;)+) => {
        &[$($((concat!("/page/", $name), $media_type, include_str!(concat!("../page/", $name))),)+)+]
    };
}

/// The path, the media type and the content of each file that `index.html` loads.
const FILES: &[(&str, &str, &str)] = files! {
    "image/svg+xml": "icon.svg";
    "text/css; charset=utf-8": "style.css";
    "text/javascript; charset=utf-8": "api.js", "chart.js", "cluster.js", "color.js", "colors.js", "dom.js", "format.js",
        "kafka.js", "main.js", "nodes.js", "overview.js", "rates.js", "record.js", "view.js";
};

/// Serves the page at `/`, and its files below `/page/`.
pub fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let index = ("/", "text/html; charset=utf-8", include_str!("../page/index.html"));
    FILES.iter().copied().chain([index]).fold(Router::new(), |router, (path, media_type, content)| {
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            // A browser must not mix modules of two releases after an upgrade.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(async move || (headers, content)))
    })
}
