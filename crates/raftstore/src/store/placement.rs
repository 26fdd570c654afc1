//! The store's part in sizing regions and placing their leaders.
//!
//! - `reports.rs` schedules the region heartbeats from which the scheduler decides.
//! - `split_checker.rs` measures regions and requests splits.
//! - `scan_queue.rs` rate-limits the scans that measure a region exactly.
//! - `merger.rs` drives merges.
//! - `drain.rs` transfers all leaders away before a shutdown.
//!
//! These components decide when to act. `admin/` has the commands that change a region.

pub(super) mod drain;
pub(super) mod merger;
pub(super) mod reports;
mod scan_queue;
pub(super) mod split_checker;
