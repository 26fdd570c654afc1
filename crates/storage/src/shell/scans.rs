//! Runs the scans of MVCC GC and of the TTL sweep, and persists their marks (`garbage.rs`).
//!
//! Only leaders delete garbage, but a store keeps marks for all its keys. A new leader then does
//! not have to read its whole region.

use engine::Snapshot;
use types::KeyRange;

use super::Storage;
use crate::{
    Result,
    garbage::{Page, Scan},
};

impl Storage {
    /// Persists the progress of MVCC GC and of the TTL sweep, and flushes the write buffer on the
    /// calling thread. Does no I/O if nothing has changed, or if the engine is busy and will soon
    /// flush by itself.
    ///
    /// Call this method after a round, so that a restart does not repeat the round. Also call it
    /// before a round, because the next round must examine buffered writes again.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails.
    pub fn checkpoint_scans(&self) -> Result<()> {
        if self.tracks_changes()? {
            self.persist_marks().inspect_err(|error| self.inner().on_engine_error(error))?;
        }
        Ok(())
    }

    /// Returns whether the engine can skip unchanged data.
    pub(super) fn tracks_changes(&self) -> Result<bool> {
        Ok(self.view()?.into_snapshot().sequence() > 0)
    }

    /// Scans one page from the start of the stored key range `range`. The caller records the page
    /// once it has deleted the garbage.
    pub(super) fn scan_page(
        &self,
        scan: &Scan,
        snapshot: &dyn Snapshot,
        range: &KeyRange,
    ) -> Result<Page> {
        let (range, mark) = self.inner().marks.lock().first_part(scan.garbage, range);
        let page = runtime::blocking::in_background(|| scan.page(snapshot, range, mark));
        page.map_err(|error| self.txn_error(error))
    }

    fn persist_marks(&self) -> engine::Result<()> {
        let engine = self.inner().replicated().engine();

        // Marks only save work, so scans must not wait for disk space on their behalf.
        if !engine.has_space_to_flush() {
            return Ok(());
        }

        // One thread writes at a time, so that older marks cannot overwrite newer ones. The write
        // can wait, and scans keep using the marks in the meantime.
        let writing = self.inner().marks_writer.lock();
        let batch = self.inner().marks.lock().take_changes();
        if !batch.is_empty() {
            engine.write(batch)?;
        }
        drop(writing);

        let progress = engine.progress();
        let needs_sync = progress.durable < progress.written && !engine.write_rate().is_busy;
        if needs_sync { engine.sync() } else { Ok(()) }
    }
}
