//! The scheduler's server, which exposes the `scheduler` crate over gRPC and HTTP.
//!
//! | module | responsibility |
//! |---|---|
//! | `node` | opens the scheduler's state, and starts and stops the other components |
//! | `service` | gRPC services: PD, keyspaces, etcd, resource groups and the internal APIs |
//! | `http_api` | PD's HTTP API |
//! | `gc` | automatic MVCC garbage collection |
//! | `settings` | live settings |
//! | `members` | Raft transport between scheduler members, and joining a group |
//! | `monitoring` | cluster metrics and logging of store state changes |
//! | [`recovery`] | recovery from quorum loss or a lost scheduler |
//! | [`web`] | the interface for the dashboard and the JSON API |
#![forbid(unsafe_code)]

mod gc;
mod http_api;
mod members;
mod monitoring;
mod node;
pub mod recovery;
mod service;
mod settings;
pub mod web;

pub use node::{MemberView, RegionsView, SchedulerNode};
