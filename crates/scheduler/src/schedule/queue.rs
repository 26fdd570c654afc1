//! The queue of regions that wait for a repair, with the most exposed region first.
//!
//! The patrol visits regions in key order, and finds repairs much faster than stores carry them out.
//! Without this queue, a region with a bare quorum would wait behind thousands of safer ones.

use std::collections::{BTreeMap, BTreeSet};

use types::{Peer, PeerRole, RegionId};

use super::{operator::Plan, view::ClusterView};
use crate::{Change, RegionInfo};

/// The queue drops its least urgent regions beyond this length. The next patrol finds them again,
/// long before this many repairs have finished.
const QUEUE_MAX: usize = 4096;

/// How soon a region needs its repair. Less is sooner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Urgency {
    need: Need,
    /// The number of healthy voters beyond the quorum, without those on slow disks. It is negative
    /// if writes wait for a slow disk.
    spare_voters: isize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// The repair copies no data, so it holds up no other repair.
    Quick,
    /// A voter is lost or missing.
    Lost,
    /// A replica must leave a store that is offline, short of space or slow.
    Drain,
    /// A replica would be better placed elsewhere.
    Location,
}

impl Urgency {
    /// Without a plan, the region is assumed to need a new voter.
    pub(super) fn of(view: &ClusterView<'_>, region: &RegionInfo, plan: Option<&Plan>) -> Urgency {
        let health = &view.health;
        let peers = &region.region.peers;
        let voters = peers.iter().filter(|peer| peer.role != PeerRole::Learner);
        let must_drain = |peer: &Peer| health.is_offline(peer) || health.must_drain(peer.store_id);

        let is_quick = plan.is_some_and(|plan| match plan.change {
            Change::Remove { store } => view.filter_peer_source(store).is_none(),
            _ => plan.new_stores(region, view.regions).is_empty(),
        });
        let need = if is_quick {
            Need::Quick
        } else if voters.clone().count() < view.policy(region).voters
            || voters.clone().any(|peer| health.is_lost(region, peer))
        {
            Need::Lost
        } else if peers.iter().any(must_drain) {
            Need::Drain
        } else {
            Need::Location
        };

        let is_sound =
            |peer: &&Peer| health.is_healthy(region, peer) && !health.is_disk_slow(peer.store_id);
        let sound = voters.clone().filter(is_sound).count();
        let quorum = voters.count() / 2 + 1;
        Urgency { need, spare_voters: sound.cast_signed() - quorum.cast_signed() }
    }
}

/// A bounded set of regions, ordered by urgency.
#[derive(Debug, Default)]
pub(super) struct Queue {
    order: BTreeSet<(Urgency, RegionId)>,
    urgencies: BTreeMap<RegionId, Urgency>,
}

impl Queue {
    /// Adds a region, or updates its urgency.
    pub(super) fn push(&mut self, urgency: Urgency, region: RegionId) {
        if let Some(old) = self.urgencies.insert(region, urgency) {
            self.order.remove(&(old, region));
        }
        self.order.insert((urgency, region));

        if self.order.len() > QUEUE_MAX
            && let Some((_, last)) = self.order.pop_last()
        {
            self.urgencies.remove(&last);
        }
    }

    pub(super) fn extend(&mut self, regions: Vec<(Urgency, RegionId)>) {
        for (urgency, region) in regions {
            self.push(urgency, region);
        }
    }

    /// Removes and returns the most urgent region.
    pub(super) fn pop(&mut self) -> Option<(Urgency, RegionId)> {
        self.order.pop_first().inspect(|(_, region)| {
            self.urgencies.remove(region);
        })
    }
}
