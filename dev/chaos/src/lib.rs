//! Injects faults into real tinykv processes under load and checks every response.
//!
//! One harness serves a cluster and a single store. Clients record each operation before they send it and again when they
//! receive the response. The checkers of the crate `check` then verify these histories. A fault counts only after it was
//! injected and the nodes serve again, so a run that did nothing does not pass.
//!
//! | part | modules |
//! |---|---|
//! | a run | [`run`], [`report`] |
//! | nodes | [`cluster`], [`process`], [`network`], [`disks`], [`disk`] |
//! | faults | [`nemesis`] plans them; [`stage`], `members` and `one_store` inject them |
//! | clients | [`kv`], [`txns`], [`dial`], `connect` |
//! | load | [`load`], [`txn_load`], [`direct`], [`askers`], [`probe`], [`values`] |
//! | checks | [`history`], [`txn_history`], [`monitor`], [`verify`] |
//!
//! The harness uses only the product's public API, and the product does not link this crate.
#![forbid(unsafe_code)]

pub mod askers;
pub mod cluster;
mod connect;
pub mod dial;
pub mod direct;
pub mod disk;
pub mod disks;
pub mod history;
pub mod kv;
pub mod load;
mod members;
pub mod monitor;
pub mod nemesis;
pub mod network;
mod one_store;
pub mod probe;
pub mod process;
pub mod report;
pub mod run;
pub mod stage;
pub mod txn_history;
pub mod txn_load;
pub mod txns;
pub mod values;
pub mod verify;
