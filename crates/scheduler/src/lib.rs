//! The scheduler, tinykv's equivalent of TiKV's PD. It tracks stores and regions, allocates IDs and
//! timestamps, stores the GC safe points, and schedules replicas and leaders.
//!
//! # Components
//!
//! [`Scheduler`] is a facade over components with private state. Each validates its requests and
//! returns records, and the facade commits them.
//!
//! | Module | State |
//! |---|---|
//! | `time` | IDs, timestamps, clocks and their recovery |
//! | `gc` | Safe points and barriers |
//! | `stores` | Registrations, health and evictions |
//! | `rules` | Placement rules, region label rules and the compiled policies |
//! | `schedule` | Operators, and the progress of the checkers and balancers |
//!
//! They share the regions and modes in `cluster`. State that must not prevent a rollback is stored
//! through `extension`. `scheduler/scheduler/migration.rs` updates the state of earlier releases.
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
//! `time/recovery.rs`).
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
//! [`Scheduler::tick`] drives this loop (see `schedule.rs`). An operator's current step is sent in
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

mod activity;
mod cluster;
mod error;
pub mod etcd;
mod events;
mod extension;
mod gc;
mod key_mode;
mod member;
mod metadata;
#[cfg(feature = "mutants")]
mod mutants;
mod record;
pub mod recovery;
mod rules;
mod schedule;
mod scheduler;
mod stores;
#[cfg(feature = "testing")]
pub mod testing;
mod time;

use std::time::Duration;

pub use types::KeyspaceState;

pub use activity::ClusterActivity;
pub use cluster::{
    ClusterConfig, Direction, HotRegion, Levels, Rate, RegionInfo, SplitIds, StoreRegions, Traffic,
};
pub use error::{Error, Result};
pub use events::{Event, Events};
pub use gc::{
    BarrierScope, GC_LIFE_TIME, GcState, KeyspaceGc, SafePointAdvance, ServiceSafePoint, TimeStep,
};
pub use key_mode::{KeyModeRelease, ReleaseStep};
pub use member::Member;
pub use metadata::{History, Keyspace, MetadataChange};
#[cfg(feature = "mutants")]
pub use mutants::{CLOCK_MUTANTS, MUTANTS, MUTANTS_WITH_STORES, SLOW_DISK_MUTANTS};
pub use record::Record;
pub use rules::{
    DEFAULT_RULE, DEFAULT_RULE_GROUP, Label, LabelConstraint, LabelOp, LabelRule, LabelTtl,
    PlacementRule, RuleBundle, RuleGroup, RuleRole, RuleWarning, Selector, StoreCheck,
};
pub use schedule::{
    Change, ChangeStyle, DispatchedStep, Exposure, FilterReason, Instruction, Misplacement,
    OperatorInfo, PeerChange, PeerChangeKind, PlacementReport, Rebalancing, ReplicationState,
    RuleFit, STEP_BUDGET, ScheduleConfig, SplitThresholds, Status, Step, StoreProgress, UnmetRule,
    is_merge_barrier,
};
pub use scheduler::{Scheduler, StateCopy};
pub use stores::{
    Fault, JoinOutcome, JoinRequest, ProbeResult, Responder, STANDBY_LEASE, Store, StoreFilter,
    StoreInfo, StoreState, StoreStats, is_old_release,
};
pub use time::{ClockSource, Correction, IdBatch, RecoveryOutcome};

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
