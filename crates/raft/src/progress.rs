//! The leader's replication progress and flow control for each follower.
//!
//! - **Probe**: the match index is unknown. The leader sends one append at a time until one is
//!   accepted.
//! - **Replicate**: the match index is known. The leader pipelines appends, up to a limit on
//!   in-flight messages and bytes.
//! - **Snapshot**: the follower needs compacted entries. The leader sends no appends while the
//!   snapshot is in flight.
//!
//! Invariant: `matched < next`, and all entries up to `matched` are durable on the follower.

use std::collections::VecDeque;

use crate::{config::Config, node::ProgressKind};

/// Empty in-flight buffers with a larger capacity than this are freed when the group is idle.
pub(crate) const IDLE_CAPACITY: usize = 8;

#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) id: u64,
    /// The highest index that is known to match the leader's log and to be durable on the follower.
    pub(crate) matched: u64,
    /// The index of the next entry to send.
    pub(crate) next: u64,
    pub(crate) state: ProgressState,
    /// The highest commit index that the follower has reported.
    pub(crate) committed: u64,
    /// The commit index that the follower will have once it has received all in-flight appends.
    pub(crate) sent_commit: u64,
    /// The latest heartbeat round that the follower has acknowledged.
    pub(crate) acked_round: u64,
    /// A dynamic limit on in-flight appends, applied in addition to `max_inflight_messages`. It
    /// drops to 1 after a rejection and grows by 1 with each response that advances `matched`, like
    /// TCP slow start (RFC 5681).
    ///
    /// If the network reorders messages, the follower rejects appends that arrive out of order.
    /// Resending a full window after each rejection would multiply the rejections.
    pub(crate) congestion_window: usize,
    /// Whether the follower has responded since the last quorum check.
    pub(crate) is_active: bool,
    /// The tick of the follower's last response. Initially, the tick at which the leader started
    /// tracking the follower.
    pub(crate) last_contact: u64,
    /// Whether the follower needs a snapshot because it has no state machine.
    /// Cleared when the snapshot is sent.
    pub(crate) needs_snapshot: bool,
    /// Whether the follower has requested a snapshot since the last quorum check.
    pub(crate) has_requested_snapshot: bool,
    /// Whether the driver has suspended replication. The follower then gets only heartbeats.
    pub(crate) is_suspended: bool,
    /// Whether the driver has allowed one snapshot although replication is suspended.
    pub(crate) is_snapshot_allowed: bool,
}

#[derive(Debug)]
pub(crate) enum ProgressState {
    Probe {
        /// Whether probing is paused until the next append response or heartbeat response.
        is_paused: bool,
    },
    Replicate {
        inflights: Inflights,
        /// Whether to send an append, even an empty one, to detect lost appends. Set when a lagging
        /// follower responds to a heartbeat.
        must_probe: bool,
    },
    Snapshot {
        /// The index of the in-flight snapshot.
        index: u64,
        /// The tick at which the snapshot was sent.
        sent_at: u64,
    },
}

impl Progress {
    /// Creates the progress for a member whose log is unknown. Probing starts at `last_index + 1`.
    pub(crate) fn new(id: u64, last_index: u64, now: u64) -> Progress {
        Progress {
            id,
            matched: 0,
            next: last_index + 1,
            state: ProgressState::Probe { is_paused: false },
            committed: 0,
            sent_commit: 0,
            acked_round: 0,
            congestion_window: usize::MAX,
            is_active: true,
            last_contact: now,
            needs_snapshot: false,
            has_requested_snapshot: false,
            is_suspended: false,
            is_snapshot_allowed: false,
        }
    }

    /// Records a response from the follower at tick `now`.
    #[inline]
    pub(crate) fn mark_active(&mut self, now: u64) {
        self.is_active = true;
        self.last_contact = now;
    }

    /// Switches to the probe state, starting at `next` but no lower than `matched + 1`.
    pub(crate) fn become_probe(&mut self, next: u64, is_paused: bool) {
        self.next = next.max(self.matched + 1);
        self.sent_commit = self.committed;
        self.state = ProgressState::Probe { is_paused };
    }

    pub(crate) fn become_replicate(&mut self) {
        self.next = self.matched + 1;
        self.sent_commit = self.committed;
        self.state =
            ProgressState::Replicate { inflights: Inflights::default(), must_probe: false };
    }

    pub(crate) fn become_snapshot(&mut self, index: u64, sent_at: u64) {
        self.needs_snapshot = false;
        self.is_snapshot_allowed = false;
        self.state = ProgressState::Snapshot { index, sent_at };
        self.next = index.max(self.matched) + 1;
    }

    /// Returns to appends if a follower with a log has stopped repeating its snapshot request. The
    /// leader may never be able to generate that snapshot.
    pub(crate) fn expire_snapshot_request(&mut self) {
        let is_repeated = std::mem::take(&mut self.has_requested_snapshot);
        if self.committed > 0 && !is_repeated && !self.is_suspended {
            self.needs_snapshot = false;
        }
    }

    /// Records that the follower's log matches up to `index`. Returns whether `matched` advanced.
    #[inline]
    pub(crate) fn maybe_update(&mut self, index: u64) -> bool {
        let advanced = index > self.matched;
        self.matched = self.matched.max(index);
        self.next = self.next.max(self.matched + 1);
        // A follower only acknowledges entries once it has a configuration.
        self.needs_snapshot = false;
        if let ProgressState::Replicate { inflights, .. } = &mut self.state {
            inflights.free_to(self.matched);
        }
        if advanced {
            self.congestion_window = self.congestion_window.saturating_add(1);
        }
        advanced
    }

    /// Returns whether the in-flight limits allow pipelining another append with entries.
    #[inline]
    pub(crate) fn can_pipeline(&self, config: &Config) -> bool {
        let ProgressState::Replicate { inflights, .. } = &self.state else { return false };
        let max_messages = config.max_inflight_messages.min(self.congestion_window);
        !inflights.is_full(max_messages, config.max_inflight_bytes)
    }

    pub(crate) fn kind(&self) -> ProgressKind {
        match self.state {
            ProgressState::Probe { .. } => ProgressKind::Probe,
            ProgressState::Replicate { .. } => ProgressKind::Replicate,
            ProgressState::Snapshot { .. } => ProgressKind::Snapshot,
        }
    }

    /// Frees the in-flight buffer if it is empty and its capacity exceeds `max_capacity`.
    pub(crate) fn shrink(&mut self, max_capacity: usize) {
        if let ProgressState::Replicate { inflights, .. } = &mut self.state
            && inflights.sent.is_empty()
            && inflights.sent.capacity() > max_capacity
        {
            inflights.sent = VecDeque::new();
        }
    }
}

/// The appends that have been sent to a follower but not yet acknowledged.
#[derive(Debug, Default)]
pub(crate) struct Inflights {
    /// The last index and the size in bytes of each in-flight append.
    sent: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl Inflights {
    fn is_full(&self, max_messages: usize, max_bytes: usize) -> bool {
        self.sent.len() >= max_messages || (self.bytes >= max_bytes && !self.sent.is_empty())
    }

    pub(crate) fn has_append_ending_at(&self, index: u64) -> bool {
        self.sent.binary_search_by_key(&index, |&(last, _)| last).is_ok()
    }

    pub(crate) fn add(&mut self, last: u64, bytes: usize) {
        self.sent.push_back((last, bytes));
        self.bytes += bytes;
    }

    fn free_to(&mut self, index: u64) {
        while let Some((_, bytes)) = self.sent.pop_front_if(|(last, _)| *last <= index) {
            self.bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inflights_enforce_message_and_byte_limits() {
        let mut inflights = Inflights::default();
        assert!(!inflights.is_full(2, 0), "one append should always be allowed");
        inflights.add(3, 10);
        assert!(inflights.is_full(2, 10) && !inflights.is_full(2, 11) && inflights.is_full(1, 100));
        inflights.add(5, 10);
        inflights.free_to(4);
        assert_eq!((inflights.sent.len(), inflights.bytes), (1, 10));
        inflights.free_to(9);
        assert_eq!((inflights.sent.len(), inflights.bytes), (0, 0));
    }

    #[test]
    fn next_never_drops_to_matched_index() {
        let mut progress = Progress::new(2, 10, 0);
        progress.become_probe(3, false);
        assert!(progress.maybe_update(7));
        assert!(!progress.maybe_update(5));
        assert_eq!((progress.matched, progress.next), (7, 8));
        progress.become_probe(2, true);
        assert_eq!(progress.next, 8);
    }
}
