//! Detects that a store has gone back in time, as after the restore of a volume snapshot.
//!
//! The *log mark* is a counter in the Raft log that grows with the log's writes. The store tells its
//! durable mark to *witnesses*: the scheduler, and the stores with which it shares a region. A
//! witness that knows a higher mark than the log has proves that the log has lost durable writes.
//! The store then resets all its replicas (`reset.rs`).
//!
//! | witness | learns the mark | keeps it | is asked |
//! |---|---|---|---|
//! | scheduler | after the fsync | in memory | at registration, before the store opens |
//! | other store | with each echo | in its engine | with each echo, from the first tick on |
//!
//! The mark has the encoding of a hard state and belongs to region 0, so that the log needs no
//! record kind for it.

use std::collections::BTreeMap;

use engine::{ColumnFamily, Snapshot, WriteBatch};
use raft::HardState;
use raft_log::{LogBatch, RaftLog, Ticket};
use types::{RegionId, StoreId, codec::Writer, marks::mutant};

use super::{Context, DiskSpace, Output, Store, hard_state};
use crate::{apply::Task, error::Result, message::Echo, state};

/// The pseudo region of the log mark, and of the engine's store-wide records.
pub(super) const STORE: RegionId = RegionId(0);

/// The number of marks that may follow each other at once. One more is allowed per tick. A store
/// with little traffic thus marks every write, and a busy one adds ten records per second.
const BURST_MARKS: u32 = 10;

/// How far a reset moves the mark past the evidence, so that other witnesses cause no second reset.
/// A busy store needs 19 days for this many marks.
const RESET_MARKS: u64 = 1 << 24;

/// The marks per millisecond by which a clock is converted. The result stays ahead of any log.
const MARKS_PER_MS: u64 = 1 << 20;

/// The interval at which a store writes the marks of other stores to its engine.
const SAVE_TICKS: u64 = 100;

/// The number of other stores whose marks are kept. The lowest IDs, which are the oldest, go first.
const WITNESSED_MAX: usize = 1024;

/// Returns the log's mark, or 0 if it has none.
///
/// # Errors
/// Returns an error if the mark is corrupt.
pub fn log_mark(log: &RaftLog) -> Result<u64> {
    Ok(hard_state(log, STORE)?.map_or(0, |state| state.commit))
}

/// Returns whether a witness's mark proves that a log with `mark` has lost durable writes.
pub(super) fn proves_rollback(witnessed: u64, mark: u64) -> bool {
    witnessed > mark && !mutant!("rollback_is_ignored")
}

/// Moves the mark past `witnessed`. Call this after all replicas are reset, because a crash keeps a
/// prefix of the log's writes. Returns the ticket and the new mark.
pub(super) fn skip_marks(log: &RaftLog, witnessed: u64) -> Result<(Ticket, u64)> {
    let mark = log_mark(log)?.max(witnessed).saturating_add(RESET_MARKS);
    let mut batch = LogBatch::new();
    put_mark(&mut batch, mark);
    Ok((log.append(batch)?, mark))
}

/// Returns a bound on the marks that any log has had until the Unix time `now_ms`.
pub(super) fn mark_bound(now_ms: u64) -> u64 {
    now_ms.saturating_mul(MARKS_PER_MS)
}

fn put_mark(batch: &mut LogBatch, mark: u64) {
    batch.put_state(STORE.0, HardState { commit: mark, ..HardState::default() }.encode());
}

/// This store's mark, and the marks of the stores for which it is a witness.
#[derive(Debug, Default)]
pub(crate) struct LogMarks {
    durable: u64,
    /// The next mark, with the ticket of its write.
    unsynced: Option<(Ticket, u64)>,
    /// The part of [`BURST_MARKS`] that is used up.
    recent: u32,
    /// Whether this process has reset its replicas. It cannot go back in time again while it runs.
    has_reset: bool,
    witnessed: BTreeMap<StoreId, u64>,
    has_unsaved: bool,
}

impl LogMarks {
    pub(super) fn load(log: &RaftLog, engine: &dyn Snapshot) -> Result<LogMarks> {
        let key = state::meta_key(STORE, state::WITNESSED_MARKS);
        let witnessed = state::read(engine, &key, |bytes| {
            let mut reader = state::payload(bytes)?;
            let mut marks = BTreeMap::new();
            for _ in 0..reader.u32()? {
                marks.insert(StoreId(reader.u64()?), reader.u64()?);
            }
            reader.finish().map(|()| marks)
        })?;

        let witnessed = witnessed.unwrap_or_default();
        Ok(LogMarks { durable: log_mark(log)?, witnessed, ..LogMarks::default() })
    }

    /// Adds the next mark to a batch that needs an fsync, if one is due. The caller must pass it to
    /// [`LogMarks::on_appended`].
    pub(super) fn add_to<A>(&mut self, cx: &Context<A>, batch: &mut LogBatch) -> Option<u64> {
        if self.recent >= BURST_MARKS || self.unsynced.is_some() || !cx.config.has_log_mark {
            return None;
        }
        self.recent += 1;
        let mark = self.durable.saturating_add(1);
        put_mark(batch, mark);
        Some(mark)
    }

    pub(super) fn on_appended(&mut self, ticket: Ticket, mark: u64) {
        self.unsynced = Some((ticket, mark));
    }

    pub(super) fn on_log_synced<A>(&mut self, cx: &mut Context<A>, durable: Ticket) {
        if let Some((_, mark)) = self.unsynced.take_if(|(ticket, _)| *ticket <= durable) {
            self.durable = mark;
            if cx.config.has_log_mark {
                cx.out.push(Output::ReportLogMark(mark));
            }
        }
    }

    /// Records that the store has reset its replicas because of a witness's mark.
    pub(super) fn on_reset(&mut self, log: &RaftLog, witnessed: u64) -> Result<()> {
        self.has_reset = true;
        self.unsynced = Some(skip_marks(log, witnessed)?);
        Ok(())
    }

    pub(super) fn tick<A>(&mut self, cx: &mut Context<A>, disk_space: DiskSpace) {
        self.recent = self.recent.saturating_sub(1);

        let is_due = self.has_unsaved && cx.ticks.is_multiple_of(SAVE_TICKS);
        if is_due && disk_space == DiskSpace::Sufficient {
            self.has_unsaved = false;
            let marks = self.witnessed.iter().map(|(store, mark)| (*store, *mark)).collect();
            cx.out.push(Output::Apply(Task::SaveWitnessedMarks(marks)));
        }
    }

    /// Returns an echo of `tick` for the store `to`.
    pub(super) fn echo<A>(&self, cx: &Context<A>, to: StoreId, tick: u64) -> Echo {
        let log_mark = if cx.config.has_log_mark { self.durable } else { 0 };
        Echo { tick, log_mark, witnessed_mark: self.witnessed.get(&to).copied().unwrap_or(0) }
    }

    fn witness(&mut self, store: StoreId, mark: u64) {
        if mark > self.witnessed.get(&store).copied().unwrap_or(0) {
            self.witnessed.insert(store, mark);
            self.has_unsaved = true;
        }
        if self.witnessed.len() > WITNESSED_MAX {
            self.witnessed.pop_first();
        }
    }
}

/// Writes the marks of other stores to `batch`.
pub(crate) fn put_witnessed_marks(batch: &mut WriteBatch, marks: &[(StoreId, u64)]) {
    let mut payload = Writer::new();
    payload.u32(u32::try_from(marks.len()).expect("the count should be at most WITNESSED_MAX"));
    for (store, mark) in marks {
        payload.u64(store.0).u64(*mark);
    }
    let key = state::meta_key(STORE, state::WITNESSED_MARKS);
    batch.put(ColumnFamily::Meta, key, state::record(&payload.finish()));
}

impl<A> Store<A> {
    /// Records the mark of the store `from`, and checks the mark that it knows of this store.
    pub(super) fn compare_marks(&mut self, from: StoreId, echo: Echo) -> Result<()> {
        // Only a reset moves a mark this far. It ends the store's leaderships, and the store may lack
        // those replicas now, so they cannot wake their followers.
        let known = self.marks.witnessed.get(&from).copied().unwrap_or(0);
        if echo.log_mark.saturating_sub(known) >= RESET_MARKS / 2 {
            self.hibernator.wake_followers_of(&mut self.cx, from);
        }

        self.marks.witness(from, echo.log_mark);
        if !self.marks.has_reset && proves_rollback(echo.witnessed_mark, self.marks.durable) {
            self.reset_running_peers(from, echo.witnessed_mark)?;
        }
        Ok(())
    }
}
