//! Evaluates the [`Facts`] with the `health` crate, and converts the result for the pages.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::model::{self, Problem, Severity};
use client::{
    FeatureLevels, MemberInfo, RegionInfo, StoreInfo, StoreLevel, StoreState, StoreStats, wire,
};
use health::{
    ClusterSnapshot, Finding, Health, NEARLY_EMPTY_BYTES, StoreCondition, Summarizer, UnreadRoute,
    certificates::Reports, format::escape, gc::GcState,
};
use proto::internal::{LeaderReport, NodeSecurity, ReportedRegion, ReportedStore};
use tls::{Kind, Report, Urgency};
use types::{FeatureLevel, KeyMode, Peer, PeerRole, StoreId, parse::Address};

use crate::collector::{facts::Facts, nodes::Called};

const NO_LEADER: &str = "without a scheduler leader, the regions and their leaders may be \
                         outdated, and sizes and heartbeats are unknown";

/// The state of the cluster at one time, as the pages show it.
pub(crate) struct View {
    pub(crate) problems: Vec<Problem>,
    pub(crate) notes: Vec<Problem>,
    /// The reasons why `nodes` and `regions` are incomplete.
    pub(crate) gaps: Vec<Problem>,
    pub(crate) rebalancing: Option<model::Rebalancing>,
    pub(crate) totals: Option<model::Totals>,
    /// The nodes, without the stores' load.
    pub(crate) nodes: model::Nodes,
    /// Empty if the regions were only counted.
    pub(crate) regions: Arc<model::Regions>,
    pub(crate) operators: model::Result<Vec<model::Operator>>,
}

/// Creates a problem with a remedy.
pub(crate) fn problem(message: impl Into<String>, remedy: &str) -> Problem {
    Problem { message: message.into(), remedy: Some(remedy.to_owned()) }
}

impl View {
    /// Evaluates `facts`. The time that this takes grows with the number of regions.
    pub(crate) fn new(mut facts: Facts) -> View {
        let (infos, mut regions): (Vec<_>, Vec<_>) =
            std::mem::take(&mut facts.regions).into_iter().map(region).unzip();
        let snapshot = snapshot(&facts, infos);
        let health = Health::of(&snapshot);

        let available = snapshot.available_stores();
        let summarizer = Summarizer::for_snapshot(&snapshot);
        for (region, info) in regions.iter_mut().zip(&snapshot.regions) {
            region.health = summarizer.health_of(info);
            // Without a scheduler leader, a region's recorded leader may be outdated.
            if !facts.has_leader() {
                region.health.is_unavailable = !health::has_quorum(info, &available);
            }
            for replica in &mut region.replicas {
                replica.is_down |= !available.contains(&StoreId(replica.store));
            }
        }

        let live = snapshot.stores.iter().filter(|(store, _)| store.state != StoreState::Tombstone);
        let zones =
            live.clone().filter_map(|(store, _)| Some((store.id.0, zone_of(&snapshot, store)?)));
        let zones: BTreeMap<u64, String> = zones.collect();
        let mut stores: Vec<u64> = live.clone().map(|(store, _)| store.id.0).collect();
        stores.sort_by_key(|id| (!zones.contains_key(id), zones.get(id)));

        let totals = model::Totals {
            stores: stores.len(),
            stores_up: available.len(),
            schedulers: snapshot.members.len(),
            schedulers_up: snapshot.members.len() - snapshot.unreachable_members.len(),
            regions: health.regions.count,
            unavailable: health.regions.unavailable,
            under_replicated: health.regions.under_replicated,
            unsized_stores: live.clone().filter(|(store, _)| store.last_heartbeat_ms == 0).count(),
            level: facts.topology.level.0,
            used_bytes: live.map(|(_, stats)| stats.used).fold(0, u64::saturating_add),
        };

        let nodes = nodes(&facts, &snapshot, &health);
        let (problems, notes) = findings(&facts, &snapshot, health);
        let operators = operators(&facts);
        let totals = facts.has_leader().then_some(totals);
        let gaps = Vec::from_iter((!facts.has_leader()).then(|| Problem::new(NO_LEADER)));
        let rebalancing = snapshot.faults.rebalancing;

        let keys = facts.keys.clone();
        let format_key = Box::new(move |key: &[u8]| keys.boundary(key));
        let format_whole_key = Box::new(move |key: &[u8]| facts.keys.whole_boundary(key));
        let regions =
            Arc::new(model::Regions { regions, stores, zones, format_key, format_whole_key });
        View { problems, notes, gaps, rebalancing, totals, nodes, regions, operators }
    }
}

impl Facts {
    fn has_leader(&self) -> bool {
        self.report.is_ok()
    }

    /// Returns the failure to read a route, which must not look like a healthy cluster. A
    /// missing leader and a cluster without stores have their own findings.
    fn unread_route(&self) -> Option<UnreadRoute> {
        let (subject, reason) = match (&self.faults, &self.gc) {
            (Err(reason), _) => ("the faults of the nodes", reason),
            (Ok(_), Err(reason)) => ("the state of GC", reason),
            _ => return None,
        };
        let is_unexpected = self.has_leader() && self.topology.regions.is_some();
        is_unexpected.then(|| UnreadRoute { subject, reason: reason.clone(), is_denied: false })
    }

    fn reported(&self, store: StoreId) -> Option<&ReportedStore> {
        self.report.as_ref().ok()?.stores.iter().find(|reported| reported.id == store.0)
    }

    fn store_security(&self, store: StoreId) -> Option<&NodeSecurity> {
        self.stores.get(&store)?.as_ref().ok()?.security.as_ref()
    }

    fn member_security(&self, member: u64) -> Option<&NodeSecurity> {
        self.members.get(&member)?.as_ref().ok()
    }
}

/// Converts a region for the health evaluation and for the pages.
fn region(reported: ReportedRegion) -> (RegionInfo, model::Region) {
    let leader = Some(StoreId(reported.leader_store_id)).filter(|store| !store.is_none());
    let mut info = RegionInfo::new(wire::region(reported.region.unwrap_or_default()), leader);
    info.down = reported.down_peers.iter().map(wire::peer).collect();
    info.pending = reported.pending_peers.iter().map(wire::peer).collect();

    let replica = |peer: &Peer| model::Replica {
        id: peer.id.0,
        store: peer.store_id.0,
        is_learner: peer.role == PeerRole::Learner,
        is_pending: info.pending.iter().any(|pending| pending.id == peer.id),
        is_down: info.down.iter().any(|down| down.id == peer.id),
    };
    let region = model::Region {
        id: info.region.id.0,
        start: info.region.range.start.clone(),
        end: info.region.range.end.clone(),
        version: info.region.epoch.version,
        conf_version: info.region.epoch.conf_ver,
        leader: info.leader.map(|store| store.0),
        replicas: info.region.peers.iter().map(replica).collect(),
        health: model::RegionHealth::default(),
        size_bytes: reported.size_bytes,
        keys: reported.keys,
        read_bytes: reported.read_bytes,
        written_bytes: reported.written_bytes,
    };
    (info, region)
}

pub(crate) fn snapshot(facts: &Facts, regions: Vec<RegionInfo>) -> ClusterSnapshot {
    let Facts { topology, .. } = facts;
    let report = facts.report.as_ref().ok();

    let leader = topology.leader.as_ref().filter(|_| facts.has_leader()).map(|leader| leader.id);
    let members = topology.members.iter().map(|member| {
        let mut info = MemberInfo::default();
        info.name.clone_from(&member.name);
        info.id = member.id;
        info.client_urls = vec![member.client_url()];
        info.is_leader = leader == Some(member.id);
        info.is_learner = member.is_learner;
        info
    });

    let stores: Vec<_> = topology.stores.iter().map(|meta| store(facts, meta)).collect();
    let infos: Vec<StoreInfo> = stores.iter().map(|(info, _)| info.clone()).collect();
    let mut unreachable_stores = unreachable(&facts.stores);
    unreachable_stores.extend(health::replaced_stores(&infos));

    let blocker = |id| Some((id, facts.reported(id)?.decommission_blocker.clone()?));
    let has_txn_data = topology.state.key_mode == Some(KeyMode::Txn)
        || facts.stores.values().flatten().any(|probe| probe.has_txn_data);
    let (plaintext_ports, tls) = security(facts);

    ClusterSnapshot {
        cluster_id: facts.cluster_id,
        state: topology.state,
        members: members.collect(),
        unreachable_members: unreachable(&facts.members),
        tso_available: report.is_none_or(|report| report.is_tso_available),
        now_ms: facts.now_ms,
        replicas: topology.replicas,
        replica_overrides: topology.replica_overrides.clone(),
        levels: report.map(|report| levels(topology.level, report)),
        has_much_txn_data: has_txn_data
            && facts.gc.as_ref().is_ok_and(GcState::has_no_collector)
            && stores.iter().any(|(_, stats)| stats.used > NEARLY_EMPTY_BYTES),
        stores,
        unreachable_stores,
        removal_blockers: topology.stores.iter().filter_map(|store| blocker(store.id)).collect(),
        plaintext_ports,
        regions,
        summary: facts.summary.clone(),
        max_store_down_time: report
            .map(|report| Duration::from_millis(report.max_store_down_time_ms)),
        gc: facts.gc.clone(),
        faults: facts.faults.clone().unwrap_or_default(),
        unread_routes: facts.unread_route().into_iter().collect(),
        backups: facts.backups.clone(),
        tls,
    }
}

fn store(facts: &Facts, meta: &scheduler::Store) -> (StoreInfo, StoreStats) {
    let reported = facts.reported(meta.id).cloned().unwrap_or_default();
    let probe = facts.stores.get(&meta.id).and_then(|probe| probe.as_ref().ok());
    let heartbeat_ms = reported.heartbeat_age_ms.map(|age| facts.now_ms.saturating_sub(age));

    let mut info = StoreInfo::default();
    info.id = meta.id;
    info.address.clone_from(&meta.address);
    info.status_address.clone_from(&meta.status_address);
    info.version.clone_from(&meta.version);
    info.binary.clone_from(&meta.git_hash);
    info.state = match meta.state {
        scheduler::StoreState::Up => StoreState::Up,
        scheduler::StoreState::Offline => StoreState::Offline,
        scheduler::StoreState::Tombstone => StoreState::Tombstone,
    };
    info.last_heartbeat_ms = heartbeat_ms.unwrap_or(0);
    info.labels = meta.labels.iter().cloned().collect();

    let mut stats = StoreStats::default();
    stats.capacity = reported.capacity_bytes;
    stats.available = reported.available_bytes;
    stats.used = reported.used_bytes;
    stats.memory_total = probe.map_or(0, |probe| probe.memory_limit_bytes);
    stats.memory_used = probe.map_or(0, |probe| probe.memory_used_bytes);
    stats.is_busy = reported.is_busy;
    (info, stats)
}

fn unreachable<Id: Copy + Ord, T>(probes: &BTreeMap<Id, Called<T>>) -> BTreeMap<Id, String> {
    let mut reasons = BTreeMap::new();
    for (id, probe) in probes {
        if let Err(reason) = probe {
            reasons.insert(*id, reason.clone());
        }
    }
    reasons
}

fn levels(cluster: FeatureLevel, report: &LeaderReport) -> FeatureLevels {
    let mut levels = FeatureLevels::default();
    levels.cluster = cluster;
    levels.newest = FeatureLevel(report.newest_level);
    for store in &report.stores {
        let mut level = StoreLevel::default();
        level.id = StoreId(store.id);
        level.knows = FeatureLevel(store.supported_level);
        levels.stores.push(level);
    }
    levels
}

/// Returns the non-loopback addresses that accept plaintext, and the nodes' TLS reports.
fn security(facts: &Facts) -> (Vec<String>, Reports) {
    let stores = facts.topology.stores.iter().map(|store| {
        (format!("store {}", store.id), &store.address, facts.store_security(store.id))
    });
    let members = facts.topology.members.iter().map(|member| {
        let name = format!("scheduler {}", member.id);
        (name, &member.client_address, facts.member_security(member.id))
    });

    let mut plaintext_ports = Vec::new();
    let mut reports = Reports::default();
    for (name, address, security) in stores.chain(members) {
        let is_remote = address.parse::<Address>().is_ok_and(|address| !address.is_loopback());
        if is_remote && security.is_some_and(|security| security.accepts_plaintext) {
            plaintext_ports.push(address.clone());
        }
        reports.nodes.extend(tls_report(security).map(|report| (name, report)));
    }

    plaintext_ports.sort_unstable();
    (plaintext_ports, reports)
}

fn tls_report(security: Option<&NodeSecurity>) -> Option<Report> {
    let text = &security?.tls_report;
    (!text.is_empty()).then(|| Report::decode(text))
}

/// Returns the problems and the notes.
fn findings(
    facts: &Facts,
    snapshot: &ClusterSnapshot,
    health: Health,
) -> (Vec<Problem>, Vec<Problem>) {
    let convert = |findings: Vec<Finding>| -> Vec<Problem> {
        findings.into_iter().map(Problem::from).collect()
    };

    if !facts.has_leader() {
        return (convert(health::node_problems(snapshot)), vec![Problem::new(NO_LEADER)]);
    }
    if facts.topology.regions.is_none() {
        let mut problems = convert(health::node_problems(snapshot));
        let remedy = "start a store with this scheduler in `scheduler.endpoints`";
        problems.push(problem("no store has joined the cluster", remedy));
        return (problems, Vec::new());
    }

    let mut notes = convert(health.notes);
    if facts.report.as_ref().is_ok_and(|report| !report.is_recording) {
        notes.push(problem(
            "the scheduler leader records no events and no heatmap",
            "set `http.dashboard = true` on every scheduler",
        ));
    }
    (convert(health.problems), notes)
}

fn nodes(facts: &Facts, snapshot: &ClusterSnapshot, health: &Health) -> model::Nodes {
    let stores = snapshot.stores.iter().zip(&health.stores).map(|((info, stats), health)| {
        let version = if info.binary.is_empty() { &info.version } else { &info.binary };
        let label =
            |(name, value): (&String, &String)| (escape(name.as_bytes()), escape(value.as_bytes()));
        let disk = snapshot.faults.disks.get(&info.id.0);
        let is_slow = snapshot.faults.of(info.id).iter().any(|fault| fault == "disk_slow");
        let limiting_disk = disk.filter(|disk| is_slow || disk.limits_writes);
        model::Store {
            id: info.id.0,
            address: info.address.clone(),
            state: health.condition.name().to_owned(),
            severity: severity_of(health.condition),
            labels: info.labels.iter().map(label).collect(),
            zone: zone_of(snapshot, info),
            version: version.clone(),
            replicas: health.replicas,
            leaders: health.leaders,
            used_bytes: stats.used,
            available_bytes: stats.available,
            capacity_bytes: stats.capacity,
            memory_used_bytes: stats.memory_used,
            memory_total_bytes: stats.memory_total,
            disk_speed_percent: limiting_disk.map(|disk| disk.disk_speed_percent),
            heartbeat_ms: Some(info.last_heartbeat_ms).filter(|at_ms| *at_ms > 0),
            certificate: certificate(facts.store_security(info.id), facts.now_ms),
            ..model::Store::default()
        }
    });

    let schedulers = facts.topology.members.iter().zip(&snapshot.members).map(|(member, info)| {
        let (state, severity) = if snapshot.unreachable_members.contains_key(&member.id) {
            ("unreachable", Severity::Critical)
        } else if info.is_leader {
            ("leader", Severity::Good)
        } else if member.is_learner {
            ("learner", Severity::Neutral)
        } else {
            ("follower", if facts.has_leader() { Severity::Good } else { Severity::Warning })
        };
        let is_slow = snapshot.faults.scheduler_disk_delay_ms.contains_key(&member.id);
        let severity = if is_slow { Severity::Critical } else { severity };
        model::Scheduler {
            id: member.id,
            name: escape(member.name.as_bytes()),
            address: member.client_address.clone(),
            state: state.to_owned(),
            severity,
            certificate: certificate(facts.member_security(member.id), facts.now_ms),
            ..model::Scheduler::default()
        }
    });

    model::Nodes { stores: stores.collect(), schedulers: schedulers.collect() }
}

fn zone_of(snapshot: &ClusterSnapshot, store: &StoreInfo) -> Option<String> {
    snapshot.zone_of(store).map(|zone| escape(zone.as_bytes()))
}

fn severity_of(condition: StoreCondition) -> Severity {
    use StoreCondition as Is;
    match condition {
        Is::Up => Severity::Good,
        Is::Evicted | Is::Tombstone => Severity::Neutral,
        Is::Busy | Is::Slow | Is::Backlogged | Is::Partitioned | Is::Decommissioning => {
            Severity::Warning
        }
        Is::Hung | Is::Full | Is::Corrupt | Is::Unreachable | Is::Disconnected | Is::Down => {
            Severity::Critical
        }
    }
}

/// Returns the expiry of a node's own certificate.
fn certificate(security: Option<&NodeSecurity>, now_ms: u64) -> Option<model::Certificate> {
    let own = tls_report(security)?.certificates.into_iter().find(|own| own.kind == Kind::Node)?;
    let severity = match own.urgency(Duration::from_millis(now_ms)) {
        Urgency::None => Severity::Good,
        Urgency::Soon => Severity::Warning,
        _ => Severity::Critical,
    };
    Some(model::Certificate { expires_ms: own.not_after.as_secs().saturating_mul(1000), severity })
}

fn operators(facts: &Facts) -> model::Result<Vec<model::Operator>> {
    let report = facts.report.as_ref().map_err(|_| {
        problem(
            "cannot list the operators: the scheduler has no leader",
            "start a majority of the scheduler members",
        )
    })?;
    let operators = report.operators.iter().map(|operator| model::Operator {
        region: operator.region_id,
        name: operator.name.clone(),
        created_ms: facts.now_ms.saturating_sub(operator.age_ms),
        steps: operator.steps.clone(),
        finished_steps: usize::try_from(operator.finished_steps).unwrap_or(usize::MAX),
    });
    Ok(operators.collect())
}
