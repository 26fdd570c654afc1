//! Searches for a linearization of a register history.
//!
//! This is a backtracking search in the style of Wing and Gong ("Testing and Verifying Concurrent
//! Objects", 1993) and Lowe ("Testing for linearizability", 2017). It processes completions in time
//! order. An operation must be linearized by the time it completes. At each completion, the search
//! therefore tries to linearize the pending operations, in order of their completion times. The
//! search backtracks when no candidate remains.
//!
//! A *configuration* consists of the register's state and the set of pending operations that are
//! already linearized. The search visits no configuration twice. If no path reaches the end of the
//! history, the history is not linearizable. The cost is linear in the length of the history if
//! operations complete in roughly their linearization order. In the worst case, the cost is
//! proportional to the number of configurations.
//!
//! Each value is written only once. The search therefore prunes configurations that overwrite a
//! value before all of its observers are linearized.
//!
//! An indeterminate operation may take effect at any time after its invocation, or never. Keeping
//! these operations pending forever would multiply the number of configurations. Three rules keep
//! the number small:
//!
//! - Values are unique, so observing a value proves that its write took effect.
//! - A write whose value was never observed is dropped, unless it may be needed to explain a failed
//!   swap.
//! - Indeterminate deletes are interchangeable, so the search only counts how many it has used. The
//!   search revisits a configuration only if the new path uses fewer of these deletes.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, Content, Observation};

/// The search gives up after visiting this many configurations, plus one per completion.
const CONFIGURATIONS_MAX: usize = 2_000_000;

/// An operation that must be linearized before time `end`. If `end` is `u64::MAX`, the operation is
/// indeterminate and may never take effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) action: Action,
    pub(super) observed: Observation,
    pub(super) end: u64,
}

/// The part of a partial linearization that affects the rest of the search.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    content: Content,
    /// The pending operations that are already linearized, sorted by index.
    linearized: Vec<usize>,
}

impl Configuration {
    fn is_linearized(&self, index: usize) -> bool {
        self.linearized.binary_search(&index).is_ok()
    }

    fn linearize(&mut self, index: usize) {
        if let Err(at) = self.linearized.binary_search(&index) {
            self.linearized.insert(at, index);
        }
    }
}

/// The completion of an operation. The operation must be linearized before this event.
#[derive(Debug)]
pub(super) struct Completion {
    pub(super) time: u64,
    /// The index of the operation that completed.
    pub(super) index: usize,
    /// The operations that are pending at this time, including the completing operation, ordered by
    /// completion time. Indeterminate deletes are counted in `deletes` instead.
    pending: Vec<usize>,
    /// The number of indeterminate deletes invoked so far.
    deletes: u32,
}

/// The reason why the search found no linearization.
pub(super) enum SearchFailure<'a> {
    /// No linearization gets past this completion. `prior_states` lists the register states that
    /// were possible just before the completion.
    NotLinearizable { completion: &'a Completion, prior_states: BTreeSet<Content> },
    /// The search exceeded its configuration limit.
    LimitExceeded { configurations: usize, completion: &'a Completion },
}

/// A stack frame of the depth-first search. The search has reached the completion with index
/// `completion` in configuration `config`, and still has to linearize the completing operation.
struct Frame {
    completion: usize,
    config: Configuration,
    /// The number of indeterminate deletes linearized so far.
    deletes_used: u32,
    /// The next candidate to try, as an index into the pending operations. The index just past the
    /// end stands for an indeterminate delete.
    next: usize,
}

pub(super) struct Search {
    operations: BTreeMap<usize, Candidate>,
    /// Maps each value to the operations that observed it.
    observers: BTreeMap<u64, Vec<usize>>,
    /// The completion events in time order.
    completions: Vec<Completion>,
}

impl Search {
    /// Prepares a search. `events` lists all invocations and completions in time order, as
    /// `(time, is_completion, operation)`.
    pub(super) fn new(
        operations: BTreeMap<usize, Candidate>,
        events: &[(u64, bool, usize)],
    ) -> Search {
        let mut observers: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for (index, operation) in &operations {
            if let Observation::Equals(Some(value)) = operation.observed {
                observers.entry(value).or_default().push(*index);
            }
        }

        let mut completions = Vec::new();
        let mut pending: BTreeSet<(u64, usize)> = BTreeSet::new();
        let mut deletes = 0;
        for &(time, is_end, index) in events {
            let operation = operations[&index];
            if is_end {
                let indexes = pending.iter().map(|(_, index)| *index).collect();
                completions.push(Completion { time, index, pending: indexes, deletes });
                pending.remove(&(time, index));
            } else if operation.action == Action::Delete && operation.end == u64::MAX {
                deletes += 1;
            } else {
                pending.insert((operation.end, index));
            }
        }
        Search { operations, observers, completions }
    }

    /// Searches for a linearization that is consistent with every response.
    pub(super) fn run(&self) -> Result<(), SearchFailure<'_>> {
        let mut visited: BTreeMap<(usize, Configuration), u32> = BTreeMap::new();
        let mut furthest = 0;
        let mut prior_states = BTreeSet::new();
        let begin = Configuration { content: None, linearized: Vec::new() };
        let mut path = Vec::new();
        let mut entered = Some(Frame { completion: 0, config: begin, deletes_used: 0, next: 0 });

        loop {
            if let Some(mut frame) = entered.take() {
                self.advance(&mut frame);
                if frame.completion == self.completions.len() {
                    return Ok(());
                }

                // Track the furthest completion for the failure report.
                if frame.completion > furthest {
                    furthest = frame.completion;
                    prior_states.clear();
                }
                if furthest == frame.completion {
                    prior_states.insert(frame.config.content);
                }

                // Revisit a configuration only if this path has used fewer indeterminate deletes.
                let before = visited.get(&(frame.completion, frame.config.clone()));
                if before.is_none_or(|deletes_used| frame.deletes_used < *deletes_used) {
                    visited.insert((frame.completion, frame.config.clone()), frame.deletes_used);
                    path.push(frame);
                }
                if visited.len() > self.completions.len() + CONFIGURATIONS_MAX {
                    let completion = &self.completions[furthest];
                    return Err(SearchFailure::LimitExceeded {
                        configurations: visited.len(),
                        completion,
                    });
                }
            }

            // Try the next successor of the deepest frame, or backtrack.
            let Some(frame) = path.last_mut() else {
                return Err(SearchFailure::NotLinearizable {
                    completion: &self.completions[furthest],
                    prior_states,
                });
            };
            entered = self.step(frame);
            if entered.is_none() {
                path.pop();
            }
        }
    }

    /// Advances `frame` past all completions whose operations are already linearized. Read-only
    /// operations that match the current state are linearized eagerly. This is safe because they do
    /// not change the state.
    fn advance(&self, frame: &mut Frame) {
        while let Some(completion) = self.completions.get(frame.completion) {
            for other in &completion.pending {
                let operation = self.operations[other];
                if is_read_only(operation) && is_consistent(operation, frame.config.content) {
                    frame.config.linearize(*other);
                }
            }
            let Ok(at) = frame.config.linearized.binary_search(&completion.index) else { return };
            frame.config.linearized.remove(at);
            frame.completion += 1;
        }
    }

    /// Linearizes the next untried candidate and returns the resulting frame, or `None` if no
    /// candidates remain.
    fn step(&self, frame: &mut Frame) -> Option<Frame> {
        let Completion { pending, deletes, time, .. } = &self.completions[frame.completion];
        let Frame { completion, config, deletes_used, next } = frame;
        while let Some(other) = pending.get(*next) {
            *next += 1;
            let operation = self.operations[other];
            if config.is_linearized(*other)
                || is_read_only(operation)
                || !is_consistent(operation, config.content)
            {
                continue;
            }

            let content = effect(operation.action, config.content);
            if content == config.content || self.may_overwrite(config, *other, *time) {
                let mut config = Configuration { content, linearized: config.linearized.clone() };
                config.linearize(*other);
                return Some(Frame {
                    completion: *completion,
                    config,
                    deletes_used: *deletes_used,
                    next: 0,
                });
            }
        }

        // The last alternative is that an indeterminate delete takes effect.
        let is_tried = *next > pending.len();
        *next = pending.len() + 1;
        let is_possible = *deletes_used < *deletes && config.content.is_some();
        if is_tried || !is_possible || !self.may_overwrite(config, usize::MAX, *time) {
            return None;
        }
        let config = Configuration { content: None, linearized: config.linearized.clone() };
        Some(Frame { completion: *completion, config, deletes_used: *deletes_used + 1, next: 0 })
    }

    /// Returns true if operation `writer` may overwrite the register's value. Each value is written
    /// only once, so every other operation that observed the value must already be linearized.
    fn may_overwrite(&self, config: &Configuration, writer: usize, time: u64) -> bool {
        let observers = config.content.and_then(|value| self.observers.get(&value));
        observers.is_none_or(|observers| {
            observers.iter().all(|observer| {
                *observer == writer
                    || self.operations[observer].end < time
                    || config.is_linearized(*observer)
            })
        })
    }
}

/// Returns true if the response shows that the operation changed nothing, as for reads, failed
/// swaps and deletes of an absent key.
fn is_read_only(operation: Candidate) -> bool {
    match (operation.action, operation.observed) {
        (Action::Read, _) => true,
        (Action::Swap { expected, .. }, Observation::NotEquals(state)) => state == expected,
        (action, Observation::Equals(state)) => effect(action, state) == state,
        _ => false,
    }
}

pub(super) fn is_consistent(operation: Candidate, content: Content) -> bool {
    match operation.observed {
        Observation::Nothing => true,
        Observation::Equals(state) => state == content,
        Observation::NotEquals(state) => state != content,
    }
}

pub(super) fn effect(action: Action, content: Content) -> Content {
    match action {
        Action::Read => content,
        Action::Put(value) => Some(value),
        Action::Delete => None,
        Action::Swap { expected, new } if expected == content => Some(new),
        Action::Swap { .. } => content,
    }
}
