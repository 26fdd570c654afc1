//! Evaluates cluster health from a [`ClusterSnapshot`]: availability, problems and notes.
//!
//! A region is available if its leader and a majority of its voters are on available stores. A
//! store is unavailable if its heartbeat is overdue or if this machine cannot reach the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::{RegionInfo, StoreInfo, StoreState, StoreStats};
use types::{KeyMode, Peer, PeerRole, StoreId, limits::DISK_RESERVE_BYTES};

use super::{
    super::{
        output::{self, count},
        recover::{needed_stores, quorum_loss_advice},
    },
    ClusterSnapshot, Member, RegionCounts, Status, Store,
    machines::Machines,
};

/// The fraction of free disk space below which a store is reported as low on disk space.
const LOW_DISK: f64 = 0.05;

/// The number of replicas and the number of leaders on each store.
type StoreCounts = BTreeMap<StoreId, (usize, usize)>;

impl Status {
    /// Evaluates the health of the cluster described by `snapshot`.
    pub(in super::super) fn new(snapshot: &ClusterSnapshot) -> Status {
        // A region can have at most one replica per store. If there are fewer stores than
        // configured replicas, expect only one replica per store. Otherwise a single-store cluster
        // would always be reported as under-replicated.
        let up = snapshot.stores.iter().map(|(store, _)| store);
        let up = up.filter(|store| store.state == StoreState::Up);
        let replicas = snapshot.replicas.min(up.clone().count());
        let mut machines = Machines::of(up);
        let (regions, counts) = count_regions(snapshot, replicas, &mut machines);

        let mut problems: Vec<String> = snapshot
            .stores
            .iter()
            .filter_map(|(info, stats)| store_problem(snapshot, info, stats))
            .collect();
        // A lost store cannot be decommissioned while a region needs that store for its quorum.
        // Omit the scheduler's decommission advice for such stores, because the advice would not
        // work.
        let surviving = snapshot.surviving();
        let needed = needed_stores(&snapshot.regions, &surviving);
        let blockers =
            snapshot.removal_blockers.iter().filter(|(store, _)| !needed.contains(store));
        problems.extend(blockers.map(|(_, reason)| reason.clone()));
        problems.extend(snapshot.members.iter().filter_map(|member| {
            let reason = snapshot.unreachable_members.get(&member.id)?;
            Some(format!("scheduler {} is unreachable: {reason}", member.id))
        }));
        if !snapshot.members.iter().any(|member| member.is_leader) {
            problems.push("the scheduler has no leader".to_owned());
        }
        if !snapshot.tso_available {
            problems.push(
                "the scheduler is not allocating timestamps yet, so transactions are blocked"
                    .to_owned(),
            );
        }
        if regions.leaderless > 0 {
            problems.push(format!("{} without a leader", count(regions.leaderless, "region")));
        }
        // Base the recovery advice on the surviving stores instead of the available stores. A store
        // that this machine cannot reach may still be running.
        problems.extend(quorum_loss_advice(&snapshot.regions, &surviving));
        if regions.unknown_ranges > 0 {
            let ranges = count(regions.unknown_ranges, "range");
            problems
                .push(format!("{ranges} of keys not covered by any region known to the scheduler"));
        }
        if regions.read_only > 0 {
            let read_only = count(regions.read_only, "region");
            problems.push(format!(
                "{read_only} with a leader whose disk is full: only reads and deletes are accepted"
            ));
        }
        if regions.under_replicated > 0 {
            let under_replicated = count(regions.under_replicated, "region");
            problems.push(format!(
                "{under_replicated} with fewer than {}",
                count(replicas, "live replica")
            ));
        }
        let mut notes = Vec::new();
        match machines.count() < replicas {
            true => notes.extend(machines.to_text()),
            false => problems.extend(machines.to_text()),
        }
        notes.extend(learner_notes(snapshot));
        notes.extend(decommissioning(snapshot, &counts));
        notes.extend(upgrade_notes(snapshot));
        notes.extend(plaintext_note(&snapshot.plaintext_ports));
        let warnings = snapshot.tls.warnings(Duration::from_millis(snapshot.now_ms));
        for warning in warnings.into_iter().chain(snapshot.tls.roles_warning()) {
            if warning.is_critical { &mut problems } else { &mut notes }.push(warning.to_line());
        }
        notes.extend(snapshot.gc_advice().map(|gc| format!("{}: {}", gc.finding, gc.remedy)));
        match &snapshot.gc {
            Ok(gc) if gc.barriers.is_empty() => {}
            Ok(_) => notes.push(
                "a GC barrier retains old MVCC versions until it expires; if it is no longer \
                 needed, remove it with `tinykv barriers remove NAME`"
                    .to_owned(),
            ),
            Err(reason) => notes.push(format!("cannot list the GC barriers: {reason}")),
        }
        Status {
            cluster_id: snapshot.cluster_id,
            healthy: problems.is_empty(),
            api_mode: snapshot.state.api_mode.name(),
            key_mode: snapshot.state.key_mode.map(KeyMode::name),
            schedulers: snapshot.members.iter().map(Member::new).collect(),
            stores: snapshot
                .stores
                .iter()
                .map(|(info, stats)| store(snapshot, info, stats, &counts))
                .collect(),
            regions,
            problems,
            notes,
            gc_barriers: snapshot.gc.clone().unwrap_or_default().barriers,
            certificates: snapshot.tls.entries(),
            roles_enforced: snapshot.tls.enforce_roles(),
        }
    }
}

/// Returns a note for each scheduler member that does not vote.
///
/// The scheduler keeps an odd number of voters, so an even number of members leaves one learner as
/// a spare. Any other learner awaits promotion. That is not a problem, because every cluster passes
/// through this state just after it starts, when scripts expect it to be healthy.
fn learner_notes(snapshot: &ClusterSnapshot) -> impl Iterator<Item = String> {
    let is_spare = snapshot.learners.len() == 1 && snapshot.members.len().is_multiple_of(2);
    let until = if is_spare { "while the member count is even" } else { "until it is promoted" };
    snapshot.learners.iter().map(move |id| {
        format!("scheduler {id} is a learner: it does not count towards the quorum {until}")
    })
}

fn count_regions(
    snapshot: &ClusterSnapshot,
    replicas: usize,
    machines: &mut Machines,
) -> (RegionCounts, StoreCounts) {
    let available = snapshot.available_stores();
    let is_full = |stats: &StoreStats| {
        DISK_RESERVE_BYTES <= stats.capacity && stats.available < DISK_RESERVE_BYTES
    };
    let full =
        snapshot.stores.iter().filter(|(_, stats)| is_full(stats)).map(|(store, _)| store.id);
    let full: BTreeSet<StoreId> = full.collect();
    let mut regions = RegionCounts { count: snapshot.regions.len(), ..RegionCounts::default() };
    let mut counts = StoreCounts::new();
    // The end key of the previous region, for detecting gaps. `None` after a region with no upper
    // bound.
    let mut previous_end = Some(&[][..]);
    for info in &snapshot.regions {
        let (_, live) = voters(info, &available);
        regions.leaderless += usize::from(!has_leader(info, &available));
        regions.unavailable += usize::from(!is_available(info, &available));
        regions.read_only += usize::from(info.leader.is_some_and(|leader| full.contains(&leader)));
        regions.under_replicated += usize::from(live < replicas);
        regions.on_one_machine += usize::from(machines.check_region(info));
        let (start, end) = (&info.region.range.start[..], &info.region.range.end[..]);
        regions.unknown_ranges += usize::from(previous_end.is_some_and(|known| known < start));
        previous_end = Some(end).filter(|end| !end.is_empty());
        for peer in &info.region.peers {
            counts.entry(peer.store_id).or_default().0 += 1;
        }
        if let Some(leader) = info.leader {
            counts.entry(leader).or_default().1 += 1;
        }
    }
    regions.unknown_ranges += usize::from(previous_end.is_some());
    (regions, counts)
}

fn store(
    snapshot: &ClusterSnapshot,
    info: &StoreInfo,
    stats: &StoreStats,
    counts: &StoreCounts,
) -> Store {
    let (regions, leaders) = counts.get(&info.id).copied().unwrap_or_default();
    Store {
        id: info.id.0,
        address: info.address.clone(),
        state: store_state(snapshot, info, stats),
        version: info.version.clone(),
        program: snapshot.binaries.get(&info.id).cloned().unwrap_or_default(),
        regions,
        leaders,
        capacity: stats.capacity,
        available: stats.available,
        used: stats.used,
        memory_used: stats.memory_used,
        memory_total: stats.memory_total,
        last_heartbeat_ms: info.last_heartbeat_ms,
    }
}

/// Returns the store's state, as shown in the STATE column and in JSON output.
fn store_state(snapshot: &ClusterSnapshot, store: &StoreInfo, stats: &StoreStats) -> &'static str {
    // Mark a store as down only if it is also disconnected or unreachable. The configured
    // `max-store-down-time` may be shorter than the interval between a healthy store's heartbeats.
    let is_unavailable =
        snapshot.is_disconnected(store) || snapshot.unreachable_stores.contains_key(&store.id);
    match store.state {
        StoreState::Offline => "leaving",
        StoreState::Tombstone => "gone",
        StoreState::Up => {
            match snapshot
                .heartbeat_age_ms(store)
                .map(Duration::from_millis)
                .zip(snapshot.max_store_down_time)
            {
                Some((heartbeat_age, down_after))
                    if is_unavailable && down_after < heartbeat_age =>
                {
                    "down"
                }
                _ if snapshot.is_disconnected(store) => "silent",
                _ if snapshot.unreachable_stores.contains_key(&store.id) => "unreached",
                _ if stats.is_busy => "busy",
                _ => "up",
            }
        }
    }
}

fn store_problem(
    snapshot: &ClusterSnapshot,
    store: &StoreInfo,
    stats: &StoreStats,
) -> Option<String> {
    let free = stats.available as f64 / stats.capacity.max(1) as f64;
    let unreachable = snapshot.unreachable_stores.get(&store.id);
    let problem = match store.state {
        StoreState::Tombstone => return None,
        _ if snapshot.is_disconnected(store) => {
            let heartbeat_age =
                Duration::from_millis(snapshot.heartbeat_age_ms(store).unwrap_or_default());
            format!("no heartbeat for {}", output::duration(heartbeat_age))
        }
        _ if unreachable.is_some() => {
            format!("unreachable at {}: {}", store.address, unreachable?)
        }
        _ if stats.is_busy => "overloaded".to_owned(),
        _ if stats.capacity > 0 && free < LOW_DISK => {
            format!("only {} of disk space left", output::bytes(stats.available))
        }
        _ => return None,
    };
    Some(format!("store {}: {problem}", store.id))
}

/// Returns a progress note for each store that is being decommissioned.
fn decommissioning<'a>(
    snapshot: &'a ClusterSnapshot,
    counts: &'a StoreCounts,
) -> impl Iterator<Item = String> + 'a {
    let decommissioning =
        snapshot.stores.iter().filter(|(store, _)| store.state == StoreState::Offline);
    decommissioning.map(|(store, _)| {
        let regions = counts.get(&store.id).map_or(0, |(regions, _)| *regions);
        format!(
            "store {} is being decommissioned: {} left to move",
            store.id,
            count(regions, "region")
        )
    })
}

/// Returns a note that lists the addresses that accept plaintext connections, if there are any.
fn plaintext_note(ports: &[String]) -> Option<String> {
    const NAMED: usize = 3;
    let (named, more) = ports.split_at(ports.len().min(NAMED));
    let more = match more.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let verb = if ports.len() == 1 { "accepts" } else { "accept" };
    (!ports.is_empty()).then(|| {
        format!(
            "{}{more} {verb} unauthenticated plaintext connections: see `tinykv cert --help` to \
             secure {} with TLS",
            named.join(", "),
            if ports.len() == 1 { "it" } else { "them" },
        )
    })
}

/// Returns notes about an unfinished upgrade: mixed store versions, or a feature level that can be
/// raised.
fn upgrade_notes(snapshot: &ClusterSnapshot) -> Vec<String> {
    let mut stores_by_version = BTreeMap::<&str, Vec<String>>::new();
    for (store, _) in snapshot.stores.iter().filter(|(store, _)| store.state == StoreState::Up) {
        let binary = snapshot.binaries.get(&store.id).filter(|binary| !binary.is_empty());
        let version = binary.unwrap_or(&store.version);
        stores_by_version.entry(version).or_default().push(store.id.to_string());
    }
    let mut notes = Vec::new();
    if 1 < stores_by_version.len() {
        let groups = stores_by_version.iter().map(|(version, stores)| {
            format!(
                "{version} on {} {}",
                if stores.len() == 1 { "store" } else { "stores" },
                stores.join(", ")
            )
        });
        notes.push(format!("mixed versions: {}", groups.collect::<Vec<_>>().join("; ")));
    }
    if let Some(levels) = &snapshot.levels
        && levels.cluster < levels.newest
        && levels.stores.iter().all(|store| levels.newest <= store.knows)
    {
        notes.push(
            "all nodes are upgraded: run `tinykv level raise` to finalize the upgrade".to_owned(),
        );
    }
    notes
}

/// Returns whether the region can serve reads and writes, i.e. whether its leader and a majority of
/// its voters are on available stores.
pub(in super::super) fn is_available(info: &RegionInfo, available: &BTreeSet<StoreId>) -> bool {
    let (all, live) = voters(info, available);
    has_leader(info, available) && all < 2 * live
}

fn has_leader(info: &RegionInfo, available: &BTreeSet<StoreId>) -> bool {
    info.leader.is_some_and(|leader| available.contains(&leader))
}

/// Returns the region's total number of voters and its number of live voters. A voter is live if
/// its store is available and the leader does not report it as down.
fn voters(info: &RegionInfo, available: &BTreeSet<StoreId>) -> (usize, usize) {
    let is_live = |peer: &Peer| {
        available.contains(&peer.store_id) && !info.down.iter().any(|down| down.id == peer.id)
    };
    let voters = info.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
    voters.fold((0, 0), |(all, live), peer| (all + 1, live + usize::from(is_live(peer))))
}
