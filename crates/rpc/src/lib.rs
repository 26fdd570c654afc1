//! The RPC layer shared by the store and scheduler servers.
//!
//! A request is accepted by [`net`]. [`auth`] then checks that the caller has the role that
//! [`methods`] declares for the RPC, and [`admission`] reserves memory for it. Handlers use
//! [`convert`] to translate protobuf messages.
#![forbid(unsafe_code)]

pub mod admission;
pub mod auth;
pub mod convert;
pub mod local;
pub mod methods;
pub mod monitoring;
pub mod net;
pub mod process;
pub mod timer;

/// The TiKV version that this server is API-compatible with and reports to clients.
pub const TIKV_VERSION: &str = "8.5.0";
