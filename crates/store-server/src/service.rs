//! A store's gRPC services and HTTP status server.
//!
//! [`mux`] routes each request to its service. [`tikv`], [`batch_commands`] and [`tinykv`] serve
//! clients by calling [`crate::kv`]. Other stores call [`deadlock`], the scheduler calls
//! [`presence`], [`monitor`] and [`recovery`], and backups call [`raw_export`] and [`txn_export`].
//! `tinykv verify` calls [`verify`]. Watches and continuous backups call [`change_feed`].

pub(crate) mod batch_commands;
pub(crate) mod change_feed;
pub(crate) mod deadlock;
pub(crate) mod forward;
pub(crate) mod import;
pub(crate) mod monitor;
pub(crate) mod mux;
pub(crate) mod outcome;
pub(crate) mod presence;
pub(crate) mod raw_export;
pub(crate) mod recovery;
pub(crate) mod status;
pub(crate) mod tikv;
mod time_slice;
pub(crate) mod tinykv;
pub(crate) mod txn_export;
pub(crate) mod verify;
pub(crate) mod waiting;
