//! The dashboard: read-only web pages that show a cluster's state.
//!
//! The server renders each page from a template, which escapes all text. A page therefore works
//! without JavaScript, except for its charts. `assets/live.js` fetches the page again every two
//! seconds and patches the differences into the document.
//!
//! No page may show old or partial data as current. Each value is a [`model::Reading`] with its age
//! and its gaps, which the page's frame displays. The script keeps counting the age in the browser,
//! so a page also turns stale if its scheduler stops.
//!
//! The pages know nothing about the scheduler. They read everything from a [`model::Source`], which
//! the module `collector` implements.
#![forbid(unsafe_code)]

mod assets;
mod collector;
pub mod model;
mod pages;
mod region_map;
mod text;
mod wait_graph;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::{
    Router,
    http::{HeaderValue, header},
    middleware::map_response,
    response::{Redirect, Response},
    routing::get,
};
use model::Source;

pub use collector::start;

/// Allows only the dashboard's own files. Inline scripts, inline styles and framing are blocked.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; \
     frame-ancestors 'none'";

/// Builds the routes at and below `/dashboard`.
fn router(source: Arc<dyn Source>) -> Router {
    Router::new()
        .route("/dashboard", get(pages::overview::show))
        .route("/dashboard/", get(async || Redirect::temporary("/dashboard")))
        .route("/dashboard/workload", get(pages::workload::show))
        .route("/dashboard/nodes", get(pages::nodes::show))
        .route("/dashboard/regions", get(pages::regions::list))
        .route("/dashboard/regions/{id}", get(pages::region::show))
        .route("/dashboard/heatmap", get(pages::heatmap::show))
        .route("/dashboard/transactions", get(pages::transactions::show))
        .route("/dashboard/events", get(pages::events::show))
        .route("/dashboard/settings", get(pages::settings::show))
        .route("/dashboard/data/history", get(pages::overview::history))
        .route("/dashboard/data/nodes", get(pages::nodes::history))
        .route("/dashboard/data/heatmap", get(pages::heatmap::cells))
        .route("/dashboard/assets/{name}", get(assets::serve))
        .route("/dashboard/{*unknown}", get(pages::not_found))
        .layer(map_response(add_headers))
        .with_state(source)
}

async fn add_headers(mut response: Response) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    for (name, value) in headers {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}
