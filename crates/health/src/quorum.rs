//! The recovery advice for regions that have lost quorum.

use std::collections::BTreeSet;

use client::RegionInfo;
use serde::{Deserialize, Serialize};
use types::{PeerRole, StoreId};

use crate::{Finding, format::count};

/// The regions that have no quorum on a set of stores.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct QuorumLoss {
    regions: usize,
    /// The number of those regions in which all voters are missing.
    without_replicas: usize,
    /// The stores of the missing voters.
    needed_stores: BTreeSet<u64>,
}

impl QuorumLoss {
    /// Counts the region if it has no quorum on `stores`.
    pub(crate) fn add(&mut self, info: &RegionInfo, stores: &BTreeSet<StoreId>) {
        if info.region.has_quorum(|peer| stores.contains(&peer.store_id)) {
            return;
        }

        let voters = info.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
        let (live, missing): (Vec<_>, Vec<_>) =
            voters.map(|peer| peer.store_id).partition(|store| stores.contains(store));
        if !missing.is_empty() {
            self.regions += 1;
            self.without_replicas += usize::from(live.is_empty());
            self.needed_stores.extend(missing.iter().map(|id| id.0));
        }
    }

    pub(crate) fn needs(&self, store: StoreId) -> bool {
        self.needed_stores.contains(&store.0)
    }
}

/// Returns recovery advice for the regions that have no quorum on the `surviving` stores, or `None`
/// if every region has a quorum.
pub(crate) fn quorum_loss_advice(
    loss: &QuorumLoss,
    surviving: &BTreeSet<StoreId>,
) -> Option<Finding> {
    let QuorumLoss { regions: lost, without_replicas, .. } = *loss;
    let affected = count(lost, "region");
    let summary = match (lost, without_replicas) {
        (0, _) => return None,
        (_, 0) => format!("{affected} without a quorum"),
        _ if lost == without_replicas => {
            format!("{affected} without a quorum, and with no replica left")
        }
        _ => format!("{affected} without a quorum, {without_replicas} with no replica left"),
    };

    let store_ids: Vec<String> = loss.needed_stores.iter().map(ToString::to_string).collect();
    let restart_hint =
        if without_replicas == 0 { "again" } else { "again with its original data directory" };
    // Recovery needs at least one store to recreate the regions on.
    let first_step = if surviving.is_empty() { "start a new store, then run " } else { "run " };
    let remedy = format!(
        "start store {} {restart_hint}; only if that is impossible, {first_step}`tinykv recover \
         regions --without-store {}`",
        store_ids.join(" or "),
        store_ids.join(",")
    );
    let line = format!("{summary}: {}", remedy.replace('`', ""));
    Some(Finding { line, ..Finding::new(summary, remedy) })
}

#[cfg(test)]
pub(crate) mod tests {
    use types::{Peer, PeerId, Region};

    use super::*;

    fn quorum_loss_advice(regions: &[RegionInfo], stores: &BTreeSet<StoreId>) -> Option<Finding> {
        let mut loss = QuorumLoss::default();
        for info in regions {
            loss.add(info, stores);
        }
        super::quorum_loss_advice(&loss, stores)
    }

    #[test]
    fn advice_covers_only_regions_without_quorum() {
        let region = |stores: &[u64]| {
            let peer =
                |id: &u64| Peer { id: PeerId(*id), store_id: StoreId(*id), ..Peer::default() };
            let peers = stores.iter().map(peer).collect();
            let region = Region { peers, ..Region::default() };
            RegionInfo::new(region, None)
        };
        let regions = [region(&[1, 2, 3]), region(&[1, 4, 5])];
        let surviving = |ids: &[u64]| ids.iter().copied().map(StoreId).collect();
        assert_eq!(quorum_loss_advice(&regions, &surviving(&[1, 3, 4, 5])), None);

        let message = quorum_loss_advice(&regions, &surviving(&[])).unwrap().line;
        let advice = "start a new store, then run tinykv recover regions --without-store 1,2,3,4,5";
        assert!(message.ends_with(advice), "{message}");

        let message = quorum_loss_advice(&regions, &surviving(&[2])).unwrap().line;
        assert!(
            message.starts_with("2 regions without a quorum, 1 with no replica left"),
            "{message}"
        );

        let message = quorum_loss_advice(&regions, &surviving(&[1, 4, 5])).unwrap().line;
        assert!(
            message.starts_with("1 region without a quorum: start store 2 or 3 again"),
            "{message}"
        );
        assert!(message.ends_with("--without-store 2,3"), "{message}");
    }

    /// Returns a region whose voters are changing from the stores {1, 2, 3} to {1, 2, 4}.
    pub(crate) fn joint_region() -> RegionInfo {
        let roles =
            [PeerRole::Voter, PeerRole::Voter, PeerRole::DemotingVoter, PeerRole::IncomingVoter];
        let mut region = Region::default();
        for (id, role) in (1..).zip(roles) {
            region.peers.push(Peer { id: PeerId(id), store_id: StoreId(id), role });
        }
        RegionInfo::new(region, Some(StoreId(1)))
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        let cases: [(&[u64], bool); 4] =
            [(&[1, 2], true), (&[1, 3, 4], true), (&[1, 3], false), (&[1, 4], false)];
        for (ids, has_quorum) in cases {
            let live = ids.iter().copied().map(StoreId).collect();
            assert_eq!(crate::has_quorum(&joint_region(), &live), has_quorum, "{ids:?}");
            assert_eq!(
                quorum_loss_advice(&[joint_region()], &live).is_none(),
                has_quorum,
                "{ids:?}"
            );
        }
    }
}
