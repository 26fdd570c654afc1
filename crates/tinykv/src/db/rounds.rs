//! Orders concurrent writes, validates transactions, and hides unfinished writes from readers.
//!
//! Writes take effect in *rounds*. The first writer of a round freezes a view of the data, and
//! readers use that view until the round ends. Further writers join until the first write has been
//! applied. Each member proposes its own write, so the members share fsyncs. The round ends when
//! all of its writes have been applied, and only then do the members return.
//!
//! The result is serializable:
//!
//! 1. A reader sees whole rounds only.
//! 2. A transaction joins a round only if no write since its snapshot has changed a key that it has
//!    read or written. It can therefore be ordered at the moment when it joins.
//! 3. The store may apply the members of a round in any order. That order matters only for writes
//!    to the same key. Such a write waits for the round's transactions, and other writes may take
//!    effect in any order.
//!
//! Between rounds, a write to one key that depends on no reads is *standalone*. It is atomic by
//! itself, so it needs no frozen view and does not wait for other writes. It enters the history
//! when it finishes, and a transaction that depends on its key waits until then.
//!
//! A transaction that keeps failing can take *priority*, which keeps other writers out for a
//! limited time. Writers and priorities wait in one queue, so that neither starves the other.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use runtime::{Clock, real::RealClock};
use storage::{Storage, View};
use types::{
    Code,
    key::{self, RangeSet},
    sync::{Condvar, Mutex, MutexGuard, RwLock},
};

use super::{
    history::{Conflict, History, Written},
    store::Store,
};
use crate::{Error, Result};

/// How long a priority keeps other writers waiting. The limit prevents a deadlock if the
/// transaction itself waits for a write.
const PRIORITY_DURATION: Duration = Duration::from_secs(1);

/// The rounds of one database.
pub(super) struct Rounds {
    /// No application code runs under this lock, so a panic cannot leave the state inconsistent.
    state: Mutex<State>,
    changed: Condvar,
    /// The data as of the start of the current round, or `None` between rounds. It changes only
    /// while `state` is locked.
    frozen: RwLock<Option<View>>,
    clock: RealClock,
}

#[derive(Default)]
struct State {
    /// The number of the current round, or of the next one between rounds.
    round: u64,
    /// The number of members whose writes have not been applied yet.
    writing: usize,
    /// The number of transactions among those members.
    committing: usize,
    /// The keys that the round's transactions write.
    committed_keys: RangeSet,
    /// Whether the round takes no more members.
    is_full: bool,
    /// The standalone writes in flight, by ticket.
    standalone: BTreeMap<u64, Written>,
    history: History,
    /// The ticket of the priority in force, and the time at which it lapses.
    priority: Option<(u64, Duration)>,
    /// The tickets of the callers that wait to join a round or to take priority.
    queue: BTreeSet<u64>,
    last_ticket: u64,
}

/// The keys that a transaction has read or written, and the first round that it does not see.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reads<'a> {
    pub(super) keys: &'a RangeSet,
    pub(super) since: u64,
}

/// The permission to perform one write. Dropping it reports the write as applied or failed, and
/// waits until readers see the write.
pub(super) struct Permit<'a> {
    rounds: &'a Rounds,
    role: Role,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// A member of a round that depends on no reads.
    Member,
    /// A member of a round that commits a transaction.
    Transaction,
    /// The standalone write with this ticket.
    Standalone(u64),
}

/// A transaction's right to commit before any other writer. Dropping it admits the other writers.
pub(super) struct Priority {
    store: Arc<Store>,
    ticket: u64,
}

impl Default for Rounds {
    fn default() -> Rounds {
        Rounds {
            state: Mutex::default(),
            changed: Condvar::default(),
            frozen: RwLock::default(),
            clock: RealClock::new(),
        }
    }
}

impl Rounds {
    /// Returns a view of all finished rounds.
    pub(super) fn view(&self, storage: &Storage) -> Result<View> {
        // Keep the lock while taking a new view, so that no round starts in the meantime.
        let frozen = self.frozen.read();
        Ok(match &*frozen {
            Some(view) => view.at_current_time(),
            None => storage.view()?,
        })
    }

    /// Registers a transaction. Returns its view, and the first round that the view lacks.
    pub(super) fn begin_transaction(&self, storage: &Storage) -> Result<(View, u64)> {
        let mut state = self.state.lock();
        let view = self.view(storage)?;
        let round = state.round;
        state.history.begin_transaction(round);
        Ok((view, round))
    }

    /// Unregisters a transaction that started at `round`.
    pub(super) fn end_transaction(&self, round: u64) {
        self.state.lock().history.end_transaction(round);
    }

    /// Admits a write that depends on no reads.
    pub(super) fn join(&self, storage: &Storage, written: Written) -> Result<Permit<'_>> {
        let mut state = self.wait_to_join(self.state.lock());
        if state.writing == 0 && written.is_one_key() {
            let ticket = state.next_ticket();
            state.standalone.insert(ticket, written);
            return Ok(Permit { rounds: self, role: Role::Standalone(ticket) });
        }

        let follows_transaction = written.find_in(&state.committed_keys).is_some();
        self.add_member(&mut state, storage, written)?;
        while follows_transaction && state.committing > 0 {
            state = self.wait(state);
        }
        Ok(Permit { rounds: self, role: Role::Member })
    }

    /// Validates a transaction and adds its write to a round.
    ///
    /// # Errors
    /// Returns a conflict once the conflicting write is visible, so that a retry sees that write.
    pub(super) fn commit(
        &self,
        storage: &Storage,
        written: Written,
        reads: Reads<'_>,
        priority: Option<&Priority>,
    ) -> Result<Permit<'_>> {
        let mut state = self.state.lock();
        if let Some(priority) = priority {
            self.release(&mut state, priority.ticket);
        }

        // Validate against the history. A standalone write enters the history only when it
        // finishes, so wait for those that touch the transaction's keys, and validate again.
        loop {
            state = self.wait_to_join(state);
            if let Err(conflict) = state.history.validate(reads.since, reads.keys) {
                while matches!(conflict, Conflict::Key { round, .. } if round == state.round) {
                    state = self.wait(state);
                }
                return Err(conflict_error(&conflict));
            }
            if state.standalone.values().all(|written| written.find_in(reads.keys).is_none()) {
                break;
            }
            state = self.wait(state);
        }

        // Join the round. Later writes to the same keys wait for this transaction.
        let keys = written.to_ranges();
        self.add_member(&mut state, storage, written)?;
        for key in keys {
            state.committed_keys.add(key);
        }
        state.committing += 1;
        Ok(Permit { rounds: self, role: Role::Transaction })
    }

    /// Waits until a round takes members and no priority is in force.
    fn wait_to_join<'a>(&self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        let can_join = |state: &State| !state.is_full && state.priority.is_none();
        if can_join(&state) {
            return state;
        }

        let ticket = state.enqueue();
        while !can_join(&state) {
            state = self.wait(state);
        }
        state.queue.remove(&ticket);
        if state.queue.first().is_some_and(|next| ticket < *next) {
            // The next caller in the queue may be waiting to take priority.
            self.changed.notify_all();
        }
        state
    }

    fn add_member(&self, state: &mut State, storage: &Storage, written: Written) -> Result<()> {
        if state.writing == 0 {
            *self.frozen.write() = Some(storage.view()?);
        }
        state.writing += 1;
        state.history.record(state.round, written);
        Ok(())
    }

    /// Ends the priority with `ticket`, unless it has already ended.
    fn release(&self, state: &mut State, ticket: u64) {
        if state.priority.take_if(|(holder, _)| *holder == ticket).is_some() {
            self.changed.notify_all();
        }
    }

    /// Waits until the state changes, or until the priority in force lapses.
    fn wait<'a>(&self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        let Some((ticket, deadline)) = state.priority else {
            return self.changed.wait(state);
        };
        let remaining = deadline.saturating_sub(self.clock.monotonic());
        if remaining.is_zero() {
            self.release(&mut state, ticket);
            return state;
        }
        self.changed.wait_timeout(state, remaining)
    }
}

impl State {
    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn enqueue(&mut self) -> u64 {
        let ticket = self.next_ticket();
        self.queue.insert(ticket);
        ticket
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let rounds = self.rounds;
        let mut state = rounds.state.lock();
        let round = state.round;
        if let Role::Standalone(ticket) = self.role {
            // The write counts as a part of the current round, or else as a round of its own.
            let written = state.standalone.remove(&ticket).expect("write should be in flight");
            state.history.record(round, written);
        } else {
            state.writing -= 1;
            state.committing -= usize::from(self.role == Role::Transaction);
            state.is_full = state.writing > 0;
        }

        // The last write ends the round, which makes all of its writes visible.
        if state.writing == 0 {
            let frozen = rounds.frozen.write().take();
            state.round += 1;
            state.committed_keys = RangeSet::default();
            state.history.trim();
            drop(state);
            rounds.changed.notify_all();
            // Dropping a view can free memory and delete files, so it happens outside the locks.
            drop(frozen);
            return;
        }

        // Wake the writes that follow the round's transactions, and wait for the round to end.
        if self.role == Role::Transaction && state.committing == 0 {
            rounds.changed.notify_all();
        }
        while state.round == round {
            state = rounds.wait(state);
        }
    }
}

impl Priority {
    /// Waits for all earlier callers and writes in flight. A transaction that starts next sees
    /// every write, and cannot conflict before the priority lapses.
    pub(super) fn take(store: &Arc<Store>) -> Priority {
        let rounds = &store.rounds;
        let mut state = rounds.state.lock();
        let ticket = state.enqueue();
        while state.priority.is_some() || state.queue.first() != Some(&ticket) {
            state = rounds.wait(state);
        }

        state.queue.remove(&ticket);
        state.priority = Some((ticket, rounds.clock.monotonic() + PRIORITY_DURATION));
        // Waiting callers must learn of the deadline.
        rounds.changed.notify_all();

        // Wait for the writes that were admitted earlier.
        while state.priority.is_some_and(|(holder, _)| holder == ticket)
            && (state.writing > 0 || !state.standalone.is_empty())
        {
            state = rounds.wait(state);
        }
        if let Some((holder, deadline)) = &mut state.priority
            && *holder == ticket
        {
            // The wait for other writes does not count against the transaction.
            *deadline = rounds.clock.monotonic() + PRIORITY_DURATION;
        }
        Priority { store: Arc::clone(store), ticket }
    }
}

impl Drop for Priority {
    fn drop(&mut self) {
        let rounds = &self.store.rounds;
        rounds.release(&mut rounds.state.lock(), self.ticket);
    }
}

fn conflict_error(conflict: &Conflict) -> Error {
    let error = |message: String| {
        Error::new(Code::WriteConflict, message)
            .with_help("run the transaction again from the start, or let Db::transaction retry it")
    };
    match conflict {
        Conflict::Key { key, .. } => {
            let shown = key::display(key);
            error(format!("transaction conflicts with a concurrent write at key {shown}"))
                .with_key(key.clone())
        }
        Conflict::TooOld => error(
            "cannot check the transaction for conflicts: too many keys were written while it was \
             open"
                .to_owned(),
        ),
    }
}
