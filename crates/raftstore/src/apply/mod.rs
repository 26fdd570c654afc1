//! Applies committed entries of many regions: one engine batch for all of them.
//!
//! The [`Applier`] owns what is applied. It reads no log and sends nothing: it is given entries in order, changes the
//! engine, and says what came of them. Data, region state and apply state of an entry are in one batch (invariant 10 of
//! docs/ARCHITECTURE.md), which is not synced: the Raft log is the journal, and what a crash takes is applied again.
//!
//! The effect of an entry depends on the entry and the state before it alone. It is refused if the region has changed
//! since it was proposed; a failing engine stops the store. There is no third way.

mod changes;
mod region;

use std::{collections::BTreeMap, fmt, sync::Arc};

use engine::{Engine, Family, WriteBatch};
use raft::{ConfChange, Entry, EntryKind};
use types::{
    Bytes, Cf, KeyRange, PeerId, Region, RegionId, TimeStamp, limits,
    marks::{mutant, sometimes},
};

use crate::{
    admin::compact_log,
    command::{AdminCommand, Payload},
    error::{Error, Result},
    snapshot::SnapshotSource,
    state::{self, ApplyState, PeerState, RegionState},
};

pub use changes::Changes;
pub(crate) use region::AppliedRegion;

/// What commands mean. `storage` implements it for raw and transactional commands.
pub trait Machine: Send {
    /// What a command is answered.
    type Answer: fmt::Debug + Send;

    /// Makes the changes of one command. Must depend on the command and the state only: every replica does it.
    ///
    /// # Errors
    /// Those of the engine, which stop the store. A command that makes no sense is answered so.
    fn apply(
        &mut self,
        command: &Bytes,
        changes: &mut Changes<'_>,
    ) -> Result<Self::Answer, engine::Error>;

    /// The data of a region are about to be replaced by those of another store, where versions were removed that reads
    /// below `safe_point` would need ([`Changes::raise_safe_point`]).
    fn installing(&mut self, _safe_point: TimeStamp) {}
}

/// Something to apply. Tasks are done in the order in which they were given.
#[derive(Debug)]
pub enum Task {
    /// A peer begins to live here, as the engine has it.
    Register {
        /// The region.
        region: Arc<Region>,
        /// Its peer on this store.
        peer_id: PeerId,
        /// How far it is applied.
        applied: ApplyState,
    },
    /// Committed entries, without a gap after those before.
    Entries {
        /// Of this region.
        region_id: RegionId,
        /// For this peer of it.
        peer_id: PeerId,
        /// The entries.
        entries: Vec<Entry>,
    },
    /// Replaces the data of a region.
    Install {
        /// The peer that the snapshot is for.
        peer_id: PeerId,
        /// The region as of the snapshot.
        region: Region,
        /// Where the snapshot stands.
        applied: ApplyState,
        /// The data.
        source: Box<dyn SnapshotSource>,
    },
    /// Removes the data of a peer that is gone.
    Destroy {
        /// The region as of its end.
        region: Region,
        /// What no other region of this store has.
        ranges: Vec<KeyRange>,
    },
    /// A peer becomes the only member of its region.
    ForceLeader {
        /// The peer.
        peer_id: PeerId,
        /// The region as it is to be.
        region: Region,
    },
    /// A region begins without data.
    CreateEmpty {
        /// Its only peer.
        peer_id: PeerId,
        /// The region.
        region: Region,
    },
    /// Removes what lies in these ranges, which no region of this store has. Nothing is said of it.
    Sweep {
        /// The ranges.
        ranges: Vec<KeyRange>,
    },
}

/// What came of a task.
#[derive(Debug)]
pub struct Applied<A> {
    /// The region.
    pub region_id: RegionId,
    /// The peer that applied it.
    pub peer_id: PeerId,
    /// What is applied now.
    pub state: ApplyState,
    /// The entries of this task that may have been waited for, in order.
    pub answers: Vec<Answered<A>>,
    /// What has changed, in order.
    pub effects: Vec<Effect>,
    /// How much was written.
    pub written: Written,
}

impl<A> Applied<A> {
    /// The result of a task that applies no entries.
    pub(crate) fn of_effect(
        region_id: RegionId,
        peer_id: PeerId,
        state: ApplyState,
        effect: Effect,
    ) -> Self {
        let (answers, written) = (Vec::new(), Written::default());
        Applied { region_id, peer_id, state, answers, effects: vec![effect], written }
    }
}

/// How much commands have put: by so much the region has grown at most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Pairs.
    pub keys: u64,
}

impl std::ops::AddAssign for Written {
    fn add_assign(&mut self, other: Written) {
        self.bytes += other.bytes;
        self.keys += other.keys;
    }
}

/// What became of an entry.
#[derive(Debug)]
pub struct Answered<A> {
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// What became of it.
    pub outcome: Outcome<A>,
}

/// What became of an entry.
#[derive(Debug)]
pub enum Outcome<A> {
    /// The command was carried out.
    Written(A),
    /// The region itself was changed, to this.
    Changed(Vec<Region>),
    /// The region had changed since: nothing happened.
    EpochNotMatch,
    /// The change makes no sense: nothing happened.
    Refused(&'static str),
}

/// What an entry has changed beside the data.
#[derive(Clone, Debug)]
pub enum Effect {
    /// The core has to be told of this change of the members; the region is this now.
    Members {
        /// The change; one of nobody if it was refused.
        change: ConfChange,
        /// The region afterwards.
        region: Arc<Region>,
    },
    /// The region was cut into these; the first one keeps its id.
    Split {
        /// In the order of their keys.
        regions: Vec<Arc<Region>>,
    },
    /// The log is not needed up to here.
    CompactLog {
        /// The last entry.
        index: u64,
    },
    /// A snapshot has replaced the data: the region is this now.
    Installed {
        /// The region.
        region: Arc<Region>,
    },
    /// The data of a peer that is gone are removed.
    Destroyed,
    /// A region is this store's alone, and its peer is yet to begin.
    Alone {
        /// The region.
        region: Arc<Region>,
    },
}

/// Applies tasks.
pub struct Applier<M> {
    pub(crate) engine: Arc<dyn Engine>,
    machine: M,
    /// Boxed: a region is taken out and put back for each piece of work.
    pub(crate) regions: BTreeMap<RegionId, Box<AppliedRegion>>,
    pub(crate) batch: WriteBatch,
}

impl<M> fmt::Debug for Applier<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Applier").field("regions", &self.regions.len()).finish_non_exhaustive()
    }
}

impl<M: Machine> Applier<M> {
    /// An applier that knows no region yet.
    pub fn new(engine: Arc<dyn Engine>, machine: M) -> Applier<M> {
        Applier { engine, machine, regions: BTreeMap::new(), batch: WriteBatch::new() }
    }

    /// Does `tasks`. When this returns, everything of them is in the engine, not synced.
    ///
    /// # Errors
    /// The engine failed, or an entry makes no sense: the store stops.
    pub fn apply(&mut self, tasks: Vec<Task>) -> Result<Vec<Applied<M::Answer>>> {
        let mut results = Vec::with_capacity(tasks.len());
        for task in tasks {
            match task {
                Task::Register { region, peer_id, applied } => {
                    self.register(region, peer_id, applied)?;
                }
                Task::Entries { region_id, peer_id, entries } => {
                    // A peer that is gone, or whose successor lives here, applies nothing any more.
                    let Some(mut known) = self.regions.remove(&region_id) else { continue };
                    if known.peer_id == peer_id {
                        results.push(self.apply_entries(&mut known, entries)?);
                    }
                    self.regions.insert(region_id, known);
                }
                Task::Install { peer_id, region, applied, source } => {
                    results.push(self.install(peer_id, region, applied, source)?);
                }
                Task::Destroy { region, ranges } => {
                    results.push(self.destroy(region, &ranges)?);
                }
                Task::ForceLeader { peer_id, region } => {
                    results.push(self.apply_force_leader(peer_id, region)?)
                }
                Task::CreateEmpty { peer_id, region } => {
                    results.push(self.apply_create_empty(peer_id, region)?);
                }
                Task::Sweep { ranges } => self.sweep(&ranges)?,
            }
        }
        self.flush()?;
        Ok(results)
    }

    fn register(
        &mut self,
        region: Arc<Region>,
        peer_id: PeerId,
        applied: ApplyState,
    ) -> Result<()> {
        let id = region.id;
        // What a split has just made may not be in the engine yet.
        let safe_point = match self.regions.get(&id).filter(|known| known.peer_id == peer_id) {
            Some(known) => known.safe_point,
            None => state::safe_point(&*self.engine.snapshot()?, id)?,
        };
        let known = AppliedRegion::new(region, peer_id, applied, safe_point);
        self.regions.insert(id, Box::new(known));
        Ok(())
    }

    fn apply_entries(
        &mut self,
        known: &mut AppliedRegion,
        entries: Vec<Entry>,
    ) -> Result<Applied<M::Answer>> {
        let (region_id, peer_id) = (known.region.id, known.peer_id);
        let (mut answers, mut effects) = (Vec::new(), Vec::new());
        let mut written = Written::default();
        if mutant!("applied_index_before_its_effects")
            && let Some(last) = entries.last()
        {
            let state = ApplyState { index: last.index, term: last.term };
            state::put_apply_state(&mut self.batch, region_id, state);
            self.flush()?;
        }
        for entry in entries {
            let (index, term) = (entry.index, entry.term);
            if index <= known.applied.index || known.is_removed {
                continue;
            }
            assert_eq!(index, known.applied.index + 1, "region {region_id}: entries have a gap");
            let outcome = match entry.kind {
                EntryKind::Normal => {
                    self.apply_normal(known, &entry, &mut effects, &mut written)?
                }
                EntryKind::ConfChange => {
                    let change = ConfChange::decode(&entry.data)
                        .map_err(|error| Error::damaged(region_id, error))?;
                    Some(self.apply_conf_change(known, change, &mut effects)?)
                }
            };
            known.applied = ApplyState { index, term };
            if let Some(outcome) = outcome {
                answers.push(Answered { index, term, outcome });
            }
            if limits::WRITE_BATCH_BYTES_MAX < self.batch.bytes() {
                state::put_apply_state(&mut self.batch, region_id, known.applied);
                self.flush()?;
            }
        }
        state::put_apply_state(&mut self.batch, region_id, known.applied);
        Ok(Applied { region_id, peer_id, state: known.applied, answers, effects, written })
    }

    fn apply_normal(
        &mut self,
        known: &mut AppliedRegion,
        entry: &Entry,
        effects: &mut Vec<Effect>,
        written: &mut Written,
    ) -> Result<Option<Outcome<M::Answer>>> {
        let region_id = known.region.id;
        let payload =
            Payload::decode(&entry.data).map_err(|error| Error::damaged(region_id, error))?;
        match payload {
            Payload::Nothing => Ok(None),
            Payload::Write { version, .. }
                if version != known.region.epoch.version
                    && !mutant!("write_applied_after_a_split") =>
            {
                sometimes!("store: a write is refused when it is applied");
                Ok(Some(Outcome::EpochNotMatch))
            }
            Payload::Write { command, .. } => {
                let (applied, safe_point) = (known.applied, &mut known.safe_point);
                let (engine, batch) = (&*self.engine, &mut self.batch);
                let mut changes = Changes::new(engine, batch, region_id, applied, safe_point);
                let answer = self.machine.apply(&command, &mut changes)?;
                *written += changes.finish()?;
                Ok(Some(Outcome::Written(answer)))
            }
            Payload::Admin { epoch, command } => Ok(Some(match command {
                AdminCommand::Split { children } => {
                    self.apply_split(known, epoch, &children, effects)?
                }
                AdminCommand::CompactLog { index } => compact_log::apply(known, index, effects),
            })),
        }
    }

    fn install(
        &mut self,
        peer_id: PeerId,
        region: Region,
        applied: ApplyState,
        mut source: Box<dyn SnapshotSource>,
    ) -> Result<Applied<M::Answer>> {
        let (region_id, region) = (region.id, Arc::new(region));
        let safe_point = source.safe_point();
        self.machine.installing(safe_point);
        let before = self.regions.remove(&region_id).map(|known| known.region.range.clone());
        // What was there may have been more than what comes.
        for range in before.iter().chain([&region.range]) {
            if !mutant!("snapshot_keeps_old_data") {
                self.clear(range)?;
            }
        }
        if mutant!("snapshot_state_before_its_data") {
            self.put_installed(&region, applied, safe_point);
            self.flush()?;
        }
        let mut next = source.next()?;
        while let Some((cf, pairs)) = next {
            let (mut pairs, mut end) = (pairs.into_iter(), None);
            let mut of_family = std::iter::from_fn(|| {
                while end.is_none() {
                    if let Some(pair) = pairs.next() {
                        return Some(pair);
                    }
                    match source.next() {
                        Ok(Some((same, more))) if same == cf => pairs = more.into_iter(),
                        other => end = Some(other),
                    }
                }
                None
            });
            self.engine.load(cf.into(), &mut of_family)?;
            next = end.unwrap_or(Ok(None))?;
        }
        self.put_installed(&region, applied, safe_point);
        self.flush()?;
        let known = AppliedRegion::new(region.clone(), peer_id, applied, safe_point);
        self.regions.insert(region_id, Box::new(known));
        Ok(Applied::of_effect(region_id, peer_id, applied, Effect::Installed { region }))
    }

    pub(crate) fn put_region(&mut self, region: &Region) {
        let state = RegionState { state: PeerState::Normal, region: region.clone() };
        state::put_region_state(&mut self.batch, &state);
    }

    fn put_installed(&mut self, region: &Region, applied: ApplyState, safe_point: TimeStamp) {
        self.put_region(region);
        state::put_apply_state(&mut self.batch, region.id, applied);
        match safe_point {
            TimeStamp::ZERO => state::delete_safe_point(&mut self.batch, region.id),
            safe_point => state::put_safe_point(&mut self.batch, region.id, safe_point),
        }
    }

    fn destroy(&mut self, mut region: Region, ranges: &[KeyRange]) -> Result<Applied<M::Answer>> {
        let region_id = region.id;
        let known = self.regions.remove(&region_id);
        let peer_id = known.as_ref().map_or(PeerId(0), |known| known.peer_id);
        // The store may not have heard of what was applied last: after a split the rest is other regions'.
        let own = known.map(|known| [known.region.range.clone()]);
        let ranges = match &own {
            Some(own) => {
                region.range = own[0].clone();
                &own[..]
            }
            None => ranges,
        };
        let state = RegionState { state: PeerState::Tombstone, region };
        state::put_region_state(&mut self.batch, &state);
        self.flush()?;
        for range in ranges {
            self.clear(range)?;
        }
        // From here on a start finds nothing to remove.
        state::delete_apply_state(&mut self.batch, region_id);
        state::delete_safe_point(&mut self.batch, region_id);
        Ok(Applied::of_effect(region_id, peer_id, ApplyState::default(), Effect::Destroyed))
    }

    fn sweep(&mut self, ranges: &[KeyRange]) -> Result<()> {
        self.flush()?;
        let snapshot = self.engine.snapshot()?;
        for cf in Cf::ALL {
            for range in ranges {
                if snapshot.iter(Family::from(cf), range)?.seek_to_first()? {
                    sometimes!("store: a start removes what no region has");
                    self.engine.delete_range(Family::from(cf), range)?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn clear(&mut self, range: &KeyRange) -> Result<()> {
        self.flush()?;
        for cf in Cf::ALL {
            self.engine.delete_range(Family::from(cf), range)?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        if !self.batch.is_empty() {
            self.engine.write(std::mem::take(&mut self.batch))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
