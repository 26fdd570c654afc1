//! The server of a scheduler: it puts the crate `scheduler` on the network.
//!
//! | module | job |
//! |---|---|
//! | `node` | opens the state, then starts and stops everything else |
//! | `service` | the gRPC services: PD, keyspaces, etcd and the internal ones |
//! | `http_api` | PD's HTTP API |
//! | `members` | Raft messages between members, and joining a group |
//! | `monitoring` | cluster metrics and log records |
//! | [`recovery`] | recovery from quorum loss or a lost scheduler |
#![forbid(unsafe_code)]

mod http_api;
mod members;
mod monitoring;
mod node;
pub mod recovery;
mod service;

pub use node::SchedulerNode;
