//! Executes requests against key states and memoizes the results.
//!
//! The search encounters the same few states of a key over and over. Each distinct state therefore
//! gets an ID, and each request's result is cached by the IDs of its keys' states. As a result, the
//! real commands run thousands of times instead of millions.

use std::collections::HashMap;

use engine::ColumnFamily;
use txn::{
    Error, KeyError, Lock, Read, Write, WriteKind,
    commands::{
        BatchRollback, CheckSecondaryLocks, CheckTxnStatus, Cleanup, Command, Commit, Mutation,
        MutationOp, PessimisticAction, PessimisticKey, PessimisticLock, Prewrite, ResolveLocks,
        TxnAction,
    },
    layout::split_version,
};
use types::{Bytes, Cf, Modify, TimeStamp, key};

use super::{
    hash::Map,
    plan::{KEYS, Mode, Plan},
};
use crate::support::{Store, bytes, ts};

/// A compact timestamp. Zero means none.
pub(crate) type Ts = u8;

/// A request to a store. Transactions are identified by start timestamp, and keys by their index in
/// [`KEYS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Request {
    Get {
        key: usize,
        at: Ts,
        resolved: [Ts; 3],
    },
    /// Acquires a pessimistic lock on the transaction's primary.
    Lock {
        start: Ts,
        for_update: Ts,
        primary: usize,
    },
    /// Prewrites the keys of plan `txn` that are set in the bitmask `keys`.
    Prewrite {
        txn: usize,
        start: Ts,
        for_update: Ts,
        keys: u8,
    },
    Commit {
        start: Ts,
        commit: Ts,
        key: usize,
    },
    Rollback {
        start: Ts,
        key: usize,
    },
    /// A CheckTxnStatus request from a client that encountered an expired lock. If that lock was
    /// pessimistic, the client asks for its removal without a rollback record.
    CheckExpired {
        start: Ts,
        primary: usize,
        force_sync: bool,
        was_pessimistic: bool,
    },
    /// Like `CheckExpired`, but from an older client that does not support async commit.
    Cleanup {
        start: Ts,
        primary: usize,
    },
    /// A CheckTxnStatus request from a blocked reader. The request pushes the lock's
    /// `min_commit_ts`.
    Push {
        start: Ts,
        primary: usize,
        caller: Ts,
    },
    CheckSecondary {
        start: Ts,
        key: usize,
    },
    /// Resolves the lock on `key`. If `commit` is zero, the lock is rolled back.
    Resolve {
        start: Ts,
        commit: Ts,
        key: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Response {
    /// The result of a read, as the index of the plan that wrote the value.
    Value(Option<usize>),
    /// Another transaction's lock blocked the request.
    Locked,
    /// The prewrite succeeded with this `min_commit_ts`. Zero means that the client must fetch a
    /// commit timestamp.
    Prewritten(Ts),
    /// The transaction committed at this timestamp.
    Committed(Ts),
    /// The transaction was rolled back, or must abort because of a write conflict.
    Aborted,
    /// The request needs a newer timestamp. Either a commit was below `min_commit_ts`, or a
    /// pessimistic lock request found a newer version.
    Expired,
    /// The transaction's pessimistic lock is missing.
    PessimisticLockNotFound,
    /// The lock still exists. The fields are the lock's async-commit flag and its `min_commit_ts`.
    InFlight {
        is_async: bool,
        min_commit: Ts,
    },
    /// The lock's `min_commit_ts` was pushed, so the reader may bypass the lock.
    Pushed,
    Done,
}

impl Request {
    /// Returns a bitmask of the keys that the request reads or modifies.
    fn keys(self) -> u8 {
        match self {
            Request::Prewrite { keys, .. } => keys,
            Request::Get { key, .. }
            | Request::Commit { key, .. }
            | Request::Rollback { key, .. }
            | Request::CheckSecondary { key, .. }
            | Request::Resolve { key, .. }
            | Request::Lock { primary: key, .. }
            | Request::CheckExpired { primary: key, .. }
            | Request::Cleanup { primary: key, .. }
            | Request::Push { primary: key, .. } => 1 << key,
        }
    }
}

/// The stored records of one key, in raw and decoded form.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyState {
    records: Vec<(Cf, Bytes, Bytes)>,
    pub(crate) lock: Option<Lock>,
    /// The key's commit records as `(commit_ts, start_ts)` pairs. Rollback records are excluded.
    pub(crate) commits: Vec<(Ts, Ts)>,
}

impl KeyState {
    /// Returns the timestamp at which transaction `start` committed on this key.
    pub(crate) fn commit_of(&self, start: Ts) -> Option<Ts> {
        self.commits.iter().find(|(_, by)| *by == start).map(|(at, _)| *at)
    }

    /// Returns the lock of transaction `start`, whether pessimistic or prewritten.
    pub(crate) fn lock_of(&self, start: Ts) -> Option<&Lock> {
        self.lock.as_ref().filter(|lock| lock.start_ts == ts(start.into()))
    }
}

type Outcome = (Response, [u32; 3], Ts);

/// All key states seen so far, and the cached results of requests on them.
pub(crate) struct Stores {
    plans: [Plan; 3],
    states: Vec<KeyState>,
    /// Maps a key's raw records to its state ID.
    state_ids: HashMap<Vec<(Cf, Bytes, Bytes)>, u32>,
    outcomes: Map<(Request, [u32; 3], Ts), Outcome>,
}

impl Stores {
    pub(crate) fn new(plans: [Plan; 3]) -> Stores {
        // State 0 is a key without any records. Every key starts in this state.
        let state_ids = HashMap::from([(Vec::new(), 0)]);
        Stores { plans, states: vec![KeyState::default()], state_ids, outcomes: Map::default() }
    }

    pub(crate) fn state(&self, state_id: u32) -> &KeyState {
        &self.states[state_id as usize]
    }

    /// Returns the number of commands that were actually executed.
    pub(crate) fn commands(&self) -> usize {
        self.outcomes.len()
    }

    /// Runs `request`, or looks up its cached result. Returns the response, the new key states and
    /// the store's new `max_ts`.
    pub(crate) fn run(&mut self, request: Request, keys: [u32; 3], max_ts: Ts) -> Outcome {
        let accessed_states: [u32; 3] =
            std::array::from_fn(|key| if request.keys() & 1 << key == 0 { 0 } else { keys[key] });
        let outcome = match self.outcomes.get(&(request, accessed_states, max_ts)) {
            Some(outcome) => *outcome,
            None => {
                let outcome = self.execute(request, accessed_states, max_ts);
                self.outcomes.insert((request, accessed_states, max_ts), outcome);
                outcome
            }
        };
        let (response, after, max_ts) = outcome;
        let keys = std::array::from_fn(|key| {
            if request.keys() & 1 << key == 0 { keys[key] } else { after[key] }
        });
        (response, keys, max_ts)
    }

    /// Executes `request` on a fresh store that contains only the given key states.
    fn execute(&mut self, request: Request, keys: [u32; 3], max_ts: Ts) -> Outcome {
        let mut store = Store::new();
        store.concurrency.raise_max_ts(ts(max_ts.into()));
        for state in keys {
            let records = self.states[state as usize].records.iter().cloned();
            let puts: Vec<_> =
                records.map(|(cf, key, value)| Modify::Put { cf, key, value }).collect();
            store.apply(&puts);
        }

        let response = self.handle(&mut store, request);
        assert!(store.concurrency.is_empty(), "the request left an in-memory lock behind");

        let mut after: [Vec<_>; 3] = Default::default();
        for (column_family, stored, value) in store.all() {
            let (cf, encoded) = match column_family {
                ColumnFamily::Lock => (Cf::Lock, &stored[..]),
                ColumnFamily::Write => (Cf::Write, split_version(&stored).unwrap().0),
                _ => panic!("unexpected value in the default column family"),
            };
            let user = key::decode_exact(encoded).unwrap();
            let index = KEYS.iter().position(|key| key.as_bytes() == &user[..]).unwrap();
            after[index].push((cf, stored.clone(), value));
        }

        (
            response,
            after.map(|records| self.intern(records)),
            compact_ts(store.concurrency.max_ts()),
        )
    }

    fn intern(&mut self, records: Vec<(Cf, Bytes, Bytes)>) -> u32 {
        if let Some(state_id) = self.state_ids.get(&records) {
            return *state_id;
        }

        let state_id = self.states.len() as u32;
        self.state_ids.insert(records.clone(), state_id);
        let mut state = KeyState::default();
        for (cf, stored, value) in &records {
            if *cf == Cf::Lock {
                state.lock = Some(Lock::decode(value).unwrap());
                continue;
            }
            let write = Write::decode(value).unwrap();
            if write.kind != WriteKind::Rollback {
                let commit_ts = split_version(stored).unwrap().1;
                state.commits.push((compact_ts(commit_ts), compact_ts(write.start_ts)));
            }
        }

        self.states.push(KeyState { records, ..state });
        state_id
    }

    fn handle(&self, store: &mut Store, request: Request) -> Response {
        match request {
            Request::Get { key, at, resolved } => {
                let at = ts(at.into());
                let resolved = resolved.map(u64::from);
                store.concurrency.raise_max_ts(at);
                let read = Read { resolved: &resolved, ..Read::at(at) };
                match read.get(&*store.snapshot(), &name(key)) {
                    Ok(value) => Response::Value(value.map(|value| usize::from(value[0]))),
                    Err(Error::Key(KeyError::Locked(_))) => Response::Locked,
                    Err(error) => panic!("{error}"),
                }
            }
            Request::Lock { start, for_update, primary } => {
                let command = PessimisticLock {
                    keys: vec![PessimisticKey { key: name(primary), should_not_exist: false }],
                    primary: name(primary),
                    start_ts: ts(start.into()),
                    for_update_ts: ts(for_update.into()),
                    ttl: 1,
                    ..PessimisticLock::default()
                };
                run(store, &command, |_| Response::Done)
            }
            Request::Prewrite { txn, start, for_update, keys } => {
                let command = prewrite(&self.plans[txn], (txn, start, for_update), keys);
                let mut response = store.prewrite(&command);
                match response.errors.pop() {
                    None if response.one_pc_commit_ts != TimeStamp::ZERO => {
                        Response::Committed(compact_ts(response.one_pc_commit_ts))
                    }
                    None => Response::Prewritten(compact_ts(response.min_commit_ts)),
                    Some(KeyError::Locked(_)) => Response::Locked,
                    Some(KeyError::WriteConflict { .. }) => Response::Aborted,
                    Some(KeyError::PessimisticLockNotFound { .. }) => {
                        Response::PessimisticLockNotFound
                    }
                    Some(error) => panic!("{error}"),
                }
            }
            Request::Commit { start, commit, key } => {
                let command = Commit {
                    keys: vec![name(key)],
                    start_ts: ts(start.into()),
                    commit_ts: ts(commit.into()),
                    missing_is_success: false,
                };
                run(store, &command, |at| Response::Committed(compact_ts(at)))
            }
            Request::Rollback { start, key } => {
                let command = BatchRollback { keys: vec![name(key)], start_ts: ts(start.into()) };
                run(store, &command, |()| Response::Aborted)
            }
            Request::Cleanup { start, primary } => {
                let key = name(primary);
                let start_ts = ts(start.into());
                let command = Cleanup { key, start_ts, current_ts: TimeStamp::ZERO };
                run(store, &command, |at| {
                    at.map_or(Response::Aborted, |at| Response::Committed(compact_ts(at)))
                })
            }
            Request::CheckExpired { start, primary, force_sync, was_pessimistic } => {
                let command = CheckTxnStatus {
                    primary: name(primary),
                    lock_ts: ts(start.into()),
                    current_ts: TimeStamp::MAX,
                    rollback_if_not_exist: true,
                    force_sync_commit: force_sync,
                    resolving_pessimistic_lock: was_pessimistic,
                    verify_is_primary: true,
                    ..CheckTxnStatus::default()
                };
                use TxnAction::{LockNotExistDoNothing, TtlExpirePessimisticRollback};
                run(store, &command, |status| match (status.lock, status.commit_ts) {
                    (Some(lock), _) => Response::InFlight {
                        is_async: lock.use_async_commit,
                        min_commit: compact_ts(lock.min_commit_ts),
                    },
                    _ if status.action == TtlExpirePessimisticRollback => Response::Done,
                    _ if status.action == LockNotExistDoNothing => Response::Done,
                    (None, TimeStamp::ZERO) => Response::Aborted,
                    (None, at) => Response::Committed(compact_ts(at)),
                })
            }
            Request::Push { start, primary, caller } => {
                let command = CheckTxnStatus {
                    primary: name(primary),
                    lock_ts: ts(start.into()),
                    caller_start_ts: ts(caller.into()),
                    current_ts: ts(caller.into()),
                    verify_is_primary: true,
                    ..CheckTxnStatus::default()
                };
                run(store, &command, |status| match status.action {
                    TxnAction::MinCommitTsPushed => Response::Pushed,
                    _ => Response::Done,
                })
            }
            Request::CheckSecondary { start, key } => {
                let command =
                    CheckSecondaryLocks { keys: vec![name(key)], start_ts: ts(start.into()) };
                run(store, &command, |found| match (found.locks.first(), found.commit_ts) {
                    (Some(lock), _) => Response::InFlight {
                        is_async: lock.use_async_commit,
                        min_commit: compact_ts(lock.min_commit_ts),
                    },
                    (None, TimeStamp::ZERO) => Response::Aborted,
                    (None, at) => Response::Committed(compact_ts(at)),
                })
            }
            Request::Resolve { start, commit, key } => {
                let txns = [(ts(start.into()), ts(commit.into()))].into();
                run(store, &ResolveLocks { keys: vec![name(key)], txns }, |_| Response::Done)
            }
        }
    }
}

/// Runs a command, and converts its result or its error into a `Response`.
fn run<C: Command>(
    store: &mut Store,
    command: &C,
    to_response: impl FnOnce(C::Response) -> Response,
) -> Response {
    match store.run(command) {
        Ok(result) => to_response(result),
        Err(Error::Key(error)) => match error {
            KeyError::CommitTsExpired { .. } => Response::Expired,
            KeyError::WriteConflict { .. } => Response::Expired,
            KeyError::Locked(_) => Response::Locked,
            KeyError::TxnLockNotFound { .. } | KeyError::PessimisticLockRolledBack { .. } => {
                Response::Aborted
            }
            // A delayed lock request arrived after the transaction had prewritten the key.
            KeyError::InvalidRequest(_) => Response::Done,
            KeyError::Committed { commit_ts, .. } => Response::Committed(compact_ts(commit_ts)),
            KeyError::TxnNotFound { .. } => Response::Done,
            error => panic!("{error}"),
        },
        Err(error) => panic!("{error}"),
    }
}

fn prewrite(plan: &Plan, (txn, start, for_update): (usize, Ts, Ts), keys: u8) -> Prewrite {
    let start_ts = ts(start.into());
    let next = TimeStamp(start_ts.0 + 1);
    let value = [txn as u8];
    let is_locked = |key| plan.is_pessimistic && key == plan.writes[0];
    let mutation = |&key: &usize| Mutation {
        op: if plan.lock_only & 1 << key == 0 { MutationOp::Put } else { MutationOp::Lock },
        key: name(key),
        value: bytes(value),
        pessimistic: if is_locked(key) {
            PessimisticAction::DoPessimisticCheck
        } else {
            PessimisticAction::Skip
        },
        ..Mutation::default()
    };

    let is_selected = |key: &&usize| keys & 1 << **key != 0;
    Prewrite {
        mutations: plan.writes.iter().filter(is_selected).map(mutation).collect(),
        primary: name(plan.writes[0]),
        start_ts,
        for_update_ts: ts(for_update.into()),
        lock_ttl: 1,
        min_commit_ts: next,
        max_commit_ts: if plan.has_tight_max_commit_ts { next } else { TimeStamp::ZERO },
        use_async_commit: plan.mode == Mode::Async,
        try_one_pc: plan.mode == Mode::OnePhase,
        secondaries: plan.writes[1..].iter().map(|&key| name(key)).collect(),
        ..Prewrite::default()
    }
}

fn name(key: usize) -> Bytes {
    bytes(KEYS[key])
}

fn compact_ts(ts: TimeStamp) -> Ts {
    ts.0.try_into().expect("timestamps in a search should fit in a u8")
}
