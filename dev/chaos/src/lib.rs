//! A Jepsen-style test harness that injects faults into real tinykv processes under load.
//!
//! The harness tests both a cluster and a single store. Clients record the invocation and the
//! completion of every operation. The checkers in the `check` crate then verify these histories. A
//! fault only counts once it has been injected and the nodes have recovered. A run that injected no
//! faults fails.
//!
//! | area | modules |
//! |---|---|
//! | test run | [`run`], [`report`] |
//! | nodes | `testkit::cluster`, [`testkit::network`], [`disks`], [`disk`] |
//! | nemeses | [`nemesis`] plans faults; [`stage`], `members` and `one_store` inject them |
//! | lasting faults | [`sick`], [`fsync_delay`], [`wrong_clock`], `preload`, [`throughput`] |
//! | region merge | [`merges`], `emptied` |
//! | recovery procedures | [`drills`] |
//! | clients | [`kv`], [`txns`], [`dial`], `connect`, `admin` |
//! | workloads | [`load`], [`txn_load`], [`lists`], [`direct`], [`pollers`], [`probe`], [`values`] |
//! | checkers | [`history`], [`txn_history`], [`monitor`], [`health`], [`verify`] |
//!
//! The harness uses only tinykv's public API, and tinykv does not link this crate.
#![forbid(unsafe_code)]

mod admin;
mod connect;
pub mod dial;
pub mod direct;
pub mod disk;
pub mod disks;
pub mod drills;
mod emptied;
pub mod fsync_delay;
pub mod health;
pub mod history;
pub mod kv;
pub mod lists;
pub mod load;
mod members;
pub mod merges;
pub mod monitor;
pub mod nemesis;
mod one_store;
pub mod pollers;
mod preload;
pub mod probe;
pub mod report;
pub mod run;
pub mod sick;
pub mod stage;
pub mod throughput;
pub mod txn_history;
pub mod txn_load;
pub mod txns;
pub mod values;
pub mod verify;
pub mod wrong_clock;
