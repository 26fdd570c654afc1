//! Collects the data that the dashboard shows.

use std::sync::Arc;

use axum::Router;
use config::Config;
use rpc::process::Process;
use tokio::task::JoinSet;

use crate::{members::LocalMember, service::pd::PdService};

/// Spawns the collecting tasks on `tasks`, and builds the routes of the dashboard.
pub(crate) fn start(
    _config: &Arc<Config>,
    _pd: &PdService,
    _member: &LocalMember,
    _process: &Process,
    _tasks: &mut JoinSet<()>,
) -> Router {
    Router::new()
}
