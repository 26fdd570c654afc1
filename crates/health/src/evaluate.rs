//! Evaluates cluster health from a [`ClusterSnapshot`]: availability, problems and notes.
//!
//! A region is available if its leader and a majority of its voters are on available stores. A
//! store is unavailable if its heartbeat is overdue or if this machine cannot reach the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::{RegionInfo, StoreInfo, StoreState, StoreStats};
use serde::{Deserialize, Serialize};
use types::{Peer, PeerRole, StoreId, barrier::BarrierName};

use crate::{
    ClusterSnapshot, Finding, RegionSummary, ReportedProblem,
    disks::LimitingDisk,
    faults::{ADD_SPACE, list},
    format::{self, count},
    placement::UNMET,
    quorum::{QuorumLoss, quorum_loss_advice},
    snapshot::describe_member,
    zones::LostZones,
};

/// The fraction of free disk space below which a store is reported as low on disk space.
const LOW_DISK: f64 = 0.05;

/// The default of `replication.max-replicas`.
const DEFAULT_REPLICAS: usize = 3;

/// The health of a cluster.
#[derive(Clone, Debug)]
pub struct Health {
    /// The stores, in the order of [`ClusterSnapshot::stores`].
    pub stores: Vec<StoreHealth>,
    /// The number of regions in each condition.
    pub regions: RegionCounts,
    /// The conditions that make the cluster unhealthy. Each has a remedy.
    pub problems: Vec<Finding>,
    /// The conditions that are unavoidable or temporary.
    pub notes: Vec<Finding>,
}

/// The health of a store.
#[derive(Clone, Copy, Debug)]
pub struct StoreHealth {
    /// The store's condition.
    pub condition: StoreCondition,
    /// The number of replicas on the store.
    pub replicas: usize,
    /// The number of region leaders on the store.
    pub leaders: usize,
}

/// The condition of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreCondition {
    /// The store is healthy.
    Up,
    /// The store is shutting down.
    Busy,
    /// An fsync on the store does not return.
    Hung,
    /// The store's disk or network is much slower than those of other stores.
    Slow,
    /// The store accepts no new data.
    Full,
    /// The store cannot apply writes as fast as they arrive.
    Backlogged,
    /// The store has corrupt replicas.
    Corrupt,
    /// The store cannot reach the scheduler leader or another running store.
    Partitioned,
    /// The store has no other fault, but the scheduler keeps leaders off it.
    Evicted,
    /// This machine cannot reach the store.
    Unreachable,
    /// The store's heartbeat is overdue.
    Disconnected,
    /// The store has sent no heartbeat for longer than `schedule.max-store-down-time`.
    Down,
    /// The store's replicas are being moved to other stores.
    Decommissioning,
    /// The store has been decommissioned.
    Tombstone,
}

impl StoreCondition {
    /// Returns the condition's name in tables, plain output, JSON and the dashboard.
    pub fn name(self) -> &'static str {
        match self {
            StoreCondition::Up => "up",
            StoreCondition::Busy => "busy",
            StoreCondition::Hung => "hung",
            StoreCondition::Slow => "slow",
            StoreCondition::Full => "full",
            StoreCondition::Backlogged => "backlogged",
            StoreCondition::Corrupt => "corrupt",
            StoreCondition::Partitioned => "partitioned",
            StoreCondition::Evicted => "evicted",
            StoreCondition::Unreachable => "unreachable",
            StoreCondition::Disconnected => "disconnected",
            StoreCondition::Down => "down",
            StoreCondition::Decommissioning => "decommissioning",
            StoreCondition::Tombstone => "tombstone",
        }
    }
}

/// The number of regions in each condition. The struct is serialized as JSON output, so fields may
/// be added but not renamed or removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RegionCounts {
    /// The number of regions.
    pub count: usize,
    /// The number of regions that cannot serve reads or writes, because they have no leader, no
    /// quorum or no intact replica, or make no progress.
    pub unavailable: usize,
    /// The number of regions without a leader on a reachable store.
    pub leaderless: usize,
    /// The number of regions whose leader has a full disk, or that need a full store for a quorum.
    pub read_only: usize,
    /// The number of regions with fewer live replicas than expected. The expected number is the
    /// configured replica count, capped at the number of stores in the `Up` state.
    pub under_replicated: usize,
    /// The number of regions that would lose quorum if a single machine failed.
    pub on_one_machine: usize,
    /// The number of gaps in the key space, i.e. key ranges for which the scheduler knows no
    /// region.
    pub unknown_ranges: usize,
}

impl Health {
    /// Evaluates the health of the cluster described by `snapshot`.
    pub fn of(snapshot: &ClusterSnapshot) -> Health {
        let summary = snapshot.region_summary();
        let regions = summary.counts;
        let mut machines = snapshot.machines();
        machines.at_risk.clone_from(&summary.machines);

        // A region can have at most one replica per store. If there are fewer stores than
        // configured replicas, expect only one replica per store. Otherwise a single-store cluster
        // would always be reported as under-replicated.
        let replicas = snapshot.replicas.min(machines.stores());

        let mut lost = LostZones::of(snapshot);
        let mut problems = store_problems(snapshot, &summary, &mut lost);

        // A lost store cannot be decommissioned while a region needs that store for its quorum.
        // Omit the scheduler's decommission advice for such stores, because the advice would not
        // work.
        let blockers = snapshot
            .removal_blockers
            .iter()
            .filter(|(store, _)| !summary.lost_quorums.needs(*store));
        problems.extend(blockers.map(|(store, reason)| removal_problem(*store, reason)));

        problems.extend(scheduler_problems(snapshot));
        if !snapshot.tso_available {
            problems.push(Finding::new(
                "the scheduler is not allocating timestamps yet, so transactions are blocked",
                "start the stores that are down, or wait; after a restart, the scheduler waits a \
                 limited time for every store to report",
            ));
        }
        problems.extend(region_problems(snapshot, &summary, replicas, &mut lost));
        let absent_tidb = snapshot.gc.as_ref().ok().and_then(|gc| gc.absent_tidb_advice());
        problems.extend(absent_tidb.map(|advice| Finding::new(advice.finding, advice.remedy)));

        let mut notes = Vec::new();
        // An unavailable store already has a problem, and its last report is outdated.
        let available = snapshot.available_stores();
        let limiting_disk = LimitingDisk::find(&snapshot.faults, &available);
        for problem in &snapshot.faults.problems {
            let is_explained =
                !lost.is_empty() && regions.unavailable > 0 && problem.follows_quorum_loss();
            if !is_explained && problem.store.is_none_or(|id| available.contains(&StoreId(id))) {
                let findings = if problem.kind().is_note() { &mut notes } else { &mut problems };
                findings.push(problem.finding(limiting_disk));
            }
        }
        if !snapshot.faults.problems.iter().any(ReportedProblem::is_limited_by_disk_writes) {
            notes.extend(limiting_disk.and_then(|disk| disk.note()));
        }

        let placement = &snapshot.faults.placement;
        for problem in placement.problems.iter().cloned() {
            if problem.message.contains(UNMET) {
                problems.extend(lost.absorb(problem));
            } else if !lost.outdates(&problem) {
                problems.push(problem);
            }
        }
        notes.extend(placement.notes.iter().filter(|note| !lost.outdates(note)).cloned());
        problems.splice(..0, lost.finding());

        for (finding, is_avoidable) in machines.findings(replicas, placement) {
            let findings = if is_avoidable { &mut problems } else { &mut notes };
            findings.push(finding);
        }

        // An unread route may hide a fault, so the cluster cannot be called healthy.
        for route in &snapshot.unread_routes {
            let remedy = if route.is_denied {
                "this report is incomplete; use a certificate with the role `read` on every scheduler"
            } else {
                "this report is incomplete; check the scheduler's log, and try again"
            };
            problems.push(Finding::new(route.to_string(), remedy));
        }

        if let Some(clocks) = &snapshot.faults.clocks {
            let findings = if clocks.is_critical() { &mut problems } else { &mut notes };
            findings.extend(clocks.findings());
        }
        notes.extend(too_few_stores(snapshot.replicas, machines.stores()));
        notes.extend(snapshot.faults.eviction_notes());
        notes.extend_from_slice(&snapshot.faults.mixed_settings);
        notes.extend(crate::encryption::notes(snapshot).into_iter().map(Finding::without_remedy));
        notes.extend(learner_notes(snapshot).map(Finding::without_remedy));
        notes.extend(decommissioning(snapshot, &summary).map(Finding::without_remedy));
        notes.extend(snapshot.faults.rebalancing.map(|it| Finding::without_remedy(it.describe())));
        notes.extend(upgrade_notes(snapshot));
        notes.extend(plaintext_note(&snapshot.plaintext_ports));

        let warnings = snapshot.tls.warnings(Duration::from_millis(snapshot.now_ms));
        for warning in warnings.into_iter().chain(snapshot.tls.roles_warning()) {
            let findings = if warning.is_critical { &mut problems } else { &mut notes };
            findings.push(warning.to_finding());
        }
        notes.extend(gc_notes(snapshot));
        notes.extend(snapshot.backups.age_note());
        for finding in snapshot.backups.findings() {
            let findings = if finding.remedy.is_some() { &mut problems } else { &mut notes };
            findings.push(finding);
        }

        let store = |(info, stats): &(StoreInfo, StoreStats)| {
            let counts = summary.stores.get(&info.id.0).copied().unwrap_or_default();
            let condition = store_condition(snapshot, info, stats);
            StoreHealth { condition, replicas: counts.replicas, leaders: counts.leaders }
        };
        Health { stores: snapshot.stores.iter().map(store).collect(), regions, problems, notes }
    }
}

/// Returns true if all stores work, and the cluster is in a state that normally ends within seconds.
/// Such states follow each start, election and split.
pub fn is_settling(snapshot: &ClusterSnapshot) -> bool {
    let Health { stores, regions, .. } = Health::of(snapshot);
    let is_working = |store: &StoreHealth| {
        use StoreCondition::{Evicted, Tombstone, Up};
        matches!(store.condition, Up | Evicted | Tombstone)
    };
    stores.iter().all(is_working)
        && (regions.leaderless + regions.unknown_ranges + regions.under_replicated > 0
            || snapshot.faults.placement.is_unchecked
            || snapshot.region_summary().stores.values().any(|store| store.lagging_voters > 0)
            || snapshot.faults.problems.iter().any(ReportedProblem::follows_start))
}

/// Returns the problems that probing the nodes reveals. Unlike the other problems, these remain
/// valid if the snapshot was taken from a scheduler member that is not the leader.
pub fn node_problems(snapshot: &ClusterSnapshot) -> Vec<Finding> {
    let mut problems = scheduler_problems(snapshot);
    let mut lost = LostZones::of(snapshot);
    problems.extend(store_problems(snapshot, &snapshot.region_summary(), &mut lost));
    problems.splice(..0, lost.finding());

    let warnings = snapshot.tls.warnings(Duration::from_millis(snapshot.now_ms));
    let critical = warnings.iter().filter(|warning| warning.is_critical);
    problems.extend(critical.map(|warning| warning.to_finding()));
    problems
}

fn scheduler_problems(snapshot: &ClusterSnapshot) -> Vec<Finding> {
    let has_leader = snapshot.members.iter().any(|member| member.is_leader);
    let mut problems = Vec::new();

    for member in &snapshot.members {
        let id = member.id;
        let Some(reason) = snapshot.unreachable_members.get(&id) else { continue };
        let mut remedy = "start the scheduler, or check its log and the network".to_owned();
        // Removing a member needs a quorum.
        if has_leader {
            remedy += &format!("; if its machine is lost, run `tinykv scheduler remove {id}`");
        }
        let member = describe_member(&snapshot.members, id);
        problems.push(Finding::new(format!("{member} is unreachable: {reason}"), remedy));
    }

    problems.extend(snapshot.faults.scheduler_problems(&snapshot.members));
    problems.extend(snapshot.faults.scheduler_limit_problems(&snapshot.members));
    if !has_leader {
        problems.push(Finding::new(
            "the scheduler has no leader",
            "start a majority of the scheduler members, and check that they can reach each other",
        ));
    }
    problems
}

fn region_problems(
    snapshot: &ClusterSnapshot,
    summary: &RegionSummary,
    replicas: usize,
    lost: &mut LostZones,
) -> Vec<Finding> {
    let regions = summary.counts;
    let mut problems = Vec::new();
    if regions.leaderless > 0 {
        problems.extend(lost.absorb(Finding::new(
            format!("{} without a leader", count(regions.leaderless, "region")),
            "start the stores that are down; a region with a majority of its replicas elects a \
             leader within seconds",
        )));
    }

    // Base the recovery advice on the surviving stores instead of the available stores. A store
    // that this machine cannot reach may still be running.
    let advice = quorum_loss_advice(&summary.lost_quorums, &snapshot.surviving());
    problems.extend(advice.and_then(|advice| lost.absorb_quorum_loss(advice)));
    problems.extend(snapshot.faults.region_problem());
    if regions.unknown_ranges > 0 {
        let ranges = count(regions.unknown_ranges, "range");
        problems.push(Finding::new(
            format!("{ranges} of keys not covered by any region known to the scheduler"),
            "start the stores that are down; after a split, the gap closes within seconds",
        ));
    }

    if regions.read_only > 0 {
        let read_only = count(regions.read_only, "region");
        problems.push(Finding::new(
            format!(
                "{read_only} with a leader whose disk is full, or no quorum with free space: only \
                 reads and deletes are accepted"
            ),
            ADD_SPACE,
        ));
    }

    for (store, counts) in summary.stores.iter().filter(|(_, counts)| counts.lagging_voters > 0) {
        problems.push(Finding::new(
            format!("store {store}: {} still catching up", count(counts.lagging_voters, "replica")),
            "stop no other store yet; `tinykv regions --check pending-peer` lists the regions",
        ));
    }

    if regions.under_replicated > 0 {
        let under_replicated = count(regions.under_replicated, "region");
        let shortfall = if snapshot.replica_overrides.0.is_empty() {
            format!("fewer than {}", count(replicas, "live replica"))
        } else {
            "fewer live replicas than configured".to_owned()
        };
        problems.extend(lost.absorb(Finding::new(
            format!("{under_replicated} with {shortfall}"),
            "start the stores that are down, or wait for the scheduler to add replicas; `tinykv \
             operators` shows its progress",
        )));
    }
    problems
}

/// Returns a note if the regions cannot have the configured number of replicas. A single store
/// with the default setting gets none, because that is how every trial and test cluster runs.
fn too_few_stores(replicas: usize, stores: usize) -> Option<Finding> {
    if stores >= replicas || (stores <= 1 && replicas == DEFAULT_REPLICAS) {
        return None;
    }
    let message = format!(
        "`replication.max-replicas` is {replicas}, but the cluster has only {}",
        count(stores, "store")
    );
    let remedy = format!("add {}, or lower the setting", count(replicas - stores, "store"));
    Some(Finding::joined(&message, "; ", &remedy))
}

/// Converts the scheduler's reason for a blocked decommission, which usually ends with a remedy.
fn removal_problem(store: StoreId, reason: &str) -> Finding {
    match reason.rsplit_once("; ") {
        Some((message, remedy)) => Finding::joined(message, "; ", remedy),
        None => Finding::new(
            reason,
            format!("to cancel the decommission, run `tinykv stores restore {store}`"),
        ),
    }
}

fn gc_notes(snapshot: &ClusterSnapshot) -> impl Iterator<Item = Finding> {
    let advice = snapshot.gc_advice().map(|gc| Finding::joined(&gc.finding, ": ", gc.remedy));
    advice.into_iter().chain(match &snapshot.gc {
        // The next backup needs the barrier of the last one, and backups have their own findings.
        Ok(gc)
            if gc.barriers.iter().all(|it| BarrierName::parse(it.name.as_bytes()).is_backup()) =>
        {
            None
        }
        Ok(_) => Some(Finding::joined(
            "a GC barrier retains old MVCC versions until it expires",
            "; ",
            "if it is no longer needed, remove it with `tinykv barriers remove NAME`",
        )),
        Err(_) if !snapshot.unread_routes.is_empty() => None,
        Err(reason) => {
            Some(Finding::without_remedy(format!("cannot list the GC barriers: {reason}")))
        }
    })
}

/// Returns a note for each scheduler member that does not vote.
///
/// The scheduler keeps an odd number of voters, so an even number of members leaves one learner as
/// a spare. Any other learner awaits promotion. That is not a problem, because every cluster passes
/// through this state just after it starts, when scripts expect it to be healthy.
fn learner_notes(snapshot: &ClusterSnapshot) -> impl Iterator<Item = String> {
    let learners = snapshot.members.iter().filter(|member| member.is_learner);
    let is_spare = learners.clone().count() == 1 && snapshot.members.len().is_multiple_of(2);
    let until = if is_spare { "while the member count is even" } else { "until it is promoted" };
    learners.map(move |learner| {
        let member = describe_member(&snapshot.members, learner.id);
        format!("{member} is a learner: it does not count towards the quorum {until}")
    })
}

fn store_condition(
    snapshot: &ClusterSnapshot,
    store: &StoreInfo,
    stats: &StoreStats,
) -> StoreCondition {
    let is_disconnected = snapshot.is_disconnected(store);
    let is_unreachable = snapshot.unreachable_stores.contains_key(&store.id);
    let exceeds_down_time = match (snapshot.heartbeat_age_ms(store), snapshot.max_store_down_time) {
        (Some(age_ms), Some(down_time)) => Duration::from_millis(age_ms) > down_time,
        _ => false,
    };

    // Mark a store as down only if it is also disconnected or unreachable. The configured
    // `max-store-down-time` may be shorter than the interval between a healthy store's heartbeats.
    let is_down = exceeds_down_time && (is_disconnected || is_unreachable);

    match store.state {
        StoreState::Offline => StoreCondition::Decommissioning,
        StoreState::Tombstone => StoreCondition::Tombstone,
        StoreState::Up if is_down => StoreCondition::Down,
        StoreState::Up if is_disconnected => StoreCondition::Disconnected,
        StoreState::Up if snapshot.faults.has(store.id, "disk_hung") => StoreCondition::Hung,
        StoreState::Up if is_unreachable => StoreCondition::Unreachable,
        StoreState::Up if stats.is_busy => StoreCondition::Busy,
        StoreState::Up => snapshot.faults.condition(store.id).unwrap_or(StoreCondition::Up),
    }
}

fn store_problems(
    snapshot: &ClusterSnapshot,
    summary: &RegionSummary,
    lost: &mut LostZones,
) -> Vec<Finding> {
    let mut problems = Vec::new();
    for (store, stats) in &snapshot.stores {
        let problem = store_problem(snapshot, store, stats, &summary.unreachable_quorums);
        problems.extend(problem.and_then(|problem| lost.absorb_store(store.id, problem)));

        // The faults of a disconnected store are outdated.
        if !snapshot.is_disconnected(store) {
            problems.extend(snapshot.faults.store_problems(store.id, lost));
        }
    }
    problems
}

/// Returns a store's problem with reachability or disk space.
fn store_problem(
    snapshot: &ClusterSnapshot,
    store: &StoreInfo,
    stats: &StoreStats,
    loss: &QuorumLoss,
) -> Option<Finding> {
    if store.state == StoreState::Tombstone {
        return None;
    }

    let mut restart = "start the store, or check its log and the network".to_owned();
    // A decommission cannot move the replicas of a region that has no quorum. While replicas are
    // corrupt, this store may hold the only intact copy.
    let has_corruption = snapshot.faults.stores.values().any(|other| other.corrupt_replicas > 0);
    if store.state == StoreState::Up && !loss.needs(store.id) && !has_corruption {
        restart += &format!(
            "; if its disk is lost, replace it and run `tinykv stores remove {}`",
            store.id
        );
    }

    let free = stats.available as f64 / stats.capacity.max(1) as f64;
    let (problem, remedy) = if snapshot.is_disconnected(store) {
        let age = Duration::from_millis(snapshot.heartbeat_age_ms(store).unwrap_or_default());
        (format!("no heartbeat for {}", format::duration(age)), restart.as_str())
    } else if let Some(reason) = snapshot.unreachable_stores.get(&store.id)
        && !snapshot.faults.has(store.id, "disk_hung")
    {
        (format!("unreachable at {}: {reason}", store.address), restart.as_str())
    } else if stats.is_busy {
        ("shutting down".to_owned(), "wait for the store to exit, then start it again")
    } else if snapshot.faults.has(store.id, "disk_full") {
        let left = format::bytes(stats.available);
        (
            format!("only {left} of disk space left: the store is full and accepts no new data"),
            ADD_SPACE,
        )
    } else if stats.capacity > 0 && free < LOW_DISK {
        (format!("only {} of disk space left", format::bytes(stats.available)), ADD_SPACE)
    } else {
        return None;
    };
    Some(Finding::new(format!("store {}: {problem}", store.id), remedy))
}

/// Returns a progress note for each store that is being decommissioned.
fn decommissioning<'a>(
    snapshot: &'a ClusterSnapshot,
    summary: &'a RegionSummary,
) -> impl Iterator<Item = String> + 'a {
    let decommissioning =
        snapshot.stores.iter().filter(|(store, _)| store.state == StoreState::Offline);
    decommissioning.map(|(store, _)| {
        let regions = summary.stores.get(&store.id.0).map_or(0, |counts| counts.replicas);
        format!(
            "store {} is being decommissioned: {} left to move",
            store.id,
            count(regions, "region")
        )
    })
}

/// Returns a note that lists the addresses that accept plaintext connections, if there are any.
fn plaintext_note(ports: &[String]) -> Option<Finding> {
    const NAMED: usize = 3;
    if ports.is_empty() {
        return None;
    }

    let (named, more) = ports.split_at(ports.len().min(NAMED));
    let more = match more.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let (verb, pronoun) = if ports.len() == 1 { ("accepts", "it") } else { ("accept", "them") };
    Some(Finding::joined(
        &format!("{}{more} {verb} unauthenticated plaintext connections", named.join(", ")),
        ": ",
        &format!("see `tinykv cert --help` to secure {pronoun} with TLS"),
    ))
}

/// Returns notes about an unfinished upgrade: mixed store versions, and a feature level below the
/// scheduler's newest.
fn upgrade_notes(snapshot: &ClusterSnapshot) -> Vec<Finding> {
    let mut stores_by_version = BTreeMap::<&str, Vec<String>>::new();
    for (store, _) in snapshot.stores.iter().filter(|(store, _)| store.state == StoreState::Up) {
        let version = if store.binary.is_empty() { &store.version } else { &store.binary };
        stores_by_version.entry(version).or_default().push(store.id.to_string());
    }

    let mut notes = Vec::new();
    if stores_by_version.len() > 1 {
        let groups = stores_by_version.iter().map(|(version, stores)| {
            format!(
                "{version} on {} {}",
                if stores.len() == 1 { "store" } else { "stores" },
                stores.join(", ")
            )
        });
        let groups = groups.collect::<Vec<_>>().join("; ");
        notes.push(Finding::without_remedy(format!("mixed versions: {groups}")));
    }

    let Some(levels) = snapshot.levels.as_ref().filter(|it| it.cluster < it.newest) else {
        return notes;
    };
    let old = levels.stores.iter().filter(|store| store.knows < levels.newest);
    let old: Vec<u64> = old.map(|store| store.id.0).collect();
    notes.push(if old.is_empty() {
        let remedy = "run `tinykv level raise` to finalize the upgrade";
        Finding::joined("all nodes are upgraded", ": ", remedy)
    } else {
        let message = format!(
            "the upgrade is unfinished: feature level {} needs a newer version on {} ({})",
            levels.newest,
            count(old.len(), "store"),
            list(&old)
        );
        Finding::joined(&message, "; ", "upgrade every node, then run `tinykv level raise`")
    });
    notes
}

/// Returns whether the region's live voters form a quorum.
pub fn has_quorum(info: &RegionInfo, available: &BTreeSet<StoreId>) -> bool {
    info.region.has_quorum(|peer| is_live(info, peer, available))
}

pub(crate) fn has_leader(info: &RegionInfo, available: &BTreeSet<StoreId>) -> bool {
    info.leader.is_some_and(|leader| available.contains(&leader))
}

pub(crate) fn live_voters(info: &RegionInfo, available: &BTreeSet<StoreId>) -> usize {
    let voters = info.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
    voters.filter(|peer| is_live(info, peer, available)).count()
}

/// A peer is live if its store is available and the leader does not report it as down.
fn is_live(info: &RegionInfo, peer: &Peer, available: &BTreeSet<StoreId>) -> bool {
    available.contains(&peer.store_id) && !info.down.iter().any(|down| down.id == peer.id)
}
