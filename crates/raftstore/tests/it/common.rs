//! Shared helpers for tests that use the deterministic test cluster.

use raftstore::{
    StoreConfig,
    store::RequestKind,
    testing::{Cluster, Outcome},
};
use types::{Peer, PeerId, PeerRole, Region, StoreId};

/// Returns a configuration that compacts Raft logs aggressively.
pub(crate) fn config() -> StoreConfig {
    StoreConfig {
        log_gc_ticks: 5,
        log_gc_entries: 20,
        log_gc_retain_entries: 10,
        ..StoreConfig::new(StoreId(0))
    }
}

/// Puts a key/value pair, and retries until the write succeeds.
pub(crate) fn must_put(cluster: &mut Cluster, key: &str, value: &str) {
    let mut token = None;
    cluster.run_until(200, "the put succeeds", |cluster| {
        match token.and_then(|token| cluster.outcomes.get(&token)) {
            Some(Outcome::Written(_)) => return true,
            None if token.is_some() => return false,
            _ => {}
        }

        token = cluster
            .leader_of(key.as_bytes())
            .map(|(leader, region)| cluster.put(leader, &region, key, value));
        false
    });
}

/// Sends an admin request to the region containing `key`, and retries until it is applied. Returns
/// the resulting regions.
pub(crate) fn must_change_region(
    cluster: &mut Cluster,
    key: &str,
    mut kind: impl FnMut(&mut Cluster, &Region) -> RequestKind,
) -> Vec<Region> {
    let mut token = None;
    let mut changed = Vec::new();
    cluster.run_until(300, "the admin request is applied", |cluster| {
        match token.and_then(|token| cluster.outcomes.get(&token)) {
            Some(Outcome::Changed(regions)) => {
                changed = regions.clone();
                return true;
            }
            None if token.is_some() => return false,
            _ => {}
        }

        if let Some((leader, region)) = cluster.leader_of(key.as_bytes()) {
            let kind = kind(cluster, &region);
            token = Some(cluster.request(leader, &region, kind));
        }
        false
    });
    changed
}

/// Gives the peer on `store` a new role in the region that contains `key`. `None` removes the peer.
pub(crate) fn set_role(
    cluster: &mut Cluster,
    key: &str,
    store: StoreId,
    role: Option<PeerRole>,
) -> Region {
    let mut changed = must_change_region(cluster, key, |_, region| RequestKind::ConfChange {
        changes: vec![(role, *region.peer_on(store).unwrap())],
    });
    changed.remove(0)
}

/// Reads a key from the leader of its region, and retries until the read succeeds.
pub(crate) fn must_get(cluster: &mut Cluster, key: &str) -> Option<String> {
    let mut token = None;
    let mut found = None;
    cluster.run_until(200, "the get succeeds", |cluster| {
        match token.and_then(|token| cluster.outcomes.get(&token)) {
            Some(Outcome::Read(value)) => {
                found = value.as_ref().map(|value| String::from_utf8(value.to_vec()).unwrap());
                return true;
            }
            None if token.is_some() => return false,
            _ => {}
        }

        token = cluster
            .leader_of(key.as_bytes())
            .map(|(leader, region)| cluster.get(leader, &region, key, false));
        false
    });
    found
}

/// Runs the cluster for `count` ticks.
pub(crate) fn ticks(cluster: &mut Cluster, count: u32) {
    let mut remaining = count;
    cluster.run_until(count, "the ticks have passed", |_| {
        remaining -= 1;
        remaining == 0
    });
}

/// Takes random steps, and stops at the first step after which `done` returns true.
#[track_caller]
pub(crate) fn random_steps_until(
    cluster: &mut Cluster,
    condition: &str,
    done: impl Fn(&Cluster) -> bool,
) {
    for _ in 0..100_000 {
        if done(cluster) {
            return;
        }
        cluster.random_step();
    }
    panic!("timed out waiting until {condition}\n{}", cluster.describe());
}

/// Returns the metadata of a peer with the given ID, store and role.
pub(crate) fn member(id: u64, store: u64, role: PeerRole) -> Peer {
    Peer { id: PeerId(id), store_id: StoreId(store), role }
}

/// Runs the cluster until all replicas of each region have the same metadata, apply state and data.
pub(crate) fn converge(cluster: &mut Cluster) {
    cluster.run_until(400, "all replicas converge", |cluster| {
        let mut regions = cluster.nodes.values().flat_map(|node| node.store.regions());
        regions.all(|region| {
            region.peers.iter().all(|peer| matches_leader(cluster, region, peer.store_id))
        })
    });
}

/// Returns whether `store` has exactly `region`, with the same apply state and data as its leader.
fn matches_leader(cluster: &Cluster, region: &Region, store: StoreId) -> bool {
    let Some(node) = cluster.nodes.get(&store) else { return false };
    let Some((leader, _)) = cluster.leader_of(&region.range.start) else { return false };

    node.store.regions().any(|other| other == region)
        && node.store.applied(region.id) == cluster.nodes[&leader].store.applied(region.id)
        && cluster.pairs(store, region) == cluster.pairs(leader, region)
}

/// Runs `scenario` with several seeds.
pub(crate) fn for_each_seed(scenario: impl Fn(u64)) {
    for seed in 1..=3 {
        println!("seed {seed}");
        scenario(seed);
    }
}
