//! Processes and wires: the only gRPC server of the project.
//!
//! [`Server::start`] assembles a scheduler, a store, or both in one process; `service/` has one function per RPC;
//! protobuf messages and the inside's types meet in `convert.rs`, `convert_txn.rs` and `errors.rs`, and in [`client::wire`],
//! which has what clients need too.
//!
//! Order of start: sockets first (a port that is taken costs nothing), then the scheduler's state, then the store's
//! engine, its place in the cluster, and last the services. A store whose scheduler is not there waits for it. Order of
//! stop: other stores take over what is led here, no new requests, those under way end, the store writes what waits, the
//! scheduler last.
#![forbid(unsafe_code)]

mod aside;
mod certificates;
mod cluster_metrics;
pub mod config;
mod convert;
mod convert_txn;
mod deadlocks;
mod disk;
mod entrance;
mod error;
mod errors;
mod forward;
mod hand_over;
mod handlers;
mod http;
mod leadership;
mod listen;
mod log_file;
pub mod logging;
mod members;
mod memory_quota;
mod metrics;
mod mux;
mod placement;
mod reads;
pub mod recovery;
mod resolver;
mod rights;
mod scheduler_node;
mod server;
mod service;
mod store_data;
mod store_metrics;
mod store_node;
mod store_watch;
mod syncs;
mod timer;
mod transport;
mod unreported;
mod version_gc;
mod waiting;

pub use config::Config;
pub use error::{StartError, StopCause};
pub use memory_quota::{limit_resident, resident_bytes};
pub use server::{Ready, Roles, Server};

/// The version that this server reports to TiKV clients: the one whose interfaces it has.
pub const TIKV_VERSION: &str = "8.5.0";
