//! The I/O side of backup and restore, which accesses the cluster and the backup storage.
//!
//! Dropping a future from this module at any point is equivalent to a crash. The next run resumes
//! the work.

mod audit;
mod backup;
mod barrier;
mod base;
pub mod copy;
mod cursors;
mod defaults;
mod feeds;
mod follow;
mod history;
mod keys;
mod lease;
mod log;
mod log_writer;
mod metadata;
mod objects;
mod overlay;
mod pairs;
mod policies;
mod presplit;
mod prune;
mod replay;
mod repository;
mod restore;
mod retry;
mod s3;
mod scan;
pub mod standby;
mod storage;
#[cfg(test)]
mod tests;
mod verify;
mod verify_logs;
mod write;

use std::sync::atomic::{AtomicU64, Ordering};

use client::{Client, ClusterState};

pub use backup::{BackupOptions, BackupSummary, back_up};
pub use base::BackupType;
pub use follow::{FollowOptions, Notice, follow};
pub use objects::ObjectStorage;
pub use pairs::PairReader;
pub use policies::Placement;
pub use prune::{PruneSummary, prune};
pub use replay::restore_at;
pub use repository::{Candidates, Repository};
pub use restore::{OnConflict, RestoreOptions, RestoreSummary, restore};
pub use s3::SCHEME as S3_SCHEME;
pub use storage::{LocalStorage, Pin, Storage};
pub use verify::{Corruption, VerifySummary, verify};
pub use verify_logs::{LogSummary, rebuild_heads, verify_logs};
pub use write::write;

/// Returns the cluster state, and a client that can address all keyspaces.
async fn whole_cluster(client: &Client) -> crate::Result<(ClusterState, Client)> {
    // This call fails until the cluster has a store. Waiting for a store is necessary because the
    // API mode can change until the first store registers.
    client.stores().await?;
    Ok((client.cluster_state().await?, client.with_full_keys()))
}

/// Progress counters for a running operation. Another task can poll them to display progress.
#[derive(Debug, Default)]
pub struct Progress {
    steps: AtomicU64,
    completed: AtomicU64,
    bytes: AtomicU64,
    tso_wait_ms: AtomicU64,
}

impl Progress {
    /// Returns the completed steps, the total steps and the bytes transferred.
    pub fn get(&self) -> (u64, u64, u64) {
        let read = |number: &AtomicU64| number.load(Ordering::Relaxed);
        (read(&self.completed), read(&self.steps), read(&self.bytes))
    }

    /// Returns how much longer a copy must wait for the target's TSO, or 0 if it is not waiting.
    pub fn tso_wait_ms(&self) -> u64 {
        self.tso_wait_ms.load(Ordering::Relaxed)
    }

    fn add_steps(&self, steps: usize) {
        self.steps.fetch_add(steps as u64, Ordering::Relaxed);
    }

    fn finish_step(&self) {
        self.completed.fetch_add(1, Ordering::Relaxed);
    }

    fn add_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}
