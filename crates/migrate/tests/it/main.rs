//! Integration tests of the migration, built as a single binary.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod faulty_fs;
mod fjall_files;
#[cfg(target_os = "linux")]
mod interruptions;
#[cfg(feature = "rocksdb")]
mod rocksdb;
mod samples;
mod store;

#[cfg(target_os = "linux")]
runtime::intercept_disk_io!();
