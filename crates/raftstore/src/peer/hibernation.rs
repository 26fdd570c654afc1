//! The hibernation state of one peer. `store/liveness/hibernate.rs` describes the protocol.

use std::mem;

use types::StoreId;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Awake,
    /// The leader has hibernated. This follower hibernates too once it has applied its log.
    Pending,
    /// The peer receives no ticks.
    Hibernated {
        leader_store: StoreId,
        /// The age of the leader's lease or of the follower's promise, at the tick `confirmed_at`.
        /// It is `None` if there is none, or if it has long expired.
        lease_age: Option<u16>,
    },
}

/// Tracks whether a peer hibernates, and when it can free its buffers.
#[derive(Debug, Default)]
pub(crate) struct Hibernation {
    state: State,
    /// The number of ticks since the last activity.
    idle_ticks: u32,
    /// Whether the peer has woken since the last shrink check. A shrink check decides whether to
    /// free the buffers of a hibernated peer.
    has_woken: bool,
    is_shrink_scheduled: bool,
    /// The tick at which the peer hibernated, or at which the leader's store last confirmed the
    /// peer's term.
    confirmed_at: u64,
}

impl Hibernation {
    pub(crate) fn is_awake(&self) -> bool {
        self.state == State::Awake
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.state == State::Pending
    }

    pub(crate) fn is_hibernated(&self) -> bool {
        self.leader_store().is_some()
    }

    /// Returns the leader's store if the peer is hibernated.
    pub(crate) fn leader_store(&self) -> Option<StoreId> {
        if let State::Hibernated { leader_store, .. } = self.state {
            Some(leader_store)
        } else {
            None
        }
    }

    /// Returns the tick at which the leader's lease or the follower's promise began.
    pub(crate) fn lease_start(&self) -> Option<u64> {
        let State::Hibernated { lease_age, .. } = self.state else { return None };
        Some(self.confirmed_at - u64::from(lease_age?))
    }

    pub(crate) fn idle_ticks(&self) -> u32 {
        self.idle_ticks
    }

    pub(crate) fn set_idle_ticks(&mut self, ticks: u32) {
        self.idle_ticks = ticks;
    }

    pub(crate) fn tick(&mut self) {
        self.idle_ticks = self.idle_ticks.saturating_add(1);
    }

    /// Records that the leader has hibernated, so that this follower can hibernate once it is idle.
    pub(crate) fn prepare(&mut self) {
        self.idle_ticks = 0;
        if self.is_awake() {
            self.state = State::Pending;
        }
    }

    /// Hibernates the peer. Returns true if its buffers should be freed immediately, or false if
    /// the peer has woken recently.
    pub(crate) fn hibernate(
        &mut self,
        leader_store: StoreId,
        now: u64,
        lease_start: Option<u64>,
    ) -> bool {
        let lease_age = lease_start.and_then(|start| u16::try_from(now - start).ok());
        self.state = State::Hibernated { leader_store, lease_age };
        self.confirmed_at = now;
        !self.has_woken
    }

    /// Wakes the peer. Returns the leader's store if the peer was hibernated.
    pub(crate) fn wake(&mut self) -> Option<StoreId> {
        let leader_store = self.leader_store();
        self.has_woken |= leader_store.is_some();
        self.state = State::Awake;
        self.idle_ticks = 0;
        leader_store
    }

    pub(crate) fn confirm_leader(&mut self, now: u64) {
        if let Some(leader_store) = self.leader_store() {
            self.hibernate(leader_store, now, self.lease_start());
        }
    }

    pub(crate) fn confirmed_at(&self) -> u64 {
        self.confirmed_at
    }

    /// Schedules a shrink check. Returns false if one is already scheduled.
    pub(crate) fn schedule_shrink(&mut self) -> bool {
        !mem::replace(&mut self.is_shrink_scheduled, true)
    }

    /// Runs the scheduled shrink check, if any. Returns whether the peer has stayed hibernated
    /// since the previous check.
    pub(crate) fn check_shrink(&mut self) -> Option<bool> {
        if !self.is_shrink_scheduled {
            return None;
        }
        let stayed_hibernated = !mem::take(&mut self.has_woken) && self.is_hibernated();
        self.is_shrink_scheduled = !stayed_hibernated;
        Some(stayed_hibernated)
    }
}
