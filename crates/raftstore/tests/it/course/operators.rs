//! Background activity for the course tests: network partitions, message loss, random conf changes
//! and size-based splits.

use std::collections::BTreeMap;

use raftstore::{
    SplitChild,
    store::{RequestKind, Token},
    testing::Cluster,
};
use types::{Bytes, Peer, PeerId, PeerRole, Region, RegionId, StoreId};

use super::{Course, ELECTION, WAIT_TIMEOUT, voter};

/// The simulated region heartbeat interval in milliseconds. The mock scheduler repeats unfinished
/// requests at this interval.
const HEARTBEAT: u64 = 100;
/// The interval between split checks in milliseconds.
const SPLIT_CHECK: u64 = 100;
/// The fraction of messages that each filter of an unreliable network drops.
const LOSS: f64 = 0.1;

/// Finds the leader of region `id` with the highest term. Returns the leader's store and its
/// metadata for the region.
pub(crate) fn leader_by_id(cluster: &Cluster, id: RegionId) -> Option<(StoreId, Region)> {
    let leaders = cluster.nodes.iter().filter_map(|(store, node)| {
        let status = node.store.raft_status(id)?;
        let region = node.store.regions().find(|region| region.id == id)?;
        (status.role == raft::RoleKind::Leader).then_some((status.term, *store, region))
    });
    let newest = leaders.max_by_key(|(term, ..)| *term);
    newest.map(|(_, store, region)| (store, region.clone()))
}

/// Sends a request to the leader, unless the previous request was sent less than a heartbeat
/// interval ago.
pub(crate) fn resend_if_due(
    cluster: &mut Cluster,
    last_request: &mut Option<(Token, u64)>,
    leader: StoreId,
    region: &Region,
    kind: &RequestKind,
) {
    let now = cluster.now();
    if last_request.is_none_or(|(_, sent_at)| now >= sent_at + HEARTBEAT) {
        let token = cluster.request(leader, region, kind.clone());
        *last_request = Some((token, now));
    }
}

/// Injects network partitions and message loss.
#[derive(Debug)]
pub(crate) struct NetworkChaos {
    pub(crate) unreliable: bool,
    pub(crate) partitions: bool,
    next: u64,
}

impl NetworkChaos {
    /// Creates a fault injector whose first fault starts at the time `now`.
    pub(crate) fn new(unreliable: bool, partitions: bool, now: u64) -> NetworkChaos {
        NetworkChaos { unreliable, partitions, next: now }
    }

    /// Injects new faults when they are due. Call this once per millisecond. If `partitions` is not
    /// set, the network is never healed between faults, so the message loss filters accumulate. The
    /// course behaves the same way.
    pub(crate) fn step(&mut self, course: &mut Course) {
        let now = course.cluster.now();
        if now < self.next {
            return;
        }
        if self.partitions {
            let mut one = Vec::new();
            let mut other = Vec::new();
            for store in 1..=course.stores {
                if course.cluster.rng().chance(0.5) { one.push(store) } else { other.push(store) }
            }
            course.heal();
            course.partition(&one, &other);
        }
        if self.unreliable {
            course.cluster.add_filter(|_, rng| rng.chance(LOSS));
        }
        self.next = now + ELECTION + course.cluster.rng().range(0..200);
    }
}

/// A conf change in progress.
#[derive(Debug)]
struct Change {
    region: RegionId,
    peer: Peer,
    is_add: bool,
    started_at: u64,
    last_request: Option<(Token, u64)>,
}

/// Adds and removes peers of random regions, one change at a time.
///
/// Each change must finish within [`WAIT_TIMEOUT`]. The timeout is suspended while network faults
/// are active, because a partitioned two-peer group cannot make progress.
#[derive(Debug)]
pub(crate) struct ConfChanger {
    change: Option<Change>,
    next: u64,
    /// The last time at which network faults were active.
    last_fault_at: u64,
    /// The number of completed conf changes.
    pub(crate) completed: u64,
}

impl ConfChanger {
    /// Creates a conf changer whose first change starts at the time `now`.
    pub(crate) fn new(now: u64) -> ConfChanger {
        ConfChanger { change: None, next: now, last_fault_at: now, completed: 0 }
    }

    /// Returns whether no conf change is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.change.is_none()
    }

    /// Advances the current conf change, or starts a new one unless `is_stopping` is set. Call this
    /// once per millisecond.
    pub(crate) fn step(&mut self, course: &mut Course, is_network_faulty: bool, is_stopping: bool) {
        let now = course.cluster.now();
        if is_network_faulty {
            self.last_fault_at = now;
        }
        let Some(change) = &mut self.change else {
            if now >= self.next && !is_stopping {
                self.change = random_change(course);
            }
            return;
        };

        let deadline = change.started_at.max(self.last_fault_at) + WAIT_TIMEOUT;
        assert!(
            now <= deadline,
            "conf change timed out: {change:?}\n{}",
            course.cluster.describe()
        );

        let Some((leader, region)) = leader_by_id(&course.cluster, change.region) else { return };
        let found = region.peers.iter().find(|peer| peer.id == change.peer.id);
        let is_done = if change.is_add {
            found.is_some_and(|peer| peer.role == PeerRole::Voter)
        } else {
            found.is_none()
        };
        if is_done {
            self.change = None;
            self.completed += 1;
            self.next = now + course.cluster.rng().range(1..=200);
            return;
        }

        let role = change.is_add.then_some(PeerRole::Voter);
        let kind = RequestKind::ConfChange { changes: vec![(role, change.peer)] };
        resend_if_due(&mut course.cluster, &mut change.last_request, leader, &region, &kind);
    }
}

/// Returns a conf change for a random region and store. If the store has no peer of the region, the
/// change adds a voter. If the store has a voter, the change removes it. If the store has a
/// learner, which a split can leave behind, the change promotes it.
fn random_change(course: &mut Course) -> Option<Change> {
    let mut regions: BTreeMap<RegionId, Region> = BTreeMap::new();
    for node in course.cluster.nodes.values() {
        regions.extend(node.store.regions().map(|region| (region.id, region.clone())));
    }
    let ids: Vec<RegionId> = regions.keys().copied().collect();
    let id = ids[course.cluster.rng().range(0..ids.len() as u64) as usize];
    let (_, region) = leader_by_id(&course.cluster, id)?;

    let voters = region.peers.iter().filter(|peer| peer.role == PeerRole::Voter).count();
    let store = course.cluster.rng().range(1..=course.stores);
    let (peer, is_add) = match region.peer_on(StoreId(store)) {
        Some(peer) if peer.role == PeerRole::Learner => (*peer, true),
        Some(_) if voters == 1 => return None,
        Some(peer) => (*peer, false),
        None => (voter(store, course.cluster.new_id()), true),
    };
    let started_at = course.cluster.now();
    Some(Change { region: region.id, peer, is_add, started_at, last_request: None })
}

/// Splits regions that exceed a size limit.
#[derive(Debug)]
pub(crate) struct Splitter {
    max_bytes: usize,
    split_bytes: usize,
    /// The applied index at which each region was last found to be below the limit.
    checked_at_index: BTreeMap<RegionId, u64>,
}

impl Splitter {
    /// Creates a splitter for regions of at least `max_bytes`. A region is split at the first key
    /// where the cumulative size exceeds `split_bytes`.
    pub(crate) fn new(max_bytes: usize, split_bytes: usize) -> Splitter {
        Splitter { max_bytes, split_bytes, checked_at_index: BTreeMap::new() }
    }

    /// Runs a split check when one is due. Call this once per millisecond.
    pub(crate) fn step(&mut self, cluster: &mut Cluster) {
        if !cluster.now().is_multiple_of(SPLIT_CHECK) {
            return;
        }

        let mut found = Vec::new();
        for (store, node) in &cluster.nodes {
            for region in node.store.regions() {
                let is_leader = node
                    .store
                    .raft_status(region.id)
                    .is_some_and(|status| status.role == raft::RoleKind::Leader);
                let applied = node.store.applied(region.id).map_or(0, |applied| applied.index);
                if is_leader && self.checked_at_index.get(&region.id) != Some(&applied) {
                    found.push((*store, region.clone(), applied));
                }
            }
        }

        for (store, region, applied) in found {
            match self.split_key(&cluster.pairs(store, &region)) {
                Some(key) if key != region.range.start => {
                    let child = SplitChild {
                        start: key,
                        region_id: RegionId(cluster.new_id()),
                        peer_ids: region.peers.iter().map(|_| PeerId(cluster.new_id())).collect(),
                    };
                    let kind = RequestKind::Split { children: vec![child] };
                    cluster.request(store, &region, kind);
                }
                _ => {
                    self.checked_at_index.insert(region.id, applied);
                }
            }
        }
    }

    /// Returns the first key at which the cumulative size exceeds `split_bytes`, or `None` if the
    /// region is smaller than `max_bytes`.
    fn split_key(&self, pairs: &[(Bytes, Bytes)]) -> Option<Bytes> {
        let mut key = None;
        let mut size = 0;
        for (name, value) in pairs {
            size += name.len() + value.len();
            if size > self.split_bytes && key.is_none() {
                key = Some(name.clone());
            }
        }
        if size >= self.max_bytes { key } else { None }
    }
}
