//! A snapshot isolation checker for read-modify-write transactions with known timestamps. It checks
//! that every transaction reads one snapshot, commits atomically and is not lost.
//!
//! The checker needs no access to the store's internals. A transaction writes only keys that it has
//! read, and every value identifies its writer. A key's final value therefore identifies the last
//! writer, and the history records which version that writer replaced. Following these links back
//! to the initial state gives the key's version order.
//!
//! An acknowledged write that is missing from the version order is lost. If two transactions
//! replaced the same version, one of them is lost. An indeterminate transaction counts as committed
//! if it appears in the version order of all its keys.
//!
//! The timestamps of reads give a lower and an upper bound for each transaction's commit timestamp.
//! If the bounds contradict each other or exclude the acknowledged commit timestamp, then some read
//! did not see a consistent snapshot.

use std::{collections::BTreeMap, fmt, ops::Range};

use crate::Violation;

/// Identifies a key.
pub type Key = u32;

/// A transaction ID. Each value carries the ID of the transaction that wrote it.
pub type Writer = u64;

/// The pseudo-writer of the initial state, in which every key is absent.
pub const NO_WRITER: Writer = 0;

/// The maximum number of transactions that a cycle report lists.
const REPORTED_MAX: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The outcome is unknown, because the commit was not sent or received no response.
    Indeterminate,
    Committed(u64),
    Aborted,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    start_ts: u64,
    state: State,
    /// The index of the transaction's first write in `changes`. The transaction's `count` writes
    /// are stored contiguously.
    first: usize,
    count: usize,
}

impl Entry {
    fn indexes(&self) -> Range<usize> {
        self.first..self.first + self.count
    }
}

/// The lowest and highest timestamps of the reads that observed a version.
#[derive(Clone, Copy, Debug)]
struct ReadRange {
    first: u64,
    last: u64,
}

impl ReadRange {
    const NEVER: ReadRange = ReadRange { first: u64::MAX, last: 0 };

    fn at(&mut self, ts: u64) {
        self.first = self.first.min(ts);
        self.last = self.last.max(ts);
    }
}

#[derive(Clone, Copy, Debug)]
struct Change {
    writer: Writer,
    key: Key,
    replaced: Writer,
    reads: ReadRange,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {} overwrites the version of transaction {}", self.key, self.replaced)?;
        match self.reads {
            ReadRange { first: u64::MAX, .. } => Ok(()),
            ReadRange { first, last } => write!(f, " (read at timestamps {first} to {last})"),
        }
    }
}

/// A history of transactions. All keys are initially absent.
#[derive(Clone, Debug, Default)]
pub struct Transactions {
    entries: Vec<Entry>,
    changes: Vec<Change>,
    /// For each key, the timestamp range of the reads that found the key absent.
    absent_reads: BTreeMap<Key, ReadRange>,
    newest_commit: u64,
    /// The violations that were detected while the history was being recorded.
    anomalies: Vec<Violation>,
}

/// The result of checking a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckResult {
    /// Committed transactions that lost at least one write.
    pub lost: Vec<Violation>,
    /// All other violations of snapshot isolation.
    pub anomalies: Vec<Violation>,
}

impl Transactions {
    /// Returns the highest commit timestamp acknowledged so far.
    pub fn newest_commit(&self) -> u64 {
        self.newest_commit
    }

    /// Checks a timestamp from the TSO. `ts` was requested after a commit at `newest_commit` had
    /// been acknowledged, so `ts` must not be lower than `newest_commit`.
    pub fn timestamp(&mut self, newest_commit: u64, ts: u64) {
        if ts < newest_commit {
            let details = format!("timestamp {ts} was allocated after a commit at {newest_commit}");
            self.report("new timestamps are not below acknowledged commits", details);
        }
    }

    /// Records that a transaction began at `start_ts`, and returns its ID.
    pub fn begin(&mut self, start_ts: u64) -> Writer {
        self.entries.push(Entry { start_ts, state: State::Indeterminate, first: 0, count: 0 });
        self.entries.len() as Writer
    }

    /// Records that a read of `key` at `ts` returned the value written by `found`.
    pub fn read(&mut self, ts: u64, key: Key, found: Writer) {
        if found == NO_WRITER {
            self.absent_reads.entry(key).or_insert(ReadRange::NEVER).at(ts);
        } else if let Some(change) = self.change(found, key) {
            self.changes[change].reads.at(ts);
        } else {
            let details = format!(
                "read of key {key} at {ts} returned a value from transaction {found}, which never \
                 wrote that key"
            );
            self.report("reads return written values", details);
        }
    }

    /// Records a transaction's writes just before its commit is sent. `changes` lists each written
    /// key once, with the transaction that wrote the version being overwritten.
    pub fn sent(&mut self, writer: Writer, changes: &[(Key, Writer)]) {
        let first = self.changes.len();
        let change = |(key, replaced): &(Key, Writer)| Change {
            writer,
            key: *key,
            replaced: *replaced,
            reads: ReadRange::NEVER,
        };
        self.changes.extend(changes.iter().map(change));
        let entry = self.entry_mut(writer);
        entry.first = first;
        entry.count = changes.len();
    }

    /// Records that the commit of `writer` was acknowledged with timestamp `commit_ts`.
    pub fn committed(&mut self, writer: Writer, commit_ts: u64) {
        self.entry_mut(writer).state = State::Committed(commit_ts);
        self.newest_commit = self.newest_commit.max(commit_ts);
    }

    /// Records that `writer` definitely aborted.
    pub fn aborted(&mut self, writer: Writer) {
        self.entry_mut(writer).state = State::Aborted;
    }

    /// Records a violation of `property` that the caller detected itself.
    pub fn report(&mut self, property: &'static str, details: String) {
        self.anomalies.push(Violation::new(property, details));
    }

    /// Returns the violations detected so far, before the final check.
    pub fn reported(&self) -> &[Violation] {
        &self.anomalies
    }

    /// Checks the whole history. `last` is the result of a final read at `ts`. The final read must
    /// come after all other operations, and must include every key that was ever written.
    pub fn check(&mut self, ts: u64, last: &BTreeMap<Key, Writer>) -> CheckResult {
        for (key, writer) in last {
            self.read(ts, *key, *writer);
        }
        let mut orders = VersionOrders::new(self);
        for (key, writer) in last {
            orders.reconstruct(*key, *writer);
        }
        orders.check_outcomes();
        orders.check_commit_timestamps();
        let VersionOrders { lost, anomalies, .. } = orders;
        CheckResult { lost, anomalies: [self.anomalies.clone(), anomalies].concat() }
    }

    /// Returns a one-line description of each transaction that sent writes.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let sent = self.entries.iter().zip(1..).filter(|(entry, _)| entry.count > 0);
        sent.map(|(entry, writer): (&Entry, Writer)| {
            let changes = self.describe_changes(entry.indexes());
            format!(
                "transaction {writer} (start_ts {}, {:?}): {changes}",
                entry.start_ts, entry.state
            )
        })
    }

    fn describe_changes(&self, indexes: Range<usize>) -> String {
        let changes: Vec<String> = self.changes[indexes].iter().map(ToString::to_string).collect();
        changes.join(", ")
    }

    fn entry(&self, writer: Writer) -> Option<&Entry> {
        self.entries.get(usize::try_from(writer.checked_sub(1)?).ok()?)
    }

    fn entry_mut(&mut self, writer: Writer) -> &mut Entry {
        &mut self.entries[writer as usize - 1]
    }

    /// Returns the index in `changes` of transaction `writer`'s write to `key`.
    fn change(&self, writer: Writer, key: Key) -> Option<usize> {
        self.entry(writer)?.indexes().find(|index| self.changes[*index].key == key)
    }
}

/// The version orders of all keys, reconstructed from their final values.
struct VersionOrders<'a> {
    history: &'a Transactions,
    /// For each write, whether the write is part of its key's version order.
    is_in_order: Vec<bool>,
    /// For each write, the index of the write that replaced it.
    next: Vec<Option<usize>>,
    lost: Vec<Violation>,
    anomalies: Vec<Violation>,
}

impl<'a> VersionOrders<'a> {
    fn new(history: &'a Transactions) -> VersionOrders<'a> {
        let count = history.changes.len();
        VersionOrders {
            history,
            is_in_order: vec![false; count],
            next: vec![None; count],
            lost: Vec::new(),
            anomalies: Vec::new(),
        }
    }

    fn anomaly(&mut self, property: &'static str, details: String) {
        self.anomalies.push(Violation::new(property, details));
    }

    /// Reconstructs the version order of `key`. Starts at the final writer, `last`, and repeatedly
    /// steps back to the version that the current writer replaced.
    fn reconstruct(&mut self, key: Key, last: Writer) {
        let mut next = None;
        let mut writer = last;
        while writer != NO_WRITER {
            // If this version was never written, the violation was already reported when the
            // version was read.
            let Some(index) = self.history.change(writer, key) else { return };
            if std::mem::replace(&mut self.is_in_order[index], true) {
                let details = format!(
                    "key {key}: transaction {writer} replaced a version that follows its own"
                );
                return self.anomaly("transaction dependencies are acyclic", details);
            }
            self.next[index] = next;
            next = Some(index);
            writer = self.history.changes[index].replaced;
        }
    }

    /// Checks that every transaction is atomic, and that its effects match the outcome reported to
    /// its client.
    fn check_outcomes(&mut self) {
        for (entry, writer) in self.history.entries.iter().zip(1..) {
            let indexes = entry.indexes();
            let applied = indexes.clone().filter(|index| self.is_in_order[*index]).count();
            let was_read =
                indexes.clone().any(|index| self.history.changes[index].reads.first != u64::MAX);
            let missing = indexes.clone().find(|index| !self.is_in_order[*index]);
            let describe = |state: &str| {
                format!("transaction {writer} {state}: {}", self.history.describe_changes(indexes))
            };

            match entry.state {
                State::Aborted if applied > 0 || was_read => {
                    let details = describe("was rolled back, but its writes are visible");
                    self.anomaly("rolled-back transactions never take effect", details);
                }
                State::Aborted => {}
                State::Committed(at) if missing.is_some() => {
                    let details =
                        describe(&format!("committed at {at}, but some of its writes are missing"));
                    self.lost.push(Violation::new("no committed transaction is lost", details));
                }
                State::Indeterminate if missing.is_some() && applied > 0 => {
                    let details = describe("was only partially applied");
                    self.anomaly("transactions are atomic", details);
                }
                State::Indeterminate if missing.is_some() && was_read => {
                    let details = describe("was observed, but its writes are missing");
                    self.lost.push(Violation::new("no committed transaction is lost", details));
                }
                State::Committed(_) | State::Indeterminate => {}
            }
        }
    }

    /// Checks that every committed transaction has a valid commit timestamp. The commit timestamp
    /// must be higher than the commit timestamps of the replaced versions, and higher than the
    /// timestamp of every read that returned a replaced version. It must not be higher than the
    /// timestamp of any read that returned the transaction's own writes.
    fn check_commit_timestamps(&mut self) {
        let history = self.history;
        let count = history.entries.len();

        // Visit transactions in topological order. For each transaction, track the number of
        // unvisited predecessors and the earliest possible commit timestamp.
        let mut in_degree = vec![0_u32; count];
        let mut earliest: Vec<u64> =
            history.entries.iter().map(|entry| entry.start_ts + 1).collect();
        let mut is_pending = vec![false; count];
        for (change, _) in
            history.changes.iter().zip(&self.is_in_order).filter(|(_, is_in_order)| **is_in_order)
        {
            let writer = change.writer as usize - 1;
            is_pending[writer] = true;
            if change.replaced != NO_WRITER {
                in_degree[writer] += 1;
            } else if let Some(reads) = history.absent_reads.get(&change.key) {
                earliest[writer] = earliest[writer].max(reads.last + 1);
            }
        }

        let mut ready: Vec<usize> =
            (0..count).filter(|writer| is_pending[*writer] && in_degree[*writer] == 0).collect();
        while let Some(writer) = ready.pop() {
            is_pending[writer] = false;
            let entry = &history.entries[writer];
            let indexes = entry.indexes();
            let latest = indexes.clone().map(|index| history.changes[index].reads.first).min();
            let latest = latest.unwrap_or(u64::MAX);
            let commit_ts = match entry.state {
                State::Committed(at) => at,
                State::Indeterminate | State::Aborted => earliest[writer],
            };
            if commit_ts < earliest[writer] || commit_ts > latest {
                let details = format!(
                    "transaction {} ({:?}) must have committed at or after {} and at or before \
                     {latest}: {}",
                    writer + 1,
                    entry.state,
                    earliest[writer],
                    history.describe_changes(indexes.clone())
                );
                self.anomaly("reads see a consistent snapshot", details);
            }

            for index in indexes {
                let Some(next) = self.next[index] else { continue };
                let successor = history.changes[next].writer as usize - 1;
                let reads = history.changes[index].reads.last;
                earliest[successor] = earliest[successor].max(commit_ts.max(reads) + 1);
                in_degree[successor] -= 1;
                if in_degree[successor] == 0 {
                    ready.push(successor);
                }
            }
        }

        let cycle: Vec<usize> = (1..=count).filter(|writer| is_pending[writer - 1]).collect();
        if !cycle.is_empty() {
            let some = &cycle[..cycle.len().min(REPORTED_MAX)];
            let details = format!(
                "{} transactions are in a dependency cycle or depend on one: {some:?}",
                cycle.len()
            );
            self.anomaly("transaction dependencies are acyclic", details);
        }
    }
}

#[cfg(test)]
mod tests;
