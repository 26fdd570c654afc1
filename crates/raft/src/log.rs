//! The Raft log: the entries in storage, followed by an in-memory suffix of unstable entries that
//! are not yet known to be durable.
//!
//! ```text
//!             first        offset                last
//!   compacted | in storage | unstable, in memory |
//!
//!   applied ≤ delivered ≤ committed ≤ quorum_committed ≤ last
//!   persisted ≤ submitted ≤ last
//! ```
//!
//! The unstable suffix starts right after the last durable entry. The log therefore never reads a
//! non-durable entry from storage, and new proposals are sent to followers from memory.
//!
//! Invariant: a completed write makes an entry durable only if the entry has not been replaced
//! since that write was submitted. Truncation therefore also shortens the range that each in-flight
//! write will confirm. Comparing terms would not be enough, because the same entry can be written,
//! overwritten and written again (the ABA problem).
//!
//! Invariant: this node neither applies a conf change nor reports it as committed until the node
//! has persisted a commit index that covers the change. Until then, `committed` stops just before
//! the conf change, although `quorum_committed` may be higher. Without this rule, a removed node
//! could be destroyed before the remaining nodes have persisted the commit index. After a crash,
//! they would wait forever for the removed node's vote.

use std::{collections::VecDeque, num::NonZeroU64, ops::Range};

use types::marks::{mutant, sometimes};

use crate::{
    entry::{Entry, EntryKind, HardState, Snapshot},
    error::StorageError,
    storage::{Storage, count_within},
};

/// Empty buffers with a larger capacity than this are freed when the group is idle.
pub(crate) const IDLE_CAPACITY: usize = 16;

/// The limits on the durable entries that a node keeps in memory. Larger reads are worth their overhead.
const UNDELIVERED_MAX: usize = 4;
const UNDELIVERED_ENTRY_BYTES_MAX: usize = 1 << 10;

#[derive(Debug)]
pub(crate) struct Log<S> {
    pub(crate) storage: S,
    /// The entries from `offset` onwards, which are not yet known to be durable.
    unstable: VecDeque<Entry>,
    /// The next few durable entries to deliver, which saves reading them from storage.
    undelivered: Vec<Entry>,
    /// The emptied vector of the last append, which the next Ready uses for the same entries.
    spare: Vec<Entry>,
    offset: u64,
    /// The cached term of the entry at `offset - 1`, or 0 if the term must be read from storage. A
    /// follower checks most incoming appends against this entry.
    last_stable_term: u64,
    /// A received snapshot that has not been included in a Ready yet.
    pending_snapshot: Option<Box<Snapshot>>,
    /// The index and term of a snapshot that is not yet known to be durable. While this is set, the
    /// snapshot supersedes the contents of storage.
    unstable_snapshot: Option<(u64, u64)>,
    /// Whether the state machine is lost. No entries are delivered until a snapshot replaces it.
    pub(crate) needs_snapshot: bool,
    /// Whether a snapshot has repaired a reset node, and a crash would still undo that.
    pub(crate) has_unpersisted_repair: bool,
    /// Whether the driver has no room for more committed entries.
    pub(crate) is_delivery_paused: bool,
    submitted: u64,
    persisted: u64,
    /// The highest index known to be committed by a quorum.
    quorum_committed: u64,
    /// The commit index that may be applied and sent to other nodes. It lags `quorum_committed`
    /// while a conf change waits for a durable commit index.
    committed: u64,
    /// The highest commit index known to be durable on this node.
    durable_commit: u64,
    /// The indexes of the conf change entries after `durable_commit` or after `applied`.
    conf_changes: VecDeque<u64>,
    delivered: u64,
    /// The index of a committed conf change that removes this node and is being held back. That
    /// entry and all later entries are not delivered until [`Log::release_removal`] is called.
    held_removal: Option<NonZeroU64>,
    applied: u64,
    writes: VecDeque<Write>,
    /// The duration of the last completed write.
    pub(crate) last_write_ticks: u32,
    /// Whether a completed write contains the node's current term.
    pub(crate) is_term_durable: bool,
}

/// An in-flight write: a Ready that the driver is persisting.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) number: u64,
    /// The last index that this write makes durable. It is lowered if the log is truncated while
    /// the write is in flight.
    pub(crate) last: u64,
    /// The index of the snapshot in this write, or 0 if there is none.
    snapshot: u64,
    /// The hard state that is durable once this write completes.
    pub(crate) hard_state: HardState,
    /// The tick at which the Ready was returned to the driver.
    pub(crate) submitted_at: u64,
}

/// The result of [`Log::truncate_and_append`].
#[derive(Clone, Copy, Debug)]
#[must_use]
pub(crate) enum AppendOutcome {
    /// The log now contains all the entries.
    Appended,
    /// The entry at `index` conflicts with a committed entry. The log is unchanged.
    Diverged { index: u64 },
}

impl<S: Storage> Log<S> {
    /// Creates a log on top of `storage`. Fails if `committed` or `applied` is outside the stored
    /// log.
    pub(crate) fn new(storage: S, committed: u64, applied: u64) -> Result<Log<S>, &'static str> {
        let first = storage.first_index();
        let last = storage.last_index();
        if first == 0 || first > last + 1 {
            return Err("first index is 0 or greater than last index + 1");
        }

        // Compacted entries have been applied, so they are committed.
        let committed = committed.max(first - 1);
        if committed > last {
            return Err("commit index is past the end of the log: committed entries were lost");
        }

        let applied = if applied == 0 { first - 1 } else { applied };
        if applied < first - 1 {
            return Err("log is compacted past the applied index");
        }
        if applied > last {
            return Err("applied index is past the end of the log: committed entries were lost");
        }

        // Applied entries are committed, even if the persisted commit index is lower.
        let quorum_committed = committed.max(applied);
        Ok(Log {
            storage,
            unstable: VecDeque::new(),
            undelivered: Vec::new(),
            spare: Vec::new(),
            offset: last + 1,
            last_stable_term: 0,
            pending_snapshot: None,
            unstable_snapshot: None,
            needs_snapshot: false,
            has_unpersisted_repair: false,
            is_delivery_paused: false,
            submitted: last,
            persisted: last,
            quorum_committed,
            committed: quorum_committed,
            durable_commit: quorum_committed,
            conf_changes: VecDeque::new(),
            delivered: applied,
            held_removal: None,
            applied,
            writes: VecDeque::new(),
            last_write_ticks: 0,
            is_term_durable: true,
        })
    }

    /// Scans the unapplied entries and records the conf changes among them.
    /// Reads up to `max_bytes` at a time.
    pub(crate) fn find_conf_changes(&mut self, max_bytes: usize) -> Result<(), StorageError> {
        let end = self.last_index() + 1;
        let mut next = (self.applied + 1).max(self.first_index());
        while next < end {
            let entries = self.storage.entries(next, end, max_bytes)?;
            let Some(last) = entries.last() else { return Err(StorageError::Unavailable) };
            next = last.index + 1;
            let changes = entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
            self.conf_changes.extend(changes.map(|entry| entry.index));
        }
        Ok(())
    }

    pub(crate) fn first_index(&self) -> u64 {
        match self.unstable_snapshot {
            Some((index, _)) => index + 1,
            None => self.storage.first_index(),
        }
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.offset + self.unstable.len() as u64 - 1
    }

    /// Returns the commit index that may be applied locally and sent to other nodes.
    pub(crate) fn committed(&self) -> u64 {
        self.committed
    }

    /// Returns the highest index known to be committed by a quorum. This value goes into the hard
    /// state. It must not be applied or sent to other nodes: use [`Log::committed`] for that.
    pub(crate) fn quorum_committed(&self) -> u64 {
        self.quorum_committed
    }

    /// Returns the index of the first conf change that the durable commit index does not cover.
    pub(crate) fn unsynced_conf_change(&self) -> Option<u64> {
        self.conf_changes_after(self.durable_commit).next()
    }

    /// Returns the indexes of the conf changes after `index`. It may omit applied ones.
    pub(crate) fn conf_changes_after(&self, index: u64) -> impl DoubleEndedIterator<Item = u64> {
        self.conf_changes.iter().copied().filter(move |change| *change > index)
    }

    /// Returns whether the commit index needs an fsync. An fsync is needed when a conf change is
    /// committed and no in-flight write contains a commit index that covers the change.
    pub(crate) fn must_sync_commit(&self) -> bool {
        let written = self.writes.back().map_or(0, |write| write.hard_state.commit);
        let change = self.unsynced_conf_change();
        change.is_some_and(|change| change <= self.quorum_committed && written < change)
    }

    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    pub(crate) fn persisted(&self) -> u64 {
        self.persisted
    }

    pub(crate) fn delivered(&self) -> u64 {
        self.delivered
    }

    #[cfg(any(debug_assertions, feature = "sim"))]
    pub(crate) fn submitted(&self) -> u64 {
        self.submitted
    }

    /// Returns whether a received snapshot is not yet known to be durable.
    pub(crate) fn has_unstable_snapshot(&self) -> bool {
        self.unstable_snapshot.is_some()
    }

    /// Returns the term of the entry at `index`, or 0 for index 0. Fails with the same errors as
    /// [`Storage::term`].
    pub(crate) fn term(&self, index: u64) -> Result<u64, StorageError> {
        if index == 0 {
            return Ok(0);
        }
        if index >= self.offset {
            let entry = self.unstable.get((index - self.offset) as usize);
            return entry.map(|entry| entry.term).ok_or(StorageError::Unavailable);
        }
        if index + 1 == self.offset && self.last_stable_term != 0 {
            return Ok(self.last_stable_term);
        }

        // Storage may still hold the log that an unstable snapshot has replaced.
        match self.unstable_snapshot {
            Some((base, term)) if index == base => Ok(term),
            Some((base, _)) if index < base => Err(StorageError::Compacted),
            _ => self.storage.term(index),
        }
    }

    pub(crate) fn last_term(&self) -> Result<u64, StorageError> {
        self.term(self.last_index())
    }

    /// Returns whether the log contains an entry with this index and term.
    pub(crate) fn match_term(&self, index: u64, term: u64) -> Result<bool, StorageError> {
        match self.term(index) {
            Ok(found) => Ok(found == term),
            // If a failed read counted as a mismatch, it could truncate acknowledged entries.
            Err(StorageError::Failed(reason)) => Err(StorageError::Failed(reason)),
            Err(StorageError::Compacted | StorageError::Unavailable) => Ok(false),
        }
    }

    /// Returns the entries in `low..high` that fit in `max_bytes`, and always at least one entry.
    /// Returns `None` and fails like [`Storage::try_entries`].
    pub(crate) fn entries(
        &self,
        low: u64,
        high: u64,
        max_bytes: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        debug_assert!(
            low < high && high <= self.last_index() + 1,
            "range {low}..{high} is empty or past the end of the log"
        );
        if self.unstable_snapshot.is_some_and(|(base, _)| low <= base) {
            return Err(StorageError::Compacted);
        }

        if low >= self.offset {
            return Ok(Some(self.unstable_range(low, high, max_bytes)));
        }

        let stored = self.storage.try_entries(low, high.min(self.offset), max_bytes)?;
        let Some(mut entries) = stored else { return Ok(None) };
        // In-flight writes only replace entries from `offset` onwards, so the entries just read
        // from storage are not stale. Add unstable entries if they fit in `max_bytes`.
        if high > self.offset && entries.len() as u64 == self.offset - low {
            let cost: usize = entries.iter().map(Entry::cost).sum();
            let remaining_bytes = max_bytes.saturating_sub(cost);
            if self.unstable.front().is_some_and(|entry| entry.cost() <= remaining_bytes) {
                entries.extend(self.unstable_range(self.offset, high, remaining_bytes));
            }
        }
        Ok(Some(entries))
    }

    fn unstable_range(&self, low: u64, high: u64, max_bytes: usize) -> Vec<Entry> {
        let range = (low - self.offset) as usize..(high - self.offset) as usize;
        let count = count_within(self.unstable.range(range.clone()), max_bytes);
        let mut entries = Vec::with_capacity(count);
        self.clone_unstable(range.start..range.start + count, &mut entries);
        entries
    }

    #[inline]
    fn clone_unstable(&self, positions: Range<usize>, entries: &mut Vec<Entry>) {
        for position in positions {
            entries.push(self.unstable[position].clone());
        }
    }

    /// Appends an entry to the end of the log.
    pub(crate) fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.last_index() + 1, "log indexes must be contiguous");
        if entry.kind == EntryKind::ConfChange {
            self.conf_changes.push_back(entry.index);
        }
        self.unstable.push_back(entry);
    }

    /// Removes all entries from `index` onwards.
    pub(crate) fn truncate(&mut self, index: u64) {
        assert!(index > self.quorum_committed, "cannot truncate committed entries");
        while self.conf_changes.pop_back_if(|change| *change >= index).is_some() {}

        // Storage keeps the removed entries until a Ready overwrites them. Lowering `offset` hides
        // them from all reads until then.
        if index < self.offset {
            self.unstable.clear();
            self.undelivered = Vec::new();
            self.offset = index;
            self.last_stable_term = 0;
        } else {
            self.unstable.truncate((index - self.offset) as usize);
        }

        // In-flight writes must not confirm the removed entries. See the module documentation.
        let last = index - 1;
        if last < self.submitted {
            sometimes!("raft: in-flight write is truncated");
        }
        self.submitted = self.submitted.min(last);
        self.persisted = self.persisted.min(last);
        for write in &mut self.writes {
            write.last = write.last.min(last);
        }
    }

    /// Appends the leader's `entries`, first truncating the log at the first conflicting entry. The
    /// entry that precedes `entries` must match the local log.
    pub(crate) fn truncate_and_append(
        &mut self,
        mut entries: Vec<Entry>,
    ) -> Result<AppendOutcome, StorageError> {
        // A delayed or duplicated append may end before the log does. Truncating after it would
        // drop acknowledged entries, so only a conflict truncates.
        let Some(first_new) = self.find_first_new(&entries)? else {
            return Ok(AppendOutcome::Appended);
        };

        // The entries after a conflict build on the conflicting entry, so they must go with it.
        if first_new <= self.last_index() {
            if first_new <= self.quorum_committed {
                return Ok(AppendOutcome::Diverged { index: first_new });
            }
            sometimes!("raft: conflicting entries truncated");
            if !mutant!("no_log_truncation_on_conflict") {
                self.truncate(first_new);
            }
        }

        let last = self.last_index();
        for entry in entries.drain(..).filter(|entry| entry.index > last) {
            self.push(entry);
        }
        self.spare = entries;
        Ok(AppendOutcome::Appended)
    }

    /// Returns the index of the first of `entries` that the log does not contain, either because
    /// the log ends earlier or because it has a different term at that index.
    fn find_first_new(&self, entries: &[Entry]) -> Result<Option<u64>, StorageError> {
        let last = self.last_index();
        for entry in entries {
            if entry.index > last {
                return Ok(Some(entry.index));
            }
            if entry.index < self.first_index() {
                continue; // Compacted entries are committed, so they match.
            }
            if !self.match_term(entry.index, entry.term)? {
                return Ok(Some(entry.index));
            }
        }
        Ok(None)
    }

    /// Returns the index and term of the last entry at or before `index` whose term is at most
    /// `term`. If another log has `term` at `index`, the two logs cannot match at any later
    /// position up to `index`. If the search reaches compacted entries, it stops there and returns
    /// term 0 (unknown).
    pub(crate) fn find_conflict_by_term(
        &self,
        index: u64,
        term: u64,
    ) -> Result<(u64, u64), StorageError> {
        let mut index = index.min(self.last_index());
        loop {
            match self.term(index) {
                Ok(found) if found <= term => return Ok((index, found)),
                Ok(_) => index -= 1, // Cannot underflow, because `term(0)` is 0.
                Err(StorageError::Failed(reason)) => return Err(StorageError::Failed(reason)),
                Err(StorageError::Compacted | StorageError::Unavailable) => return Ok((index, 0)),
            }
        }
    }

    /// Returns whether a log ending at `last_index` and `last_term` is at least as up to date as
    /// this one (Raft paper 5.4.1).
    pub(crate) fn is_up_to_date(
        &self,
        last_index: u64,
        last_term: u64,
    ) -> Result<bool, StorageError> {
        // The term decides first, because an isolated leader can grow a long uncommitted log.
        let local = (self.last_term()?, self.last_index());
        Ok((last_term, last_index) >= local)
    }

    /// Marks all entries up to `index` as committed. Returns whether [`Log::committed`] advanced.
    /// The commit index never decreases.
    pub(crate) fn commit_to(&mut self, index: u64) -> bool {
        assert!(index <= self.last_index(), "cannot commit past the end of the log");
        self.quorum_committed = self.quorum_committed.max(index);

        // Stop before the first conf change that the durable commit index does not cover.
        let max_commit = match self.unsynced_conf_change() {
            Some(change) => change - 1,
            None => self.quorum_committed,
        };
        let before = self.committed;
        self.committed = self.committed.max(self.quorum_committed.min(max_commit));
        self.committed > before
    }

    /// Records that commit index `index` is durable. `committed` can then advance past the conf
    /// changes up to `index`.
    fn advance_durable_commit(&mut self, index: u64) {
        self.durable_commit = self.durable_commit.max(index);

        // A conf change stays listed until it is also applied, because it blocks campaigns.
        let finished = self.durable_commit.min(self.applied);
        while self.conf_changes.pop_front_if(|change| *change <= finished).is_some() {}
        self.commit_to(self.quorum_committed);
    }

    /// Replaces the entire log with `snapshot`.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        let index = snapshot.meta.index;
        let term = snapshot.meta.term;
        assert!(index > self.quorum_committed, "snapshot must be newer than the commit index");

        // Truncate first, so that in-flight writes of the old log confirm no uncommitted entries.
        self.truncate(self.quorum_committed + 1);
        self.conf_changes.clear();
        self.unstable.clear();

        self.offset = index + 1;
        self.last_stable_term = term;
        self.submitted = index;

        self.restore_prefix(snapshot);
    }

    /// Replaces the entries that `snapshot` covers, and keeps the later ones. The log must match the
    /// snapshot, and must have no unstable entries.
    pub(crate) fn restore_prefix(&mut self, snapshot: Snapshot) {
        let index = snapshot.meta.index;
        assert!(index >= self.delivered, "snapshot must not undo delivered entries");
        assert!(self.unstable.is_empty(), "entries that outlive a snapshot must be durable");

        while self.conf_changes.pop_front_if(|change| *change <= index).is_some() {}
        self.quorum_committed = self.quorum_committed.max(index);
        self.committed = self.committed.max(index);

        // The snapshot includes the effects of all entries up to `index`, so they need no delivery.
        self.delivered = index;
        self.undelivered = Vec::new();
        self.held_removal = None;
        self.needs_snapshot = false;
        self.unstable_snapshot = Some((index, snapshot.meta.term));
        self.pending_snapshot = Some(Box::new(snapshot));
    }

    /// Returns whether stored entries that follow the pending snapshot are still part of the log.
    pub(crate) fn keeps_stored_entries(&self) -> bool {
        self.pending_snapshot.as_ref().is_some_and(|snapshot| self.offset > snapshot.meta.index + 1)
    }

    /// Returns whether any entries or a snapshot still have to be submitted to the driver for
    /// persisting.
    pub(crate) fn has_unsubmitted(&self) -> bool {
        self.submitted < self.last_index() || self.pending_snapshot.is_some()
    }

    /// Returns the entries and snapshot to persist next, and marks them as submitted.
    pub(crate) fn submit_unstable(&mut self) -> (Vec<Entry>, Option<Snapshot>) {
        let snapshot = self.pending_snapshot.take().map(|snapshot| *snapshot);
        assert!(self.offset <= self.submitted + 1, "stable entries must have been submitted");

        // The entries stay in memory until they are durable, so that a leader can replicate them
        // without reading from storage.
        let start = (self.submitted + 1 - self.offset) as usize;
        let mut entries = std::mem::take(&mut self.spare);
        entries.reserve_exact(self.unstable.len() - start);
        self.clone_unstable(start..self.unstable.len(), &mut entries);
        self.submitted = self.last_index();
        (entries, snapshot)
    }

    /// Records the in-flight write of Ready `number`, which covers everything submitted so far.
    pub(crate) fn track_write(
        &mut self,
        number: u64,
        snapshot: u64,
        hard_state: HardState,
        submitted_at: u64,
    ) {
        let last = self.submitted;
        assert!(
            self.writes.back().is_none_or(|write| write.number < number && write.last <= last),
            "a write must cover all earlier writes"
        );
        self.writes.push_back(Write { number, last, snapshot, hard_state, submitted_at });
    }

    /// Returns the oldest in-flight write.
    pub(crate) fn oldest_write(&self) -> Option<&Write> {
        self.writes.front()
    }

    /// Marks all writes up to Ready `number` as durable. Returns the hard state that is now
    /// durable, or `None` if no write completed.
    pub(crate) fn persist(&mut self, number: u64) -> Option<HardState> {
        let mut durable_hard_state = None;
        while let Some(write) = self.writes.pop_front_if(|write| write.number <= number) {
            durable_hard_state = Some(write.hard_state);

            // The indexes are compared because a newer snapshot may have arrived during this write.
            if self.unstable_snapshot.is_some_and(|(index, _)| index == write.snapshot) {
                self.unstable_snapshot = None;
                self.applied = self.applied.max(write.snapshot);
            }

            // While a snapshot is unstable, earlier writes refer to the log that it replaced and
            // must not advance `persisted`.
            if self.unstable_snapshot.is_none() {
                self.persisted = self.persisted.max(write.last);
            }
        }
        assert!(self.persisted <= self.submitted, "a write must not confirm truncated entries");

        if let Some(hard_state) = durable_hard_state {
            self.advance_durable_commit(hard_state.commit);
        }

        // Drop the entries that are now durable from the unstable suffix.
        let durable = (self.persisted + 1).saturating_sub(self.offset) as usize;
        while let Some(entry) = self.unstable.pop_front_if(|entry| entry.index <= self.persisted) {
            self.last_stable_term = entry.term;
            self.keep_for_delivery(entry);
        }
        self.offset += durable as u64;
        assert!(
            self.unstable.front().is_none_or(|entry| entry.index == self.offset),
            "unstable entries must start at the offset"
        );

        durable_hard_state
    }

    fn keep_for_delivery(&mut self, entry: Entry) {
        let next = self.undelivered.last().map_or(self.delivered, |last| last.index) + 1;
        if entry.index == next
            && self.undelivered.len() < UNDELIVERED_MAX
            && entry.data.len() <= UNDELIVERED_ENTRY_BYTES_MAX
        {
            if self.undelivered.is_empty() {
                self.undelivered = Vec::with_capacity(UNDELIVERED_MAX);
            }
            self.undelivered.push(entry);
        }
    }

    /// Pauses or resumes the delivery. Waiting entries stay only in storage, whose cache is bounded.
    pub(crate) fn pause_delivery(&mut self, is_paused: bool) {
        self.is_delivery_paused = is_paused;
        if is_paused {
            self.undelivered = Vec::new();
        }
    }

    /// Returns the next committed entries to apply, up to `max_bytes`. Only durable, undelivered
    /// entries qualify. Returns no entries if the storage read fails. Pauses the delivery if the
    /// driver must fetch the entries.
    pub(crate) fn next_to_deliver(&mut self, max_bytes: usize) -> Vec<Entry> {
        let Some((low, high)) = self.deliverable() else { return Vec::new() };
        let count = (high - low + 1) as usize;
        let mut kept = std::mem::take(&mut self.undelivered);
        if kept.first().is_some_and(|first| first.index == low)
            && count <= count_within(kept.iter(), max_bytes)
        {
            if count < kept.len() {
                self.undelivered = kept.split_off(count);
            }
            return kept;
        }

        let Ok(entries) = self.entries(low, high + 1, max_bytes) else { return Vec::new() };
        self.is_delivery_paused = entries.is_none();
        entries.unwrap_or_default()
    }

    /// Marks the next `count` entries as delivered. If `held_removal` is set, holds back the entry
    /// at that index and all later entries.
    pub(crate) fn deliver(&mut self, count: usize, held_removal: Option<u64>) {
        self.delivered += count as u64;
        assert!(self.delivered <= self.committed, "cannot deliver uncommitted entries");
        self.held_removal = held_removal.and_then(NonZeroU64::new);
    }

    /// Allows the held-back removal entry to be delivered.
    pub(crate) fn release_removal(&mut self) {
        self.held_removal = None;
    }

    /// Returns the inclusive index range that can be delivered for applying, if any.
    pub(crate) fn deliverable(&self) -> Option<(u64, u64)> {
        if self.is_delivery_paused || self.needs_snapshot || self.has_unstable_snapshot() {
            return None;
        }

        // A quorum can commit an entry before this node has persisted it. If the entry were applied
        // then, a crash could leave the state machine ahead of the log.
        let mut high = if mutant!("apply_before_persist") {
            self.committed
        } else {
            self.committed.min(self.persisted)
        };
        if let Some(held_removal) = self.held_removal() {
            high = high.min(held_removal - 1);
        }
        (self.delivered < high).then_some((self.delivered + 1, high))
    }

    /// Returns the index of the held-back entry that removes this node, if any.
    pub(crate) fn held_removal(&self) -> Option<u64> {
        self.held_removal.map(NonZeroU64::get)
    }

    /// Causes the last delivered entry to be delivered again. Used only by a mutant.
    pub(crate) fn deliver_again(&mut self) {
        self.delivered -= 1;
    }

    /// Records that the driver has applied all entries up to `index`.
    ///
    /// # Panics
    /// Panics if `index` has not been delivered.
    pub(crate) fn apply_to(&mut self, index: u64) {
        assert!(index <= self.delivered, "cannot apply an entry that was not delivered");
        self.applied = self.applied.max(index);
    }

    /// Frees empty buffers whose capacity exceeds `max_capacity`, to save memory in idle groups.
    pub(crate) fn shrink(&mut self, max_capacity: usize) {
        if self.unstable.is_empty() && self.unstable.capacity() > max_capacity {
            self.unstable = VecDeque::new();
        }
        if self.writes.is_empty() && self.writes.capacity() > max_capacity {
            self.writes = VecDeque::new();
        }
    }
}
