//! What must hold of stores at every moment.
//!
//! The judge hears what stores do and looks into their engines when regions have changed. What clients saw is judged by
//! `check::history`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use engine::{Engine, Family, Iter, Snapshot};
use raft::{Entry, EntryKind};
use raftstore::{
    Store,
    apply::{Applied, Effect},
    state::{self, PeerState},
};
use types::{Bytes, Cf, KeyRange, PeerId, Region, RegionEpoch, RegionId, StoreId, TimeStamp};

use super::{machine::Answer, process::StoreProcess};
use crate::{
    checker::{Violation, committed::Committed, leaders::Leaders},
    counts::count,
    hash::{fingerprint, mix},
    world::Life,
};

/// Pairs of all families, in the order of families and keys.
pub(super) type Pairs = Vec<(Cf, Bytes, Bytes)>;

/// For so long timestamps may stand still after a start, which begins above all that were reserved.
const PAUSE: Duration = Duration::from_secs(4);

/// So many timestamps may be skipped when a store tells late what it has seen.
const SKIPPED: Duration = Duration::from_secs(240);

/// The state of a region is compared at every index that is a multiple of this.
const COMPARED: u64 = 16;

/// The latest peer of a region on a store.
#[derive(Clone, Copy, Debug)]
struct Lived {
    peer: PeerId,
    /// It knew its region.
    had_data: bool,
}

/// Hears what happens.
#[derive(Debug, Default)]
pub(super) struct Judge {
    /// The first property that did not hold.
    violation: Option<Violation>,
    leaders: BTreeMap<RegionId, Leaders>,
    committed: BTreeMap<RegionId, Committed>,
    /// Regions that have lost their majority for good, and may go on with one peer.
    alone: BTreeSet<RegionId>,
    /// The content of a region at an index.
    contents: BTreeMap<(RegionId, u64), u64>,
    /// Every region that ever was.
    regions: BTreeMap<(RegionId, RegionEpoch), Region>,
    /// Where each peer lives.
    peers: BTreeMap<PeerId, (RegionId, StoreId)>,
    /// The newest epoch that a peer has known since its store was started.
    epochs: BTreeMap<(StoreId, PeerId), RegionEpoch>,
    /// The latest peer of a region on a store since the store was started.
    lived: BTreeMap<(StoreId, RegionId), Lived>,
    /// The latest timestamp that the scheduler has given to anybody.
    timestamp: TimeStamp,
    /// All of them.
    timestamps: BTreeSet<TimeStamp>,
    /// The first one since somebody leads the schedulers, and when that was by his clock.
    first: Option<(Life, Duration, TimeStamp)>,
    /// The ids that the scheduler has given to anybody.
    ids: BTreeSet<u64>,
}

impl Judge {
    /// Something did not hold.
    pub(super) fn fails(&mut self, property: &'static str, details: impl Into<String>) {
        self.keep(Err(Violation::new(property, details)));
    }

    fn keep(&mut self, verdict: Result<(), Violation>) {
        if let Err(violation) = verdict {
            self.violation.get_or_insert(violation);
        }
    }

    /// What did not hold, if something did not.
    pub(super) fn verdict(&mut self) -> Result<(), Violation> {
        self.violation.take().map_or(Ok(()), Err)
    }

    /// The latest timestamp that somebody has.
    pub(super) fn latest_timestamp(&self) -> TimeStamp {
        self.timestamp
    }

    /// Another scheduler leads, or the same one again.
    pub(super) fn hears_of_leader(&mut self) {
        count("schedulers_elected");
        self.first = None;
    }

    /// The scheduler gives a timestamp to somebody. `known` was the latest one when he asked.
    pub(super) fn hears_timestamp(
        &mut self,
        timestamp: TimeStamp,
        known: TimeStamp,
        (life, now): (Life, Duration),
    ) {
        if timestamp <= known {
            self.fails("timestamps never go back", format!("{timestamp} after {known}"));
        }
        if !self.timestamps.insert(timestamp) {
            self.fails("no timestamp comes twice", format!("{timestamp}"));
        }
        self.timestamp = self.timestamp.max(timestamp);
        self.first = self.first.filter(|(known, ..)| *known == life);
        let (_, since, first) = *self.first.get_or_insert((life, now, timestamp));
        // Answers may overtake each other.
        let passed = timestamp.physical_ms().saturating_sub(first.physical_ms());
        let (passed, time) = (Duration::from_millis(passed), now.saturating_sub(since));
        if passed + PAUSE < time * 9 / 10 || time * 11 / 10 + SKIPPED < passed {
            let details = format!("{timestamp} comes {time:?} after {first}");
            self.fails("timestamps pass as time does", details);
        }
    }

    /// The scheduler gives ids to somebody.
    pub(super) fn hears_ids(&mut self, ids: Vec<u64>) {
        if let Some(twice) = ids.into_iter().find(|id| !self.ids.insert(*id)) {
            self.fails("no id comes twice", format!("{twice}"));
        }
    }

    /// The scheduler has old data: ids that no store has heard of may come again. So may that of a peer which was added, and
    /// removed before it had data: nobody remembers it.
    pub(super) fn forgets_ids(&mut self) {
        self.ids.clear();
        let newest: BTreeMap<RegionId, &Region> =
            self.regions.iter().map(|((id, _), region)| (*id, region)).collect();
        let members = newest.values().flat_map(|region| &region.peers).map(|peer| peer.id);
        let members: BTreeSet<PeerId> = members.collect();
        self.peers.retain(|peer, _| members.contains(peer));
    }

    /// Terms that had a leader, over all regions.
    pub(super) fn elections(&self) -> u64 {
        self.leaders.values().map(Leaders::elections).sum()
    }

    /// Entries that were committed, over all regions.
    pub(super) fn committed(&self) -> u64 {
        self.committed.values().map(|log| log.last() - state::FIRST_INDEX).sum()
    }

    /// Regions that ever were.
    pub(super) fn regions(&self) -> u64 {
        self.committed.len() as u64
    }

    /// A store has been started: what its peers know may be older than before.
    pub(super) fn starts(&mut self, store_id: StoreId, process: &StoreProcess) {
        self.epochs.retain(|(store, _), _| *store != store_id);
        self.lived.retain(|(store, _), _| *store != store_id);
        self.sees_regions(store_id, &process.store);
    }

    /// A peer leads.
    pub(super) fn leads(&mut self, region: RegionId, process: &StoreProcess) {
        let Some(status) = process.store.raft_status(region) else { return };
        if status.role != raft::RoleKind::Leader {
            return;
        }
        let before = status.first_index - 1;
        let verdict =
            self.leaders.entry(region).or_default().leads(status.id, status.term).and_then(|()| {
                let Some(committed) = self.committed.get(&region) else { return Ok(()) };
                let term_at = |index| process.log.term(region.0, index).ok();
                committed.leads(status.id, status.term, before, term_at)
            });
        self.keep(verdict.map_err(|violation| of_region(region, violation)));
    }

    /// A region is about to be brought back by one peer, without those that it has lost.
    pub(super) fn may_go_on_alone(&mut self, region: RegionId) {
        self.alone.insert(region);
    }

    /// A peer says in some term that entries are committed. Without a term it carries out the rest of its log, to go on alone:
    /// what the lost ones had committed in place of that is lost with them.
    pub(super) fn commits(
        &mut self,
        region: RegionId,
        peer: PeerId,
        term: Option<u64>,
        entries: &[Entry],
    ) {
        let log =
            self.committed.entry(region).or_insert_with(|| Committed::after(state::FIRST_INDEX));
        if let (None, Some(first)) = (term, entries.first())
            && self.alone.remove(&region)
        {
            log.forget_from(first.index);
            self.contents.retain(|(id, index), _| *id != region || *index < first.index);
        }
        let known_in = term.unwrap_or_default();
        for entry in entries {
            let kind = u64::from(entry.kind == EntryKind::ConfChange);
            let content = mix(fingerprint(&entry.data) ^ kind);
            let verdict = log.commit(peer.0, known_in, entry.index, entry.term, content);
            if let Err(violation) = verdict {
                self.violation.get_or_insert(of_region(region, violation));
            }
        }
    }

    /// The applier of a store has done something; its engine has it, and the store does not know it yet.
    pub(super) fn applies(
        &mut self,
        store_id: StoreId,
        engine: &dyn Engine,
        results: &[Applied<Answer>],
    ) {
        let snapshot = engine.snapshot().expect("the memory engine has snapshots");
        let mut moved = false;
        for applied in results {
            for effect in &applied.effects {
                moved |= !matches!(effect, Effect::CompactLog { .. });
                match effect {
                    Effect::Members { .. } => count("conf_changes_applied"),
                    Effect::Split { .. } => count("splits_applied"),
                    Effect::CompactLog { .. } => count("compactions"),
                    Effect::Installed { .. } => count("snapshots_installed"),
                    Effect::Destroyed => count("peers_destroyed"),
                    Effect::Alone { region } => self.begins_alone(region.id, applied.state.index),
                    #[allow(unreachable_patterns, reason = "effects are added to")]
                    _ => {}
                }
            }
            let index = applied.state.index;
            if index.is_multiple_of(COMPARED) && index > 0 {
                self.compare_content(store_id, &*snapshot, applied);
            }
        }
        if moved {
            self.look_at_engine(store_id, &*snapshot);
        }
    }

    /// A region is one peer's, under another epoch at the index where it was: whatever the lost ones had beyond that is nobody's.
    fn begins_alone(&mut self, region: RegionId, index: u64) {
        self.contents.retain(|(id, _), _| *id != region);
        self.leaders.remove(&region);
        if let Some(log) = self.committed.get_mut(&region) {
            log.forget_from(index + 1);
        }
    }

    /// Equal states at equal indexes.
    fn compare_content(
        &mut self,
        store_id: StoreId,
        snapshot: &dyn Snapshot,
        applied: &Applied<Answer>,
    ) {
        let region_id = applied.region_id;
        // A later task of the same batch may have moved it on.
        let now = state::apply_state(snapshot, region_id).ok().flatten();
        let Ok(Some(found)) = state::region_state(snapshot, region_id) else { return };
        if found.state != PeerState::Normal || now != Some(applied.state) {
            return;
        }
        let content = content_of(snapshot, &found.region.range)
            ^ mix(found.region.epoch.version ^ found.region.epoch.conf_ver << 32);
        let index = applied.state.index;
        let first = *self.contents.entry((region_id, index)).or_insert(content);
        count("contents_compared");
        if first != content {
            let details =
                format!("region {region_id} at {index}: store {store_id} differs from others");
            self.fails("equal states at equal indexes", details);
        }
    }

    /// No two live regions of an engine overlap.
    fn look_at_engine(&mut self, store_id: StoreId, snapshot: &dyn Snapshot) {
        let states = state::region_states(snapshot).expect("the memory engine can be read");
        let mut live: Vec<Region> = states
            .into_iter()
            .filter(|found| found.state == PeerState::Normal)
            .map(|found| found.region)
            .collect();
        live.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        for pair in live.windows(2) {
            let end = &pair[0].range.end;
            if end.is_empty() || pair[1].range.start < *end {
                let details =
                    format!("engine of store {store_id}: {:?} and {:?}", pair[0], pair[1]);
                self.fails("ranges on a store never overlap", details);
            }
        }
        for region in live {
            self.sees(store_id, &region);
        }
    }

    /// A peer is gone. If it was only spoken to, somebody older may be before anybody looks again.
    pub(super) fn sees_gone(&mut self, store_id: StoreId, region_id: RegionId) {
        let key = (store_id, region_id);
        if self.lived.get(&key).is_some_and(|latest| !latest.had_data) {
            self.lived.remove(&key);
        }
    }

    /// Ids grow: a peer of a region is never followed by one that is older, whatever a store hears late. Who was only spoken
    /// to may be, after it has gone: it has left nothing but votes.
    pub(super) fn sees_peers(&mut self, store_id: StoreId, store: &Store<Answer>) {
        let is_there = |region: RegionId| store.applied(region).is_some();
        self.lived.retain(|(store, region), latest| {
            *store != store_id || latest.had_data || is_there(*region)
        });
        for (region, peer) in store.peers() {
            let new = Lived { peer, had_data: false };
            let latest = self.lived.entry((store_id, region)).or_insert(new);
            if peer < latest.peer {
                let latest = latest.peer;
                let details =
                    format!("store {store_id}, region {region}: {peer} lives there after {latest}");
                self.keep(Err(Violation::new("a peer is never followed by an older one", details)));
                return;
            }
            if latest.peer < peer {
                *latest = new;
            }
        }
        for region in store.regions() {
            if let Some(latest) = self.lived.get_mut(&(store_id, region.id)) {
                latest.had_data = true;
            }
        }
    }

    /// The regions of a store may have changed.
    pub(super) fn sees_regions(&mut self, store_id: StoreId, store: &Store<Answer>) {
        if let Err(both) = store.check_ranges() {
            self.fails("ranges on a store never overlap", format!("store {store_id}: {both:?}"));
        }
        self.sees_peers(store_id, store);
        let regions: Vec<Region> = store.regions().cloned().collect();
        for region in regions {
            self.sees(store_id, &region);
            let Some(own) = region.peer_on(store_id) else { continue };
            let newest = self.epochs.entry((store_id, own.id)).or_default();
            let now = region.epoch;
            if now.conf_ver < newest.conf_ver || now.version < newest.version {
                let details =
                    format!("peer {} of region {}: {newest}, then {now}", own.id, region.id);
                self.fails("epochs only grow", details);
            } else {
                *newest = now;
            }
        }
    }

    /// A region as some store knows it: an epoch says everything of it, and a peer id is of one peer.
    fn sees(&mut self, store_id: StoreId, region: &Region) {
        match self.regions.get(&(region.id, region.epoch)) {
            Some(known) if known == region => return,
            Some(known) => {
                let details = format!("store {store_id} has {region:?}, others {known:?}");
                self.fails("an epoch says who the members are and what the range is", details);
            }
            None => {
                self.regions.insert((region.id, region.epoch), region.clone());
            }
        }
        for peer in &region.peers {
            let home = (region.id, peer.store_id);
            let known = *self.peers.entry(peer.id).or_insert(home);
            if known != home {
                let details = format!("peer {}: {known:?}, then {home:?}", peer.id);
                self.fails("a peer id is never used again", details);
            }
        }
    }

    /// The numbers of a region on a store are in order: truncated <= applied <= committed <= last.
    pub(super) fn sees_numbers(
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
        let numbers = [status.first_index - 1, applied.index, status.committed, status.last_index];
        // A snapshot that is being installed is committed already.
        let installs = applied.index < status.first_index - 1;
        if !installs && !numbers.is_sorted() {
            let details = format!("store {store_id}, region {region}: {numbers:?}");
            self.fails("truncated <= applied <= committed <= last", details);
        }
    }
}

fn of_region(region: RegionId, violation: Violation) -> Violation {
    let details = format!("region {region}: {}", violation.details);
    Violation { details, ..violation }
}

/// A number that stands for the pairs of a range.
pub(super) fn content_of(snapshot: &dyn Snapshot, range: &KeyRange) -> u64 {
    let mut hash = 0;
    walk(snapshot, range, |_, pair| {
        hash = mix(hash ^ fingerprint(pair.key()));
        hash = mix(hash ^ fingerprint(pair.value()));
    });
    hash
}

/// The pairs of a range.
pub(super) fn pairs(snapshot: &dyn Snapshot, range: &KeyRange) -> Pairs {
    let mut pairs = Vec::new();
    walk(snapshot, range, |cf, pair| pairs.push((cf, pair.key_bytes(), pair.value_bytes())));
    pairs
}

fn walk(snapshot: &dyn Snapshot, range: &KeyRange, mut see: impl FnMut(Cf, &dyn Iter)) {
    let mut walk = || -> Result<(), engine::Error> {
        for cf in Cf::ALL {
            let mut iter = snapshot.iter(Family::from(cf), range)?;
            let mut valid = iter.seek_to_first()?;
            while valid {
                see(cf, &*iter);
                valid = iter.next()?;
            }
        }
        Ok(())
    };
    walk().expect("the memory engine can be read");
}
