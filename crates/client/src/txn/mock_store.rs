//! Transaction support for the mock cluster. The stores run the real `txn` commands on the
//! in-memory engine, so tests exercise the production logic. All regions share one engine.

use std::{collections::BTreeSet, time::Duration};

use engine::{Engine, MemoryEngine, WriteBatch};
use types::{Bytes, Cf, KeyRange, Modify, TimeStamp};

use super::{
    Input, Machine, Output,
    command::{Command, KeyError, ReadAt, Reply, TxnResponse},
    direct,
};
use crate::{Error, Response, call::mock_cluster::MockCluster, request::Request};

/// The MVCC data and locks of the mock cluster, and the state of its TSO.
#[derive(Default)]
pub(crate) struct MockTxnStore {
    engine: MemoryEngine,
    memory: txn::Concurrency,
    last_ts: TimeStamp,
    /// The GC safe point. Reads below the safe point are rejected.
    safe_point: TimeStamp,
    /// For each upcoming prewrite, whether it must fall back to 2PC. Every prewrite consumes one
    /// entry.
    pub(crate) fall_back: std::collections::VecDeque<bool>,
}

/// The request keys or range that a command accesses.
pub(crate) struct AccessedKeys {
    pub(crate) keys: Vec<Bytes>,
    pub(crate) range: Option<KeyRange>,
}

pub(crate) fn accessed_keys(command: &Command) -> AccessedKeys {
    let keys = match command {
        Command::Scan { range, .. } | Command::Count { range, .. } => {
            return AccessedKeys { keys: Vec::new(), range: Some(range.clone()) };
        }
        Command::Get { key, .. } | Command::HeartBeat { primary: key, .. } => vec![key.clone()],
        Command::CheckStatus(check) => vec![check.primary.clone()],
        Command::Prewrite(prewrite) => {
            prewrite.mutations.iter().map(|mutation| mutation.key.clone()).collect()
        }
        Command::Lock(lock) => lock.keys.clone(),
        Command::BatchGet { keys, .. }
        | Command::Commit { keys, .. }
        | Command::Rollback { keys, .. }
        | Command::Unlock { keys, .. }
        | Command::CheckSecondaries { keys, .. }
        | Command::Resolve { keys, .. } => keys.clone(),
    };
    AccessedKeys { keys, range: None }
}

impl MockTxnStore {
    /// Executes one command as a store would.
    pub(crate) fn run(&mut self, command: Command) -> TxnResponse {
        match command {
            Command::Get { key, at } => {
                self.read(&at, |read, snapshot| direct::read_key(read, snapshot, &key))
            }
            Command::BatchGet { keys, at } => {
                self.read(&at, |read, snapshot| direct::read_keys(read, snapshot, &keys))
            }
            Command::Scan { range, limit, keys_only, direction, at } => self
                .read(&at, |read, snapshot| {
                    direct::scan(read, snapshot, &range, limit, keys_only, direction)
                }),
            Command::Count { range, at } => {
                self.read(&at, |read, snapshot| direct::count(read, snapshot, &range))
            }
            Command::Prewrite(mut prewrite) => {
                if self.fall_back.pop_front().unwrap_or_default() {
                    // No commit timestamp can be that low.
                    prewrite.max_commit_ts = TimeStamp(1);
                }
                let result = self.execute(&direct::prewrite(prewrite));
                let result = result.expect("prewrite must report key errors in its result");
                self.memory.release(&result.memory_locks);
                direct::prewritten(result)
            }
            Command::Commit { keys, start_ts, commit_ts, .. } => {
                let missing_is_success = false;
                let commit =
                    txn::commands::Commit { keys, start_ts, commit_ts, missing_is_success };
                self.respond(&commit, |commit_ts| TxnResponse::ok(Reply::Committed(commit_ts)))
            }
            Command::Rollback { keys, start_ts } => {
                self.respond(&txn::commands::BatchRollback { keys, start_ts }, |()| done_response())
            }
            Command::Lock(lock) => {
                let keys = lock.keys.clone();
                self.respond(&direct::lock(lock), |result| direct::locked(keys, result))
            }
            Command::Unlock { keys, start_ts, for_update_ts } => {
                let command = txn::commands::PessimisticRollback { keys, start_ts, for_update_ts };
                self.respond(&command, |()| done_response())
            }
            Command::CheckStatus(check) => {
                self.respond(&direct::check_status(check), direct::status)
            }
            Command::CheckSecondaries { keys, start_ts } => {
                let command = txn::commands::CheckSecondaryLocks { keys, start_ts };
                self.respond(&command, direct::secondaries)
            }
            Command::Resolve { keys, start_ts, commit_ts } => {
                let txns = [(start_ts, commit_ts)].into();
                self.respond(&txn::commands::ResolveLocks { keys, txns }, |_| done_response())
            }
            Command::HeartBeat { primary, start_ts, ttl_ms } => {
                let command = txn::commands::TxnHeartBeat {
                    primary,
                    start_ts,
                    advise_ttl: ttl_ms,
                    ..Default::default()
                };
                self.respond(&command, |_| done_response())
            }
        }
    }

    fn snapshot(&self) -> std::sync::Arc<dyn engine::Snapshot> {
        self.engine.snapshot().unwrap()
    }

    fn read(
        &mut self,
        at: &ReadAt,
        read: impl FnOnce(&txn::Read<'_>, &dyn engine::Snapshot) -> txn::Result<TxnResponse>,
    ) -> TxnResponse {
        if at.version < self.safe_point {
            return TxnResponse::rejected(vec![self.below_safe_point(at.version)]);
        }
        self.memory.raise_max_ts(at.version);
        let resolved = direct::resolved(at);
        let options = txn::Read { resolved: &resolved, ..txn::Read::at(at.version) };
        read(&options, &*self.snapshot()).unwrap()
    }

    fn execute<C: txn::commands::Command>(&mut self, command: &C) -> Result<C::Response, KeyError> {
        if let Some(ts) = command.raises_max_ts() {
            self.memory.raise_max_ts(ts);
        }
        if let Some(ts) = command.start_ts_to_check()
            && ts < self.safe_point
        {
            return Err(self.below_safe_point(ts));
        }

        let outcome = match command.run(&*self.snapshot(), &self.memory) {
            Ok(outcome) => outcome,
            Err(txn::Error::Key(txn::KeyError::InvalidRequest(reason))) => panic!("{reason}"),
            Err(txn::Error::Key(error)) => return Err(direct::key_error(error)),
            Err(error) => panic!("{error}"),
        };

        let mut batch = WriteBatch::new();
        for change in outcome.changes {
            match change {
                Modify::Put { cf, key, value } => batch.put(cf, key, value),
                Modify::Delete { cf, key } => batch.delete(cf, key),
                Modify::DeleteRange { .. } => panic!("transaction commands must not delete ranges"),
            }
        }
        self.engine.write(batch).unwrap();
        Ok(outcome.response)
    }

    fn below_safe_point(&self, ts: TimeStamp) -> KeyError {
        direct::key_error(txn::KeyError::BelowSafePoint { ts, safe_point: self.safe_point })
    }

    /// Runs GC on `keys` and advances the safe point.
    pub(crate) fn gc(&mut self, keys: Vec<Bytes>, safe_point: TimeStamp) {
        let gc = txn::commands::Gc { keys, safe_point, limit: usize::MAX };
        assert_eq!(self.execute(&gc), Ok(Vec::new()), "GC must finish all keys");
        self.safe_point = safe_point;
    }

    fn respond<C: txn::commands::Command>(
        &mut self,
        command: &C,
        to_response: impl FnOnce(C::Response) -> TxnResponse,
    ) -> TxnResponse {
        match self.execute(command) {
            Ok(result) => to_response(result),
            Err(error) => TxnResponse::rejected(vec![error]),
        }
    }

    /// Returns the keys that are currently locked.
    pub(crate) fn locks(&self) -> BTreeSet<Bytes> {
        let mut iter = self.snapshot().iter(Cf::Lock.into(), &KeyRange::all()).unwrap();
        let mut locks = BTreeSet::new();
        let mut found = iter.seek_to_first().unwrap();
        while found {
            locks.insert(types::key::decode_exact(iter.key()).unwrap().into());
            found = iter.next().unwrap();
        }
        locks
    }
}

fn done_response() -> TxnResponse {
    TxnResponse::ok(Reply::Done)
}

/// A running state machine and its next input.
pub(crate) struct Running<M> {
    machine: M,
    next: Input,
}

impl<M> Running<M> {
    pub(crate) fn new(machine: M) -> Running<M> {
        Running { machine, next: Input::Start }
    }
}

impl MockCluster {
    /// Allocates a timestamp greater than all previous ones.
    pub(crate) fn next_timestamp(&mut self) -> TimeStamp {
        let now = TimeStamp::compose(u64::try_from(self.now.as_millis()).unwrap(), 0);
        self.txn_store.last_ts = TimeStamp(self.txn_store.last_ts.0 + 1).max(now);
        self.txn_store.last_ts
    }

    /// Executes a command across all affected regions.
    pub(crate) fn command(
        &mut self,
        command: Command,
        timeout: Duration,
    ) -> Result<TxnResponse, Error> {
        self.options.timeout = timeout;
        match self.run(Request::Txn(command))? {
            Response::Txn(response) => Ok(*response),
            other => panic!("expected a transactional response, got {other:?}"),
        }
    }

    /// Runs one step of a state machine and executes its output. Returns the result if the state
    /// machine has finished.
    pub(crate) fn step<M: Machine>(&mut self, running: &mut Running<M>) -> Option<M::Result> {
        let input = std::mem::replace(&mut running.next, Input::Timer);
        running.next = match running.machine.step(self.now, input) {
            Output::Done(result) => return Some(result),
            Output::Run { command, timeout } => Input::Ran(self.command(command, timeout)),
            Output::Timestamp => Input::Timestamp(Ok(self.next_timestamp())),
            Output::Wait(duration) => {
                self.now += duration;
                Input::Timer
            }
        };
        None
    }

    /// Drives a state machine to completion. Returns `None` if the client crashes first.
    pub(crate) fn drive<M: Machine>(&mut self, machine: M) -> Option<M::Result> {
        self.resume(Running::new(machine))
    }

    /// Like [`Self::drive`], for a state machine that has already started.
    pub(crate) fn resume<M: Machine>(&mut self, mut running: Running<M>) -> Option<M::Result> {
        for _ in 0..100_000 {
            if self.is_crashed {
                return None;
            }
            if let Some(result) = self.step(&mut running) {
                return (!self.is_crashed).then_some(result);
            }
        }
        panic!("state machine did not finish within 100000 steps");
    }
}
