//! The load generator: workloads, targets, load loops and reports.
//!
//! [`run`] opens a [`target`] and calls [`measure`], which starts one of the [`loops`] to execute
//! the operations of a [`workload`]. This module must not import [`crate::release`].

pub(crate) mod args;
pub(crate) mod bank;
pub(crate) mod checksum;
pub(crate) mod children;
pub(crate) mod cleanup;
pub(crate) mod clock;
pub(crate) mod closed_loop;
pub(crate) mod compare;
pub(crate) mod disk;
pub(crate) mod echo_server;
pub(crate) mod interrupt;
pub(crate) mod keys;
pub(crate) mod load;
pub(crate) mod loops;
pub(crate) mod measure;
pub(crate) mod metrics;
pub(crate) mod open;
pub(crate) mod open_loop;
pub(crate) mod process;
pub(crate) mod progress;
pub(crate) mod record;
pub(crate) mod report;
pub(crate) mod run;
pub(crate) mod sql;
pub(crate) mod target;
pub(crate) mod txn_args;
pub(crate) mod window;
pub(crate) mod workload;
pub(crate) mod ycsb;
pub(crate) mod zipf;
