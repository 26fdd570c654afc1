//! A linearizability checker for a single register (one key).
//!
//! A history is linearizable if some total order of its operations respects real time and is
//! consistent with every response. `history/search.rs` implements the search for that order.
//!
//! All event times must be distinct, so use a counter rather than a clock.

mod search;

use std::collections::{BTreeMap, BTreeSet};

use self::search::{Candidate, Search, SearchFailure};
use crate::{Verdict, Violation};

/// The state of the register: a value, or `None` if the key is absent. Each value may be written
/// only once per history.
pub type Content = Option<u64>;

/// An operation on the register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads the register.
    Read,
    /// Writes the given value.
    Put(u64),
    /// Deletes the key.
    Delete,
    /// A compare-and-swap, which writes `new` if the register holds `expected`.
    Swap {
        /// The state that the register must be in.
        expected: Content,
        /// The value to write.
        new: u64,
    },
}

/// What a response reveals about the register's state just before the operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The response reveals nothing.
    Nothing,
    /// The register was in this state.
    Equals(Content),
    /// The register was not in this state.
    NotEquals(Content),
}

/// A handle to an operation in a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Operation(usize);

#[derive(Clone, Copy, Debug)]
enum State {
    Indeterminate,
    Completed { end: u64, observed: Observation },
    Rejected,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    action: Action,
    begin: u64,
    state: State,
}

/// A history of operations on one key, which is initially absent.
#[derive(Clone, Debug, Default)]
pub struct History {
    entries: Vec<Entry>,
}

impl History {
    /// Records the invocation of an operation at time `begin`.
    pub fn begin(&mut self, action: Action, begin: u64) -> Operation {
        self.entries.push(Entry { action, begin, state: State::Indeterminate });
        Operation(self.entries.len() - 1)
    }

    /// Records that `operation` completed at time `end`. `observed` is what the response revealed
    /// about the register.
    pub fn completed(&mut self, operation: Operation, end: u64, observed: Observation) {
        self.entries[operation.0].state = State::Completed { end, observed };
    }

    /// Records that `operation` definitely failed, so it has not taken effect and never will.
    pub fn rejected(&mut self, operation: Operation) {
        self.entries[operation.0].state = State::Rejected;
    }

    /// Returns the number of operations in the history.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if the history has no operations.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of indeterminate operations, which never received a response.
    pub fn indeterminate_count(&self) -> usize {
        self.entries.iter().filter(|entry| matches!(entry.state, State::Indeterminate)).count()
    }

    /// Checks that the history is linearizable.
    ///
    /// # Errors
    /// Returns a [`Violation`] that identifies the first response that cannot be linearized. Also
    /// returns a violation if a read saw an impossible value, or if the search exceeds its state
    /// limit.
    pub fn check(&self) -> Verdict {
        let first_observed = self.first_observed()?;
        let has_not_equals = self.entries.iter().any(|entry| {
            matches!(entry.state, State::Completed { observed: Observation::NotEquals(_), .. })
        });

        let mut operations: BTreeMap<usize, Candidate> = BTreeMap::new();
        // The invocation and completion events, as `(time, is_completion, operation)`.
        let mut events: Vec<(u64, bool, usize)> = Vec::new();
        for (index, entry) in self.entries.iter().enumerate() {
            let Entry { action, begin, state } = *entry;
            let (end, observed) = match (state, written(action)) {
                (State::Rejected, _) => continue,
                (State::Completed { end, observed }, _) => (end, observed),
                (State::Indeterminate, Some(value)) => match first_observed.get(&value) {
                    // If the value of an indeterminate write was observed, the write took effect.
                    // For a swap, this also means that the comparison succeeded.
                    Some(end) => (*end, succeeded(action)),
                    // Even an unobserved write may be needed to explain a `NotEquals` observation.
                    None if has_not_equals => (u64::MAX, Observation::Nothing),
                    None => continue,
                },
                (State::Indeterminate, None) if action == Action::Read => continue,
                (State::Indeterminate, None) => (u64::MAX, Observation::Nothing),
            };

            operations.insert(index, Candidate { action, observed, end });
            events.push((begin, false, index));
            if end != u64::MAX {
                events.push((end, true, index));
            }
        }
        events.sort_unstable();

        let search = Search::new(operations, &events);
        search.run().map_err(|failure| match failure {
            SearchFailure::NotLinearizable { completion, prior_states } => {
                self.linearizability_violation(completion.index, completion.time, &prior_states)
            }
            SearchFailure::LimitExceeded { configurations, completion } => {
                let details = format!(
                    "gave up after {configurations} search states at time {}",
                    completion.time
                );
                Violation::new("the history can be checked within the search limit", details)
            }
        })
    }

    /// Checks that no acknowledged write was lost, given that the register holds `last` after all
    /// operations.
    ///
    /// This check is weaker than [`History::check`] with a final read, but a failure always means
    /// data loss.
    ///
    /// # Errors
    /// Returns a [`Violation`] if an acknowledged write began after the write of `last` had
    /// completed.
    pub fn check_lost(&self, last: Content) -> Verdict {
        // The latest time at which `last` can have been written. The key is absent at time 0.
        let mut latest = if last.is_none() { Some(0) } else { None };
        for entry in &self.entries {
            let writes_last = match last {
                None => entry.action == Action::Delete,
                Some(_) => written(entry.action) == last,
            };
            let end = match entry.state {
                State::Indeterminate => u64::MAX,
                State::Completed { end, .. } => end,
                State::Rejected => continue,
            };
            if writes_last {
                latest = latest.max(Some(end));
            }
        }

        // If `last` was never written, this is not a lost write. `check` reports the impossible
        // value instead.
        let Some(latest) = latest else { return Ok(()) };
        let lost = self.entries.iter().find(|entry| {
            let State::Completed { observed, .. } = entry.state else { return false };
            let has_written = match entry.action {
                Action::Read => false,
                Action::Put(_) | Action::Delete => true,
                Action::Swap { expected, .. } => observed == Observation::Equals(expected),
            };
            has_written && entry.begin > latest
        });

        match lost {
            None => Ok(()),
            Some(entry) => {
                let details = format!(
                    "final value {last:?} was written by time {latest}, so this later write was \
                     lost: {entry:?}"
                );
                Err(Violation::new("no acknowledged write is lost", details))
            }
        }
    }

    /// Maps each observed value to the earliest completion time among the operations that observed
    /// the value.
    fn first_observed(&self) -> Result<BTreeMap<u64, u64>, Violation> {
        let mut writers: BTreeMap<u64, &Entry> = BTreeMap::new();
        for entry in &self.entries {
            if let Some(value) = written(entry.action) {
                let before = writers.insert(value, entry);
                assert!(before.is_none(), "value {value} was written more than once");
            }
        }

        let mut observed_at: BTreeMap<u64, u64> = BTreeMap::new();
        for entry in &self.entries {
            let State::Completed { end, observed: Observation::Equals(Some(value)) } = entry.state
            else {
                continue;
            };

            let (property, reason) = match writers.get(&value) {
                None => ("reads return written values", "it was never written".to_owned()),
                Some(Entry { state: State::Rejected, action, .. }) => (
                    "rejected writes never take effect",
                    format!("its write was rejected: {action:?}"),
                ),
                Some(Entry { begin, .. }) if end < *begin => (
                    "reads return written values",
                    format!("the write of that value was not invoked until {begin}"),
                ),
                Some(_) => {
                    let first = observed_at.entry(value).or_insert(end);
                    *first = end.min(*first);
                    continue;
                }
            };
            let details =
                format!("value {value} was observed at {end} by {:?}, but {reason}", entry.action);
            return Err(Violation::new(property, details));
        }

        // If the new value of an indeterminate swap was observed, the swap succeeded. The swap's
        // expected value therefore counts as observed too.
        let mut stack: Vec<u64> = observed_at.keys().copied().collect();
        while let Some(value) = stack.pop() {
            let Entry { action, state: State::Indeterminate, .. } = writers[&value] else {
                continue;
            };
            let Action::Swap { expected: Some(expected), .. } = action else { continue };
            let end = observed_at[&value];
            let is_earlier = observed_at.get(expected).is_none_or(|known| end < *known);
            if writers.contains_key(expected) && is_earlier {
                observed_at.insert(*expected, end);
                stack.push(*expected);
            }
        }
        Ok(observed_at)
    }

    fn linearizability_violation(
        &self,
        index: usize,
        time: u64,
        prior_states: &BTreeSet<Content>,
    ) -> Violation {
        let entry = &self.entries[index];
        let concurrent: Vec<&Entry> = self
            .entries
            .iter()
            .filter(|other| {
                let end = match other.state {
                    State::Completed { end, .. } => end,
                    _ => u64::MAX,
                };
                !matches!(other.state, State::Rejected) && entry.begin < end && other.begin < time
            })
            .collect();

        let last = &concurrent[concurrent.len().saturating_sub(12)..];
        let details = format!(
            "cannot linearize {entry:?}, completed at {time}; possible prior states: \
             {prior_states:?}; concurrent operations: {last:?}"
        );
        Violation::new("linearizability", details)
    }
}

fn written(action: Action) -> Content {
    match action {
        Action::Put(value) | Action::Swap { new: value, .. } => Some(value),
        Action::Read | Action::Delete => None,
    }
}

fn succeeded(action: Action) -> Observation {
    match action {
        Action::Swap { expected, .. } => Observation::Equals(expected),
        _ => Observation::Nothing,
    }
}

#[cfg(test)]
mod tests;
