//! Simulates a whole cluster under fault injection. It runs the real stores, appliers, Raft logs
//! and snapshots, and a real scheduler with one or three members.
//!
//! - `simulation` samples the options of a run, and `run` drives the run through its phases.
//! - `machine` defines the process types and their disks, and `process` drives a store.
//! - `lsm` runs and checks the on-disk storage engine, in the seeds that use it.
//! - `schedulers` routes requests to the scheduler members, and `members` replaces members.
//! - `operators` carries heartbeats and operator steps between the stores and the scheduler.
//! - `harness` holds the shared state outside the machines.
//! - `clients` reads and writes keys using possibly stale routes, and `txn` runs transactional
//!   workloads.
//! - `feeds` defines a variant of the simulation with change feeds, and `run::idle` one with idle periods.
//! - `placement` simulates an admin that splits and merges regions and moves peers at random.
//! - `rules` sets placement rules, and checks that the cluster meets them.
//! - `sickness` and `corruption` inject lasting faults, and `liveness` checks that the cluster copes.
//! - `saturation` checks the throughput of a cluster whose disks are its limit, and then become slow.
//! - `status` computes the production health verdict, and checks it against the clients.
//! - `last_copy` checks that no region loses its only intact replica.
//! - `invariants` and `merges` check the stores, and `check::history` checks the client histories.

mod clients;
mod command;
mod corruption;
mod expiry;
mod feeds;
mod final_state;
mod harness;
mod invariants;
mod last_copy;
mod liveness;
mod lsm;
mod machine;
mod members;
mod merges;
mod operators;
mod options;
mod placement;
mod process;
mod recovery;
mod registration;
mod required;
mod rules;
mod run;
mod saturation;
mod schedulers;
mod serializable;
mod sickness;
mod simulation;
mod status;
mod txn;
mod world;

pub use expiry::Expiry;
pub use feeds::Feeds;
pub use run::idle::Idle;
pub use serializable::Serializable;
pub use simulation::{LIVENESS_MUTANTS, Stores};

use crate::{nemesis::NemesisAction, world::MachineId};
use raftstore::store::Token;
use types::RegionId;

/// A scenario event that occurs outside the machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// A client's think time has elapsed, and it issues its next operation.
    Client(usize),
    /// A client's request times out.
    Timeout(usize, Token),
    /// A client that saturates the disks retries its write.
    Write(usize),
    /// The stores send their heartbeats.
    SendHeartbeats,
    /// The admin may make a random conf change.
    MovePeer,
    /// The admin splits a random region.
    Split,
    /// The admin splits the given region.
    SplitRegion(RegionId),
    /// The admin merges two random neighbours.
    Merge,
    /// The stores that were chosen for the quorum loss fail.
    LoseQuorum,
    /// Advances the round trip that moves a newly split region off a store and back (see
    /// `placement::round_trip`).
    RoundTrip,
    /// The admin requests a leader transfer.
    TransferLeader,
    /// The admin starts or continues replacing a scheduler member.
    ReplaceScheduler,
    /// The nemesis injects or heals a fault.
    Fault(NemesisAction),
    /// A store that was low on space gets its space back.
    FreeSpace(MachineId),
    /// A store is about to lose its Raft log, or loses it.
    LoseLog(run::lost_logs::LogAction),
    /// Checks whether the current phase has reached its goal.
    CheckPhase,
    /// The admin asks for the health verdict.
    CheckStatus,
    /// An idle period begins or ends.
    Idle(run::idle::IdleAction),
}

impl From<NemesisAction> for Action {
    fn from(action: NemesisAction) -> Action {
        Action::Fault(action)
    }
}
