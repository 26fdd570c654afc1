//! The tasks that replace or delete all data of a replica, without blocking other regions.
//!
//! Each task has three steps. The applier first unregisters the replica, and writes the metadata
//! that makes a restart repeat the task. The driver then runs a [`RangeJob`] on another thread.
//! Finally, the applier writes the metadata that marks the task as complete, and reports the result.
//! Tasks that depend on the replica wait in the meantime (`deferred.rs`).

use std::sync::Arc;

use engine::Engine;
use types::{Cf, KeyRange, PeerId, Region, RegionId, TimeStamp, marks::sometimes};

use super::{Applied, AppliedRegion, Applier, Effect, StateMachine};
use crate::{
    error::{Error, Result},
    merge_state::MergeState,
    snapshot::StoredSnapshot,
    state::{self, ApplyState, PeerState, RegionState},
};

/// The slow part of an apply task. A driver must run the jobs one at a time and in order, and pass
/// each result to the applier as [`Task::Finish`](super::Task::Finish).
#[derive(Debug)]
pub struct RangeJob {
    /// The ranges to delete, apart from the range that `source` replaces.
    obsolete: Vec<KeyRange>,
    source: Option<Box<Result<StoredSnapshot>>>,
    purpose: Purpose,
}

/// The result of a [`RangeJob`].
#[derive(Debug)]
pub struct RangeJobResult {
    obsolete: Vec<KeyRange>,
    purpose: Purpose,
    error: Option<Box<Error>>,
}

/// The task that a job belongs to.
#[derive(Debug)]
enum Purpose {
    /// `merged` is the effect of a merge that the snapshot includes.
    Install {
        replica: Box<AppliedRegion>,
        merged: Option<Box<Effect>>,
    },
    Destroy {
        region_id: RegionId,
        peer_id: PeerId,
    },
    Sweep,
}

impl RangeJob {
    /// Deletes and loads the job's data.
    pub fn run(self, engine: &dyn Engine) -> RangeJobResult {
        let RangeJob { obsolete, source, purpose } = self;
        let mut result = obsolete.iter().try_for_each(|range| match purpose {
            Purpose::Sweep => sweep(engine, range),
            _ => clear(engine, range),
        });

        if let (Some(source), Purpose::Install { replica, .. }) = (source, &purpose) {
            result = result.and(*source).and_then(|source| source.install(engine));
            if result.is_err() {
                result = clear(engine, &replica.region.range).and(result);
            }
        }
        RangeJobResult { obsolete, purpose, error: result.err().map(Box::new) }
    }
}

impl RangeJobResult {
    /// Returns the error that the driver should log. The applier discards a replica whose
    /// installation failed, and the next startup deletes any data that remains.
    pub fn error(&self) -> Option<&Error> {
        self.error.as_deref()
    }

    /// Returns the job's region, if it has one.
    pub fn region_id(&self) -> Option<RegionId> {
        match &self.purpose {
            Purpose::Install { replica, .. } => Some(replica.region.id),
            Purpose::Destroy { region_id, .. } => Some(*region_id),
            Purpose::Sweep => None,
        }
    }
}

impl<M: StateMachine> Applier<M> {
    /// Returns the jobs that earlier calls to [`Applier::apply`] have started.
    pub fn take_jobs(&mut self) -> Vec<RangeJob> {
        std::mem::take(&mut self.jobs)
    }

    /// Starts replacing a region's data and state with those of a snapshot.
    pub(super) fn start_install(
        &mut self,
        peer_id: PeerId,
        region: Region,
        applied: ApplyState,
        source: Box<Result<StoredSnapshot>>,
    ) {
        let region = Arc::new(region);
        let mut replica = AppliedRegion::new(region.clone(), peer_id, applied, TimeStamp::ZERO);
        if let Ok(source) = &*source {
            self.restore_header(&mut replica, source);
        }

        // Drop the old replica, and the source of a merge that the snapshot includes.
        let mut regions = vec![region.id];
        let mut obsolete = Vec::new();
        let mut merged = None;
        if let Some(old) = self.regions.remove(&region.id) {
            self.mark_incomplete(&old, applied);
            obsolete.extend(beyond(&old.region.range, &region.range));
            merged = self.absorb_by_snapshot(old.merge.as_deref(), &region);
        }
        if let Some(Effect::Merged { source, .. }) = &merged {
            regions.push(source.id);
            obsolete.extend(beyond(&source.range, &region.range));
        }

        let purpose = Purpose::Install { replica: Box::new(replica), merged: merged.map(Box::new) };
        self.start_job(regions, RangeJob { obsolete, source: Some(source), purpose });
    }

    /// Writes the tombstone of a peer, and starts deleting its data. Returns the result at once if
    /// there is no data.
    pub(super) fn start_destroy(
        &mut self,
        mut region: Region,
        mut ranges: Vec<KeyRange>,
    ) -> Option<Applied<M::Response>> {
        let region_id = region.id;
        let mut peer_id = PeerId(0);

        // Prefer the applier's range to the ranges in the task. The store may not know yet that a
        // recently applied split moved part of the old range to other regions.
        if let Some(replica) = self.regions.remove(&region_id) {
            peer_id = replica.peer_id;
            region.range = replica.region.range.clone();
            ranges = vec![region.range.clone()];
        }

        // Write the tombstone first, so that a crash cannot leave a live peer with partial data.
        let state = RegionState { state: PeerState::Tombstone, region };
        state::put_region_state(&mut self.batch, &state);
        if ranges.is_empty() {
            return Some(self.finish_destroy(region_id, peer_id));
        }

        let purpose = Purpose::Destroy { region_id, peer_id };
        self.start_job(vec![region_id], RangeJob { obsolete: ranges, source: None, purpose });
        None
    }

    /// Starts deleting data that belongs to no region.
    pub(super) fn start_sweep(&mut self, obsolete: Vec<KeyRange>) {
        self.start_job(Vec::new(), RangeJob { obsolete, source: None, purpose: Purpose::Sweep });
    }

    /// Completes the task of the oldest job.
    pub(super) fn finish_job(
        &mut self,
        result: RangeJobResult,
    ) -> Result<Option<Applied<M::Response>>> {
        let RangeJobResult { obsolete, purpose, error } = result;
        self.engine.check_poison()?;
        self.flush()?;

        match purpose {
            Purpose::Sweep => Ok(None),
            Purpose::Destroy { region_id, peer_id } => {
                for range in &obsolete {
                    self.reload(range)?;
                }
                Ok(Some(self.finish_destroy(region_id, peer_id)))
            }
            Purpose::Install { replica, merged } => {
                self.reload(&replica.region.range)?;
                let mut applied = match error {
                    None => {
                        let snapshot = self.engine.snapshot()?;
                        crate::tombstones::revive(&*snapshot, &mut self.batch, replica.region.id)?;
                        self.finish_install(replica)
                    }
                    Some(_) => self.discard(&replica, obsolete),
                };
                applied.effects.splice(..0, merged.map(|merged| *merged));
                Ok(Some(applied))
            }
        }
    }

    /// Deletes the data in `range` on the applier's own thread.
    pub(crate) fn clear(&mut self, range: &KeyRange) -> Result<()> {
        self.flush()?;
        clear(&*self.engine, range)?;
        self.reload(range)
    }

    /// Queues a job. The driver gets it only after the pending batch has been written.
    fn start_job(&mut self, regions: Vec<RegionId>, job: RangeJob) {
        self.deferred.on_job_started(regions);
        self.jobs.push(job);
    }

    /// Takes the safe points and the merge state from a snapshot. The safe points are raised before
    /// the data is replaced, because the snapshot may lack versions below them.
    fn restore_header(&mut self, replica: &mut AppliedRegion, source: &StoredSnapshot) {
        let header = &source.header;
        if let Some(raised) = self.machine.raise_keyspaces(&header.keyspaces) {
            state::put_keyspace_safe_points(&mut self.batch, &raised);
        }
        self.machine.before_install(header.safe_point);

        replica.safe_point = header.safe_point;
        replica.merge = header.merge.clone().map(Box::new);
    }

    /// Makes a restart resume the installation of a snapshot at `position`, which requires an
    /// applied index below that position. A replica that is rebuilt may already have reached it.
    fn mark_incomplete(&mut self, old: &AppliedRegion, position: ApplyState) {
        if old.applied.index >= position.index {
            let before = ApplyState { index: position.index - 1, ..position };
            state::put_apply_state(&mut self.batch, old.region.id, before);
        }
    }

    /// Tells the state machine that the data in `range` has changed.
    fn reload(&mut self, range: &KeyRange) -> Result<()> {
        match self.machine.after_replace(&*self.engine, range) {
            // The engine has logged the corruption, and the store rebuilds the replica.
            Err(error) if error.is_corrupt_data() => Ok(()),
            result => Ok(result?),
        }
    }

    fn finish_install(&mut self, replica: Box<AppliedRegion>) -> Applied<M::Response> {
        let region_id = replica.region.id;
        self.put_installed(&replica);

        let merge = replica.merge.as_deref().cloned();
        let installed = Effect::Installed { region: replica.region.clone(), merge };
        let applied = Applied::from_effect(region_id, replica.peer_id, replica.applied, installed);
        self.regions.insert(region_id, replica);
        applied
    }

    fn put_installed(&mut self, replica: &AppliedRegion) {
        let region_id = replica.region.id;
        self.put_region(&replica.region);
        state::put_apply_state(&mut self.batch, region_id, replica.applied);
        MergeState::save(&mut self.batch, region_id, replica.merge.as_deref());
        match replica.safe_point {
            TimeStamp::ZERO => state::delete_safe_point(&mut self.batch, region_id),
            safe_point => state::put_safe_point(&mut self.batch, region_id, safe_point),
        }
    }

    /// Deletes the records of a replica whose installation has failed.
    fn discard(
        &mut self,
        replica: &AppliedRegion,
        mut ranges: Vec<KeyRange>,
    ) -> Applied<M::Response> {
        let region_id = replica.region.id;
        state::delete_region_state(&mut self.batch, region_id);
        state::delete_peer_records(&mut self.batch, region_id);

        ranges.push(replica.region.range.clone());
        let discarded = Effect::Discarded { ranges };
        Applied::from_effect(region_id, replica.peer_id, replica.applied, discarded)
    }

    fn finish_destroy(&mut self, region_id: RegionId, peer_id: PeerId) -> Applied<M::Response> {
        // Deleting the apply state marks the cleanup as complete, so that a restart does not repeat
        // the cleanup.
        state::delete_peer_records(&mut self.batch, region_id);
        Applied::from_effect(region_id, peer_id, ApplyState::default(), Effect::Destroyed)
    }
}

/// Returns the part of `old` after the end of `new`. No part is before `new`, because a region keeps
/// its start key for its whole life.
fn beyond(old: &KeyRange, new: &KeyRange) -> Option<KeyRange> {
    let rest = old.intersect(&KeyRange::new(new.end.clone(), ""));
    (!new.end.is_empty() && !rest.is_empty()).then_some(rest)
}

fn clear(engine: &dyn Engine, range: &KeyRange) -> Result<()> {
    for cf in Cf::ALL {
        engine.delete_range(cf.into(), range)?;
    }
    Ok(())
}

/// Like [`clear`], but writes nothing if the range is empty.
fn sweep(engine: &dyn Engine, range: &KeyRange) -> Result<()> {
    let snapshot = engine.snapshot()?;
    for cf in Cf::ALL {
        let first = snapshot.iter(cf.into(), range).and_then(|mut iter| iter.seek_to_first());
        if first.as_ref().is_err_and(engine::Error::is_corrupt_data) || first? {
            sometimes!("store: leftover data outside any region is deleted");
            engine.delete_range(cf.into(), range)?;
        }
    }
    Ok(())
}
