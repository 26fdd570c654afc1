//! The faults of nodes that are running, as the scheduler diagnoses them, and their remedies.
//!
//! Several nodes may have a fault at once, and an operator may follow all remedies together. No
//! remedy therefore stops a node or deletes its data.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::MemberInfo;
use serde::{Deserialize, Serialize};
use types::{
    StoreId,
    health::{SLOW_FSYNC, SLOW_THROUGHPUT_PERCENT},
};

use crate::{
    DiskSpeed, Encryption, Finding, Placement, ReportedProblem, StoreCondition, disks,
    format::{self, count},
    snapshot::describe_member,
    zones::LostZones,
};

/// The remedy for a store that is running out of disk space.
pub(crate) const ADD_SPACE: &str =
    "delete data, enlarge the disk or add a store; do not delete files in the data directory";

/// The faults that leave a cluster healthy. Any other fault is a problem, even an unknown one.
pub const HARMLESS_FAULTS: &[&str] = &["low_space", "evicted", "evicted_manually", "distant"];

const CHECK_LINK: &str = "check the node's network for congestion, packet loss and changed routes";

/// The remedy for a node that is at its connection limit.
pub(crate) const CLOSE_CONNECTIONS: &str = "find the client that leaks connections in the node's \
     log, or raise the node's open-file limit and memory.limit";

pub(crate) const MISSING_FILES: &str = "lacks a file that it needs to restart";
pub(crate) const RESTORE_FILES: &str = "keep the node running; its log names the file and a remedy: \
     put a key or a certificate back, or undo the rename or the mount of its directory; if data is \
     lost, take a backup now";

/// The response to `GET /pd/api/v1/faults`. Fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Faults {
    /// The stores that have a fault, by ID.
    pub stores: BTreeMap<u64, StoreFaults>,
    /// The speed of each store's disk, if the store and its peers have recently measured theirs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub disks: BTreeMap<u64, DiskSpeed>,
    /// How long a disk write takes on each scheduler member whose disk is slow or hung.
    pub scheduler_disk_delay_ms: BTreeMap<u64, u64>,
    /// The round-trip time of each scheduler member whose network has become slow.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scheduler_round_trip_ms: BTreeMap<u64, u64>,
    /// The scheduler members that write to their reserve, or wait for disk space.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedulers_with_full_disk: Vec<u64>,
    /// The scheduler members whose clients use at least 90% of the connection limit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedulers_at_connection_limit: Vec<u64>,
    /// The scheduler members that lack a file which they need to start again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedulers_with_missing_files: Vec<u64>,
    /// The state of the clocks, if they differ from each other or from the timestamps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clocks: Option<crate::Clocks>,
    /// The negative or missing evidence of health.
    pub problems: Vec<ReportedProblem>,
    /// The regions whose leader makes no progress, up to a few hundred per store.
    pub stalled_regions: BTreeSet<u64>,
    /// The regions in which every replica is corrupt.
    pub regions_without_intact_replica: Vec<u64>,
    /// The exposed failure domains, missing labels and unmet rules.
    pub placement: Placement,
    /// The state of encryption at rest, if any node is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// A note for each setting that differs between nodes although it should not.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mixed_settings: Vec<Finding>,
    /// The progress of the replicas that are moving, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalancing: Option<crate::Rebalancing>,
    /// Whether the scheduler has nothing left to move. `None` if the faults are unknown.
    pub is_settled: Option<bool>,
}

/// The faults of one store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreFaults {
    /// The names of the faults, most severe first.
    pub faults: Vec<String>,
    /// The median fsync latency, or the age of a hung fsync.
    pub disk_latency_ms: u64,
    /// The round-trip time to the store's nearest peers, rounded down to 100 ms.
    pub round_trip_ms: u64,
    /// The number of corrupt replicas.
    pub corrupt_replicas: usize,
    /// The regions of up to 256 corrupt replicas.
    pub corrupt_regions: Vec<u64>,
    /// The running stores that the store cannot reach.
    pub unreachable_stores: Vec<u64>,
}

impl Faults {
    /// Returns the names of a store's faults.
    pub fn of(&self, store: StoreId) -> &[String] {
        self.stores.get(&store.0).map_or(&[], |store| &store.faults)
    }

    /// Returns true if a region cannot serve requests even if its stores are running.
    pub fn blocks(&self, region: u64) -> bool {
        self.stalled_regions.contains(&region)
            || self.regions_without_intact_replica.contains(&region)
    }

    pub(crate) fn has(&self, store: StoreId, fault: &str) -> bool {
        self.stores.get(&store.0).is_some_and(|store| store.has(fault))
    }

    /// Returns the condition that a store's most severe fault puts it in.
    pub(crate) fn condition(&self, store: StoreId) -> Option<StoreCondition> {
        self.of(store).iter().find_map(|fault| match fault.as_str() {
            "disk_hung" => Some(StoreCondition::Hung),
            "disk_slow" | "network_slow" => Some(StoreCondition::Slow),
            "disk_full" => Some(StoreCondition::Full),
            "backlogged" => Some(StoreCondition::Backlogged),
            "corrupt" => Some(StoreCondition::Corrupt),
            "scheduler_link" | "store_link" => Some(StoreCondition::Partitioned),
            "evicted" | "evicted_manually" => Some(StoreCondition::Evicted),
            _ => None,
        })
    }

    /// Returns a store's problems, except a lack of disk space.
    pub(crate) fn store_problems(&self, id: StoreId, lost: &LostZones) -> Vec<Finding> {
        let Some(store) = self.stores.get(&id.0) else { return Vec::new() };
        let misses_only_lost = !lost.is_empty()
            && store.unreachable_stores.iter().all(|id| lost.contains(StoreId(*id)));
        let faults =
            store.faults.iter().filter(|fault| *fault != "store_link" || !misses_only_lost);
        faults.filter_map(|fault| store.problem(id, fault, self.disks.get(&id.0))).collect()
    }

    /// Returns a note for each eviction. The fault that caused an eviction is a separate problem.
    pub(crate) fn eviction_notes(&self) -> Vec<Finding> {
        let mut notes = Vec::new();
        for id in self.stores.keys().copied().map(StoreId) {
            if self.has(id, "evicted") {
                notes.push(Finding::without_remedy(format!(
                    "store {id}: leaders are evicted until the store has stayed healthy for a while"
                )));
            }
            if self.has(id, "distant") {
                notes.push(Finding::new(
                    format!(
                        "store {id}: far from most stores since it started, so it avoids leaders"
                    ),
                    "check its network, unless it is at a distant site",
                ));
            }
            if self.has(id, "evicted_manually") {
                notes.push(Finding::joined(
                    &format!("store {id}: leaders are evicted by an administrator"),
                    "; ",
                    &format!("to end the eviction, run `tinykv stores allow-leaders {id}`"),
                ));
            }
        }
        notes
    }

    pub(crate) fn scheduler_problems(
        &self,
        members: &[MemberInfo],
    ) -> impl Iterator<Item = Finding> {
        let networks = self.scheduler_round_trip_ms.iter().map(move |(&id, &ms)| {
            let member = describe_member(members, id);
            Finding::new(format!("{member}: slow network: a round trip takes {ms} ms"), CHECK_LINK)
        });
        let disks = self.scheduler_disk_delay_ms.iter().map(move |(&id, &delay_ms)| {
            let member = describe_member(members, id);
            let delay = format::duration(Duration::from_millis(delay_ms));
            Finding::new(
                format!("{member}: slow or hung disk: a write has taken {delay}"),
                "check the disk and the kernel log, and keep the data directory; if this member \
                 is the leader, choose a healthy one with `tinykv scheduler transfer`",
            )
        });
        disks.chain(networks)
    }

    pub(crate) fn scheduler_limit_problems(&self, members: &[MemberInfo]) -> Vec<Finding> {
        let free_space = "free space on the disk; do not delete files in the data directory";
        let mut problems = Vec::new();
        for (ids, problem, remedy) in [
            (&self.schedulers_with_full_disk, "disk full", free_space),
            (&self.schedulers_at_connection_limit, "at its connection limit", CLOSE_CONNECTIONS),
            (&self.schedulers_with_missing_files, MISSING_FILES, RESTORE_FILES),
        ] {
            for &id in ids {
                let member = describe_member(members, id);
                problems.push(Finding::new(format!("{member}: {problem}"), remedy));
            }
        }
        problems
    }

    pub(crate) fn region_problem(&self) -> Option<Finding> {
        let ids = &self.regions_without_intact_replica;
        (!ids.is_empty()).then(|| {
            Finding::new(
                format!("{} without an intact replica: {}", count(ids.len(), "region"), list(ids)),
                "keep every data directory, because most of its keys are still intact; restore \
                 the latest backup into a new cluster with `tinykv restore`",
            )
        })
    }
}

impl StoreFaults {
    fn has(&self, fault: &str) -> bool {
        self.faults.iter().any(|name| name == fault)
    }

    fn problem(&self, id: StoreId, fault: &str, disk: Option<&DiskSpeed>) -> Option<Finding> {
        let latency = format::duration(Duration::from_millis(self.disk_latency_ms));
        let retire = format!(
            "to retire the disk, run `tinykv stores remove {id}` and keep the store running until \
             it is a tombstone"
        );
        let check_network = "check the network, firewall and DNS between these nodes".to_owned();

        let (problem, remedy) = match fault {
            "disk_hung" => (
                format!("hung disk: an fsync has not returned for {latency}"),
                format!("check the disk and the kernel log; {retire}"),
            ),
            "disk_slow" => {
                // The scheduler evicts no store if that is turned off, or if too few are well.
                let outlook = if self.has("evicted") {
                    "until then, its replicas may fall behind, and they will move to other stores \
                     that have room"
                } else {
                    &retire
                };
                (
                    format!("slow disk: {}", self.slow_disk_evidence(disk)),
                    format!(
                        "repair the disk, or check its limits and what else uses it; {outlook}"
                    ),
                )
            }
            "backlogged" => (
                "backlogged: writes arrive faster than the store applies them".to_owned(),
                if self.has("disk_slow") {
                    disks::repair(id)
                } else {
                    "check the disk's throughput and free space, reduce the write load or add a store"
                        .to_owned()
                },
            ),
            "corrupt" => (
                format!(
                    "{} (region {})",
                    count(self.corrupt_replicas, "corrupt replica"),
                    list(&self.corrupt_regions)
                ),
                format!(
                    "keep the data directory, and wait for the rebuild from an intact replica; \
                     {retire}"
                ),
            ),
            "network_slow" => (
                format!("slow network: a round trip takes {} ms", self.round_trip_ms),
                CHECK_LINK.to_owned(),
            ),
            "scheduler_link" => {
                ("cannot reach the scheduler leader directly".to_owned(), check_network)
            }
            "store_link" => {
                (format!("cannot reach store {}", list(&self.unreachable_stores)), check_network)
            }
            _ if fault == "disk_full" || HARMLESS_FAULTS.contains(&fault) => return None,
            _ => (format!("has the fault {fault}"), "check the store's log".to_owned()),
        };
        Some(Finding::new(format!("store {id}: {problem}"), remedy))
    }

    /// Returns the measurements that show a disk as slow.
    fn slow_disk_evidence(&self, disk: Option<&DiskSpeed>) -> String {
        let percent = disk.map(|disk| disk.disk_speed_percent);
        let latency = Duration::from_millis(self.disk_latency_ms);

        let mut evidence = Vec::new();
        evidence
            .extend(percent.filter(|&it| it < SLOW_THROUGHPUT_PERCENT).map(disks::relative_speed));
        if latency >= SLOW_FSYNC {
            evidence.push(format!("an fsync takes {}", format::duration(latency)));
        }

        // The verdict outlasts its cause by a few seconds.
        if evidence.is_empty() {
            return "recent writes were much slower than on the other stores".to_owned();
        }
        evidence.join("; ")
    }
}

/// Lists the first few IDs.
pub(crate) fn list(ids: &[u64]) -> String {
    const NAMED: usize = 5;
    let named: Vec<String> = ids.iter().take(NAMED).map(u64::to_string).collect();
    named.join(", ") + if ids.len() > NAMED { " and others" } else { "" }
}
