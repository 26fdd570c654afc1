//! The dashboard: read-only web pages that show a cluster's state.
#![forbid(unsafe_code)]

pub mod model;

use std::sync::Arc;

/// Builds the routes at and below `/dashboard`.
pub fn router(_source: Arc<dyn model::Source>) -> axum::Router {
    axum::Router::new()
}
