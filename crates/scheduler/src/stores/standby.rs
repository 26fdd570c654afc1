//! Tracks which stores enforce the token of a standby ([`types::standby`]).
//!
//! A store fetches the token before it serves, and then polls for it. A poll also confirms the
//! token that the store enforces, and grants the store a lease on the current one. A store that is
//! down or partitioned therefore delays a promotion only until its lease has expired.

use std::time::Duration;

use types::{
    StoreId,
    standby::{Phase, Standby},
};

use super::Stores;
use crate::{Now, StoreState};

/// A store accepts writes with a token for this long after it started a successful poll. The lease
/// outlasts a scheduler election.
pub const STANDBY_LEASE: Duration = Duration::from_secs(10);

/// The time after a store's last poll at which the scheduler stops waiting for the store. The
/// margin covers clock drift, and writes that were accepted at the end of the lease.
const LEASE_WAIT: Duration = STANDBY_LEASE.saturating_add(Duration::from_secs(5));

/// A store's last poll. It is not persisted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenPoll {
    at: Duration,
    confirmed: Option<u64>,
}

impl Stores {
    /// Records that `store` enforces the token `confirmed`.
    pub(crate) fn on_token_poll(&mut self, now: Now, store: StoreId, confirmed: u64) {
        if let Some(known) = self.known.get_mut(&store) {
            known.token_poll = Some(TokenPoll { at: now.monotonic, confirmed: Some(confirmed) });
        }
    }

    /// Returns the stores that may still accept writes with an earlier token.
    pub(crate) fn with_old_token(&mut self, now: Now, standby: Standby) -> Vec<StoreId> {
        let Standby { phase, token, .. } = standby;
        let mut pending = Vec::new();
        for (id, known) in &mut self.known {
            // The previous scheduler leader may have granted a lease just now.
            let poll =
                known.token_poll.get_or_insert(TokenPoll { at: now.monotonic, confirmed: None });
            // Ordinary writes need no lease, so every store must confirm the first token.
            let has_expired = phase != Phase::Preparing && now.monotonic >= poll.at + LEASE_WAIT;
            let is_removed = known.store.state == StoreState::Tombstone;
            if poll.confirmed != Some(token) && !has_expired && !is_removed {
                pending.push(*id);
            }
        }
        pending
    }

    /// Forgets the polls of an earlier term, because another leader may have granted leases since.
    pub(crate) fn forget_token_polls(&mut self) {
        for known in self.known.values_mut() {
            known.token_poll = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId};

    use super::*;
    use crate::{Scheduler, Store};

    const STORE: StoreId = StoreId(1);

    fn cluster() -> Scheduler {
        let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
        let store = Store { id: STORE, address: "host:1".to_owned(), ..Store::default() };
        let _ = scheduler.bootstrap(store, Vec::new(), ApiMode::V1).unwrap();
        scheduler
    }

    fn state(revision: u64, phase: Phase, token: u64) -> Standby {
        let mut state = Standby::default();
        state.revision = revision;
        state.phase = phase;
        state.token = token;
        state
    }

    fn at(seconds: u64) -> Now {
        Now { monotonic: Duration::from_secs(seconds), wall_ms: 1 }
    }

    #[test]
    fn first_update_of_a_revision_wins_and_survives_a_restart() {
        let mut scheduler = cluster();
        let winner = state(1, Phase::Promoting, 20);
        for update in [winner, state(1, Phase::Following, 10), winner] {
            assert_eq!(scheduler.update_standby(update).unwrap().value, winner);
        }
        let restarted = Scheduler::recover(scheduler.snapshot(), scheduler.position()).unwrap();
        assert_eq!(restarted.standby().value, winner);
    }

    #[test]
    fn every_store_must_confirm_the_first_token() {
        let mut scheduler = cluster();
        let _ = scheduler.update_standby(state(1, Phase::Preparing, 10)).unwrap();
        assert_eq!(scheduler.poll_standby_token(at(0), STORE, 0).value, 10);
        assert_eq!(scheduler.stores_with_old_token(at(3600)), [STORE]);

        let _ = scheduler.poll_standby_token(at(3600), STORE, 10);
        assert_eq!(scheduler.stores_with_old_token(at(3600)), []);
    }

    #[test]
    fn disconnected_store_delays_a_promotion_by_one_lease_per_leader() {
        let mut scheduler = cluster();
        let _ = scheduler.poll_standby_token(at(0), STORE, 10);
        let _ = scheduler.update_standby(state(1, Phase::Promoting, 20)).unwrap();
        assert_eq!(scheduler.stores_with_old_token(at(14)), [STORE]);
        assert_eq!(scheduler.stores_with_old_token(at(15)), []);

        scheduler.become_leader();
        assert_eq!(scheduler.stores_with_old_token(at(100)), [STORE]);
        assert_eq!(scheduler.stores_with_old_token(at(115)), []);
    }
}
