//! The server of a store: it puts `storage` and `raftstore` on the network.
//!
//! | module | job |
//! |---|---|
//! | `node` | opens the data, then starts and stops everything else |
//! | `service` | the gRPC services and the status port |
//! | `kv` | one handler per key-value RPC, shared by the services |
//! | `transport` | Raft messages and snapshots between stores |
//! | `scheduler_client` | registration, heartbeats and operators |
//! | `workers` | background tasks |
#![forbid(unsafe_code)]

mod kv;
mod node;
mod scheduler_client;
mod service;
mod transport;
mod workers;

pub use node::{StoreNode, offline::read_store};
pub use scheduler_client::{SchedulerClient, SchedulerError, waiting};
