//! Checks the safety invariants of the stores throughout a run.
//!
//! The checker observes store events and inspects the engines whenever regions change. Client
//! histories are checked separately by `check::history`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use engine::{ColumnFamily, Engine, Iter, Snapshot};
use raft::{Entry, EntryKind};
use raftstore::{
    Store,
    apply::{Applied, Effect},
    state::{self, PeerState},
};
use types::{Bytes, Cf, KeyRange, PeerId, Region, RegionEpoch, RegionId, StoreId, TimeStamp};

use super::{machine::WriteResult, merges::Merges, process::StoreProcess};
use crate::{
    checker::{Violation, committed::Committed, leaders::Leaders},
    counts::count,
    hash::{fingerprint, mix},
    world::ProcessId,
};

/// Key-value pairs from all column families, ordered by column family and then by key.
pub(super) type Pairs = Vec<(Cf, Bytes, Bytes)>;

/// How long the physical part of timestamps may stall after a scheduler starts. The scheduler
/// resumes above its previously reserved window, so the clock must first catch up.
const TSO_STALL_MAX: Duration = Duration::from_secs(4);

/// How far timestamps may jump ahead when a store's report of its highest seen timestamp arrives
/// late.
const TSO_JUMP_MAX: Duration = Duration::from_secs(240);

/// Replicas are compared whenever their applied index is a multiple of this interval.
const COMPARE_INTERVAL: u64 = 16;

/// The most recent peer of a region on a store.
#[derive(Clone, Copy, Debug)]
struct LatestPeer {
    peer: PeerId,
    /// Whether the peer was ever initialised with its region.
    had_data: bool,
}

/// The invariant checker for a cluster.
#[derive(Debug, Default)]
pub(super) struct Checker {
    /// The first violation.
    violation: Option<Violation>,
    leaders: BTreeMap<RegionId, Leaders>,
    /// The regions and terms of the leaders that the last event has published.
    pub(super) new_leaders: Vec<(RegionId, u64)>,
    committed: BTreeMap<RegionId, Committed>,
    /// Regions that have permanently lost their quorum and may be recovered by forcing a leader.
    force_leader_allowed: BTreeSet<RegionId>,
    pub(super) merges: Merges,
    /// The content hash of each region at each compared index.
    contents: BTreeMap<(RegionId, u64), u64>,
    /// Every version of every region seen so far.
    regions: BTreeMap<(RegionId, RegionEpoch), Region>,
    /// The region and store of each peer.
    peers: BTreeMap<PeerId, (RegionId, StoreId)>,
    /// The highest epoch that each peer has had since its store started.
    epochs: BTreeMap<(StoreId, PeerId), RegionEpoch>,
    /// The most recent peer of each region on each store, since that store started.
    latest_peers: BTreeMap<(StoreId, RegionId), LatestPeer>,
    /// The highest timestamp that the scheduler has issued.
    timestamp: TimeStamp,
    /// All issued timestamps.
    timestamps: BTreeSet<TimeStamp>,
    /// The current scheduler leader's first timestamp, as (leader process, leader's clock reading,
    /// timestamp).
    first_timestamp: Option<(ProcessId, Duration, TimeStamp)>,
    /// How far timestamps may lag, because a fault has kept their next window from being durable.
    pub(super) tso_lag_max: Duration,
    /// All IDs that the scheduler has issued.
    ids: BTreeSet<u64>,
}

impl Checker {
    /// Records a violation of `property`.
    pub(super) fn fail(&mut self, property: &'static str, details: impl Into<String>) {
        self.record_verdict(Err(Violation::new(property, details)));
    }

    fn record_verdict(&mut self, verdict: Result<(), Violation>) {
        if let Err(violation) = verdict {
            self.violation.get_or_insert(violation);
        }
    }

    /// Takes the recorded violation, if there is one.
    pub(super) fn verdict(&mut self) -> Result<(), Violation> {
        self.violation.take().map_or(Ok(()), Err)
    }

    /// Returns the highest issued timestamp.
    pub(super) fn latest_timestamp(&self) -> TimeStamp {
        self.timestamp
    }

    /// Records that a scheduler leader was elected or re-elected.
    pub(super) fn on_scheduler_elected(&mut self) {
        count("schedulers_elected");
        self.first_timestamp = None;
    }

    /// Checks a timestamp issued by the scheduler. `known` is the highest timestamp that had been
    /// issued when the request was sent.
    pub(super) fn on_timestamp(
        &mut self,
        timestamp: TimeStamp,
        known: TimeStamp,
        (pid, now): (ProcessId, Duration),
    ) {
        if timestamp <= known {
            self.fail(
                "timestamps are monotonic",
                format!("timestamp {timestamp} was issued after {known}"),
            );
        }
        if !self.timestamps.insert(timestamp) {
            self.fail("timestamps are unique", format!("timestamp {timestamp} was issued twice"));
        }
        self.timestamp = self.timestamp.max(timestamp);

        // Compare the progress of the timestamps with the clock of the process that issued them.
        self.first_timestamp = self.first_timestamp.filter(|(known, ..)| *known == pid);
        let (_, since, first) = *self.first_timestamp.get_or_insert((pid, now, timestamp));
        // Responses may be reordered, so the subtraction saturates.
        let advanced = timestamp.physical_ms().saturating_sub(first.physical_ms());
        let advanced = Duration::from_millis(advanced);
        let time = now.saturating_sub(since);
        let has_stalled = advanced + TSO_STALL_MAX + self.tso_lag_max < time * 9 / 10;
        let has_jumped = advanced > time * 11 / 10 + TSO_JUMP_MAX;
        if has_stalled || has_jumped {
            let details =
                format!("timestamp {timestamp} was issued {time:?} after timestamp {first}");
            self.fail("timestamps track physical time", details);
        }
    }

    /// Checks that IDs issued by the scheduler are unique.
    pub(super) fn on_ids(&mut self, ids: Vec<u64>) {
        if let Some(duplicate) = ids.into_iter().find(|id| !self.ids.insert(*id)) {
            self.fail("ids are unique", format!("ID {duplicate} was issued twice"));
        }
    }

    /// Relaxes the ID checks after the scheduler's disk is rolled back. The scheduler may then
    /// reissue any ID that no store has a record of. This includes the ID of a peer that was
    /// removed before it was initialised.
    pub(super) fn on_scheduler_rollback(&mut self) {
        self.ids.clear();
        let newest: BTreeMap<RegionId, &Region> =
            self.regions.iter().map(|((id, _), region)| (*id, region)).collect();
        let members = newest.values().flat_map(|region| &region.peers).map(|peer| peer.id);
        let members: BTreeSet<PeerId> = members.collect();
        self.peers.retain(|peer, _| members.contains(peer));
    }

    /// Returns the number of terms that had a leader, summed over all regions.
    pub(super) fn elections(&self) -> u64 {
        self.leaders.values().map(Leaders::elections).sum()
    }

    /// Returns the number of committed entries, summed over all regions.
    pub(super) fn committed(&self) -> u64 {
        self.committed.values().map(|log| log.last() - state::FIRST_INDEX).sum()
    }

    /// Returns the number of regions that have committed any entry.
    pub(super) fn regions(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Records a store start. Forgets the store's earlier peers and epochs, because the store may
    /// have recovered an older state from disk.
    pub(super) fn on_store_start(&mut self, store_id: StoreId, process: &StoreProcess) {
        self.merges.on_store_start(store_id);
        self.epochs.retain(|(store, _), _| *store != store_id);
        self.latest_peers.retain(|(store, _), _| *store != store_id);
        self.check_regions(store_id, &process.store);
    }

    /// Checks election safety and leader completeness if the store's peer of `region` is the
    /// leader.
    pub(super) fn check_leader(&mut self, region: RegionId, process: &StoreProcess) {
        let Some(status) = process.store.raft_status(region) else { return };
        if status.role != raft::RoleKind::Leader {
            return;
        }
        self.new_leaders.push((region, status.term));

        let base_index = status.first_index - 1;
        let verdict =
            self.leaders.entry(region).or_default().record_leader(status.id, status.term).and_then(
                |()| {
                    let Some(committed) = self.committed.get(&region) else { return Ok(()) };
                    let term_at = |index| process.log.term(region.0, index).ok();
                    committed.check_leader(status.id, status.term, base_index, term_at)
                },
            );
        self.record_verdict(verdict.map_err(|violation| with_region_context(region, violation)));
    }

    /// Records that `region` is about to be recovered from a single surviving peer.
    pub(super) fn allow_force_leader(&mut self, region: RegionId) {
        self.force_leader_allowed.insert(region);
        self.merges.allow_recovery();
    }

    /// Checks that the entries committed by `peer` match those committed by other peers.
    ///
    /// `term` is the peer's current term. It is `None` during quorum loss recovery, when a forced
    /// leader treats the rest of its log as committed. The lost peers may have committed different
    /// entries at those indexes, so the checker first discards its records from the first such
    /// index on.
    pub(super) fn on_commit(
        &mut self,
        region: RegionId,
        peer: PeerId,
        term: Option<u64>,
        entries: &[Entry],
    ) {
        let log =
            self.committed.entry(region).or_insert_with(|| Committed::after(state::FIRST_INDEX));
        if let (None, Some(first)) = (term, entries.first())
            && self.force_leader_allowed.remove(&region)
        {
            log.forget_from(first.index);
            self.contents.retain(|(id, index), _| *id != region || *index < first.index);
        }
        let reported_term = term.unwrap_or_default();
        for entry in entries {
            let kind = u64::from(entry.kind == EntryKind::ConfChange);
            let content = mix(fingerprint(&entry.data) ^ kind);
            let verdict = log.commit(peer.0, reported_term, entry.index, entry.term, content);
            if let Err(violation) = verdict {
                self.violation.get_or_insert(with_region_context(region, violation));
            }
        }
    }

    /// Checks the results of an apply batch. At this point the batch has been written to the
    /// engine, but the store has not received the results yet.
    pub(super) fn on_apply(
        &mut self,
        store_id: StoreId,
        engine: &dyn Engine,
        results: &[Applied<WriteResult>],
    ) {
        let snapshot = engine.snapshot().expect("engine snapshot should succeed");
        let mut regions_changed = false;
        for applied in results {
            for effect in &applied.effects {
                regions_changed |= !matches!(effect, Effect::CompactLog { .. });
                let verdict = self.merges.on_effect(store_id, applied.region_id, effect);
                self.record_verdict(verdict);
                match effect {
                    Effect::ConfChange { .. } => count("conf_changes_applied"),
                    Effect::Split { .. } => count("splits_applied"),
                    Effect::CompactLog { .. } => count("compactions"),
                    Effect::Installed { .. } => count("snapshots_installed"),
                    Effect::Destroyed => count("peers_destroyed"),
                    Effect::Halted => count("replicas_halted"),
                    Effect::Discarded { .. } => count("snapshots_discarded"),
                    Effect::Recovered { region } => {
                        self.on_force_leader(region.id, applied.state.index)
                    }
                    Effect::MergeStep { .. } | Effect::Merged { .. } => {}
                }
            }

            let index = applied.state.index;
            if index.is_multiple_of(COMPARE_INTERVAL) && index > 0 {
                self.compare_content(store_id, &*snapshot, applied);
            }
        }

        if regions_changed {
            self.check_engine(store_id, &*snapshot);
        }
    }

    /// Records that a forced leader took over a region under a new epoch at `index`. Discards the
    /// checker's records of the region's earlier leaders and contents, and of the entries after
    /// `index`.
    fn on_force_leader(&mut self, region: RegionId, index: u64) {
        self.contents.retain(|(id, _), _| *id != region);
        self.leaders.remove(&region);
        if let Some(log) = self.committed.get_mut(&region) {
            log.forget_from(index + 1);
        }
    }

    /// Checks that all replicas of a region have the same content at the same applied index.
    fn compare_content(
        &mut self,
        store_id: StoreId,
        snapshot: &dyn Snapshot,
        applied: &Applied<WriteResult>,
    ) {
        let region_id = applied.region_id;
        // A later task in the same batch may have advanced the region further.
        let current_state = state::apply_state(snapshot, region_id).ok().flatten();
        let Ok(Some(found)) = state::region_state(snapshot, region_id) else { return };
        if found.state != PeerState::Normal || current_state != Some(applied.state) {
            return;
        }

        let Some(hash) = content_hash(snapshot, &found.region.range) else { return };
        let content = hash ^ mix(found.region.epoch.version ^ found.region.epoch.conf_ver << 32);
        let index = applied.state.index;
        let first = *self.contents.entry((region_id, index)).or_insert(content);
        count("contents_compared");
        if first != content {
            let details = format!(
                "region {region_id} on store {store_id} differs from other replicas at index \
                 {index}"
            );
            self.fail("state machine safety", details);
        }
    }

    /// Checks that the live regions in an engine do not overlap.
    fn check_engine(&mut self, store_id: StoreId, snapshot: &dyn Snapshot) {
        let states = state::region_states(snapshot).expect("engine read should succeed");
        let mut live: Vec<Region> = states
            .into_iter()
            .filter(|found| found.state == PeerState::Normal)
            .map(|found| found.region)
            .collect();
        live.sort_unstable_by(|one, other| one.range.start.cmp(&other.range.start));

        for pair in live.windows(2) {
            let end = &pair[0].range.end;
            if end.is_empty() || pair[1].range.start < *end {
                let details =
                    format!("engine of store {store_id}: {:?} and {:?}", pair[0], pair[1]);
                self.fail("regions on a store never overlap", details);
            }
        }

        for region in live {
            self.check_region(store_id, &region);
        }
    }

    /// Records that a peer was destroyed. If that peer was uninitialised, the store may
    /// legitimately create a peer with a lower ID before the next check.
    pub(super) fn on_peer_destroyed(&mut self, store_id: StoreId, region_id: RegionId) {
        let key = (store_id, region_id);
        if self.latest_peers.get(&key).is_some_and(|latest| !latest.had_data) {
            self.latest_peers.remove(&key);
        }
    }

    /// Checks that a store never replaces a peer with a peer that has a lower ID, even when
    /// messages are delayed. A destroyed uninitialised peer is exempt, because the store keeps no
    /// record of that peer except its votes.
    pub(super) fn check_peers(&mut self, store_id: StoreId, store: &Store<WriteResult>) {
        let exists = |region: RegionId| store.applied(region).is_some();
        self.latest_peers.retain(|(store, region), latest| {
            *store != store_id || latest.had_data || exists(*region)
        });

        for (region, peer) in store.peers() {
            let new = LatestPeer { peer, had_data: false };
            let latest = self.latest_peers.entry((store_id, region)).or_insert(new);
            if peer < latest.peer {
                let latest = latest.peer;
                let details = format!(
                    "store {store_id}, region {region}: peer {peer} was created after peer {latest}"
                );
                self.record_verdict(Err(Violation::new(
                    "peer ids on a store only increase",
                    details,
                )));
                return;
            }
            if latest.peer < peer {
                *latest = new;
            }
        }

        for region in store.regions() {
            if let Some(latest) = self.latest_peers.get_mut(&(store_id, region.id)) {
                latest.had_data = true;
            }
        }
    }

    /// Checks a store's regions after they may have changed.
    pub(super) fn check_regions(&mut self, store_id: StoreId, store: &Store<WriteResult>) {
        self.check_peers(store_id, store);

        let regions: Vec<Region> = store.regions().cloned().collect();
        for region in regions {
            self.check_region(store_id, &region);
            let Some(local_peer) = region.peer_on(store_id) else { continue };
            let newest = self.epochs.entry((store_id, local_peer.id)).or_default();
            let current_epoch = region.epoch;
            if current_epoch.conf_ver < newest.conf_ver || current_epoch.version < newest.version {
                let details = format!(
                    "epoch of peer {} of region {} regressed from {newest} to {current_epoch}",
                    local_peer.id, region.id
                );
                self.fail("epochs are monotonic", details);
            } else {
                *newest = current_epoch;
            }
        }
    }

    /// Checks one store's view of a region. The epoch must determine the peers and the range, and
    /// each peer ID must identify a single peer.
    fn check_region(&mut self, store_id: StoreId, region: &Region) {
        match self.regions.get(&(region.id, region.epoch)) {
            Some(known) if known == region => return,
            Some(known) => {
                let details =
                    format!("store {store_id} has {region:?}, but other stores have {known:?}");
                self.fail("epoch determines peers and range", details);
            }
            None => {
                self.regions.insert((region.id, region.epoch), region.clone());
            }
        }

        for peer in &region.peers {
            let location = (region.id, peer.store_id);
            let known = *self.peers.entry(peer.id).or_insert(location);
            if known != location {
                let details =
                    format!("peer {} was used for both {known:?} and {location:?}", peer.id);
                self.fail("peer ids are never reused", details);
            }
        }
    }

    /// Checks that a peer's indexes satisfy `truncated <= applied <= committed <= last`.
    pub(super) fn check_indexes(
        &mut self,
        store_id: StoreId,
        region: RegionId,
        process: &StoreProcess,
    ) {
        let Some(status) = process.store.raft_status(region) else { return };
        let Some(applied) = process.store.applied(region) else { return };
        if applied.index == 0 {
            return;
        }
        let indexes = [status.first_index - 1, applied.index, status.committed, status.last_index];
        // While a snapshot is being installed, the log is already truncated beyond the applied
        // index.
        let is_installing = applied.index < status.first_index - 1;
        if !is_installing && !indexes.is_sorted() {
            let details = format!("store {store_id}, region {region}: {indexes:?}");
            self.fail("truncated <= applied <= committed <= last", details);
        }
    }
}

fn with_region_context(region: RegionId, violation: Violation) -> Violation {
    let details = format!("region {region}: {}", violation.details);
    Violation { details, ..violation }
}

/// Returns a hash of all key-value pairs in `range`, or `None` if some are corrupt.
pub(super) fn content_hash(snapshot: &dyn Snapshot, range: &KeyRange) -> Option<u64> {
    let mut hash = 0;
    walk(snapshot, range, |_, pair| {
        hash = mix(hash ^ fingerprint(pair.key()));
        hash = mix(hash ^ fingerprint(pair.value()));
    })?;
    Some(hash)
}

/// Returns all key-value pairs in `range`, or `None` if some are corrupt.
pub(super) fn pairs(snapshot: &dyn Snapshot, range: &KeyRange) -> Option<Pairs> {
    let mut pairs = Vec::new();
    walk(snapshot, range, |cf, pair| pairs.push((cf, pair.key_bytes(), pair.value_bytes())))?;
    Some(pairs)
}

fn walk(
    snapshot: &dyn Snapshot,
    range: &KeyRange,
    mut visit: impl FnMut(Cf, &dyn Iter),
) -> Option<()> {
    let mut walk = || -> Result<(), engine::Error> {
        for cf in Cf::ALL {
            let mut iter = snapshot.iter(ColumnFamily::from(cf), range)?;
            let mut valid = iter.seek_to_first()?;
            while valid {
                visit(cf, &*iter);
                valid = iter.next()?;
            }
        }
        Ok(())
    };
    walk().inspect_err(|error| assert!(error.is_corrupt_data(), "read failed: {error}")).ok()
}
