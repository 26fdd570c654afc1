//! Single-node invariants, checked after each operation on a [`Node`].
//!
//! The checks run in debug builds and with the `sim` feature. A violation causes a panic, so that
//! the replica cannot continue with invalid state.

#[cfg(any(debug_assertions, feature = "sim"))]
use crate::{entry::HardState, progress::ProgressState, ready::RoleKind, role::Role};
use crate::{
    node::{Node, Rng},
    storage::Storage,
};

/// The state seen by the previous check, used to validate state transitions.
#[derive(Debug, Default)]
pub(crate) struct InvariantState {
    #[cfg(any(debug_assertions, feature = "sim"))]
    last: Option<ObservedState>,
}

#[cfg(any(debug_assertions, feature = "sim"))]
#[derive(Clone, Copy, Debug)]
struct ObservedState {
    term: u64,
    vote: u64,
    leader: u64,
    committed: u64,
    applied: u64,
    role: RoleKind,
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Panics if an invariant is violated.
    #[cfg(any(debug_assertions, feature = "sim"))]
    pub(crate) fn check_invariants(&mut self) {
        self.check_log();
        self.check_role();
        self.check_transition();
    }

    /// Does nothing. Invariants are checked only in debug builds and with the `sim` feature.
    #[cfg(not(any(debug_assertions, feature = "sim")))]
    pub(crate) fn check_invariants(&mut self) {}

    #[cfg(any(debug_assertions, feature = "sim"))]
    fn check_log(&self) {
        let log = &self.log;
        let applied = log.applied();
        let delivered = log.delivered();
        let committed = log.committed();
        let persisted = log.persisted();
        let submitted = log.submitted();
        let last = log.last_index();

        assert!(applied <= delivered, "applied {applied} exceeds delivered {delivered}");
        assert!(delivered <= committed, "delivered {delivered} exceeds committed {committed}");
        assert!(committed <= last, "committed {committed} exceeds last index {last}");
        assert!(persisted <= submitted, "persisted {persisted} exceeds submitted {submitted}");
        assert!(submitted <= last, "submitted {submitted} exceeds last index {last}");
        if let Some(change) = log.unsynced_conf_change() {
            assert!(
                committed < change,
                "committed {committed} covers conf change entry {change} before the commit index \
                 is durable"
            );
        }

        if !log.has_unstable_snapshot() {
            let first = log.first_index();
            assert!(
                first <= applied + 1,
                "log is compacted past applied {applied}: first index is {first}"
            );
        }
        if let Ok(term) = log.last_term() {
            assert!(term <= self.term, "last log term {term} exceeds current term {}", self.term);
        }
    }

    #[cfg(any(debug_assertions, feature = "sim"))]
    fn check_role(&self) {
        let id = self.config.id;
        if self.is_reset() {
            assert!(matches!(self.role, Role::Follower), "a reset node must be a follower");
            assert!(self.needs_snapshot(), "a reset node must wait for a snapshot");
        } else {
            assert!(self.vote == 0 || self.term > 0, "vote must be unset in term 0");
        }

        match &self.role {
            Role::Follower => {
                assert!(self.leader != id, "follower must not be its own leader");
            }
            Role::PreCandidate(_) => {
                assert_eq!(self.leader, 0, "pre-candidate must not have a leader")
            }
            Role::Candidate(_) => {
                assert_eq!(self.leader, 0, "candidate must not have a leader");
                assert_eq!(self.vote, id, "candidate must have voted for itself");
            }
            Role::Leader(leader) => {
                assert_eq!(
                    (self.leader, self.vote),
                    (id, id),
                    "leader's `leader` and `vote` fields must both be its own ID"
                );

                let last = self.log.last_index();
                assert!(
                    leader.term_start_index <= last,
                    "leader must have an entry of its own term"
                );

                assert!(
                    leader.progress.windows(2).all(|pair| pair[0].id < pair[1].id),
                    "progress must be sorted by ID without duplicates"
                );
                for member in self.conf.members() {
                    assert!(
                        leader.get(member).is_some(),
                        "leader has no progress for member {member}"
                    );
                }

                for progress in &leader.progress {
                    let matched = progress.matched;
                    let next = progress.next;
                    assert!(matched < next, "matched {matched} must be less than next {next}");
                    assert!(matched <= last, "matched {matched} exceeds last index {last}");
                    let is_snapshot = matches!(progress.state, ProgressState::Snapshot { .. });
                    assert!(
                        is_snapshot || next <= last + 1,
                        "next {next} exceeds last index {last} + 1"
                    );
                }
            }
        }
    }

    #[cfg(any(debug_assertions, feature = "sim"))]
    fn check_transition(&mut self) {
        let current = ObservedState {
            term: self.term,
            vote: self.vote,
            leader: self.leader,
            committed: self.log.committed(),
            applied: self.log.applied(),
            role: self.role.kind(),
        };
        let Some(previous) = self.invariant_state.last.replace(current) else { return };

        assert!(
            previous.term <= current.term,
            "term regressed from {} to {}",
            previous.term,
            current.term
        );
        assert!(previous.committed <= current.committed, "commit index regressed");
        assert!(previous.applied <= current.applied, "applied index regressed");

        if previous.term == current.term {
            let had_no_vote = previous.vote == 0 || previous.vote == HardState::VOTE_LOST;
            let is_same_vote = had_no_vote || previous.vote == current.vote || self.is_reset();
            assert!(
                is_same_vote,
                "vote changed from {} to {} within a term",
                previous.vote, current.vote
            );

            let is_same_leader =
                previous.leader == 0 || current.leader == 0 || previous.leader == current.leader;
            assert!(
                is_same_leader,
                "term {} has two leaders: {} and {}",
                current.term, previous.leader, current.leader
            );

            let was_leader = previous.role == RoleKind::Leader;
            assert!(
                !was_leader || matches!(current.role, RoleKind::Leader | RoleKind::Follower),
                "within a term, a leader can only become a follower"
            );
        }

        // Unlike a candidate, a pre-candidate stays in its current term.
        if current.role == RoleKind::PreCandidate && previous.role != RoleKind::PreCandidate {
            assert_eq!(previous.term, current.term, "pre-vote must not change the term");
        }
    }
}
