//! The RPC layer that the servers of stores and schedulers share.
//!
//! A request arrives through [`net`], is authorized by [`auth`] with the role that [`methods`] declares, and gets its memory
//! from [`admission`]. Handlers use [`convert`] to translate protobuf messages.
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

/// The version that this server reports to TiKV clients: the one whose interfaces it has.
pub const TIKV_VERSION: &str = "8.5.0";
