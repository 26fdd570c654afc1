//! A replicated store without threads, whose state machines are driven externally. The simulator
//! uses it to pause, crash and interleave stores at any point. Requests take the same path through
//! this crate as in a threaded store.

use std::{fmt, sync::Arc};

use raft_log::RaftLog;
use raftstore::{
    StateMachine,
    shell::{Commits, ManualDriver, StoreHandle, Views},
    store::{Input, Response, Token},
};
use txn::Concurrency;
use types::{ApiMode, KeyRange, RegionError, TimeStamp};

use super::{proposal::Ticket, resolved::Transactions};
use crate::{
    command::CommandResult, consistency::ConsistencyChecks, fences::FenceIndex,
    machine::CommandMachine, safe_point::SafePoint,
};

/// The request side of an externally driven store. Pass it to
/// [`Storage::driven`](super::Storage::driven).
pub struct Driven {
    pub(super) handle: StoreHandle<CommandResult, Ticket>,
    pub(super) log: RaftLog,
    pub(super) safe_point: SafePoint,
    pub(super) fences: FenceIndex,
    pub(super) consistency: ConsistencyChecks,
    pub(super) empty_ranges: Arc<txn::EmptyRanges>,
    pub(super) summaries: Arc<txn::Summaries>,
    pub(super) lineage: Arc<crate::feed::lineage::Lineage>,
    pub(super) concurrency: Arc<Concurrency>,
}

impl fmt::Debug for Driven {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driven").field("handle", &self.handle).finish_non_exhaustive()
    }
}

/// The driver side of an externally driven store. The external driver uses it to receive the
/// store's requests and to complete them.
#[derive(Debug)]
pub struct Driver {
    manual_driver: ManualDriver<CommandResult, Ticket>,
    commits: Transactions,
}

/// Applies the Raft log entries that this crate proposes, on behalf of an external driver.
#[derive(Debug)]
pub struct EntryApplier(CommandMachine);

impl Driven {
    /// Creates the request side, the driver side and the entry applier of a store. The external
    /// driver must write to `log` and keep `views` up to date. Request tokens start after
    /// `last_token`.
    pub fn new(
        api: ApiMode,
        log: RaftLog,
        views: Arc<Views>,
        last_token: Token,
    ) -> (Driven, Driver, EntryApplier) {
        let (handle, manual_driver) = ManualDriver::open(views, last_token);
        let safe_point = SafePoint::default();
        let fences = FenceIndex::new(api);
        let machine = CommandMachine::new(api, safe_point.clone(), fences.clone(), log.clone());
        let consistency = machine.consistency.clone();
        let empty_ranges = Arc::clone(&machine.empty_ranges);
        let summaries = Arc::clone(&machine.summaries);
        let lineage = Arc::clone(&machine.lineage);
        let concurrency = Arc::new(Concurrency::new());
        let commits = Transactions(Arc::clone(&concurrency));
        (
            Driven {
                handle,
                log,
                safe_point,
                fences,
                consistency,
                empty_ranges,
                summaries,
                lineage,
                concurrency,
            },
            Driver { manual_driver, commits },
            EntryApplier(machine),
        )
    }
}

impl Driver {
    /// Takes the inputs that have been queued for the store since the last call.
    pub fn inputs<A>(&mut self) -> Vec<Input<A>> {
        self.manual_driver.inputs()
    }

    /// Raises `max_ts` to `ts` for a read of the stored key range `range`. Returns true if no
    /// in-memory lock in the range can still commit at or below `ts`.
    pub fn check_read_ts(&self, range: &KeyRange, ts: TimeStamp) -> bool {
        self.commits.check_read_ts(range, ts)
    }

    /// Completes a write request with its result, or fails a read request.
    pub fn respond(&mut self, token: Token, result: Result<(), RegionError>) {
        self.manual_driver.respond(token, result.map(|()| Response::Written(CommandResult::Done)));
    }

    /// Completes a read request that the store granted in `term`.
    pub fn grant_read(&mut self, token: Token, term: u64) {
        self.manual_driver.allow_read(token, term);
    }
}

impl EntryApplier {
    /// Returns the state machine. The driver's own state machine must forward its calls there.
    pub fn machine(&mut self) -> &mut impl StateMachine {
        &mut self.0
    }
}
