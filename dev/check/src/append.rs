//! Snapshot isolation of transactions that append to lists and read them, by what their clients saw alone.
//!
//! An element is appended once. So a list says in which order its writers came, and a reader says after whom it came and
//! before whom. That makes a graph of transactions (after Adya; that lists give it all away is Elle's idea):
//!
//! | edge | from | to |
//! |---|---|---|
//! | `ww` | who has appended an element | who has appended the next one |
//! | `wr` | who has appended the last element of a list | who has read that list |
//! | `rw` | who has read a list | who has appended the next element |
//! | time | whose answer came | who began after that |
//!
//! Snapshots can't explain a circle in it, unless two `rw` follow each other: that is *write skew*, which snapshot isolation
//! permits. Circles have names by what they are made of: `ww` alone G0, with `wr` G1c, with one `rw` G-single, with several
//! that are apart a *long fork* (two readers who disagree about which of two writers was first).
//!
//! Moments are all different: use a counter, not a clock.

mod graph;

use std::collections::{BTreeMap, BTreeSet};

use self::graph::{Edge, Graph};
use crate::{Verdict, Violation};

/// Names a transaction of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Transaction(usize);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// Its client never heard.
    #[default]
    Open,
    /// At this moment it was answered that it is committed.
    Committed(u64),
    Aborted,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    begin: u64,
    state: State,
    /// Lists as they were before its own appends.
    reads: Vec<(u64, Vec<u64>)>,
    appends: Vec<(u64, u64)>,
}

/// Transactions on lists, which were empty before them.
#[derive(Clone, Debug, Default)]
pub struct History {
    entries: Vec<Entry>,
}

/// Who has appended each element: the transaction, and whether it was its last one to that list.
type Writers = BTreeMap<(u64, u64), (usize, bool)>;

impl History {
    /// A transaction begins.
    pub fn begin(&mut self, begin: u64) -> Transaction {
        self.entries.push(Entry { begin, ..Entry::default() });
        Transaction(self.entries.len() - 1)
    }

    /// It has read the list of `key`, before it has appended to it.
    pub fn read(&mut self, transaction: Transaction, key: u64, list: Vec<u64>) {
        self.entries[transaction.0].reads.push((key, list));
    }

    /// It appends an element to the list of `key`.
    pub fn append(&mut self, transaction: Transaction, key: u64, element: u64) {
        self.entries[transaction.0].appends.push((key, element));
    }

    /// It was answered at `end` that it is committed.
    pub fn committed(&mut self, transaction: Transaction, end: u64) {
        self.entries[transaction.0].state = State::Committed(end);
    }

    /// It was answered that it never will be committed. What it has read counts for nothing.
    pub fn aborted(&mut self, transaction: Transaction) {
        self.entries[transaction.0].state = State::Aborted;
    }

    /// How many transactions began.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether none began.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether snapshots explain what was read.
    ///
    /// # Errors
    /// They do not; the property is the name of the anomaly.
    pub fn check(&self) -> Verdict {
        let writers = self.writers();
        let orders = self.orders(&writers)?;
        self.no_append_is_lost(&orders)?;
        self.graph(&writers, &orders)
            .check(|transaction| format!("{:?}", self.entries[transaction]))
    }

    fn writers(&self) -> Writers {
        let mut writers = Writers::new();
        for (number, entry) in self.entries.iter().enumerate() {
            for (at, (key, element)) in entry.appends.iter().enumerate() {
                let is_last = entry.appends[at + 1..].iter().all(|(other, _)| other != key);
                let before = writers.insert((*key, *element), (number, is_last));
                assert!(before.is_none(), "element {element} is appended once");
            }
        }
        writers
    }

    /// What was read by transactions that may have happened.
    fn reads(&self) -> impl Iterator<Item = (usize, u64, &[u64])> {
        let entries = self.entries.iter().enumerate();
        let read = entries.filter(|(_, entry)| matches!(entry.state, State::Committed(_)));
        read.flat_map(|(number, entry)| {
            entry.reads.iter().map(move |(key, list)| (number, *key, &list[..]))
        })
    }

    /// The longest list that was read of each key. All others are beginnings of it.
    fn orders(&self, writers: &Writers) -> Result<BTreeMap<u64, &[u64]>, Violation> {
        let mut orders: BTreeMap<u64, &[u64]> = BTreeMap::new();
        for (reader, key, list) in self.reads() {
            let fails = |property, what: String| {
                let details = format!(
                    "list {key} was read as {list:?} by {:?}: {what}",
                    self.entries[reader]
                );
                Err(Violation::new(property, details))
            };
            let mut seen = BTreeSet::new();
            for (at, element) in list.iter().enumerate() {
                let Some((writer, is_last)) = writers.get(&(key, *element)) else {
                    return fails("lists have appended elements", format!("nobody has {element}"));
                };
                if !seen.insert(element) {
                    return fails("an element is in a list once", format!("{element}"));
                }
                if self.entries[*writer].state == State::Aborted {
                    return fails("G1a: aborted writes are not read", format!("{element}"));
                }
                if at + 1 == list.len() && !is_last && *writer != reader {
                    return fails("G1b: intermediate writes are not read", format!("{element}"));
                }
            }
            let longest = orders.entry(key).or_default();
            if !longest.starts_with(list) && !list.starts_with(longest) {
                return fails("lists only grow at their ends", format!("others read {longest:?}"));
            }
            if longest.len() < list.len() {
                *longest = list;
            }
        }
        Ok(orders)
    }

    /// What was acknowledged before a reader began is in the list that it has read.
    fn no_append_is_lost(&self, orders: &BTreeMap<u64, &[u64]>) -> Verdict {
        let mut begun: BTreeMap<u64, u64> = BTreeMap::new();
        for (reader, key, _) in self.reads() {
            let latest = begun.entry(key).or_default();
            *latest = self.entries[reader].begin.max(*latest);
        }
        for entry in &self.entries {
            let State::Committed(end) = entry.state else { continue };
            for (key, element) in &entry.appends {
                let is_there = orders.get(key).is_some_and(|order| order.contains(element));
                if !is_there && begun.get(key).is_some_and(|begin| end < *begin) {
                    let details = format!("{element} is not in list {key}: {entry:?}");
                    return Err(Violation::new("no acknowledged append is lost", details));
                }
            }
        }
        Ok(())
    }

    fn graph(&self, writers: &Writers, orders: &BTreeMap<u64, &[u64]>) -> Graph {
        let mut graph = Graph::new(self.entries.len());
        let writer = |key: u64, element: u64| writers[&(key, element)].0;
        for (key, order) in orders {
            for pair in order.windows(2) {
                graph.add(writer(*key, pair[0]), writer(*key, pair[1]), Edge::WriteWrite);
            }
        }
        for (reader, key, list) in self.reads() {
            if let Some(last) = list.last() {
                graph.add(writer(key, *last), reader, Edge::WriteRead);
            }
            if let Some(next) = orders[&key].get(list.len()) {
                graph.add(reader, writer(key, *next), Edge::ReadWrite);
            }
        }
        let times = self.entries.iter().map(|entry| match entry.state {
            State::Committed(end) => (entry.begin, Some(end)),
            State::Open | State::Aborted => (entry.begin, None),
        });
        graph.add_times(&times.collect::<Vec<_>>());
        graph
    }
}

#[cfg(test)]
mod tests;
