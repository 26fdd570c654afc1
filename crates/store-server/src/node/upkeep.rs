//! Frees disk space when a store starts and stops.
//!
//! A running store truncates its log, deletes spare segments and compacts its SSTs on timers. A
//! process that lives for a second never reaches them, and a store on a full disk may not get as far
//! as its first tick. A store therefore does this work itself:
//!
//! - At its start, if it is embedded or low on space. That needs no flush, and so no free space.
//! - At its stop, if it has no replicas elsewhere. A replicated store must restart quickly.
//! - After replaying a large log, if it is embedded. Its program may never close it.

use std::{path::PathBuf, sync::Arc, time::Duration};

use engine::{Engine, Snapshot};
use raft_log::{LogBatch, RaftLog, RaftLogWriter};
use raftstore::{
    MergeState, Result,
    snapshot::Snapshots,
    state::{self, ApplyState, FIRST_INDEX, PeerState},
};
use runtime::Fs;
use storage::Storage;
use types::RegionId;

/// A smaller log is not worth the fsyncs that shrink it.
const LOG_BYTES_MIN: u64 = 4 << 20;

/// A server keeps the entries of this many segments for followers and watches, as it does under load.
const SERVER_SEGMENTS: usize = 2;

/// The upkeep starts no further compaction step after this long. The next run continues.
const COMPACTION_TIME: Duration = Duration::from_secs(1);

/// The files of an on-disk store.
#[derive(Clone, Debug)]
pub(crate) struct Upkeep {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) log: RaftLog,
    pub(super) log_fs: Arc<dyn Fs>,
    pub(super) log_dir: PathBuf,
    pub(super) is_embedded: bool,
}

impl Upkeep {
    /// Runs before the raftstore starts.
    pub(super) fn before_start(
        &self,
        writer: &mut RaftLogWriter,
        snapshots: &Snapshots,
        is_low_on_space: bool,
    ) -> Result<()> {
        if continues_engine(&self.log, &*self.engine.snapshot()?, snapshots)? {
            self.engine.delete_orphans()?;
        }
        if (self.is_embedded || is_low_on_space) && self.has_large_log() {
            self.trim(&self.log, writer)?;
        }
        Ok(())
    }

    /// Returns true if an earlier process has left many entries that it has never flushed.
    pub(super) fn needs_flush(&self) -> bool {
        self.is_embedded && self.log.statistics().live_bytes > LOG_BYTES_MIN
    }

    /// Flushes the applied entries, so that they can be truncated, and runs the due compactions.
    pub(super) fn flush_and_compact(&self) -> Result<()> {
        if self.engine.has_space_to_flush() {
            self.engine.flush()?;
        }
        Ok(self.engine.finish_compactions(COMPACTION_TIME)?)
    }

    /// Runs after the raftstore has stopped.
    pub(super) fn after_stop(&self) -> Result<()> {
        self.log.check()?;
        if self.has_large_log() {
            // The raftstore has consumed the writer.
            let fs = Arc::clone(&self.log_fs);
            let (log, mut writer) = RaftLog::open(fs, &self.log_dir, self.log.options())?;
            self.trim(&log, &mut writer)?;
        }
        self.flush_and_compact()
    }

    fn has_large_log(&self) -> bool {
        self.log.statistics().disk_bytes > LOG_BYTES_MIN
    }

    /// Discards the entries that are durable in the engine, and frees their files.
    fn trim(&self, log: &RaftLog, writer: &mut RaftLogWriter) -> Result<()> {
        let mut batch = LogBatch::new();
        if let Some(durable) = self.flush_if_possible()? {
            for record in state::region_states(&*durable)? {
                let id = record.region.id;
                // A sealed region cannot send a snapshot to a follower that lacks the seal.
                let is_sealed = MergeState::load(&*durable, id)?.is_some_and(|it| it.is_sealed());
                let is_alone = self.is_embedded && record.region.peers.len() == 1;
                let keep = if is_alone { 0 } else { SERVER_SEGMENTS };
                if record.state == PeerState::Normal
                    && !is_sealed
                    && let Some(applied) = state::apply_state(&*durable, id)?
                    && log.term(id.0, applied.index).is_ok_and(|term| term == applied.term)
                    && let Some(last_old) = log.last_old_index(id.0, keep)
                {
                    batch.compact_to(id.0, last_old.min(applied.index));
                }
            }
        }

        if !batch.is_empty() {
            log.append(batch)?;
        }
        Ok(writer.shrink()?)
    }

    /// Returns the durable contents of the engine, after a flush if the disk has space for one.
    fn flush_if_possible(&self) -> Result<Option<Arc<dyn Snapshot>>> {
        if self.engine.has_space_to_flush() {
            let snapshot = self.engine.snapshot()?;
            match self.engine.sync() {
                Err(engine::Error::DiskFull { .. }) => {}
                synced => return Ok(synced.map(|()| Some(snapshot))?),
            }
        }
        Ok(self.engine.durable_snapshot()?)
    }
}

/// Returns true if no other store has a replica of this store's regions.
pub(crate) fn is_unreplicated(storage: &Storage) -> bool {
    storage.raft().views().all().iter().all(|view| view.region.peers.len() == 1)
}

/// Returns true if the log and the received snapshots hold every write that the engine lacks. The
/// SSTs that the engine does not list then contain nothing of value.
fn continues_engine(log: &RaftLog, engine: &dyn Snapshot, snapshots: &Snapshots) -> Result<bool> {
    for record in state::region_states(engine)? {
        let id = record.region.id;
        let applied = state::apply_state(engine, id)?.map_or(FIRST_INDEX, |it| it.index);
        let last_index = log.bounds(id.0).map_or(0, |it| it.last_index).max(FIRST_INDEX);
        if record.state == PeerState::Normal && last_index < applied {
            return Ok(false);
        }
    }

    for id in log.regions().into_iter().map(RegionId) {
        let Some(bounds) = log.bounds(id.0) else { continue };
        let base = ApplyState { index: bounds.base_index, term: bounds.base_term };
        let applied = state::apply_state(engine, id)?.map_or(FIRST_INDEX, |it| it.index);
        let is_removed =
            state::region_state(engine, id)?.is_some_and(|it| it.state == PeerState::Tombstone);
        // The raftstore deals with an unreadable snapshot.
        let has_snapshot = || matches!(snapshots.find_received(id, base), Ok(Some(_)));
        if applied < base.index && !is_removed && !has_snapshot() {
            return Ok(false);
        }
    }
    Ok(true)
}
