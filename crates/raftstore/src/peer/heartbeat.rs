//! Builds the region heartbeat that a leader sends to the scheduler.

use types::{PeerId, Region};

use super::Peer;
use crate::{config::StoreConfig, report::RegionReport, traffic::TrafficReport};

/// The fields of the last region heartbeat. A change to any of them triggers a new heartbeat.
#[derive(Debug, Default)]
pub(super) struct LastHeartbeat {
    term: u64,
    /// `None` if all peers were healthy. The box keeps an idle peer small.
    unhealthy: Option<Box<Unhealthy>>,
}

#[derive(Debug)]
struct Unhealthy {
    pending: Box<[PeerId]>,
    down: Box<[PeerId]>,
    /// The commit index at the time of the heartbeat.
    committed: u64,
}

impl Peer {
    /// Builds a heartbeat and records it as sent.
    pub(crate) fn heartbeat(&mut self, config: &StoreConfig) -> RegionReport {
        let pending: Box<[PeerId]> = pending(config, self).collect();
        let down: Vec<(PeerId, u64)> = down(config, self).collect();

        let member = |id: PeerId| self.find(id.0);
        let report = RegionReport {
            region: Region::clone(&self.region),
            leader: self.member(),
            term: self.node.term(),
            down_peers: down
                .iter()
                .filter_map(|(id, ticks)| member(*id).map(|peer| (peer, *ticks)))
                .collect(),
            pending_peers: pending.iter().filter_map(|id| member(*id)).collect(),
            approximate_size: self.size.bytes,
            approximate_keys: self.size.keys,
            traffic: TrafficReport::default(),
        };

        let down: Box<[PeerId]> = down.into_iter().map(|(id, _)| id).collect();
        let is_healthy = pending.is_empty() && down.is_empty();
        let committed = self.node.committed();
        let unhealthy = (!is_healthy).then(|| Box::new(Unhealthy { pending, down, committed }));
        self.last_heartbeat = LastHeartbeat { term: report.term, unhealthy };
        report
    }

    /// Returns whether the peer has sent a heartbeat in its current term.
    pub(crate) fn has_reported_term(&self) -> bool {
        self.last_heartbeat.term == self.node.term()
    }

    /// Returns whether the pending or down peers differ from those in the last heartbeat.
    pub(crate) fn is_heartbeat_stale(&self, config: &StoreConfig) -> bool {
        let (last_pending, last_down) = match &self.last_heartbeat.unhealthy {
            Some(last) => (&last.pending[..], &last.down[..]),
            None => (&[][..], &[][..]),
        };
        self.has_reported_term()
            && (!pending(config, self).eq(last_pending.iter().copied())
                || !down(config, self).map(|(id, _)| id).eq(last_down.iter().copied()))
    }
}

/// Returns the pending peers, which need a snapshot, get no entries or lag far behind the leader.
/// A peer that was down or pending also counts until it has the entries that it missed.
fn pending<'a>(config: &StoreConfig, peer: &'a Peer) -> impl Iterator<Item = PeerId> + 'a {
    let first = peer.node.first_index();
    let last = peer.node.last_index();
    let max_lag = config.log_gc_entries;
    let down_ticks = config.down_ticks;
    let is_catching_up = move |member: &raft::PeerStatus| {
        let Some(reported) = &peer.last_heartbeat.unhealthy else { return false };
        let id = PeerId(member.id);
        let has_returned = reported.down.contains(&id) && member.ticks_since_contact < down_ticks;
        (has_returned && member.matched < peer.node.committed())
            || (reported.pending.contains(&id) && member.matched < reported.committed)
    };
    let is_pending = move |member: &raft::PeerStatus| {
        member.needs_snapshot
            || member.is_suspended
            || is_catching_up(member)
            || member.matched + 1 < first
            || member.matched.saturating_add(max_lag) < last
    };
    peer.node.peers().filter(is_pending).map(|member| PeerId(member.id))
}

/// Returns the down peers, each with the number of ticks since its last response.
fn down<'a>(config: &StoreConfig, peer: &'a Peer) -> impl Iterator<Item = (PeerId, u64)> + 'a {
    let timeout = config.down_ticks;
    let unresponsive =
        peer.node.peers().filter(move |member| member.ticks_since_contact >= timeout);
    unresponsive.map(|member| (PeerId(member.id), member.ticks_since_contact))
}
