//! Searches for a linearization of a register history.
//!
//! This is a backtracking search in the style of Wing and Gong ("Testing and Verifying Concurrent
//! Objects", 1993) and Lowe ("Testing for linearizability", 2017). It processes completions in time
//! order. An operation must be linearized by the time it completes, so at each completion the
//! search tries the pending operations, in order of their completion times. It backtracks when no
//! candidate remains.
//!
//! A *configuration* consists of the register's state and the set of pending operations that are
//! already linearized. The search visits no configuration twice. If no path reaches the end of the
//! history, the history is not linearizable. The cost is linear in the length of the history if
//! operations complete in roughly their linearization order. In the worst case, it is proportional
//! to the number of configurations.
//!
//! Each value is written only once. The search therefore prunes configurations that overwrite a
//! value before all of its observers are linearized.
//!
//! An indeterminate operation may take effect at any time after its invocation, or never. Keeping
//! such operations pending forever would multiply the configurations. Three rules avoid that:
//!
//! - Values are unique, so observing a value proves that its write took effect.
//! - A write whose value was never observed explains nothing, and is normally dropped.
//! - Indeterminate deletes are interchangeable, so the search only counts how many it has used. It
//!   revisits a configuration only if it has used fewer of them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, Content, Seen};

/// The search gives up after visiting this many configurations, plus one per completion.
const WORLDS_MAX: usize = 2_000_000;

/// An operation to linearize before time `end`. An `end` of `u64::MAX` means that it may never take
/// effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Certain {
    pub(super) action: Action,
    pub(super) seen: Seen,
    pub(super) end: u64,
}

/// The part of a partial linearization that affects the rest of the search.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    content: Content,
    /// The pending operations that are already linearized, sorted by index.
    happened: Vec<usize>,
}

impl World {
    fn has(&self, number: usize) -> bool {
        self.happened.binary_search(&number).is_ok()
    }

    fn happens(&mut self, number: usize) {
        if let Err(at) = self.happened.binary_search(&number) {
            self.happened.insert(at, number);
        }
    }
}

/// A completion event, by which its operation must be linearized.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) moment: u64,
    /// The index of the operation that completed.
    pub(super) number: usize,
    /// The operations pending at this time, including this one, ordered by completion time.
    /// Indeterminate deletes are counted in `deletes` instead.
    under_way: Vec<usize>,
    /// The number of indeterminate deletes invoked so far.
    deletes: u32,
}

/// The reason why the search found no linearization.
pub(super) enum Stuck<'a> {
    /// No linearization gets past this completion. `held` has the register states with which the
    /// search reached it.
    Unexplained { answer: &'a Answer, held: BTreeSet<Content> },
    /// The search exceeded its configuration limit.
    TooMany { worlds: usize, answer: &'a Answer },
}

/// A frame of the depth-first search: a configuration at a completion whose operation is not
/// linearized yet.
struct Frame {
    answer: usize,
    world: World,
    /// The number of indeterminate deletes linearized so far.
    used: u32,
    /// The next candidate to try. This is an index into the pending operations, or one past them
    /// for an indeterminate delete.
    next: usize,
}

pub(super) struct Search {
    certain: BTreeMap<usize, Certain>,
    /// Maps each value to the operations that observed it.
    seers: BTreeMap<u64, Vec<usize>>,
    /// The completion events in time order.
    answers: Vec<Answer>,
}

impl Search {
    /// Prepares a search. `events` has the invocations (`false`) and completions (`true`) of the
    /// operations in time order.
    pub(super) fn new(certain: BTreeMap<usize, Certain>, moments: &[(u64, bool, usize)]) -> Search {
        let mut seers: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for (number, operation) in &certain {
            if let Seen::Was(Some(value)) = operation.seen {
                seers.entry(value).or_default().push(*number);
            }
        }
        let mut answers = Vec::new();
        let mut under_way: BTreeSet<(u64, usize)> = BTreeSet::new();
        let mut deletes = 0;
        for &(moment, is_end, number) in moments {
            let operation = certain[&number];
            if is_end {
                let numbers = under_way.iter().map(|(_, number)| *number).collect();
                answers.push(Answer { moment, number, under_way: numbers, deletes });
                under_way.remove(&(moment, number));
            } else if operation.action == Action::Delete && operation.end == u64::MAX {
                deletes += 1;
            } else {
                under_way.insert((operation.end, number));
            }
        }
        Search { certain, seers, answers }
    }

    /// Searches for a linearization that is consistent with every response.
    pub(super) fn run(&self) -> Result<(), Stuck<'_>> {
        let mut known: BTreeMap<(usize, World), u32> = BTreeMap::new();
        let (mut furthest, mut held) = (0, BTreeSet::new());
        let begin = World { content: None, happened: Vec::new() };
        let mut path = Vec::new();
        let mut entered = Some(Frame { answer: 0, world: begin, used: 0, next: 0 });
        loop {
            if let Some(mut place) = entered.take() {
                self.settle(&mut place);
                if place.answer == self.answers.len() {
                    return Ok(());
                }
                if furthest < place.answer {
                    furthest = place.answer;
                    held.clear();
                }
                if furthest == place.answer {
                    held.insert(place.world.content);
                }
                let before = known.get(&(place.answer, place.world.clone()));
                if before.is_none_or(|used| place.used < *used) {
                    known.insert((place.answer, place.world.clone()), place.used);
                    path.push(place);
                }
                if self.answers.len() + WORLDS_MAX < known.len() {
                    let answer = &self.answers[furthest];
                    return Err(Stuck::TooMany { worlds: known.len(), answer });
                }
            }
            let Some(place) = path.last_mut() else {
                return Err(Stuck::Unexplained { answer: &self.answers[furthest], held });
            };
            entered = self.step(place);
            if entered.is_none() {
                path.pop();
            }
        }
    }

    /// Advances `frame` to the next completion whose operation is not linearized yet. Read-only
    /// operations that match the current state are linearized eagerly, which is always safe.
    fn settle(&self, place: &mut Frame) {
        while let Some(answer) = self.answers.get(place.answer) {
            for other in &answer.under_way {
                let operation = self.certain[other];
                if looks(operation) && fits(operation, place.world.content) {
                    place.world.happens(*other);
                }
            }
            let Ok(at) = place.world.happened.binary_search(&answer.number) else { return };
            place.world.happened.remove(at);
            place.answer += 1;
        }
    }

    /// Linearizes the next untried candidate and returns the resulting frame, or `None` if no
    /// candidates remain.
    fn step(&self, place: &mut Frame) -> Option<Frame> {
        let Answer { under_way, deletes, moment, .. } = &self.answers[place.answer];
        let Frame { answer, world, used, next } = place;
        while let Some(other) = under_way.get(*next) {
            *next += 1;
            let operation = self.certain[other];
            if world.has(*other) || looks(operation) || !fits(operation, world.content) {
                continue;
            }
            let content = effect(operation.action, world.content);
            if content == world.content || self.may_go(world, *other, *moment) {
                let mut world = World { content, happened: world.happened.clone() };
                world.happens(*other);
                return Some(Frame { answer: *answer, world, used: *used, next: 0 });
            }
        }
        let is_tried = under_way.len() < *next;
        *next = under_way.len() + 1;
        let is_possible = *used < *deletes && world.content.is_some();
        if is_tried || !is_possible || !self.may_go(world, usize::MAX, *moment) {
            return None;
        }
        let world = World { content: None, happened: world.happened.clone() };
        Some(Frame { answer: *answer, world, used: *used + 1, next: 0 })
    }

    /// Returns true if operation `by` may overwrite the register's value. A value is never written
    /// again, so all of its other observers must already be linearized.
    fn may_go(&self, world: &World, by: usize, moment: u64) -> bool {
        let seers = world.content.and_then(|value| self.seers.get(&value));
        seers.is_none_or(|seers| {
            seers
                .iter()
                .all(|seer| *seer == by || self.certain[seer].end < moment || world.has(*seer))
        })
    }
}

/// Returns true if the operation's response shows that it changed nothing. This covers reads,
/// failed swaps and deletes of an absent key.
fn looks(operation: Certain) -> bool {
    match (operation.action, operation.seen) {
        (Action::Read, _) => true,
        (Action::Swap { expected, .. }, Seen::WasNot(was)) => was == expected,
        (action, Seen::Was(was)) => effect(action, was) == was,
        _ => false,
    }
}

pub(super) fn fits(operation: Certain, content: Content) -> bool {
    match operation.seen {
        Seen::Nothing => true,
        Seen::Was(was) => was == content,
        Seen::WasNot(was) => was != content,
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
