//! An isolation checker for list-append histories, in the style of Jepsen's Elle. It uses only what
//! clients observed.
//!
//! Each element is appended exactly once. A list therefore reveals the order of its writers, and a
//! read reveals where the reader falls in that order. From these orders, the checker builds Adya's
//! dependency graph between transactions:
//!
//! | edge | from | to |
//! |---|---|---|
//! | `ww` | the writer of an element | the writer of the next element |
//! | `wr` | the writer of a list's last element | a reader of that list |
//! | `rw` | a reader of a list | the writer of the next element |
//! | real time | a transaction that completed | a transaction that began afterwards |
//!
//! Snapshot isolation forbids every cycle in this graph, except cycles with two consecutive `rw`
//! edges (*write skew*). A forbidden cycle is classified by its edges:
//!
//! - G0 has only `ww` edges.
//! - G1c has `ww` and `wr` edges.
//! - G-single has exactly one `rw` edge.
//! - A *long fork* has several non-adjacent `rw` edges, as when two readers disagree about the
//!   order of two writers.
//!
//! Strict serializability forbids every cycle, including write skew (G2).
//!
//! All event times must be distinct, so use a counter rather than a clock.

mod graph;

use std::collections::{BTreeMap, BTreeSet};

use self::graph::{Edge, Graph};
use crate::{Verdict, Violation};

/// A handle to a transaction in a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Transaction(usize);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// The outcome is unknown, because the client received no response.
    #[default]
    Indeterminate,
    /// The commit was acknowledged at this time.
    Committed(u64),
    Aborted,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    begin: u64,
    state: State,
    /// The lists that the transaction read, excluding its own appends.
    reads: Vec<(u64, Vec<u64>)>,
    appends: Vec<(u64, u64)>,
}

/// A history of list-append transactions. All lists are initially empty.
#[derive(Clone, Debug, Default)]
pub struct History {
    entries: Vec<Entry>,
}

/// Maps each `(key, element)` pair to `(writer, is_last)`. `is_last` is true if the element was the
/// writer's last append to the key.
type Writers = BTreeMap<(u64, u64), (usize, bool)>;

impl History {
    /// Records that a transaction began at time `begin`.
    pub fn begin(&mut self, begin: u64) -> Transaction {
        self.entries.push(Entry { begin, ..Entry::default() });
        Transaction(self.entries.len() - 1)
    }

    /// Records that `transaction` read `list` from `key`. The read must precede the transaction's
    /// own appends to that key.
    pub fn read(&mut self, transaction: Transaction, key: u64, list: Vec<u64>) {
        self.entries[transaction.0].reads.push((key, list));
    }

    /// Records that `transaction` appended `element` to the list at `key`.
    pub fn append(&mut self, transaction: Transaction, key: u64, element: u64) {
        self.entries[transaction.0].appends.push((key, element));
    }

    /// Records that the commit of `transaction` was acknowledged at time `end`.
    pub fn committed(&mut self, transaction: Transaction, end: u64) {
        self.entries[transaction.0].state = State::Committed(end);
    }

    /// Records that `transaction` definitely aborted. Its reads are not checked.
    pub fn aborted(&mut self, transaction: Transaction) {
        self.entries[transaction.0].state = State::Aborted;
    }

    /// Returns the number of transactions in the history.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if the history has no transactions.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Checks that the history satisfies snapshot isolation.
    ///
    /// # Errors
    /// Returns a [`Violation`] whose property identifies the anomaly.
    pub fn check(&self) -> Verdict {
        self.checked_graph().map(drop)
    }

    /// Checks that the history is strictly serializable.
    ///
    /// # Errors
    /// Returns a [`Violation`] whose property identifies the anomaly.
    pub fn check_serializable(&self) -> Verdict {
        self.checked_graph()?.check_acyclic(|transaction| self.show(transaction))
    }

    /// Checks snapshot isolation, and returns the dependency graph.
    fn checked_graph(&self) -> Result<Graph, Violation> {
        let writers = self.writers();
        let orders = self.orders(&writers)?;
        self.check_lost_appends(&orders)?;

        let graph = self.graph(&writers, &orders);
        graph.check(|transaction| self.show(transaction))?;
        Ok(graph)
    }

    fn show(&self, transaction: usize) -> String {
        format!("{:?}", self.entries[transaction])
    }

    fn writers(&self) -> Writers {
        let mut writers = Writers::new();
        for (index, entry) in self.entries.iter().enumerate() {
            for (at, (key, element)) in entry.appends.iter().enumerate() {
                let is_last = entry.appends[at + 1..].iter().all(|(other, _)| other != key);
                let before = writers.insert((*key, *element), (index, is_last));
                assert!(before.is_none(), "element {element} was appended more than once");
            }
        }
        writers
    }

    /// Returns the reads of committed transactions as `(reader, key, list)`.
    fn reads(&self) -> impl Iterator<Item = (usize, u64, &[u64])> {
        let entries = self.entries.iter().enumerate();
        let read = entries.filter(|(_, entry)| matches!(entry.state, State::Committed(_)));
        read.flat_map(|(index, entry)| {
            entry.reads.iter().map(move |(key, list)| (index, *key, &list[..]))
        })
    }

    /// Returns the version order of each key: the longest list that was read from the key. Checks
    /// that every read is valid and is a prefix of the version order.
    fn orders(&self, writers: &Writers) -> Result<BTreeMap<u64, &[u64]>, Violation> {
        let mut orders: BTreeMap<u64, &[u64]> = BTreeMap::new();
        for (reader, key, list) in self.reads() {
            let violation = |property, reason: String| {
                let details = format!(
                    "list {key} was read as {list:?} by {:?}: {reason}",
                    self.entries[reader]
                );
                Err(Violation::new(property, details))
            };

            let mut seen = BTreeSet::new();
            for (at, element) in list.iter().enumerate() {
                let Some((writer, is_last)) = writers.get(&(key, *element)) else {
                    return violation(
                        "reads return only appended elements",
                        format!("no transaction appended element {element}"),
                    );
                };
                if !seen.insert(element) {
                    return violation(
                        "lists contain no duplicate elements",
                        format!("element {element} appears twice"),
                    );
                }
                if self.entries[*writer].state == State::Aborted {
                    return violation(
                        "G1a: aborted writes are not read",
                        format!("element {element} was appended by an aborted transaction"),
                    );
                }
                if at + 1 == list.len() && !is_last && *writer != reader {
                    return violation(
                        "G1b: intermediate writes are not read",
                        format!("element {element} is not its writer's last append"),
                    );
                }
            }

            // The longest read of a list defines the order of its elements.
            let longest = orders.entry(key).or_default();
            if !longest.starts_with(list) && !list.starts_with(longest) {
                return violation(
                    "reads of a list are prefixes of one another",
                    format!("another read returned {longest:?}"),
                );
            }
            if longest.len() < list.len() {
                *longest = list;
            }
        }
        Ok(orders)
    }

    /// Checks for lost appends. If a read of a key began after an append to the key was
    /// acknowledged, the key's version order must contain the appended element.
    fn check_lost_appends(&self, orders: &BTreeMap<u64, &[u64]>) -> Verdict {
        let mut latest_read_begin: BTreeMap<u64, u64> = BTreeMap::new();
        for (reader, key, _) in self.reads() {
            let latest = latest_read_begin.entry(key).or_default();
            *latest = self.entries[reader].begin.max(*latest);
        }
        for entry in &self.entries {
            let State::Committed(end) = entry.state else { continue };
            for (key, element) in &entry.appends {
                let is_present = orders.get(key).is_some_and(|order| order.contains(element));
                if !is_present && latest_read_begin.get(key).is_some_and(|begin| end < *begin) {
                    let details =
                        format!("element {element} is missing from list {key}: {entry:?}");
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
            State::Indeterminate | State::Aborted => (entry.begin, None),
        });
        graph.add_times(&times.collect::<Vec<_>>());
        graph
    }
}

#[cfg(test)]
mod tests;
