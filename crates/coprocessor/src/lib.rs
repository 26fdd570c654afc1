//! The coprocessor executes pushed-down SQL plans on the store, so that only the results cross the
//! network.
//!
//! A SQL layer such as TiDB or TinySQL stores tables as key-value pairs (see [`codec`]). The SQL
//! layer sends a DAG request with key ranges and a timestamp, and receives the result rows. The
//! request's plan is a chain of executors that starts with a scan. The SQL layer can also request
//! statistics with [`analyze()`], and checksums with [`checksum()`].
//!
//! # Execution
//!
//! ```text
//!  Source ──KV pairs──▶ scan ──column batches──▶ selection ─▶ aggregation, top-n, ... ──▶ response rows
//! ```
//!
//! - [`Source`] reads key-value pairs from one snapshot and fails on a conflicting lock. A response
//!   is complete for the keys that it covers (see [`select_page`]). A lock, an error or an expired
//!   deadline fails the whole request.
//! - Rows move in batches of increasing size. This keeps point queries cheap and amortises the
//!   per-batch overhead of long scans.
//! - Columns are decoded lazily. Expressions are compiled once into vectorised steps.
//! - [`Budget`] is checked after each batch. The budget enforces the deadline, cancellation and the
//!   memory limit.
//!
//! A plan that uses anything unsupported fails with [`Error::Unsupported`], which names the
//! feature. This includes protobuf fields that the crate does not know.
//!
//! This crate has no access to the clock or the network. Its only I/O is the lookup of a named time
//! zone.
#![forbid(unsafe_code)]

mod analyze;
mod batch;
mod checksum;
pub mod codec;
mod column;
mod context;
mod error;
mod exec;
mod expr;
mod plan;
mod response;
mod rows;
mod source;
mod value;

pub use analyze::analyze;
pub use checksum::checksum;
pub use error::{Error, Result};
pub use plan::{Page, lookup_range, select, select_page};
pub use source::{Budget, Direction, Source, Unlimited, Visitor};
