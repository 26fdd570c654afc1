//! The store server, which exposes `storage` and `raftstore` over the network.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `node` | Opens the data directory, and starts and stops all other components |
//! | `service` | The gRPC services and the HTTP status server |
//! | `kv` | One handler per key-value RPC, shared by the services |
//! | `scheduler_client` | Registration, heartbeats and operators |
//! | `workers` | Background tasks |
#![forbid(unsafe_code)]

mod kv;
mod node;
mod scheduler_client;
mod service;
mod start_error;
mod task;
mod workers;

#[cfg(feature = "manual-driver")]
pub use node::stepped::SteppedStore;
pub use node::{
    Replica, StoreMemory, StoreNode, StoreResources,
    offline::{read_store, reset_lost_logs},
};
pub use scheduler_client::{SchedulerClient, SchedulerError, waiting};
