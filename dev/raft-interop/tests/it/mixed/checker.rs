//! Checks the Raft safety properties after every event, and counts events for coverage.

use std::collections::{BTreeMap, BTreeSet};

use raft::{ConfState, Entry, EntryKind, HardState, SnapshotMeta};
use raft_interop::hash::{fingerprint, mix};

use super::node::{Kind, View, number_of};

/// The index of the initial snapshot, which both implementations require.
pub(crate) const BASE_INDEX: u64 = 5;
/// The term of the initial snapshot.
pub(crate) const BASE_TERM: u64 = 1;

/// Tracks all commits, elections, votes and acknowledgements.
#[derive(Debug)]
pub(crate) struct Checker {
    /// The committed entries from `BASE_INDEX + 1` on, each with the state after applying it.
    committed: Vec<(Entry, u64)>,
    /// Each configuration, keyed by the index at which it took effect.
    confs: BTreeMap<u64, ConfState>,
    /// The leader of each term.
    leaders: BTreeMap<u64, (u64, Kind)>,
    votes: BTreeMap<(u64, u64), u64>,
    /// The proposer and data of each proposal, by index and term.
    proposed: BTreeMap<(u64, u64), (u64, Vec<u8>)>,
    acknowledged: BTreeSet<u64>,
    numbers: BTreeSet<u64>,
    /// The highest commit index on any node.
    max_committed: u64,
    pub(crate) coverage: Coverage,
}

/// Counts of named events, used to check coverage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage(pub(crate) BTreeMap<String, u64>);

impl Coverage {
    pub(crate) fn record(&mut self, event: impl Into<String>) {
        *self.0.entry(event.into()).or_default() += 1;
    }

    pub(crate) fn count(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, other: &Coverage) {
        for (event, count) in &other.0 {
            *self.0.entry(event.clone()).or_default() += count;
        }
    }
}

/// Returns the state after applying `entry`. The state is a hash of all applied entries.
pub(crate) fn state_after(state: u64, entry: &Entry) -> u64 {
    let kind = u64::from(entry.kind == EntryKind::ConfChange);
    let words = [entry.index, entry.term, kind, fingerprint(&entry.data)];
    words.iter().fold(state, |state, word| mix(state ^ word))
}

impl Checker {
    pub(crate) fn new(conf: ConfState) -> Checker {
        Checker {
            committed: Vec::new(),
            confs: BTreeMap::from([(BASE_INDEX, conf)]),
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            proposed: BTreeMap::new(),
            acknowledged: BTreeSet::new(),
            numbers: BTreeSet::new(),
            max_committed: BASE_INDEX,
            coverage: Coverage::default(),
        }
    }

    /// Checks a node's status after an event. Returns true if the node is the first leader seen in
    /// its term.
    pub(crate) fn observe(&mut self, id: u64, kind: Kind, view: View) -> bool {
        self.max_committed = self.max_committed.max(view.committed);
        assert!(view.committed <= view.last, "commit index of node {id} is beyond its last index");
        if !view.is_leader {
            return false;
        }
        let is_new = !self.leaders.contains_key(&view.term);
        let (leader, _) = *self.leaders.entry(view.term).or_insert((id, kind));
        assert_eq!(leader, id, "term {} has two leaders", view.term);
        if is_new {
            self.coverage.record(format!("{kind:?} leads"));
        }
        is_new
    }

    /// Checks a hard state that became durable. Returns the candidate's ID if the hard state
    /// contains a new vote.
    pub(crate) fn persisted(&mut self, id: u64, state: HardState) -> Option<u64> {
        if state.vote == 0 {
            return None;
        }
        let before = self.votes.insert((id, state.term), state.vote);
        assert!(
            before.is_none_or(|vote| vote == state.vote),
            "node {id} voted twice in term {}",
            state.term
        );
        before.is_none().then_some(state.vote)
    }

    /// Records a proposal that node `id` appended at the given index and term.
    pub(crate) fn proposed(&mut self, id: u64, (index, term): (u64, u64), data: &[u8]) {
        let before = self.proposed.insert((index, term), (id, data.to_vec()));
        assert_eq!(before, None, "two proposals at index {index} in term {term}");
    }

    /// Checks an entry that a node applied, resulting in `state`.
    pub(crate) fn applied(&mut self, id: u64, kind: Kind, entry: &Entry, state: u64) {
        let at = (entry.index - BASE_INDEX - 1) as usize;
        if let Some((first, first_state)) = self.committed.get(at) {
            assert_eq!(entry, first, "node {id} applied a different entry than other nodes");
            assert_eq!(state, *first_state, "state of node {id} diverged at index {}", entry.index);
        } else {
            assert_eq!(at, self.committed.len(), "node {id} skipped entries");
            self.committed.push((entry.clone(), state));
            self.first_applied(entry);
        }

        let position = (entry.index, entry.term);
        if self.proposed.get(&position).is_some_and(|(proposer, _)| *proposer == id)
            && self.acknowledged.insert(entry.index)
        {
            self.coverage.record(match entry.kind {
                EntryKind::Normal => format!("{kind:?} commits"),
                EntryKind::ConfChange => format!("{kind:?} commits a conf change"),
            });
        }
    }

    fn first_applied(&mut self, entry: &Entry) {
        let proposal = self.proposed.get(&(entry.index, entry.term));
        if let Some((_, data)) = proposal {
            assert_eq!(
                entry.data, *data,
                "entry at index {} differs from its proposal",
                entry.index
            );
        }
        if let Some(number) = number_of(entry) {
            assert!(proposal.is_some(), "value {number} was committed but never proposed");
            assert!(self.numbers.insert(number), "value {number} was committed twice");
        }
        if entry.kind == EntryKind::ConfChange && proposal.is_none() {
            let (_, kind) = self.leaders[&entry.term];
            self.coverage.record(format!("{kind:?} leaves a joint state by itself"));
        }
    }

    /// Checks a node's configuration after it applied the conf change at `index`.
    pub(crate) fn check_conf(&mut self, id: u64, index: u64, conf: &ConfState) {
        let first = self.confs.entry(index).or_insert_with(|| conf.clone());
        assert_eq!(first, conf, "configuration of node {id} diverged at index {index}");
    }

    /// Checks a snapshot that a node restored.
    pub(crate) fn restored(&self, id: u64, meta: &SnapshotMeta, state: u64) {
        let at = meta.index - BASE_INDEX - 1;
        let (entry, first_state) = &self.committed[at as usize];
        assert_eq!(meta.term, entry.term, "node {id} restored a snapshot with the wrong term");
        assert_eq!(
            state, *first_state,
            "node {id} restored the wrong state at index {}",
            meta.index
        );
        assert_eq!(
            &meta.conf,
            self.conf_at(meta.index),
            "node {id} restored the wrong configuration"
        );
    }

    /// Returns the configuration in effect at `index`.
    pub(crate) fn conf_at(&self, index: u64) -> &ConfState {
        let (_, conf) = self
            .confs
            .range(..=index)
            .next_back()
            .expect("a configuration should exist at every index");
        conf
    }

    /// Returns the minimum read index for a read that starts now.
    pub(crate) fn min_read_index(&self) -> u64 {
        self.max_committed
    }

    /// Returns true if the proposal at the given index and term was acknowledged.
    pub(crate) fn is_acknowledged(&self, position: (u64, u64)) -> bool {
        self.acknowledged.contains(&position.0)
            && self.committed[(position.0 - BASE_INDEX - 1) as usize].0.term == position.1
    }

    /// Checks that no entry was lost. All members must have applied their whole log, which ends at
    /// `index`.
    pub(crate) fn check_final_log(&self, index: u64) {
        let last = self.acknowledged.last().copied().unwrap_or(0);
        assert!(last <= index, "acknowledged entry {last} was lost: the log ends at index {index}");
        assert_eq!(
            index,
            BASE_INDEX + self.committed.len() as u64,
            "final log should contain every committed entry"
        );
    }
}
