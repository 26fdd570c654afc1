//! The RPC layer shared by the store and scheduler servers.
//!
//! [`net`] accepts a request. [`auth`] then checks that the caller has the role that [`methods`]
//! declares for the RPC, and [`admission`] reserves memory for the request. Handlers use
//! [`convert`] to translate protobuf messages.
#![forbid(unsafe_code)]

pub mod admission;
pub mod auth;
pub mod convert;
pub mod live_config;
pub mod local;
pub mod methods;
pub mod monitoring;
pub mod net;
pub mod process;
pub mod timer;

/// The TiKV version that this server reports to clients. The server implements that version's API.
pub const TIKV_VERSION: &str = "8.5.0";

/// The name and version of this binary. Nodes report it in TiKV's and PD's field `git_hash`.
pub const BINARY: &str = concat!("tinykv-", env!("CARGO_PKG_VERSION"));
