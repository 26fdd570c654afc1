//! Persists the state of a [`Scheduler`](scheduler::Scheduler) and replicates it with Raft.
//!
//! The scheduler produces records, and holds each response until the records that it depends on are
//! durable. This crate makes them durable. With several members the log is a Raft log, and
//! "durable" means "persisted on a quorum".
//!
//! - [`Replicated`] is the core of one member. It wraps the scheduler and a Raft node, and has no
//!   clock, threads or I/O.
//! - [`storage`] reads and writes a member's log and snapshot.
//! - [`SchedulerHandle`] is the I/O driver (the shell). It holds the core behind a mutex, runs a
//!   thread that writes and fsyncs the log in batches, and returns futures for responses that have
//!   to wait.
#![forbid(unsafe_code)]

mod replicated;
mod shell;
pub mod storage;

pub use replicated::{
    ApplySettings, PersistedState, Replicated, Settings, SnapshotTask, Task, TaskResult,
};
pub use shell::{
    Leadership, Options, SchedulerHandle, Transport, create, create_joining, exists, read_state,
};
