//! Stores that are down, full, slow or corrupt for a long time.

mod corruption;
mod flow_control;
mod leaders;
mod progress;
mod reads;
mod space;

use raftstore::{
    StoreConfig,
    store::{RequestKind, Token},
    testing::{Cluster, Outcome},
};
use types::StoreId;

use crate::common::{converge, must_change_region, must_put, ticks};

/// The store that initially leads all regions.
const LEADER: StoreId = StoreId(1);
const SECOND: StoreId = StoreId(2);
const THIRD: StoreId = StoreId(3);
const ALL: [StoreId; 3] = [LEADER, SECOND, THIRD];

/// One key of each region.
const KEYS: [&str; 4] = ["a", "h", "p", "x"];

const LOG_BYTES_MAX: u64 = 128 << 10;
const APPLY_BYTES_MAX: usize = 16 << 10;

/// Returns three stores with small limits, and four regions that each hold their key.
fn cluster(seed: u64) -> Cluster {
    let mut config = StoreConfig::new(StoreId(0));
    config.log_bytes_max = LOG_BYTES_MAX;
    config.apply_bytes_max = APPLY_BYTES_MAX;
    config.core.max_apply_bytes = 4 << 10;
    config.core.max_message_bytes = 4 << 10;
    let log = raft_log::Options { segment_bytes: 16 << 10, ..Default::default() };

    let mut cluster = Cluster::with_log_options(seed, 3, 3, config, log);
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: KEYS[1..].iter().map(|key| cluster.split_child(region, key)).collect(),
    });
    for key in KEYS {
        must_put(&mut cluster, key, "old");
        move_leader(&mut cluster, key, LEADER);
    }
    converge(&mut cluster);
    cluster
}

fn move_leader(cluster: &mut Cluster, key: &str, store: StoreId) {
    cluster.run_until(100, "the leader has moved", |cluster| {
        let Some((leader, region)) = cluster.leader_of(key.as_bytes()) else { return false };
        let to = region.peer_on(store).unwrap().id;
        cluster.request(leader, &region, RequestKind::TransferLeader { to });
        leader == store
    });
}

/// Returns the number of regions that `store` leads.
fn leaders_on(cluster: &Cluster, store: StoreId) -> usize {
    let leaders = KEYS.iter().filter_map(|key| cluster.leader_of(key.as_bytes()));
    leaders.filter(|(leader, _)| *leader == store).count()
}

/// Overwrites each region's key with 1 KiB, `rounds` times.
fn overwrite(cluster: &mut Cluster, rounds: usize) {
    for round in 0..rounds {
        for key in KEYS {
            must_put(cluster, key, &format!("{round:1024}"));
        }
    }
}

/// Sends one put to the key's leader, and returns the outcome if it arrives within a tick.
fn try_put(cluster: &mut Cluster, key: &str) -> Option<Outcome> {
    let (leader, region) = cluster.leader_of(key.as_bytes()).unwrap();
    let token = cluster.put(leader, &region, key, "new");
    outcome(cluster, token)
}

fn outcome(cluster: &mut Cluster, token: Token) -> Option<Outcome> {
    ticks(cluster, 1);
    cluster.outcomes.get(&token).cloned()
}

fn log(cluster: &Cluster, store: StoreId) -> raft_log::Statistics {
    cluster.nodes[&store].log.statistics()
}
