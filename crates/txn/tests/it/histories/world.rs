//! Simulates a store and its clients, one random action at a time.

use engine::ColumnFamily;
use txn::{
    Error, Key, KeyError, Lock, Read, Reader, ScanOptions,
    commands::{
        BatchRollback, CheckSecondaryLocks, CheckTxnStatus, Command, Commit, Gc, Mutation,
        MutationOp, PessimisticRollback, Prewrite, PrewriteResponse, ResolveLocks, TxnHeartBeat,
        TxnStatus,
    },
    find_locks,
    gc::find_garbage,
};
use types::{Bytes, KeyRange, Modify, TimeStamp};

use super::{
    client::{Client, Locked, Mode},
    oracle::{ObservedRead, Oracle},
};
use crate::support::{Store, bytes, ts};

const KEYS: [&str; 4] = ["a", "b", "ba", "c"];

/// A random action. The fields select the operation, the client, the key and the operation's
/// variations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Action {
    pub kind: u8,
    pub actor: u8,
    pub key: u8,
    pub flags: u8,
}

/// A prewrite that has been evaluated but not yet applied, as if it were in the Raft log.
struct PendingPrewrite {
    changes: Vec<Modify>,
    response: PrewriteResponse,
    /// The index of the client to notify once the prewrite is applied, and the client's request.
    /// `None` if the response is lost.
    requester: Option<(usize, Prewrite)>,
}

/// The complete state of a simulated history.
pub(crate) struct World {
    store: Store,
    clock: u64,
    safe_point: u64,
    clients: Vec<Client>,
    reads: Vec<ObservedRead>,
    pending: Option<PendingPrewrite>,
}

impl World {
    pub(crate) fn new() -> World {
        World {
            store: Store::new(),
            clock: 1,
            safe_point: 0,
            clients: Vec::new(),
            reads: Vec::new(),
            pending: None,
        }
    }

    fn now(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Applies the pending prewrite, if any, and delivers its response.
    fn apply_pending(&mut self) {
        let Some(PendingPrewrite { changes, response, requester }) = self.pending.take() else {
            return;
        };
        self.store.apply(&changes);
        self.store.concurrency.release(&response.memory_locks);
        if let Some((actor, request)) = requester {
            self.handle_prewrite_response(actor, &request, &response);
        }
    }

    /// Runs a command. Applies the pending prewrite first, because a real command would wait for
    /// the prewrite's latches.
    fn run<C: Command>(&mut self, command: &C) -> Result<C::Response, Error> {
        self.apply_pending();
        self.store.run(command)
    }

    pub(crate) fn step(&mut self, action: Action) {
        let Action { kind, actor, key, flags } = action;
        let key = bytes(KEYS[usize::from(key) % KEYS.len()]);
        if self.clients.is_empty() || kind % 16 == 0 {
            return self.begin_txn(actor, flags);
        }

        // Prefer the most recently started clients, so that transactions tend to finish.
        let candidates = if flags < 0xf0 { 4 } else { self.clients.len() };
        let actor =
            self.clients.len() - 1 - usize::from(actor) % self.clients.len().min(candidates);
        match kind % 16 {
            2 => self.lock(actor, &key, flags),
            1 | 3..=5 => self.prewrite(actor, &key, flags),
            6 | 7 => self.commit(actor, flags),
            8 => self.interrupt(actor, flags),
            9 | 10 => self.read(&key, flags),
            11 => self.scan(flags),
            12 => drop(self.resolve(&key, TimeStamp::ZERO, flags & 7 == 0)),
            13 | 14 => self.resend(actor, flags),
            _ if flags < 32 => self.collect_garbage(flags),
            _ => self.commit(actor, flags),
        }
    }

    fn begin_txn(&mut self, actor: u8, flags: u8) {
        let start_ts = self.now();
        let mode =
            [Mode::TwoPhase, Mode::Async, Mode::Async, Mode::OnePhase][usize::from(actor % 4)];
        let is_pessimistic = actor & 4 != 0;
        let index = self.clients.len();

        let mut mutations = Vec::new();
        for (at, key) in KEYS.iter().enumerate() {
            if flags & (1 << at) == 0 {
                continue;
            }
            let op = match (actor >> 4).wrapping_add(flags >> 4).wrapping_add(at as u8) % 8 {
                0 => MutationOp::Del,
                1 => MutationOp::Lock,
                2 => MutationOp::Insert,
                // An async-commit transaction cannot use `CheckNotExists`. It would count as
                // committed once all its locks exist, even if the check failed.
                3 if !is_pessimistic && mode != Mode::Async => MutationOp::CheckNotExists,
                _ => MutationOp::Put,
            };
            let has_value = matches!(op, MutationOp::Put | MutationOp::Insert);
            let len = if flags & 0x80 == 0 { 8 } else { 300 };
            let value = if has_value { format!("{index:0len$}").into() } else { Bytes::new() };
            mutations.push(Mutation { op, key: bytes(key), value, ..Mutation::default() });
        }

        // Move `CheckNotExists` mutations last, because the primary must be a key that gets a lock.
        mutations.sort_by_key(|mutation| mutation.op == MutationOp::CheckNotExists);
        if mutations.first().is_none_or(|first| first.op == MutationOp::CheckNotExists) {
            return;
        }
        if actor & 8 != 0 {
            let writes = mutations.iter().filter(|m| m.op != MutationOp::CheckNotExists).count();
            mutations[..writes].reverse();
        }

        let max_commit_ts = if flags & 0x40 == 0 { 0 } else { start_ts + 6 };
        self.clients.push(Client {
            start_ts,
            is_pessimistic,
            mode,
            max_commit_ts,
            mutations,
            locked: Default::default(),
            prewritten: Default::default(),
            min_commit_ts: 0,
            commit_ts: None,
            fell_back: false,
            is_done: false,
            reported: None,
            outcome: None,
            prewrites: Vec::new(),
            commits: Vec::new(),
            locks: Vec::new(),
        });
    }

    /// Makes a pessimistic transaction lock one of its keys.
    fn lock(&mut self, actor: usize, key: &Bytes, flags: u8) {
        let client = &self.clients[actor];
        let is_open = !client.is_done && client.prewrites.is_empty();
        let next = client.keys().into_iter().find(|key| !client.locked.contains_key(key));
        let key = &if flags & 32 == 0 { key.clone() } else { next.unwrap_or(key.clone()) };
        if !client.is_pessimistic || !is_open || !client.keys().contains(key) {
            return;
        }

        let for_update_ts = ts(self.now());
        let request = self.clients[actor].lock(key, for_update_ts, flags & 1 == 0);
        self.clients[actor].locks.push(request.clone());
        let response = self.run(&request);

        let client = &mut self.clients[actor];
        match response {
            Ok(response) => {
                let result = &response.results[0];
                let at = for_update_ts.max(result.locked_with_conflict_ts).0;
                client.locked.insert(key.clone(), Locked { at, value: result.value.clone() });
            }
            Err(Error::Key(KeyError::PessimisticLockRolledBack { .. })) => client.is_done = true,
            Err(Error::Key(KeyError::Locked(_))) if flags & 2 == 0 => {
                let _ = self.resolve(key, TimeStamp::ZERO, flags & 12 == 0);
            }
            Err(Error::Key(_)) => {}
            Err(error) => panic!("{error}"),
        }
    }

    /// Makes a client prewrite one key, or all of its keys for 1PC.
    fn prewrite(&mut self, actor: usize, key: &Bytes, flags: u8) {
        let client = &self.clients[actor];
        if client.is_done || (client.is_pessimistic && client.locked.len() < client.keys().len()) {
            return;
        }

        let all: Vec<Bytes> = client.mutations.iter().map(|m| m.key.clone()).collect();
        let next = all.iter().find(|key| !client.prewritten.contains(*key));
        let key = if flags & 32 == 0 { key } else { next.unwrap_or(key) };
        let keys = if client.mode == Mode::OnePhase { all.clone() } else { vec![key.clone()] };
        let mutations = client.mutations_to_send(&keys);
        if mutations.is_empty() {
            return;
        }

        let request =
            Prewrite { is_retry: !client.prewrites.is_empty(), ..client.prewrite(mutations) };
        self.clients[actor].prewrites.push(request.clone());
        if flags & 6 == 0 {
            // Delay the request. `resend` may deliver it much later.
            return;
        }

        self.apply_pending();
        let outcome = self.store.evaluate(&request).unwrap();
        let is_response_lost = flags & 24 == 0;
        let requester = (!is_response_lost).then_some((actor, request));
        let changes = outcome.changes;
        let response = outcome.response;
        // Reads by other clients may run before the prewrite is applied.
        self.pending = Some(PendingPrewrite { changes, response, requester });
        if flags & 1 == 0 {
            self.apply_pending();
        }
    }

    /// Delivers a prewrite response to its client.
    fn handle_prewrite_response(
        &mut self,
        actor: usize,
        request: &Prewrite,
        response: &PrewriteResponse,
    ) {
        let keys: Vec<Bytes> = request.mutations.iter().map(|m| m.key.clone()).collect();
        let client = &mut self.clients[actor];
        if let Some(error) = response.errors.first() {
            match error {
                KeyError::Locked(lock) => {
                    let key = lock.key.clone();
                    let is_expired = self.clock.is_multiple_of(4);
                    let _ = self.resolve(&key, TimeStamp::ZERO, is_expired);
                }
                KeyError::WriteConflict { .. } if !client.is_pessimistic => {
                    client.reported = Some(None);
                    client.is_done = true;
                }
                _ => client.is_done = true,
            }
            return;
        }

        client.prewritten.extend(keys);
        match client.mode {
            Mode::TwoPhase => {}
            Mode::Async if response.min_commit_ts == TimeStamp::ZERO => client.fell_back = true,
            Mode::Async => {
                client.min_commit_ts = client.min_commit_ts.max(response.min_commit_ts.0)
            }
            Mode::OnePhase if response.one_pc_commit_ts == TimeStamp::ZERO => {
                client.fell_back = true
            }
            Mode::OnePhase => {
                client.reported = Some(Some(response.one_pc_commit_ts.0));
                client.is_done = true;
            }
        }

        let is_complete = client.prewritten.len() == client.mutations.len();
        if is_complete && client.mode == Mode::Async && !client.fell_back {
            client.reported = Some(Some(client.min_commit_ts));
            client.is_done = true;
        }
    }

    /// Makes a client commit its primary. If the transaction is already committed, commits an
    /// arbitrary key of the transaction instead.
    fn commit(&mut self, actor: usize, flags: u8) {
        let client = &self.clients[actor];
        let primary = client.primary().clone();
        let start_ts = ts(client.start_ts);

        if let Some(Some(commit_ts)) = client.reported {
            if client.mode == Mode::OnePhase && !client.fell_back {
                return;
            }
            let keys: Vec<Bytes> = client.keys();
            let keys = vec![keys[usize::from(flags) % keys.len()].clone()];
            let request =
                Commit { keys, start_ts, commit_ts: ts(commit_ts), missing_is_success: false };
            if start_ts.0 >= self.safe_point {
                self.run(&request).unwrap();
            }
            return;
        }

        let is_complete = client.prewritten.len() == client.mutations.len();
        if client.is_done || !is_complete {
            return;
        }
        if flags & 1 == 0 && self.clients[actor].commit_ts.is_none() {
            // Fetch the commit timestamp now but commit in a later step, so that other clients can
            // run in between.
            self.clients[actor].commit_ts = Some(self.now());
            return;
        }

        let commit_ts = self.clients[actor].commit_ts.take();
        let commit_ts = ts(commit_ts.unwrap_or_else(|| self.now()));
        let request =
            Commit { keys: vec![primary], start_ts, commit_ts, missing_is_success: false };
        self.clients[actor].commits.push(request.clone());
        let response = self.run(&request);

        let client = &mut self.clients[actor];
        match response {
            Ok(_) => {
                client.reported = Some(Some(commit_ts.0));
                client.is_done = true;
            }
            Err(Error::Key(KeyError::CommitTsExpired { .. })) => {}
            Err(Error::Key(KeyError::TxnLockNotFound { .. })) => {
                client.reported = Some(None);
                client.is_done = true;
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Makes a client crash, send a heartbeat, release its pessimistic locks or roll back.
    fn interrupt(&mut self, actor: usize, flags: u8) {
        let client = &self.clients[actor];
        if client.is_done {
            return;
        }

        let keys = client.keys();
        let start_ts = ts(client.start_ts);
        match flags % 4 {
            0 => self.clients[actor].is_done = true,
            1 => {
                let primary = client.primary().clone();
                let _ = self.run(&TxnHeartBeat {
                    primary,
                    start_ts,
                    advise_ttl: 5,
                    ..TxnHeartBeat::default()
                });
            }
            2 if client.is_pessimistic && client.prewrites.is_empty() => {
                self.clients[actor].locked.clear();
                let for_update_ts = ts(self.clock);
                self.run(&PessimisticRollback { keys, start_ts, for_update_ts }).unwrap();
            }
            _ => {
                self.clients[actor].is_done = true;
                // The rollback can fail, because a resolver may have found all keys prewritten and
                // committed the transaction.
                if self.run(&BatchRollback { keys, start_ts }).is_ok() {
                    self.clients[actor].reported = Some(None);
                }
            }
        }
    }

    /// Returns a read timestamp at or slightly before the current time.
    fn read_ts(&mut self, flags: u8) -> u64 {
        let now = self.now();
        now.saturating_sub(u64::from(flags >> 4)).max(self.safe_point).max(1)
    }

    fn read(&mut self, key: &Bytes, flags: u8) {
        let at = self.read_ts(flags);
        self.store.concurrency.raise_max_ts(ts(at));

        let mut resolved = Vec::new();
        let mut committed = Vec::new();
        for _ in 0..4 {
            let read = Read { resolved: &resolved, committed: &committed, ..Read::at(ts(at)) };
            if self.store.concurrency.check_key(key, &read).is_err() {
                self.apply_pending();
                continue;
            }

            match read.get(self.store.snapshot().as_ref(), key) {
                Ok(value) => return self.reads.push(ObservedRead { key: key.clone(), at, value }),
                Err(Error::Key(KeyError::Locked(lock))) if flags & 1 == 0 => {
                    let Some(status) = self.resolve(key, ts(at), flags & 14 == 0) else { return };
                    let lock_ts = lock.start_ts.0;
                    if status.lock.is_some_and(|lock| at < lock.min_commit_ts.0) {
                        resolved.push(lock_ts);
                    } else if status.commit_ts != TimeStamp::ZERO && status.commit_ts.0 <= at {
                        committed.push(lock_ts);
                    }
                }
                Err(Error::Key(KeyError::Locked(_))) => return,
                Err(error) => panic!("{error}"),
            }
        }
    }

    fn scan(&mut self, flags: u8) {
        let at = self.read_ts(flags);
        self.store.concurrency.raise_max_ts(ts(at));
        let range = KeyRange::new(bytes(KEYS[usize::from(flags) % 2]), bytes("bb"));
        if self.store.concurrency.check_range(&range, &Read::at(ts(at))).is_err() {
            return;
        }

        let options = ScanOptions { reverse: flags & 4 == 0, ..ScanOptions::limit(10) };
        let items = self.store.scan(&range.start, &range.end, at, &options);
        let mut names: Vec<Bytes> = Vec::new();
        for item in &items {
            match item {
                Ok(pair) => {
                    names.push(pair.key.clone());
                    let value = Some(pair.value.clone());
                    self.reads.push(ObservedRead { key: pair.key.clone(), at, value });
                }
                Err(KeyError::Locked(lock)) => names.push(lock.key.clone()),
                Err(error) => panic!("{error}"),
            }
        }
        assert!(if options.reverse { names.is_sorted_by(|a, b| a > b) } else { names.is_sorted() });

        // A key that the scan omitted counts as a read that found no value.
        for key in KEYS.map(bytes) {
            if range.contains(&key) && !names.contains(&key) {
                self.reads.push(ObservedRead { key, at, value: None });
            }
        }
    }

    /// Resolves the lock on `key` as another client would: checks the status of the primary, and
    /// commits or rolls back the lock accordingly. Returns `None` if there is no lock, or if the
    /// caller must wait because the primary is not prewritten yet.
    fn resolve(&mut self, key: &Bytes, caller: TimeStamp, is_expired: bool) -> Option<TxnStatus> {
        self.apply_pending();
        let lock = self.store.lock(key)?;
        let mut check = CheckTxnStatus {
            primary: lock.primary.clone(),
            lock_ts: lock.start_ts,
            caller_start_ts: caller,
            current_ts: if is_expired { TimeStamp::MAX } else { ts(self.clock) },
            rollback_if_not_exist: is_expired,
            resolving_pessimistic_lock: lock.is_pessimistic(),
            verify_is_primary: true,
            ..CheckTxnStatus::default()
        };

        let status = loop {
            let status = match self.run(&check) {
                Ok(status) => status,
                Err(Error::Key(KeyError::TxnNotFound { .. })) => return None,
                Err(error) => panic!("{error}"),
            };
            match &status.lock {
                None => break status,
                Some(primary)
                    if primary.use_async_commit && is_expired && !check.force_sync_commit =>
                {
                    let secondaries = primary.secondaries.clone();
                    match self.check_secondaries(lock.start_ts, secondaries) {
                        Secondaries::NotAsync => check.force_sync_commit = true,
                        Secondaries::Decided(at) => {
                            let all_are_locked = at.1;
                            let commit_ts =
                                if all_are_locked { at.0.max(primary.min_commit_ts) } else { at.0 };
                            break TxnStatus { commit_ts, ..TxnStatus::default() };
                        }
                    }
                }
                Some(_) => return Some(status),
            }
        };

        let start_ts = lock.start_ts;
        let keys = vec![key.clone()];
        if lock.is_pessimistic() {
            let for_update_ts = lock.for_update_ts;
            self.run(&PessimisticRollback { keys, start_ts, for_update_ts }).unwrap();
        } else {
            let txns = [(start_ts, status.commit_ts)].into();
            self.run(&ResolveLocks { keys: vec![key.clone(), lock.primary], txns }).unwrap();
        }
        Some(status)
    }

    /// Checks the secondaries of an async-commit transaction one at a time.
    fn check_secondaries(&mut self, start_ts: TimeStamp, keys: Vec<Bytes>) -> Secondaries {
        let mut min_commit_ts = TimeStamp::ZERO;
        for key in keys {
            let keys = vec![key];
            let response = self.run(&CheckSecondaryLocks { keys, start_ts }).unwrap();
            match response.locks.first() {
                Some(lock) if lock.use_async_commit => {
                    min_commit_ts = min_commit_ts.max(lock.min_commit_ts);
                }
                Some(_) => return Secondaries::NotAsync,
                None => return Secondaries::Decided((response.commit_ts, false)),
            }
        }
        Secondaries::Decided((min_commit_ts, true))
    }

    /// Delivers one of the client's earlier requests again.
    fn resend(&mut self, actor: usize, flags: u8) {
        let client = &self.clients[actor];
        if client.start_ts < self.safe_point {
            // GC may have removed this transaction's records. A real store rejects such requests
            // with its safe point check.
            return;
        }

        let pick = |len: usize| (len > 0).then(|| usize::from(flags >> 2) % len.max(1));
        match flags % 4 {
            0 | 1 => {
                let Some(index) = pick(client.prewrites.len()) else { return };
                let request = Prewrite { is_retry: true, ..client.prewrites[index].clone() };
                // The response is discarded.
                let response = self.run(&request).unwrap();
                self.store.concurrency.release(&response.memory_locks);
            }
            2 => {
                let Some(index) = pick(client.commits.len()) else { return };
                let request = client.commits[index].clone();
                if matches!(client.reported, Some(Some(at)) if at == request.commit_ts.0) {
                    self.run(&request).unwrap();
                }
            }
            _ => {
                let Some(index) = pick(client.locks.len()) else { return };
                let request = client.locks[index].clone();
                let _ = self.run(&request);
            }
        }
    }

    /// Advances the safe point, resolves all transactions below it, and runs GC.
    fn collect_garbage(&mut self, flags: u8) {
        let safe_point = self.clock.saturating_sub(u64::from(flags % 16) + 4).max(self.safe_point);
        self.resolve_all(safe_point.saturating_sub(1));
        self.safe_point = safe_point;

        let snapshot = self.store.snapshot();
        let safe_point_ts = ts(safe_point);
        let (keys, remaining) =
            find_garbage(snapshot.as_ref(), &KeyRange::all(), safe_point_ts, 10, 1000).unwrap();
        assert_eq!(remaining, None);

        // Sometimes use a small limit to interrupt GC. A later run may or may not finish the work.
        let limit = if flags & 16 == 0 { 100 } else { 2 };
        let remaining = self.run(&Gc { keys, safe_point: safe_point_ts, limit }).unwrap();
        if limit == 100 {
            assert_eq!(remaining, Vec::<Bytes>::new());
            let snapshot = self.store.snapshot();
            let found =
                find_garbage(snapshot.as_ref(), &KeyRange::all(), safe_point_ts, 10, 1000).unwrap();
            assert_eq!(found, (Vec::new(), None), "GC should leave no garbage");
        }
    }

    /// Resolves every transaction that started at or before `until`, and stores each outcome in the
    /// transaction's `Client`.
    fn resolve_all(&mut self, until: u64) {
        self.apply_pending();
        let filter = |lock: &Lock| lock.start_ts.0 <= until;
        loop {
            let snapshot = self.store.snapshot();
            let (found, _) = find_locks(snapshot.as_ref(), &KeyRange::all(), filter, 1).unwrap();
            let Some((key, lock)) = found.into_iter().next() else { break };
            self.resolve(&key, TimeStamp::ZERO, true)
                .expect("an expired lock should be resolvable");
            assert_ne!(
                self.store.lock(&key),
                Some(lock),
                "the lock on {key:?} should have been resolved"
            );
        }

        for index in 0..self.clients.len() {
            if self.clients[index].start_ts <= until && self.clients[index].outcome.is_none() {
                self.clients[index].is_done = true;
                let outcome = self.outcome(&self.clients[index]);
                self.clients[index].outcome = Some(outcome);
            }
        }
    }

    /// Returns a transaction's commit timestamp according to its write records. Asserts that all
    /// its keys have the same outcome.
    fn outcome(&self, client: &Client) -> Option<u64> {
        let snapshot = self.store.snapshot();
        let mut reader = Reader::new(snapshot.as_ref());
        let mut outcomes = client.keys().into_iter().map(|key| {
            let record = reader.txn_record(&Key::new(key), ts(client.start_ts)).unwrap();
            record.commit_ts().map(|ts| ts.0)
        });
        let outcome = outcomes.next().flatten();
        assert!(
            outcomes.all(|other| other == outcome),
            "transaction is partially committed: {client:#?}"
        );
        outcome
    }

    /// Resolves all transactions and checks the history against the oracle.
    pub(crate) fn finish(mut self) {
        let end = self.now();
        self.resolve_all(end);
        assert_eq!(self.store.len(ColumnFamily::Lock), 0);
        assert!(self.store.concurrency.is_empty());
        for key in KEYS.map(bytes) {
            let value = self.store.must_get(&key, end);
            self.reads.push(ObservedRead { key, at: end, value });
        }
        let oracle = Oracle::new(&self.clients);
        oracle.check_reads(&self.reads);
        oracle.check_clients(&self.clients);
    }
}

/// The result of checking the secondaries of an async-commit transaction.
enum Secondaries {
    /// The transaction fell back to 2PC.
    NotAsync,
    /// The outcome is known. If the flag is true, all secondaries are locked and the timestamp is
    /// their highest `min_commit_ts`. If the flag is false, the timestamp is the commit timestamp,
    /// or zero for a rollback.
    Decided((TimeStamp, bool)),
}
