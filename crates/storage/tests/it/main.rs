//! The integration tests of this crate, built as one binary. To run one module, use a filter like
//! `cargo test -p storage --test it project1::`.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[cfg(target_os = "linux")]
runtime::intercept_disk_io!();

mod consistency;
mod corruption;
mod crash;
mod data_version;
mod expiry;
#[cfg(target_os = "linux")]
mod failing_disk;
mod faults;
mod feed;
mod flashback;
mod future_timestamps;
mod golden;
mod memory_locks;
mod merge;
mod model;
mod pessimistic_locks;
mod project1;
mod scans;
mod support;
mod txn_snapshots;

/// Announces that the fsync failure tests of this crate and of `engine` are not compiled.
#[cfg(not(target_os = "linux"))]
#[test]
#[ignore = "needs Linux to intercept fsync, as do the tests of this name in `engine`"]
fn failing_disk() {
    panic!("this system cannot intercept fsync");
}
