//! The JSON API for keys and values.

use std::sync::Arc;

use axum::Router;
use config::Config;
use rpc::process::Process;

use crate::service::pd::PdService;

/// Builds the routes of the API.
pub(crate) fn router(_config: &Arc<Config>, _pd: &PdService, _process: &Process) -> Router {
    Router::new()
}
