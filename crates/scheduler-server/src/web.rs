//! The interface for web applications that share a scheduler's port, such as the dashboard and the
//! JSON API. They are separate crates, which the caller of [`crate::SchedulerNode::start`] mounts.

use std::sync::Arc;

use axum::Router;
use config::Config;
use rpc::process::Process;
use tokio::task::JoinSet;

pub use crate::{
    http_api::region_scan::summarize_regions,
    members::{DIAL_TIMEOUT, MESSAGE_BYTES_MAX},
    monitoring::{
        backups::progress as backup_progress,
        store_states::{Pauses, StoreEvent, StoreWatcher},
    },
    service::pd::{Member, PdService, status},
};

/// The gRPC service through which the members' dashboards call each other. It is the only gRPC
/// service whose calls reach the mounted routes.
pub const CONSOLE_SERVICE: &str = "tinykv.internal.Console";

/// Builds the routes of the web applications, and spawns their background tasks. A member calls it
/// once before it serves requests, and only if it has a port.
///
/// The port checks the caller's role before it routes a request, also for these routes.
pub type Mount = fn(&Arc<Config>, &PdService, &Process, &mut JoinSet<()>) -> Router;
