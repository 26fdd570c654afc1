//! Stores in the simulator: the real stores, appliers, Raft logs, snapshots and the real scheduler, or a group of three, under
//! every fault, from one seed.
//!
//! `process` is a store on its machine, `machine` what may run on one, `schedulers` how schedulers find each other and are found,
//! `members` how they are replaced, `orders` what stores and the scheduler tell each other. Outside of machines (`outside`), `clients` write and read by routes that may be old, `txn` moves money in
//! transactions, `placement` moves what could stay; `judge` hears what stores do, and `check::history` judges what clients
//! saw. `run` says what a run is, from the first event to the verdict.

mod aims;
mod clients;
mod command;
mod judge;
mod machine;
mod members;
mod operators;
mod options;
mod outside;
mod placement;
mod process;
mod recovery;
mod registration;
mod required;
mod run;
mod schedulers;
mod txn;
mod world;

pub use run::Stores;

use crate::nemesis::Plan;
use raftstore::store::Token;
use types::RegionId;

/// What happens outside of machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// A client has thought enough.
    Client(usize),
    /// A client has waited long.
    Patience(usize, Token),
    /// Stores say that they are there.
    Report,
    /// The operator takes a step.
    Place,
    /// The operator has a region split.
    Split,
    /// The operator has this region split.
    SplitOf(RegionId),
    /// A region that was just made moves away and comes back.
    Travel,
    /// The operator has a leadership handed over.
    Transfer,
    /// The operator has members of the schedulers' group replaced.
    Members,
    /// A fault strikes, or ends.
    Fault(Plan),
    /// Whether the aim of the phase is reached is looked at.
    Look,
}

impl From<Plan> for Action {
    fn from(plan: Plan) -> Action {
        Action::Fault(plan)
    }
}
