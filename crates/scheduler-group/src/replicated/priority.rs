//! Moves the leadership to the member with the highest priority, so that timestamps come from near
//! the application. The preference is soft: Raft may elect any voter.

use std::{collections::BTreeMap, time::Duration};

use scheduler::Now;
use types::health::network::LINK_EXPIRY;

use super::Replicated;

/// How long a member must stay eligible. Each transfer pauses timestamps, so a member that keeps
/// failing must not get the leadership. A new leader starts the probation again.
const PROBATION: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// The members whose last report was of a healthy disk, with the time of that report.
    healthy_at: BTreeMap<u64, Duration>,
    eligible_since: BTreeMap<u64, Duration>,
}

impl Replicated {
    /// Records whether another member's disk is fast and has space. The shell must report this
    /// about once a second, because a member without a recent report is not preferred.
    pub fn report_disk_health(&mut self, now: Now, member: u64, is_healthy: bool) {
        if is_healthy {
            self.candidates.healthy_at.insert(member, now.monotonic);
        } else {
            self.candidates.healthy_at.remove(&member);
        }
    }

    /// Starts a leader transfer if a voter with a higher priority has passed its probation.
    pub(super) fn review_priorities(&mut self, now: Duration) {
        self.candidates.healthy_at.retain(|_, reported_at| now < *reported_at + LINK_EXPIRY);
        let previous = std::mem::take(&mut self.candidates.eligible_since);
        if !self.is_serving() || self.node.is_transferring_leader() {
            return;
        }

        for peer in self.node.peers() {
            if self.voters().contains(&peer.id)
                && self.has_caught_up(&peer)
                && self.candidates.healthy_at.contains_key(&peer.id)
                && !self.is_too_far_to_lead(peer.id)
            {
                let since = previous.get(&peer.id).copied().unwrap_or(now);
                self.candidates.eligible_since.insert(peer.id, since);
            }
        }

        let eligible = self.candidates.eligible_since.iter();
        let proven = eligible.filter(|(_, since)| now >= **since + PROBATION);
        let best = proven.map(|(&id, _)| (self.scheduler.leader_priority(id), id)).max();
        if let Some((priority, id)) = best
            && priority > self.scheduler.leader_priority(self.node.id())
        {
            // This fails only if the current tick has deposed this leader.
            let _ = self.node.transfer_leader(id);
            self.candidates.eligible_since.clear();
        }
    }
}
