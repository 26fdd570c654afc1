//! Starts and stops a server process, which runs a scheduler, a store or both.
//!
//! [`Server::start`] starts the schedulers and then the stores. Each first checks that no running
//! node is too old for it, and then binds its sockets, opens its directory and starts its services.
//! If the scheduler is unreachable, a store waits for it.
//!
//! [`Server::shutdown`] transfers leadership to other stores, rejects new requests and waits for
//! those in flight. It then flushes the store and stops the scheduler last.
#![forbid(unsafe_code)]

mod keys;
mod server;
mod web;

pub use config::{self, Config, Roles, StartError, StopCause};
pub use keys::check_master_keys;
pub use rpc::{
    TIKV_VERSION,
    admission::memory_quota::{limit_resident, resident_bytes},
    monitoring::logging,
    timer,
};
pub use server::{INCOMPLETE_BACKUP_DIR, Ready, Server, bare::wake_bare_server, isolated};

/// Recovery from quorum loss or a lost scheduler, for `tinykv recover`.
pub mod recovery {
    pub use scheduler_server::recovery::*;
    pub use store_server::{read_store, reset_lost_logs};
}
