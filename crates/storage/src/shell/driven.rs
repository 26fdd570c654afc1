//! A replicated store whose machines somebody else drives: the simulator, which has them stand still, crash and meet each
//! other at any moment. Requests take the same way through this crate as in a store with threads.

use std::{fmt, sync::Arc};

use raft_log::RaftLog;
use raftstore::{
    Machine,
    apply::Changes,
    shell::{Commits, Desk, StoreHandle, Views},
    store::{Input, Response, Token},
};
use txn::Concurrency;
use types::{ApiMode, Bytes, KeyRange, RegionError, TimeStamp};

use super::{proposal::Ticket, resolved::Transactions};
use crate::{command::Answer, machine::CommandMachine, safe_point::SafePoint};

/// The outer end of a driven store, for [`StorageOptions::driven`](super::StorageOptions).
pub struct Driven {
    pub(super) handle: StoreHandle<Answer, Ticket>,
    pub(super) log: RaftLog,
    pub(super) safe_point: SafePoint,
    pub(super) memory: Arc<Concurrency>,
}

impl fmt::Debug for Driven {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driven").field("handle", &self.handle).finish_non_exhaustive()
    }
}

/// Who drives the machines of a store takes what they are asked from here.
#[derive(Debug)]
pub struct Driver {
    desk: Desk<Answer, Ticket>,
    commits: Transactions,
}

/// What entries mean that this crate has proposed.
#[derive(Debug)]
pub struct Entries(CommandMachine);

impl Driven {
    /// The outer end, the inner one, and what entries mean. The driver has `log` and keeps `views`; its requests are named
    /// by tokens after `last`.
    pub fn new(
        api: ApiMode,
        log: RaftLog,
        views: Arc<Views>,
        last: Token,
    ) -> (Driven, Driver, Entries) {
        let (handle, desk) = Desk::open(views, last);
        let safe_point = SafePoint::default();
        let machine = CommandMachine { api, safe_point: safe_point.clone() };
        let memory = Arc::new(Concurrency::new());
        let commits = Transactions(Arc::clone(&memory));
        (Driven { handle, log, safe_point, memory }, Driver { desk, commits }, Entries(machine))
    }
}

impl Driver {
    /// What has come for the store since the last call.
    pub fn inputs<A>(&mut self) -> Vec<Input<A>> {
        self.desk.inputs()
    }

    /// Whether nobody commits under the stored keys of `range` at or below `ts` any more, as a store may ask.
    pub fn are_over(&self, range: &KeyRange, ts: TimeStamp) -> bool {
        self.commits.are_over(range, ts)
    }

    /// What the store has made of a request that writes, or why there is nothing to read.
    pub fn answer(&mut self, token: Token, result: Result<(), RegionError>) {
        self.desk.answer(token, result.map(|()| Response::Written(Answer::Done)));
    }

    /// The store has granted a read, in `term`.
    pub fn may_read(&mut self, token: Token, term: u64) {
        self.desk.may_read(token, term);
    }
}

impl Entries {
    /// Makes the changes of one entry.
    ///
    /// # Errors
    /// Those of the engine, and an entry that nobody here has proposed.
    pub fn apply(
        &mut self,
        command: &Bytes,
        changes: &mut Changes<'_>,
    ) -> Result<(), engine::Error> {
        self.0.apply(command, changes).map(|_| ())
    }

    /// A snapshot from a store is about to be installed that has lost versions below `safe_point`.
    pub fn installing(&mut self, safe_point: TimeStamp) {
        self.0.installing(safe_point);
    }
}
