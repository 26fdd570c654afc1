//! The scheduler, tinykv's equivalent of TiKV's PD. It tracks stores and regions, allocates IDs and
//! timestamps, stores the GC safe points, and schedules replicas and leaders.
//!
//! # Durability
//!
//! The persistent state is the result of applying a sequence of [`Record`]s to an empty state. A
//! request changes that state only by appending records. The records are written to a log, which
//! is replayed on restart.
//!
//! A client must never see state that a crash could roll back. Every response therefore carries the
//! log position that it depends on ([`Response::after`]), and is held until the log is durable up
//! to that position. Most responses depend on records that are already durable and do not wait at
//! all:
//!
//! - **Timestamps and IDs** are allocated from *windows*, ranges that were reserved in the log in
//!   advance. Only an allocation beyond the durable window waits.
//! - **Stores, settings, safe points, keyspaces and the key mode**: a response depends on the last
//!   change to that part of the state.
//! - **Regions** are only routing hints, because stores check the epoch of every request. Region
//!   queries depend only on the bootstrap. However, a region heartbeat or split report is
//!   acknowledged only once all earlier reports are durable. A client that learns of a split from a
//!   store therefore finds the new regions in the scheduler, even after a scheduler restart.
//! - **Errors** depend on all earlier records.
//!
//! The log may have been restored from an old backup. After a start from disk, ID and timestamp
//! allocation therefore waits until the stores have reported the highest values they have seen (see
//! `id_tso_recovery.rs`).
//!
//! Short-lived heartbeat data (sizes, traffic, heartbeat times) is not persisted.
//!
//! # Placement
//!
//! Stores and region leaders send heartbeats, and the scheduler sends operator steps to region
//! leaders ([`DispatchedStep`]). Heartbeats and steps may be delayed, duplicated or lost.
//! Scheduling decisions are pure functions of a cluster view:
//!
//! ```text
//!  heartbeats ──▶ cluster/ ──view──▶ checker/, balance/ ──plan──▶ operator/ ──step──▶ region leader
//!                     ▲                                               │ a step is finished once a heartbeat shows its effect
//!                     └───────────────────────────────────────────────┘
//! ```
//!
//! [`Scheduler::tick`] drives this loop (see `placement.rs`). An operator's current step is sent in
//! the region heartbeat response. If no heartbeat arrives, the step is pushed to the leader again.
//! Operators are not persisted. After a restart, the checkers detect any half-finished change.
//!
//! # Core and shell
//!
//! [`Scheduler`] is a pure state machine (a core) with no clock, threads, system randomness or I/O.
//! The caller passes the time with each request ([`Now`]) and collects new records with
//! [`Scheduler::take_outbox`]. The crate `scheduler-group` writes these records to disk and
//! replicates them. It also has the I/O driver (the shell).
#![forbid(unsafe_code)]

mod balance;
mod checker;
mod clocks;
mod cluster;
mod config;
mod error;
pub mod etcd;
mod events;
mod eviction;
mod filter;
mod fit;
mod gc_state;
mod history;
mod id_alloc;
mod id_tso_recovery;
mod join;
mod key_mode;
mod keyspace;
mod last_backup;
mod level;
mod member;
mod merge;
mod metadata;
#[cfg(feature = "mutants")]
mod mutants;
mod operator;
mod placement;
mod placement_rule;
mod policy;
mod problems;
mod record;
pub mod recovery;
mod region_label;
mod safe_point;
mod scatter;
mod scheduler;
mod setting_key;
mod split;
mod standby;
mod store_health;
mod store_labels;
mod store_lifecycle;
#[cfg(feature = "testing")]
pub mod testing;
mod tso;
mod windows;

use std::time::Duration;

pub use checker::merge::is_merge_barrier;
pub use clocks::ClockSource;
pub use cluster::{
    ClusterConfig, Direction, Fault, HotRegion, Rate, RegionInfo, STEP_BUDGET, Store, StoreFilter,
    StoreInfo, StoreRegions, StoreState, StoreStats, Traffic,
};
pub use config::{ChangeStyle, ScheduleConfig, SplitThresholds};
pub use error::{Error, Result};
pub use events::{Event, Events};
pub use filter::FilterReason;
pub use gc_state::{BarrierScope, GcState, KeyspaceGc, SafePointAdvance, TimeStep};
pub use history::History;
pub use id_alloc::IdBatch;
pub use id_tso_recovery::RecoveryOutcome;
pub use join::{JoinOutcome, JoinRequest, ProbeResult, Responder};
pub use key_mode::{KeyModeRelease, ReleaseStep};
pub use keyspace::Keyspace;
pub use level::Levels;
pub use member::Member;
pub use metadata::MetadataChange;
#[cfg(feature = "mutants")]
pub use mutants::{CLOCK_MUTANTS, MUTANTS, MUTANTS_WITH_STORES};
pub use operator::{
    Change, DispatchedStep, Instruction, OperatorInfo, PeerChange, PeerChangeKind, Status, Step,
};
pub use placement::{
    Exposure, Misplacement, PlacementReport, ReplicationState, RuleFit, UnmetRule,
};
pub use placement_rule::{
    DEFAULT_RULE, DEFAULT_RULE_GROUP, LabelConstraint, LabelOp, PlacementRule, RuleBundle,
    RuleGroup, RuleRole, RuleWarning, Selector, StoreCheck,
};
pub use record::Record;
pub use region_label::{Label, LabelRule, LabelTtl};
pub use safe_point::ServiceSafePoint;
pub use scheduler::{Scheduler, StateCopy};
pub use split::SplitIds;
pub use standby::STANDBY_LEASE;
pub use tso::Correction;
pub use types::KeyspaceState;

/// The current time, as passed to a core by its caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time since an arbitrary point in the life of this process.
    pub monotonic: Duration,
    /// Wall-clock time in milliseconds since the Unix epoch. It may jump forwards or backwards.
    pub wall_ms: u64,
}

/// A position in the log, counted in records since the cluster was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition(pub u64);

/// A response that must not be sent until the log is durable up to a given position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a response must not be sent until the log is durable up to `after`"]
pub struct Response<T> {
    /// The response payload.
    pub value: T,
    /// The log must be durable up to this position before `value` is sent.
    pub after: LogPosition,
}
