//! Integration tests for the `txn` crate, built as one binary. They include the TinyKV course
//! tests, golden scripts, and searches for inconsistent histories.
#![expect(clippy::unwrap_used, reason = "tests report failure by panicking")]

mod batches;
mod empty_ranges;
mod gc;
mod golden;
mod histories;
mod ingest;
mod interleavings;
mod lock_records;
mod model;
mod mvcc;
mod newer_data;
mod pitfalls;
mod project4a;
mod project4b;
mod project4c;
mod reads;
mod resolved;
mod rollbacks;
mod sizes;
mod steps;
mod support;
mod written;
