//! Multi-Raft: runs the Raft groups of all regions on one store.
//!
//! A [`Store`] holds one peer for each of its regions. A peer consists of a Raft node, its log and
//! its pending requests. The [`Applier`] applies committed entries to the engine. The store and the
//! applier are state machines that never block. A driver feeds them inputs and performs their
//! outputs, using threads in production and virtual time in the simulator.
//!
//! ```text
//!  requests, messages, ticks          LogSynced, Applied, EngineSynced
//!            │                                     ▲
//!            ▼                                     │
//!  store/ Store::step ── peer/ propose ── raft ── handle_ready ──► log batch, messages, tasks
//!                                                                       │
//!                                                apply/ Applier ◄───────┘ entries, snapshots
//! ```
//!
//! # Layout
//!
//! | directory | contents |
//! |---|---|
//! | `peer/` | one replica of one region. It does not import `store/`. |
//! | `store/` | all peers of a store, the map of their key ranges, and the components that work across peers |
//! | `apply/` | the applier |
//! | `admin/` | one file per command that changes a region, with its propose, apply and post-apply steps |
//! | `traffic/` | traffic statistics for heartbeats, and load-based splits |
//! | `shell/` | the threads that drive the store and the applier |
//!
//! # Durability
//!
//! Entries, votes and terms are written to the Raft log (`raft_log`). One fsync covers all regions
//! that wrote in a loop iteration. Messages that acknowledge those writes are sent only after the
//! fsync. Applied entries are written to the engine together with the applied index, without an
//! fsync.
//!
//! The store syncs the engine (`Output::SyncEngine`) before it compacts a log, removes the log of a
//! destroyed peer, or deletes the file of an installed snapshot. After a crash, a region's log
//! therefore holds every entry after the engine's applied index, or a snapshot file covers the gap.
//! If neither is true, the store fails to open (`store/open.rs`).
#![forbid(unsafe_code)]

mod admin;
pub mod apply;
mod command;
mod config;
mod error;
mod events;
mod invariants;
mod known_ids;
pub mod lock_table;
mod log_storage;
mod merge_state;
pub mod message;
#[cfg(feature = "mutants")]
mod mutants;
mod peer;
mod region_event;
mod replicas;
mod report;
mod request;
pub mod shell;
pub mod snapshot;
pub mod split_check;
pub mod state;
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;
mod tombstones;
pub mod traffic;

pub use admin::merge::MergeCommand;
pub use apply::{Applier, StateMachine};
pub use command::{AdminCommand, SplitChild};
pub use config::{SplitConfig, StoreConfig, TICK};
pub use error::{Error, Result};
pub use known_ids::highest_id;
pub use log_storage::logged_command;
pub use merge_state::{MergeId, MergePoint, MergeState};
pub use message::StoreMessage;
#[cfg(feature = "mutants")]
pub use mutants::MUTANTS;
pub use peer::view::{Lease, PeerView, Supporters};
pub use region_event::{RegionEvent, RegionEventKind};
pub use replicas::replicas;
pub use report::RegionReport;
pub use store::{Store, StoreHealth};
