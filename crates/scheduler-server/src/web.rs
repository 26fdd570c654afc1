//! The interface for web applications that share a scheduler's port, such as the dashboard and the
//! JSON API. They are separate crates, which the caller of [`crate::SchedulerNode::start`] mounts.

use std::sync::Arc;

use axum::Router;
use config::Config;
use rpc::process::Process;
use tokio::task::JoinSet;

pub use crate::service::pd::{Member, PdService};

/// Builds the routes of the web applications, and spawns their background tasks. A member calls it
/// once before it serves requests, and only if it has a port.
///
/// The port checks the caller's role before it routes a request, also for these routes.
pub type Mount = fn(&Arc<Config>, &PdService, &Process, &mut JoinSet<()>) -> Router;
