//! Evaluates the health of a cluster. `tinykv status`, `doctor`, `regions` and the dashboard all
//! use this crate, so they agree on what is wrong.
//!
//! Collection and evaluation are separate. A [`ClusterSnapshot`] holds the facts, and
//! [`Health::of`] is a pure function of a snapshot.
//!
//! A cluster is healthy if every node is reachable and free of faults, and every region has a leader
//! and the expected number of live replicas. The expected number is the configured replica count,
//! capped at the number of stores. Every store must also have reported recently that its replicas
//! and probes make progress.
//!
//! The module [`workload`] examines the applications instead of the machines.
#![forbid(unsafe_code)]

pub mod api;
mod backups;
pub mod certificates;
mod clocks;
mod disks;
mod encryption;
mod evaluate;
mod faults;
mod finding;
pub mod format;
pub mod gc;
mod keys;
mod machines;
mod placement;
mod problems;
mod quorum;
mod rebalancing;
pub mod redact;
mod snapshot;
mod summary;
pub mod workload;
mod zones;

pub use backups::{BackupProgress, Backups, StandbyProgress};
pub use clocks::Clocks;
pub use disks::DiskSpeed;
pub use encryption::{Encryption, KeyUsage, NodeKeys};
pub use evaluate::{
    Health, RegionCounts, StoreCondition, StoreHealth, has_quorum, is_settling, node_problems,
};
pub use faults::{Faults, HARMLESS_FAULTS, StoreFaults};
pub use finding::Finding;
pub use keys::{KeyFormat, KeyName};
pub use placement::Placement;
pub use problems::ReportedProblem;
pub use rebalancing::Rebalancing;
pub use snapshot::{
    ClusterSnapshot, NEARLY_EMPTY_BYTES, UnreadRoute, replaced_stores, visit_regions,
};
pub use summary::{ImpairedStores, RegionHealth, RegionSummary, Summarizer, region_info};
