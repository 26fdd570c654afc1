//! Keeps a group available when fsyncs take longer than the election timeout.
//!
//! - A follower responds to heartbeats without waiting for its entries to become durable. Quorum
//!   checks, leases and reads therefore do not depend on disk latency.
//! - A leader with a slow disk steps down only if its followers are much faster.
//! - An election needs two consecutive fsyncs: the candidate's and a voter's. A node that has voted
//!   waits longer for the result once it has seen that votes are slow. Lost messages and split votes
//!   cause no backoff, so failover on healthy disks is unaffected.
//!
//! Timeouts only grow here, and the promise not to vote keeps its length. Leases thus stay safe.

use types::{health::SLOW_FSYNC_FACTOR, marks::mutant};

use crate::{
    message::{Message, MessageBody},
    node::{Node, Rng},
    quorum,
    role::{Leader, Role},
    storage::Storage,
};

/// A write may queue behind another fsync and behind log maintenance. On equal disks, one write can
/// therefore take this many times as long as another.
const WRITE_SPREAD: u32 = 3;

/// The longest that a leader waits for a write that its followers have, in slow writes. One
/// follower's stall inflates the latency sample, and a stalled leader may take no further sample.
const LAG_WRITES_MAX: u64 = 12;

/// The limit on a backoff, in election timeouts. By default, it allows for fsyncs of 6 s.
const BACKOFF_TIMEOUTS_MAX: u32 = 16;

/// A disk counts as hung if a write is in flight for as long as this many slow writes.
const HUNG_WRITES: u64 = 30;

/// Measures how long a quorum without the leader takes to persist an entry, one entry at a time.
#[derive(Debug, Default)]
pub(crate) struct FollowerLatency {
    /// The index of the entry that is being timed, and the tick at which it was appended.
    sample: Option<(u64, u64)>,
    ticks: u64,
}

impl FollowerLatency {
    pub(crate) fn on_append(&mut self, index: u64, now: u64) {
        self.sample.get_or_insert((index, now));
    }
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Returns the ticks to add to a timeout for each fsync that it covers, judging by this node's
    /// last write. The result is 0 on a healthy disk.
    pub fn fsync_allowance(&self) -> u32 {
        // Even a fast write may span a tick boundary.
        let ticks = self.log.last_write_ticks.saturating_sub(1);
        ticks.saturating_mul(WRITE_SPREAD).min(self.backoff_max())
    }

    fn backoff_max(&self) -> u32 {
        if mutant!("election_timeout_is_fixed") {
            return 0;
        }
        BACKOFF_TIMEOUTS_MAX * self.config.election_ticks.max(self.slow_write_ticks())
    }

    fn slow_write_ticks(&self) -> u32 {
        self.config.slow_write_ticks.map_or(self.config.election_ticks, u32::from)
    }

    /// Returns the age of the oldest in-flight write in ticks, or 0 if there is none.
    pub(crate) fn write_age(&self) -> u64 {
        self.log.oldest_write().map_or(0, |write| self.now - write.submitted_at)
    }

    fn is_disk_hung(&self) -> bool {
        self.write_age() > HUNG_WRITES * u64::from(self.slow_write_ticks())
    }

    /// Records that a write with `term` in its hard state became durable after `ticks`.
    pub(crate) fn record_write(&mut self, term: u64, ticks: u64) {
        self.log.last_write_ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
        if term == self.term && !self.log.is_term_durable {
            self.log.is_term_durable = true;
            if self.leader == 0 {
                self.election_backoff = self.election_backoff.max(self.fsync_allowance());
            }
        }
    }

    /// Backs off after a vote has arrived too late to count. A candidate with a fast disk has no
    /// other way to learn that the voters are slow.
    pub(crate) fn record_late_vote(&mut self) {
        if self.leader == 0 {
            let backoff = self.election_backoff.max(2 * self.config.election_ticks);
            self.election_backoff = (2 * backoff).min(self.backoff_max());
        }
    }

    /// Queues a follower's message that acknowledges neither an entry nor a vote.
    ///
    /// The term must be durable, because a restarted node infers from its term that it may have
    /// promised not to vote. A node with a hung disk stays silent, so that it does not sustain a
    /// leader that cannot commit.
    pub(crate) fn send_without_fsync(&mut self, to: u64, body: MessageBody) {
        if !self.log.is_term_durable || self.is_disk_hung() || mutant!("heartbeat_waits_for_fsync")
        {
            return self.send(to, body);
        }
        self.messages.push(Message { from: self.config.id, to, term: self.term, body });
    }

    /// Tells the previous leader that this candidate is alive, and still persists its vote.
    ///
    /// That leader would otherwise abort its transfer and append entries, and this candidate could
    /// no longer win. The response acknowledges no round, so it confirms neither a lease nor a read.
    pub(crate) fn report_slow_campaign(&mut self, heartbeat: &Message) {
        let is_persisting_vote =
            matches!(self.role, Role::Candidate(_)) && !self.log.is_term_durable;
        if is_persisting_vote && self.write_age() > 1 && !self.is_disk_hung() {
            self.messages.push(Message {
                from: self.config.id,
                to: heartbeat.from,
                term: heartbeat.term,
                body: MessageBody::HeartbeatResponse { round: 0 },
            });
        }
    }

    /// Completes the leader's latency sample once the followers have persisted its entry.
    pub(crate) fn finish_latency_sample(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let Some((index, appended_at)) = leader.follower_latency.sample else { return };
        if self.have_followers_persisted(leader, index)
            && let Role::Leader(leader) = &mut self.role
        {
            let ticks = self.now - appended_at;
            leader.follower_latency = FollowerLatency { sample: None, ticks };
        }
    }

    /// Returns whether this leader waits for its disk, and the group would be faster without it.
    pub(crate) fn is_slower_than_followers(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let Some(write) = self.log.oldest_write() else { return false };

        // A follower may lag only because this leader cannot generate a snapshot for it.
        if self.is_disk_hung() {
            return self.is_quorum(|member| member != self.config.id);
        }

        let slow_write = u64::from(self.slow_write_ticks());
        let timeout = slow_write.min(self.config.election_ticks.into());
        let age_max = u64::from(SLOW_FSYNC_FACTOR) * leader.follower_latency.ticks;
        self.write_age() > age_max.clamp(timeout, LAG_WRITES_MAX * slow_write)
            && self.have_followers_persisted(leader, write.last)
    }

    /// Returns whether a quorum that excludes the leader has persisted the log up to `index`.
    fn have_followers_persisted(&self, leader: &Leader, index: u64) -> bool {
        quorum::has_quorum(&self.conf, |member| {
            member != self.config.id
                && leader.get(member).is_some_and(|progress| progress.matched >= index)
        })
    }
}
