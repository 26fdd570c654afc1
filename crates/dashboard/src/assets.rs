//! The style sheets and scripts, which are compiled into the binary.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::LazyLock,
};

use axum::{
    extract::Path,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};

const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Each asset's name, content type and content.
const ASSETS: [(&str, &str, &str); 10] = [
    ("dashboard.css", CSS, include_str!("../assets/dashboard.css")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
    ("theme.js", SCRIPT, include_str!("../assets/theme.js")),
    ("live.js", SCRIPT, include_str!("../assets/live.js")),
    ("format.js", SCRIPT, include_str!("../assets/format.js")),
    ("charts.js", SCRIPT, include_str!("../assets/charts.js")),
    ("heatmap.js", SCRIPT, include_str!("../assets/heatmap.js")),
    ("uplot.css", CSS, include_str!("../assets/vendor/uPlot.min.css")),
    ("uplot.js", SCRIPT, include_str!("../assets/vendor/uPlot.iife.min.js")),
    ("uplot.txt", "text/plain; charset=utf-8", include_str!("../assets/vendor/uPlot.LICENSE")),
];

/// The entity tag of all assets. A browser revalidates its copies, so it notices an upgrade.
pub(crate) static ETAG: LazyLock<String> = LazyLock::new(|| {
    format!("\"{:x}\"", BuildHasherDefault::<DefaultHasher>::default().hash_one(ASSETS))
});

pub(crate) async fn serve(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let Some((_, content_type, content)) = ASSETS.into_iter().find(|asset| asset.0 == name) else {
        return (StatusCode::NOT_FOUND, "the dashboard has no such file\n").into_response();
    };
    let caching = [(header::ETAG, ETAG.as_str()), (header::CACHE_CONTROL, "no-cache")];
    if headers.get(header::IF_NONE_MATCH).is_some_and(|etag| *etag == *ETAG) {
        return (StatusCode::NOT_MODIFIED, caching).into_response();
    }
    (caching, [(header::CONTENT_TYPE, content_type)], content).into_response()
}
