//! Store incarnations, which let the scheduler detect a store that starts from a stale copy of its
//! data.
//!
//! A store generates a new incarnation on each start and periodically while it runs. The store
//! persists the incarnation and then reports it to the scheduler. The scheduler records the latest
//! incarnation of each store. If a store's data does not contain the recorded incarnation, the data
//! is an old copy or was rolled back. The store may then have lost votes and acknowledged writes,
//! so it must not rejoin its Raft groups before an operator has reset its replicas.
//!
//! Two rules keep a valid store from being rejected:
//!
//! - The scheduler's response can be lost, so the store remembers every incarnation that it has
//!   proposed since the last confirmation.
//! - The scheduler's own data can be stale, so a store is accepted if its last confirmed
//!   incarnation is newer than the scheduler's record. Unconfirmed proposals are ignored in this
//!   comparison, because a stale copy that restarts repeatedly produces many proposals.

use crate::{
    FeatureLevel,
    codec::{DecodeError, Reader, Writer},
};

/// Identifies a point in the history of a store's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Incarnation {
    /// Increases with each incarnation of the same data directory.
    pub counter: u64,
    /// A random number that distinguishes copies with the same counter.
    pub number: u64,
}

/// The maximum number of unconfirmed proposals that a store remembers. At the limit, the oldest
/// proposal is dropped. Dropping a proposal is harmful only if the scheduler recorded it, the
/// response was lost, and none of the later proposals reached the scheduler.
const PROPOSED_MAX: usize = 64;

/// The persisted state of a store's registration with the scheduler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrationState {
    /// The highest cluster feature level that the store has seen. A scheduler with stale data
    /// recovers the level from this field.
    pub level: FeatureLevel,
    /// The last incarnation that the scheduler confirmed.
    pub confirmed: Option<Incarnation>,
    /// The incarnations proposed since the last confirmation, oldest first.
    pub proposed: Vec<Incarnation>,
}

/// The result of comparing a store's incarnations with the scheduler's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The store's data is current.
    Newest,
    /// The store's data is newer than the scheduler's record, so the scheduler's data is stale.
    Ahead,
    /// The store's data is an old copy or was rolled back.
    Outdated,
}

impl RegistrationState {
    /// Proposes a new incarnation with the given random `number`. The incarnation takes effect once
    /// it is durable and the scheduler has confirmed it.
    pub fn propose(&mut self, number: u64) {
        let last = self.newest().map_or(0, |newest| newest.counter);
        if self.proposed.len() == PROPOSED_MAX {
            self.proposed.remove(0);
        }
        self.proposed.push(Incarnation { counter: last + 1, number });
    }

    /// Records that the scheduler confirmed the latest proposal.
    pub fn confirm(&mut self) {
        self.confirmed = self.newest();
        self.proposed.clear();
    }

    /// Makes this copy of the data newer than any other, at the Unix time `now_ms`. Its replicas must
    /// be reset first. Counters grow far slower than the clock, so this also holds for a copy that is
    /// restored a second time.
    pub fn supersede(&mut self, now_ms: u64) {
        let last = self.newest().map_or(0, |newest| newest.counter);
        self.confirmed = Some(Incarnation { counter: now_ms.max(last + 1), number: 0 });
        self.proposed.clear();
    }

    /// Returns the latest incarnation, whether or not it is confirmed.
    pub fn newest(&self) -> Option<Incarnation> {
        self.proposed.last().copied().or(self.confirmed)
    }

    /// Checks whether the store's data is current. `recorded` is the latest incarnation that the
    /// scheduler has recorded for the store.
    pub fn verdict(&self, recorded: Incarnation) -> Verdict {
        if self.confirmed.iter().chain(&self.proposed).any(|incarnation| *incarnation == recorded) {
            Verdict::Newest
        } else if self.confirmed.is_some_and(|incarnation| recorded.counter < incarnation.counter) {
            Verdict::Ahead
        } else {
            Verdict::Outdated
        }
    }

    /// Appends the encoding used in the store's metadata to `out`.
    pub fn encode_into(&self, out: &mut Writer) {
        let confirmed = self.confirmed.unwrap_or_default();
        out.u32(self.level.0).u64(confirmed.counter).u64(confirmed.number);
        let count = u32::try_from(self.proposed.len())
            .expect("proposal count should be at most PROPOSED_MAX");
        out.u32(count);
        for proposed in &self.proposed {
            out.u64(proposed.counter).u64(proposed.number);
        }
    }

    /// Decodes the output of [`encode_into`](Self::encode_into).
    ///
    /// # Errors
    /// Returns `Truncated` if the input is too short.
    pub fn decode(bytes: &mut Reader<'_>) -> Result<RegistrationState, DecodeError> {
        let level = FeatureLevel(bytes.u32()?);
        let confirmed = Incarnation { counter: bytes.u64()?, number: bytes.u64()? };
        let confirmed = (confirmed.counter != 0).then_some(confirmed);
        let proposed = (0..bytes.u32()?)
            .map(|_| Ok(Incarnation { counter: bytes.u64()?, number: bytes.u64()? }))
            .collect::<Result<_, _>>()?;
        Ok(RegistrationState { level, confirmed, proposed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state of a store after `times` confirmed starts.
    fn started(times: u64) -> RegistrationState {
        let mut state = RegistrationState::default();
        for number in 1..=times {
            state.propose(1000 + number);
            state.confirm();
        }
        state
    }

    #[test]
    fn stale_copy_stays_outdated_across_restarts() {
        let mut original = started(3);
        let mut copy = original.clone();
        let at_copy = original.newest().unwrap();
        original.propose(7);
        assert_eq!(original.verdict(at_copy), Verdict::Newest);
        original.confirm();
        for number in 0..200 {
            copy.propose(5000 + number);
            assert_eq!(copy.verdict(original.newest().unwrap()), Verdict::Outdated);
        }
        assert_eq!(copy.proposed.len(), PROPOSED_MAX);
    }

    #[test]
    fn superseding_copy_replaces_the_original() {
        let mut original = started(500);
        for now_ms in [1_000_000, 1_060_000] {
            let mut copy = started(3);
            copy.supersede(now_ms);
            copy.propose(now_ms);
            assert_eq!(copy.verdict(original.newest().unwrap()), Verdict::Ahead);
            assert_eq!(original.verdict(copy.newest().unwrap()), Verdict::Outdated);
            original = copy;
        }
    }

    #[test]
    fn lost_confirmation_is_tolerated() {
        let mut state = started(1);
        state.propose(8);
        let known = state.newest().unwrap();
        state.propose(9);
        assert_eq!(state.verdict(known), Verdict::Newest);
    }

    #[test]
    fn store_is_ahead_of_stale_scheduler() {
        assert_eq!(started(9).verdict(started(5).newest().unwrap()), Verdict::Ahead);
    }

    #[test]
    fn data_without_incarnation_is_outdated() {
        assert_eq!(
            RegistrationState::default().verdict(started(1).newest().unwrap()),
            Verdict::Outdated
        );
    }
}
