//! All tests of the product from outside, in one program: as a library with a cluster in it, and as the processes that a
//! shell starts.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod addresses;
mod api_mode;
mod backup;
mod backup_coverage;
mod backup_kills;
mod backup_restore;
mod cli_data;
mod cli_text;
mod crash;
mod encrypted;
mod exchange;
mod operations;
mod processes;
mod readme;
mod reference;
mod released;
mod schedulers;
mod transactions;
