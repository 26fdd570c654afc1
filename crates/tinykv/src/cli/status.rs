//! `tinykv status`: a one-screen summary of cluster health. The first line shows whether all keys
//! are available.
//!
//! The scheduler reports its members, the stores with their last heartbeats, and all regions. The
//! command also probes each store directly (see [`ClusterSnapshot`]). Heartbeat ages are measured
//! against a timestamp from the scheduler, not against the local clock.
//!
//! The `health` crate collects and evaluates the data. This file only formats the result.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
};

use clap::Args;
use client::{Client, MemberInfo, StoreInfo, StoreStats};
use health::{
    ClusterSnapshot, Finding, Health, RegionCounts, StoreHealth, certificates::CertificateEntry,
    gc::Barrier,
};
use serde::Serialize;
use types::KeyMode;

use super::{
    CliError, Exit, Format, Global, barriers,
    connection::{block_on, connect},
    output::{self, Align, Style, count, table},
};

/// Arguments for `tinykv status`.
#[derive(Debug, Args)]
#[command(after_long_help = "Store states:\n  \
        up                healthy\n  \
        hung              an fsync does not return\n  \
        slow              its disk is much slower than those of other stores\n  \
        full              its disk has no space for new data\n  \
        backlogged        writes arrive faster than the store applies them\n  \
        corrupt           it has corrupt replicas\n  \
        partitioned       it cannot reach the scheduler leader or another store\n  \
        evicted           the scheduler keeps leaders off the store\n  \
        busy              shutting down\n  \
        unreachable       this machine cannot connect to the store\n  \
        disconnected      the scheduler has received no heartbeat for 20 s\n  \
        down              no heartbeat for longer than schedule.max-store-down-time\n  \
        decommissioning   its replicas are moving to other stores (PD's Offline state)\n  \
        tombstone         removed permanently\n\n\
         Lines that start with ! are problems, each with a remedy. Lines that start with · are \
         notes.\n\n\
         Exits with code 0 if the cluster is healthy, 8 if it has problems, and 4 if no scheduler \
         responds.")]
pub(super) struct StatusArgs {}

/// The cluster status. Its fields are those of the JSON output.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Status {
    cluster_id: u64,
    healthy: bool,
    api_mode: &'static str,
    /// In API mode v1, the key mode (raw or transactional) that the first write pinned.
    key_mode: Option<&'static str>,
    schedulers: Vec<Member>,
    stores: Vec<Store>,
    regions: RegionCounts,
    /// Human-readable problems. Any problem makes the cluster unhealthy.
    problems: Vec<String>,
    /// Human-readable notes about unavoidable or temporary conditions. Notes do not affect
    /// `healthy`.
    notes: Vec<String>,
    gc_barriers: Vec<Barrier>,
    certificates: Vec<CertificateEntry>,
    /// Whether every node has a roles file. `None` if unknown, for example because TLS is disabled.
    roles_enforced: Option<bool>,
    /// The remedy for each entry of `problems`.
    remedies: Vec<String>,
    /// The state of encryption at rest, if any node is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<health::Encryption>,
    /// The progress of the replicas that are moving, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    rebalancing: Option<health::Rebalancing>,
    #[serde(flatten)]
    backups: health::Backups,
    #[serde(skip)]
    findings: Vec<Finding>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct Member {
    id: u64,
    name: String,
    client_urls: Vec<String>,
    leader: bool,
}

impl Member {
    fn new(member: &MemberInfo) -> Member {
        let MemberInfo { name, id, client_urls, is_leader, .. } = member.clone();
        Member { id, name, client_urls, leader: is_leader }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct Store {
    id: u64,
    address: String,
    state: &'static str,
    /// The TiKV version that the store is compatible with.
    version: String,
    /// The name and version of the store's binary, e.g. `tinykv-0.1.0`.
    binary: String,
    regions: usize,
    leaders: usize,
    capacity: u64,
    available: u64,
    used: u64,
    memory_used: u64,
    memory_total: u64,
    last_heartbeat_ms: u64,
    /// The names of the store's faults, such as `disk_slow`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    faults: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
    /// The label by which the table groups stores, as `key=value`.
    #[serde(skip)]
    zone: Option<String>,
}

impl Store {
    fn new(
        snapshot: &ClusterSnapshot,
        (info, stats): &(StoreInfo, StoreStats),
        health: &StoreHealth,
    ) -> Store {
        Store {
            id: info.id.0,
            address: info.address.clone(),
            state: health.condition.name(),
            version: info.version.clone(),
            binary: info.binary.clone(),
            regions: health.replicas,
            leaders: health.leaders,
            capacity: stats.capacity,
            available: stats.available,
            used: stats.used,
            memory_used: stats.memory_used,
            memory_total: stats.memory_total,
            last_heartbeat_ms: info.last_heartbeat_ms,
            faults: snapshot.faults.of(info.id).to_vec(),
            labels: info.labels.clone(),
            zone: snapshot.zone_of(info),
        }
    }
}

/// Runs `tinykv status`.
pub(super) fn run(global: &Global, _: StatusArgs) -> Result<(), CliError> {
    let snapshot = block_on(async { settled_snapshot(global, &connect(global).await?).await })?;
    let status = Status::new(&snapshot);
    let text = match global.output {
        Format::Json => status.to_json(),
        Format::Table => status.to_text(global.color.stdout()),
        Format::Plain => status.to_plain(),
    };
    io::stdout().lock().write_all(text.as_bytes())?;
    if status.healthy {
        Ok(())
    } else {
        // The problems have already been printed, so only set the exit code.
        Err(CliError::silent(Exit::Unhealthy))
    }
}

/// Fetches the cluster's state and evaluates its health.
pub(super) async fn gather(global: &Global, client: &Client) -> Result<Status, CliError> {
    Ok(Status::new(&snapshot(global, client).await?))
}

/// Fetches the cluster's state, and probes its nodes.
pub(super) async fn snapshot(
    global: &Global,
    client: &Client,
) -> Result<ClusterSnapshot, CliError> {
    Ok(ClusterSnapshot::gather(client, &global.endpoints()).await?)
}

/// Like [`snapshot`], for commands whose exit code depends on the health.
pub(super) async fn settled_snapshot(
    global: &Global,
    client: &Client,
) -> Result<ClusterSnapshot, CliError> {
    Ok(ClusterSnapshot::gather_settled(client, &global.endpoints()).await?)
}

impl Status {
    pub(super) fn new(snapshot: &ClusterSnapshot) -> Status {
        let Health { stores, regions, problems, notes } = Health::of(snapshot);
        let stores = snapshot.stores.iter().zip(&stores);
        let remedy = |problem: &Finding| problem.remedy.clone().unwrap_or_default();
        Status {
            cluster_id: snapshot.cluster_id,
            healthy: problems.is_empty(),
            api_mode: snapshot.state.api_mode.name(),
            key_mode: snapshot.state.key_mode.map(KeyMode::name),
            schedulers: snapshot.members.iter().map(Member::new).collect(),
            stores: stores.map(|(store, health)| Store::new(snapshot, store, health)).collect(),
            regions,
            problems: problems.iter().map(|problem| problem.line.clone()).collect(),
            notes: notes.into_iter().map(|note| note.line).collect(),
            gc_barriers: snapshot.gc.clone().unwrap_or_default().barriers,
            certificates: snapshot.tls.entries(),
            roles_enforced: snapshot.tls.enforce_roles(),
            remedies: problems.iter().map(remedy).collect(),
            encryption: snapshot.faults.encryption.clone(),
            rebalancing: snapshot.faults.rebalancing,
            backups: snapshot.backups.clone(),
            findings: problems,
        }
    }

    /// Formats the status as a summary line, the store table, the GC barriers, and any problems and
    /// notes.
    pub(super) fn to_text(&self, style: Style) -> String {
        let health = match (self.problems.len(), self.regions.unavailable) {
            (0, _) => style.good("healthy"),
            (problems, 0) => {
                let problems = count(problems, "problem");
                style.warning(&format!("all keys available · {problems}"))
            }
            (problems, unavailable) => {
                let regions = count(unavailable, "region");
                let problems = count(problems, "problem");
                style.error(&format!("{regions} unavailable")) + " · " + &problems
            }
        };
        let mut out = format!(
            "cluster {} · {} · {} · {health}\n",
            self.cluster_id,
            count(self.stores.len(), "store"),
            count(self.regions.count, "region"),
        );

        if !self.stores.is_empty() {
            out.push_str(&self.stores_table());
        }
        out.push_str(&barriers::show(&self.gc_barriers, Format::Table));

        for problem in &self.findings {
            out.push_str(&style.warning(&format!("! {}", problem.line)));
            out.push('\n');
            if let Some(remedy) = problem.separate_remedy() {
                out.push_str(&format!("  {}  {remedy}\n", style.label("try")));
            }
        }
        for note in &self.notes {
            out.push_str(&format!("· {note}\n"));
        }
        out
    }

    /// Formats only the store list, for `tinykv stores`.
    pub(super) fn stores_as(&self, format: Format) -> String {
        match format {
            Format::Table => self.stores_table(),
            Format::Plain => self.to_plain(),
            Format::Json => {
                let line = |store| {
                    serde_json::to_string(store).expect("store should serialize to JSON") + "\n"
                };
                self.stores.iter().map(line).collect()
            }
        }
    }

    fn stores_table(&self) -> String {
        let has_memory = self.stores.iter().any(|store| store.memory_total > 0);
        let mut columns = vec![
            ("STORE", Align::Left),
            ("ADDRESS", Align::Left),
            ("STATE", Align::Left),
            ("REGIONS", Align::Right),
            ("LEADERS", Align::Right),
            ("USED / DISK", Align::Left),
            ("FREE", Align::Right),
            ("VERSION", Align::Left),
        ];
        if has_memory {
            columns.insert(7, ("MEM", Align::Left));
        }
        let has_labels = self.stores.iter().any(|store| !store.labels.is_empty());
        if has_labels {
            columns.push(("LABELS", Align::Left));
        }

        let row = |store: &Store| {
            let mut row = vec![
                store.id.to_string(),
                store.address.clone(),
                store.state.to_owned(),
                store.regions.to_string(),
                store.leaders.to_string(),
                match store.capacity {
                    // The store has not reported its disk usage to the current scheduler leader
                    // yet.
                    0 => String::new(),
                    capacity => {
                        format!("{} / {}", output::bytes(store.used), output::bytes(capacity))
                    }
                },
                if store.capacity == 0 { String::new() } else { output::bytes(store.available) },
                if store.binary.is_empty() { &store.version } else { &store.binary }.clone(),
            ];
            if has_memory {
                let percent = match store.memory_total {
                    0 => String::new(),
                    total => format!("{:.0} %", store.memory_used as f64 * 100.0 / total as f64),
                };
                row.insert(7, percent);
            }
            if has_labels {
                let labels = store.labels.iter().map(|(key, value)| format!("{key}={value}"));
                let mut labels: Vec<_> = labels.collect();
                labels.sort_by_key(|label| Some(label) != store.zone.as_ref());
                row.push(output::escape(labels.join(",").as_bytes()));
            }
            row
        };

        let mut stores: Vec<_> = self.stores.iter().collect();
        stores.sort_by_key(|store| (store.zone.is_none(), store.zone.clone()));
        table(&columns, stores.into_iter().map(row))
    }

    /// Formats one tab-separated line per store, with sizes in bytes.
    fn to_plain(&self) -> String {
        let line = |s: &Store| {
            format!(
                "{}\t{}\t{}\t{}\t{}\t{}\t{}\t{}\n",
                s.id, s.address, s.state, s.regions, s.leaders, s.used, s.capacity, s.version
            )
        };
        self.stores.iter().map(line).collect()
    }

    /// Formats the status as a single-line JSON object.
    pub(super) fn to_json(&self) -> String {
        let json = serde_json::to_string(self).expect("status should serialize to JSON");
        format!("{json}\n")
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use client::{ClusterState, RegionInfo, StoreState};
    use health::{certificates::Reports, gc::GcState};
    use types::{
        ApiMode, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId,
    };

    use super::*;

    const NOW: u64 = 1_763_800_000_000;

    fn store(id: u64, heartbeat_age_secs: u64) -> (StoreInfo, StoreStats) {
        let mut info = StoreInfo::default();
        info.id = StoreId(id);
        info.address = format!("10.0.0.{id}:20160");
        info.version = "8.5.0".to_owned();
        info.binary = "tinykv-0.1.0".to_owned();
        info.state = StoreState::Up;
        info.last_heartbeat_ms = NOW - heartbeat_age_secs * 1000;

        let mut stats = StoreStats::default();
        stats.capacity = 80 << 30;
        stats.available = 70 << 30;
        stats.used = 1_288_490_189;
        stats.memory_total = 1 << 30;
        stats.memory_used = 333_000_000;
        (info, stats)
    }

    fn region(id: u64, leader: Option<u64>, down: &[u64]) -> RegionInfo {
        let peer = |store| Peer {
            id: PeerId(id * 10 + store),
            store_id: StoreId(store),
            role: PeerRole::Voter,
        };
        let region = Region {
            id: RegionId(id),
            range: KeyRange::all(),
            epoch: RegionEpoch::FIRST,
            peers: [1, 2, 3].map(peer).into(),
        };
        let mut info = RegionInfo::new(region, leader.map(StoreId));
        info.down = down.iter().copied().map(peer).collect();
        info
    }

    fn make_snapshot(
        stores: Vec<(StoreInfo, StoreStats)>,
        regions: &[RegionInfo],
    ) -> ClusterSnapshot {
        let mut member = MemberInfo::default();
        member.name = "scheduler-1".to_owned();
        member.id = 5;
        member.client_urls = vec!["http://10.0.0.1:2379".to_owned()];
        member.is_leader = true;

        let state = ClusterState::new(ApiMode::V1, Some(KeyMode::Raw));
        ClusterSnapshot {
            cluster_id: 7_312_099,
            state,
            members: vec![member],
            unreachable_members: BTreeMap::new(),
            tso_available: true,
            now_ms: NOW,
            replicas: 3,
            replica_overrides: types::ReplicaOverrides::default(),
            levels: None,
            stores,
            unreachable_stores: BTreeMap::new(),
            removal_blockers: Vec::new(),
            plaintext_ports: Vec::new(),
            regions: regions.to_vec(),
            summary: None,
            max_store_down_time: Some(Duration::from_secs(30 * 60)),
            gc: Ok(GcState::default()),
            has_much_txn_data: false,
            tls: Reports::default(),
            faults: health::Faults::default(),
            backups: health::Backups::default(),
            unread_routes: Vec::new(),
        }
    }

    fn status(stores: Vec<(StoreInfo, StoreStats)>, regions: &[RegionInfo]) -> Status {
        Status::new(&make_snapshot(stores, regions))
    }

    #[test]
    fn unreachable_scheduler_and_missing_tso_are_problems() {
        let regions = [region(2, Some(1), &[])];
        let mut snapshot = make_snapshot(vec![store(1, 3), store(2, 9), store(3, 0)], &regions);
        snapshot.unreachable_members.insert(5, "Connection refused".to_owned());
        snapshot.tso_available = false;
        let status = Status::new(&snapshot);
        assert_eq!(
            status.problems,
            [
                "scheduler 5 (scheduler-1 at 10.0.0.1:2379) is unreachable: Connection refused",
                "the scheduler is not allocating timestamps yet, so transactions are blocked"
            ]
        );
        assert!(!status.healthy && status.regions.unavailable == 0);
    }

    #[test]
    fn lost_zone_is_one_problem() {
        let exposure = Finding::without_remedy("1 region would lose quorum if zone b failed");
        let mut snapshot = snapshot_with_faults(serde_json::json!({
            "problems": [{ "kind": "leaderless", "store": 3 }],
            "placement": { "notes": [exposure] },
        }));
        snapshot.stores = vec![store(1, 60), store(2, 60), store(3, 0)];
        for ((store, _), zone) in snapshot.stores.iter_mut().zip(["b", "b", "a"]) {
            store.labels.insert("zone".to_owned(), zone.to_owned());
        }

        let status = Status::new(&snapshot);
        let expected = "zone b is down: 2 stores unavailable (1, 2); 1 region without a leader; \
                        1 region without a quorum; 1 region with fewer than 3 live replicas";
        assert_eq!(status.problems, [expected]);
        assert!(status.notes.is_empty() && status.remedies[0].contains("recover regions"));

        snapshot.stores[0].0.last_heartbeat_ms = NOW;
        assert!(Status::new(&snapshot).problems[0].starts_with("store 2: no heartbeat"));
    }

    fn snapshot_with_faults(faults: serde_json::Value) -> ClusterSnapshot {
        let stores = vec![store(1, 0), store(2, 0), store(3, 0)];
        let faults: health::Faults = serde_json::from_value(faults).unwrap();
        ClusterSnapshot { faults, ..make_snapshot(stores, &[region(7, Some(1), &[])]) }
    }

    #[test]
    fn each_store_fault_has_a_state_and_a_finding() {
        for (fault, state, finding) in [
            ("disk_hung", "hung", "! store 2: hung disk"),
            ("disk_slow", "slow", "! store 2: slow disk"),
            ("disk_full", "full", "the store is full"),
            ("backlogged", "backlogged", "! store 2: backlogged"),
            ("corrupt", "corrupt", "! store 2: 1 corrupt replica (region 7)"),
            ("scheduler_link", "partitioned", "! store 2: cannot reach the scheduler leader"),
            ("store_link", "partitioned", "! store 2: cannot reach store 3"),
            ("evicted", "evicted", "· store 2: leaders are evicted"),
            ("evicted_manually", "evicted", "tinykv stores allow-leaders 2"),
            ("of_a_newer_version", "up", "! store 2: has the fault"),
        ] {
            let faults = serde_json::json!({ "stores": { "2": {
                "faults": [fault], "unreachable_stores": [3],
                "corrupt_replicas": 1, "corrupt_regions": [7],
            } } });
            let status = Status::new(&snapshot_with_faults(faults));

            let text = status.to_text(Style::Plain);
            assert!(text.contains(finding), "{text}");
            assert_eq!(status.stores[1].state, state);
            assert_eq!(status.stores[1].faults, [fault]);
        }
    }

    /// Returns the status of an overloaded store 1, while stores 2 and 3 limit their writers.
    fn overloaded_status(speed_percent: u64, faults: &[&str]) -> Status {
        Status::new(&snapshot_with_faults(serde_json::json!({
            "stores": { "3": { "faults": faults } },
            "disks": {
                "1": { "disk_speed_percent": 10 },
                "2": { "disk_speed_percent": 100, "limits_writes": true },
                "3": { "disk_speed_percent": speed_percent, "limits_writes": true },
            },
            "problems": [{ "kind": "overloaded", "store": 1, "bottleneck": "disk_writes" }],
        })))
    }

    #[test]
    fn every_effect_of_a_slow_disk_points_to_that_disk() {
        let status = overloaded_status(29, &["disk_slow", "backlogged", "evicted"]);
        assert_eq!(
            status.problems[0],
            "store 3: slow disk: flushes and compactions run at 29% of the other replicas' speed"
        );
        assert!(status.problems[2].contains("store 3 limits writes"));

        let text = status.to_text(Style::Plain);
        assert_eq!(text.matches("try  repair the").count(), 3, "{text}");
        assert!(text.contains("will move") && !text.contains("reduce"), "{text}");

        let text = overloaded_status(29, &["disk_slow"]).to_text(Style::Plain);
        assert!(!text.contains("will move"), "{text}");
    }

    #[test]
    fn overload_names_the_limiting_disk_and_blames_it_only_if_it_is_slower() {
        for (percent, remedy) in [(77, "check the disk of store 3"), (96, "add stores")] {
            let text = overloaded_status(percent, &[]).to_text(Style::Plain);
            assert_eq!(text.matches("store 3 limits writes").count(), 1, "{text}");
            assert!(text.contains(&format!("at {percent}%")) && text.contains(remedy), "{text}");
        }
    }

    #[test]
    fn slower_disk_that_limits_writes_without_an_overload_is_a_note() {
        for (percent, notes) in [(77, 1), (96, 0)] {
            let status = Status::new(&snapshot_with_faults(serde_json::json!({
                "disks": { "3": { "disk_speed_percent": percent, "limits_writes": true } },
            })));
            assert!(status.healthy);
            assert_eq!(status.notes.join("\n").matches("store 3 limits writes").count(), notes);
        }
    }

    #[test]
    fn hung_disks_and_corrupt_regions_are_named() {
        let mut snapshot = snapshot_with_faults(serde_json::json!({
            "stores": { "2": { "faults": ["disk_hung"], "disk_latency_ms": 20_000 } },
            "scheduler_disk_delay_ms": { "5": 50_000 },
            "regions_without_intact_replica": [7],
        }));
        snapshot.unreachable_stores.insert(StoreId(2), "timed out".to_owned());

        let status = Status::new(&snapshot);
        assert_eq!(status.regions.unavailable, 1);
        assert_eq!(
            status.problems[..3],
            [
                "store 2: hung disk: an fsync has not returned for 20.0 s",
                "scheduler 5 (scheduler-1 at 10.0.0.1:2379): slow or hung disk: a write has \
                 taken 50.0 s",
                "1 region without an intact replica: 7",
            ]
        );
    }

    #[test]
    fn scheduler_learners_are_reported_as_notes() {
        let notes = |members: u64, learners: &[u64]| {
            let stores = vec![store(1, 0), store(2, 0), store(3, 0)];
            let mut snapshot = make_snapshot(stores, &[region(2, Some(1), &[])]);
            let leader = snapshot.members[0].clone();
            let member = |id| {
                let mut member = leader.clone();
                member.id = id;
                member.is_leader = id == 1;
                member.is_learner = learners.contains(&id);
                member
            };
            snapshot.members = (1..=members).map(member).collect();
            let status = Status::new(&snapshot);
            assert!(status.healthy);
            status.notes.join("\n")
        };
        assert_eq!(notes(3, &[]), "");
        assert_eq!(notes(3, &[2, 3]).matches("until it is promoted").count(), 2);
        assert!(
            notes(3, &[3]).starts_with("scheduler 3 (scheduler-1 at 10.0.0.1:2379) is a learner")
        );
        assert!(notes(4, &[4]).ends_with("while the member count is even"));
    }

    #[test]
    fn healthy_cluster_prints_summary_and_table() {
        let regions: Vec<_> = (1..=42).map(|id| region(id, Some(id % 3 + 1), &[])).collect();
        let status = status(vec![store(1, 3), store(2, 9), store(3, 0)], &regions);
        insta::assert_snapshot!(status.to_text(Style::Plain), @r"
        cluster 7312099 · 3 stores · 42 regions · healthy
        STORE  ADDRESS         STATE  REGIONS  LEADERS  USED / DISK             FREE  MEM   VERSION
        1      10.0.0.1:20160  up          42       14  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        2      10.0.0.2:20160  up          42       14  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        3      10.0.0.3:20160  up          42       14  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        ");
        let plain = status.to_plain();
        assert_eq!(
            plain.lines().next(),
            Some("1\t10.0.0.1:20160\tup\t42\t14\t1288490189\t85899345920\t8.5.0")
        );
    }

    #[test]
    fn replica_count_above_the_store_count_is_noted() {
        let notes = |replicas, stores| {
            let snapshot = make_snapshot((1..=stores).map(|id| store(id, 0)).collect(), &[]);
            Status::new(&ClusterSnapshot { replicas, ..snapshot }).notes.join("\n")
        };
        assert_eq!(
            notes(5, 4),
            "`replication.max-replicas` is 5, but the cluster has only 4 stores; add 1 store, or \
             lower the setting"
        );
        assert!(notes(3, 2).contains("only 2 stores") && notes(5, 1).contains("only 1 store"));
        assert_eq!(notes(3, 1) + &notes(3, 3), "");
    }

    #[test]
    fn unfinished_upgrade_is_noted_also_if_all_stores_are_old() {
        let notes = |cluster, supported| {
            let mut level = client::StoreLevel::default();
            level.id = StoreId(1);
            level.knows = types::FeatureLevel(supported);
            let mut levels = client::FeatureLevels::default();
            levels.cluster = types::FeatureLevel(cluster);
            levels.newest = types::FeatureLevel(9);
            levels.stores = vec![level];

            let snapshot = make_snapshot(vec![store(1, 0)], &[]);
            Status::new(&ClusterSnapshot { levels: Some(levels), ..snapshot }).notes.join("\n")
        };
        assert!(notes(8, 8).contains("feature level 9 needs a newer version on 1 store (1)"));
        assert!(notes(8, 9).starts_with("all nodes are upgraded"));
        assert_eq!(notes(9, 9), "");
    }

    #[test]
    fn plaintext_ports_are_noted_with_remedy() {
        let regions = [region(1, Some(1), &[])];
        let notes = |ports: &[&str]| {
            let mut snapshot = make_snapshot(vec![store(1, 3), store(2, 9), store(3, 0)], &regions);
            snapshot.plaintext_ports = ports.iter().map(|port| (*port).to_owned()).collect();
            let status = Status::new(&snapshot);
            assert!(status.healthy, "plaintext ports should not make the cluster unhealthy");
            status.notes.join("\n")
        };
        assert_eq!(notes(&[]), "");
        insta::assert_snapshot!(notes(&["10.0.0.1:2379"]), @"10.0.0.1:2379 accepts unauthenticated plaintext connections: see `tinykv cert --help` to secure it with TLS");
        insta::assert_snapshot!(notes(&["h:1", "h:2", "h:3", "h:4", "h:5"]), @"h:1, h:2, h:3 and 2 more accept unauthenticated plaintext connections: see `tinykv cert --help` to secure them with TLS");
    }

    #[test]
    fn problems_are_listed_below_table() {
        let mut full = store(3, 0);
        full.1.available = 1 << 30;
        let regions = [region(1, None, &[2]), region(2, Some(1), &[2]), region(3, Some(1), &[])];
        let status = status(vec![store(1, 3), store(2, 41), full], &regions);
        insta::assert_snapshot!(status.to_text(Style::Plain), @r"
        cluster 7312099 · 3 stores · 3 regions · 1 region unavailable · 4 problems
        STORE  ADDRESS         STATE         REGIONS  LEADERS  USED / DISK             FREE  MEM   VERSION
        1      10.0.0.1:20160  up                  3        2  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        2      10.0.0.2:20160  disconnected        3        0  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        3      10.0.0.3:20160  up                  3        0  1.2 GiB / 80.0 GiB   1.0 GiB  31 %  tinykv-0.1.0
        ! store 2: no heartbeat for 41.0 s
          try  start the store, or check its log and the network; if its disk is lost, replace it and run `tinykv stores remove 2`
        ! store 3: only 1.0 GiB of disk space left
          try  delete data, enlarge the disk or add a store; do not delete files in the data directory
        ! 1 region without a leader
          try  start the stores that are down; a region with a majority of its replicas elects a leader within seconds
        ! 3 regions with fewer than 3 live replicas
          try  start the stores that are down, or wait for the scheduler to add replicas; `tinykv operators` shows its progress
        ");

        let counts = status.regions;
        assert_eq!((counts.count, counts.leaderless, counts.under_replicated), (3, 1, 3));
    }

    #[test]
    fn summary_line_reports_unavailable_regions() {
        let regions = [region(1, Some(2), &[]), region(2, Some(1), &[])];
        let mut snapshot = make_snapshot(vec![store(1, 3), store(2, 5), store(3, 5)], &regions);
        for killed in [2, 3] {
            snapshot.unreachable_stores.insert(StoreId(killed), "Connection refused".to_owned());
        }

        let status = Status::new(&snapshot);
        assert!(!status.healthy);
        assert_eq!((status.regions.unavailable, status.regions.leaderless), (2, 1));
        insta::assert_snapshot!(status.to_text(Style::Plain), @r"
        cluster 7312099 · 3 stores · 2 regions · 2 regions unavailable · 4 problems
        STORE  ADDRESS         STATE        REGIONS  LEADERS  USED / DISK             FREE  MEM   VERSION
        1      10.0.0.1:20160  up                 2        1  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        2      10.0.0.2:20160  unreachable        2        1  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        3      10.0.0.3:20160  unreachable        2        0  1.2 GiB / 80.0 GiB  70.0 GiB  31 %  tinykv-0.1.0
        ! store 2: unreachable at 10.0.0.2:20160: Connection refused
          try  start the store, or check its log and the network
        ! store 3: unreachable at 10.0.0.3:20160: Connection refused
          try  start the store, or check its log and the network
        ! 1 region without a leader
          try  start the stores that are down; a region with a majority of its replicas elects a leader within seconds
        ! 2 regions with fewer than 3 live replicas
          try  start the stores that are down, or wait for the scheduler to add replicas; `tinykv operators` shows its progress
        ");

        // Thirty seconds later, the heartbeats of stores 2 and 3 are also overdue, so the stores
        // count as lost.
        let later = self::status(vec![store(1, 3), store(2, 35), store(3, 35)], &regions);
        insta::assert_snapshot!(later.problems.join("\n"), @r"
        store 2: no heartbeat for 35.0 s
        store 3: no heartbeat for 35.0 s
        1 region without a leader
        2 regions without a quorum: start store 2 or 3 again; only if that is impossible, run tinykv recover regions --without-store 2,3
        2 regions with fewer than 3 live replicas
        ");
    }

    #[test]
    fn keys_stay_available_with_one_of_three_stores_down() {
        let regions = [region(1, Some(1), &[3])];
        let status = status(vec![store(1, 3), store(2, 5), store(3, 50)], &regions);
        assert_eq!((status.healthy, status.regions.unavailable), (false, 0));
        assert!(status.to_text(Style::Plain).contains("all keys available · 2 problems"));
    }

    #[test]
    fn decommission_is_a_problem_only_if_blocked() {
        let mut stores = vec![store(1, 0), store(2, 0), store(3, 0)];
        stores[2].0.state = StoreState::Offline;
        let regions = [region(1, Some(1), &[])];
        let blockers = vec![(StoreId(3), "store 3 cannot be removed".to_owned())];
        let stuck = Status::new(&ClusterSnapshot {
            removal_blockers: blockers,
            ..make_snapshot(stores.clone(), &regions)
        });
        assert_eq!(stuck.problems, ["store 3 cannot be removed"]);
        stores.push(store(4, 0));
        let progressing = status(stores, &regions);
        assert_eq!(progressing.problems, [""; 0]);
        assert_eq!(progressing.notes, ["store 3 is being decommissioned: 1 region left to move"]);
    }

    #[test]
    fn reports_mixed_versions_full_disks_and_range_gaps() {
        let mut stores = vec![store(1, 0), store(2, 0), store(3, 0)];
        stores[2].1.available = 1 << 20;
        let mut partial = region(1, Some(3), &[]);
        partial.region.range = KeyRange::new("b", "d");
        let mut snapshot = make_snapshot(stores, &[partial]);
        snapshot.stores[1].0.binary = "tinykv-0.2.0".to_owned();
        let status = Status::new(&snapshot);
        assert_eq!(
            status.notes,
            ["mixed versions: tinykv-0.1.0 on stores 1, 3; tinykv-0.2.0 on store 2"]
        );
        assert_eq!((status.regions.read_only, status.regions.unknown_ranges), (1, 2));
        assert_eq!(status.problems.len(), 3, "{:?}", status.problems);
    }

    #[test]
    fn reports_regions_that_depend_on_one_machine() {
        let on_first_machine = |id: u64| {
            let (mut info, stats) = store(id, 0);
            info.address = format!("10.0.0.1:{id}");
            (info, stats)
        };
        let regions = [region(1, Some(1), &[])];

        let mut stores = vec![on_first_machine(1), on_first_machine(2), on_first_machine(3)];
        let one_machine = status(stores.clone(), &regions);
        assert!(
            one_machine.healthy && one_machine.notes.is_empty(),
            "a single-machine cluster should get no warning"
        );

        stores[2] = store(3, 0);
        let two_machines = status(stores.clone(), &regions);
        assert!(
            two_machines.healthy,
            "two machines allow no better placement, so the cluster should be healthy"
        );
        assert_eq!(two_machines.notes, ["1 region would lose quorum if machine 10.0.0.1 failed"]);

        stores.push(store(4, 0));
        let three_machines = status(stores, &regions);
        assert!(!three_machines.healthy && three_machines.problems == two_machines.notes);
        assert_eq!(three_machines.regions.on_one_machine, 1);
    }

    #[test]
    fn single_store_cluster_is_healthy() {
        let mut only = region(1, Some(1), &[]);
        only.region.peers.truncate(1);
        let mut fresh = store(1, 0);
        fresh.0.last_heartbeat_ms = 0;
        fresh.1 = StoreStats::default();
        let status = status(vec![fresh], &[only]);
        assert!(status.healthy);
        insta::assert_snapshot!(status.to_text(Style::Plain), @r"
        cluster 7312099 · 1 store · 1 region · healthy
        STORE  ADDRESS         STATE  REGIONS  LEADERS  USED / DISK  FREE  VERSION
        1      10.0.0.1:20160  up           1        1                     tinykv-0.1.0
        ");
    }

    #[test]
    fn store_is_down_after_max_store_down_time() {
        let state = |heartbeat_age_secs, down_after_secs| {
            let mut snapshot = make_snapshot(vec![store(1, heartbeat_age_secs)], &[]);
            snapshot.max_store_down_time = Some(Duration::from_secs(down_after_secs));
            Status::new(&snapshot).stores[0].state
        };
        assert_eq!(
            [state(59, 60), state(61, 60), state(3600, 7200)],
            ["disconnected", "down", "disconnected"]
        );
    }

    #[test]
    fn all_formats_name_store_states_alike() {
        let mut stores = vec![store(1, 0), store(2, 40), store(3, 0), store(4, 0)];
        stores[2].0.state = StoreState::Offline;
        stores[3].0.state = StoreState::Tombstone;
        let mut snapshot = make_snapshot(stores, &[]);
        snapshot.unreachable_stores.insert(StoreId(1), "Connection refused".to_owned());
        let status = Status::new(&snapshot);
        let states = |text: String| -> Vec<String> {
            let rows = text.lines().filter(|line| line.starts_with(char::is_numeric));
            rows.map(|row| row.split_whitespace().nth(2).unwrap().to_owned()).collect()
        };

        let expected = ["unreachable", "disconnected", "decommissioning", "tombstone"];
        assert_eq!(states(status.stores_as(Format::Table)), expected);
        assert_eq!(states(status.stores_as(Format::Plain)), expected);
        let json: serde_json::Value = serde_json::from_str(&status.to_json()).unwrap();
        for (index, state) in expected.into_iter().enumerate() {
            assert_eq!(json["stores"][index]["state"], state);
        }
    }

    #[test]
    fn losing_the_only_replica_suggests_recovery() {
        let mut only = region(1, Some(1), &[]);
        only.region.peers.truncate(1);
        let advice = "only if that is impossible, run tinykv recover regions --without-store 1";

        // A new store has taken over the address of store 1, whose last heartbeat is still recent.
        let mut stores = vec![store(1, 1), store(2, 0)];
        stores[0].0.state = StoreState::Offline;
        stores[1].0.address = stores[0].0.address.clone();
        let mut replaced = make_snapshot(stores, std::slice::from_ref(&only));
        replaced.removal_blockers.push((StoreId(1), "add a store".to_owned()));
        let problems = Status::new(&replaced).problems.join("\n");
        assert!(problems.contains(advice) && !problems.contains("add a store"), "{problems}");

        // The scheduler has restarted since store 1 was lost.
        let mut after_restart = make_snapshot(vec![store(1, 0), store(2, 0)], &[only]);
        after_restart.unreachable_stores.insert(StoreId(1), "Connection refused".to_owned());
        assert!(!Status::new(&after_restart).problems.join("\n").contains("recover"));
        after_restart.stores[0].0.last_heartbeat_ms = 0;
        assert!(Status::new(&after_restart).problems.join("\n").contains(advice));
    }

    #[test]
    fn barriers_are_listed_with_age_and_expiry() {
        let ago = |seconds: u64| types::TimeStamp::compose(NOW - seconds * 1000, 0).0;
        let response = serde_json::json!({ "service_gc_safe_points": [
            { "service_id": "tinykv-backup-a", "safe_point": ago(3900), "expired_at": NOW / 1000 + 168_900 },
            { "service_id": "cdc", "safe_point": ago(900_000), "expired_at": i64::MAX - 1 },
            { "service_id": "gc_worker", "safe_point": 0, "expired_at": i64::MAX },
        ] });
        let mut snapshot =
            make_snapshot(vec![store(1, 0), store(2, 0), store(3, 0)], &[region(1, Some(1), &[])]);
        snapshot.gc = Ok(health::gc::fixture::parse(response, NOW));

        let status = Status::new(&snapshot);
        assert!(status.healthy);
        let text = status.to_text(Style::Plain);
        insta::assert_snapshot!(text[text.find("GC BARRIER").unwrap()..], @r"
        GC BARRIER       SAFE POINT          AGE      EXPIRES IN
        cdc              462133657600000000  10d 10h  never
        tinykv-backup-a  462368564838400000  1h 5m    1d 22h
        · a GC barrier retains old MVCC versions until it expires; if it is no longer needed, remove it with `tinykv barriers remove NAME`
        ");

        let json: serde_json::Value = serde_json::from_str(&status.to_json()).unwrap();
        let expected = serde_json::json!({
            "name": "tinykv-backup-a", "safe_point": ago(3900), "age_seconds": 3900, "expires_in_seconds": 168_900,
        });
        assert_eq!(json["gc_barriers"][1], expected);
    }

    #[test]
    fn expiring_certificate_escalates_from_note_to_problem() {
        use tls::{Certificate, Kind, Report};
        let status = |kind, days: u64| {
            let mut report = Report::default();
            report.enforces_roles = true;
            let not_after = Duration::from_secs(NOW / 1000 + days * 86_400);
            report.certificates.push(Certificate::new(kind, "n", not_after));
            let mut snapshot = make_snapshot(
                vec![store(1, 0), store(2, 0), store(3, 0)],
                &[region(1, Some(1), &[])],
            );
            snapshot.tls.nodes =
                ["store 1", "store 2"].map(|node| (node.to_owned(), report.clone())).into();
            Status::new(&snapshot)
        };
        let counts = |kind, days| {
            let status = status(kind, days);
            (status.problems.len(), status.notes.len())
        };

        for kind in [Kind::Node, Kind::Intermediate, Kind::Ca] {
            assert_eq!([31, 29, 6].map(|days| counts(kind, days)), [(0, 0), (0, 1), (1, 0)]);
        }
        assert_eq!([Kind::Client, Kind::OtherCa].map(|kind| counts(kind, 1)), [(0, 1); 2]);

        let problem = &status(Kind::Node, 3).problems[0];
        let expected = "node certificate \"n\" expires in 3 days (2025-11-25T08:26:40Z), reported by store \
             1, store 2: reissue";
        assert!(problem.starts_with(expected), "{problem}");
    }

    #[test]
    fn json_status_is_a_single_object() {
        let status = status(vec![store(1, 4000)], &[region(1, Some(1), &[])]);
        insta::assert_snapshot!(status.to_json(), @r#"{"cluster_id":7312099,"healthy":false,"api_mode":"v1","key_mode":"raw","schedulers":[{"id":5,"name":"scheduler-1","client_urls":["http://10.0.0.1:2379"],"leader":true}],"stores":[{"id":1,"address":"10.0.0.1:20160","state":"down","version":"8.5.0","binary":"tinykv-0.1.0","regions":1,"leaders":1,"capacity":85899345920,"available":75161927680,"used":1288490189,"memory_used":333000000,"memory_total":1073741824,"last_heartbeat_ms":1763796000000}],"regions":{"count":1,"unavailable":1,"leaderless":1,"read_only":0,"under_replicated":1,"on_one_machine":0,"unknown_ranges":0},"problems":["store 1: no heartbeat for 66.7 min","1 region without a leader","1 region without a quorum, and with no replica left: start store 1 or 2 or 3 again with its original data directory; only if that is impossible, start a new store, then run tinykv recover regions --without-store 1,2,3","1 region with fewer than 1 live replica"],"notes":[],"gc_barriers":[],"certificates":[],"roles_enforced":null,"remedies":["start the store, or check its log and the network","start the stores that are down; a region with a majority of its replicas elects a leader within seconds","start store 1 or 2 or 3 again with its original data directory; only if that is impossible, start a new store, then run `tinykv recover regions --without-store 1,2,3`","start the stores that are down, or wait for the scheduler to add replicas; `tinykv operators` shows its progress"]}"#);
        let json: serde_json::Value = serde_json::from_str(&status.to_json()).unwrap();
        assert_eq!(json["stores"][0]["state"], "down");
        assert_eq!(json["regions"]["count"], 1);
    }

    #[test]
    fn stalled_lagging_and_unknown_states_are_problems() {
        let mut snapshot = snapshot_with_faults(serde_json::json!({
            "stalled_regions": [7],
            "problems": [
                { "kind": "leaderless", "store": 1, "region_count": 1, "regions": [7] },
                { "kind": "from_a_later_release", "store": 2 },
            ],
        }));
        snapshot.regions[0].pending = vec![snapshot.regions[0].region.peers[2]];

        let status = Status::new(&snapshot);
        let expected = [
            "store 3: 1 replica still catching up",
            "store 1: no leader in 1 region (7)",
            "store 2: from_a_later_release",
        ];
        assert_eq!(status.problems, expected);
        assert_eq!((status.regions.unavailable, status.notes.len()), (1, 0));
    }

    #[test]
    fn unread_route_is_a_problem() {
        for is_denied in [false, true] {
            let mut snapshot = snapshot_with_faults(serde_json::json!({}));
            let route =
                health::UnreadRoute { subject: "the faults", reason: "no".into(), is_denied };
            snapshot.unread_routes.push(route);

            let status = Status::new(&snapshot);
            let text = status.to_text(Style::Plain);
            assert!(text.contains("cannot read the faults: no"), "{text}");
            assert!(!status.healthy);
        }
    }
}
