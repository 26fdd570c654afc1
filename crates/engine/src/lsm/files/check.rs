//! Finds the SSTs that another program has deleted, renamed, replaced or truncated.
//!
//! Reads do not notice that, because they use open descriptors and caches. An SST that is still open
//! or in memory is written back. Any other counts as corrupt, so that its replicas are rebuilt.

use std::{io, sync::Arc};

use runtime::file_guard::{Outcomes, Source, write_back};

use super::Files;
use crate::lsm::table::{Table, read_error};

/// The SSTs per check. Each costs two system calls of about a microsecond, and a store with 100,000
/// SSTs needs 13 checks.
const TABLES_MAX: usize = if cfg!(test) { 8 } else { 8192 };

/// A check returns after about this many bytes of repairs, so that the loss is reported soon.
const REPAIR_BYTES_MAX: u64 = 256 << 20;

/// The fsyncs of a repair take about as long as writing this many bytes.
const REPAIR_BYTES_MIN: u64 = 1 << 20;

impl Files {
    /// Implements [`Engine::check_files`](crate::Engine::check_files).
    pub(in crate::lsm) fn check(&self) -> Outcomes {
        // A concurrent deletion would skip the SSTs that the check holds, and might not be repeated.
        let _deleting = self.deleting.lock();
        let mut check_from = self.check_from.lock();

        if let Some(start) = *check_from
            && self.find_damaged(start, TABLES_MAX).is_empty()
        {
            let end = start + TABLES_MAX;
            *check_from = Some(if end < self.tables.lock().len() { end } else { 0 });
            return Vec::new();
        }

        // A job that has damaged one SST has probably damaged others.
        let damaged = self.find_damaged(0, usize::MAX);
        *check_from = damaged.is_empty().then_some(0);

        let mut budget = REPAIR_BYTES_MAX;
        let repair =
            |table: &Arc<Table>| (table.path().to_owned(), self.repair(table, &mut budget));
        damaged.iter().map(repair).collect()
    }

    fn find_damaged(&self, start: usize, count: usize) -> Vec<Arc<Table>> {
        let tables = self.tables.lock();
        let used = tables.iter().skip(start).take(count).filter(|it| Arc::strong_count(it) > 1);
        let mut used = Vec::from_iter(used.cloned());
        drop(tables);

        // Other checks report a failing disk.
        used.retain(|table| matches!(self.is_in_place(table), Ok(false)));
        used
    }

    /// Returns true if the SST's path leads to a file of the right length, and to the open one.
    fn is_in_place(&self, table: &Table) -> io::Result<bool> {
        let named = self.fs().stat(table.path())?;
        let Some(named) = named.filter(|named| named.len == table.file_bytes()) else {
            return Ok(false);
        };

        let descriptors = &self.caches.descriptors;
        let Some(open) = descriptors.peek(table.record.id) else {
            // Without a descriptor to compare with, only the contents reveal a replacement.
            if let Some(pinned) = table.pinned()
                && self.fs().read(table.path())?.as_deref() != Some(pinned)
            {
                return Ok(false);
            }

            // Only an open SST can be saved.
            if descriptors.has_room() {
                descriptors.get(table.record.id, table.path())?;
            }
            return Ok(true);
        };

        let open = open.stat()?;
        if open.len != named.len {
            // An operator has replaced a truncated file with a copy.
            descriptors.close(table.record.id);
            return Ok(true);
        }
        Ok(open.id == named.id)
    }

    /// Writes an SST back, or else reports it as corrupt.
    fn repair(&self, table: &Table, budget: &mut u64) -> io::Result<()> {
        if *budget == 0 {
            return Err(io::Error::other("not repaired yet"));
        }

        let descriptors = &self.caches.descriptors;
        let open = descriptors
            .peek(table.record.id)
            .filter(|file| file.len().is_ok_and(|len| len == table.file_bytes()));
        let Some(source) = table.pinned().map(Source::Memory).or(open.as_deref().map(Source::Open))
        else {
            if !table.is_damaged() {
                *budget = budget.saturating_sub(REPAIR_BYTES_MIN);
                table.report(read_error(table.path(), io::ErrorKind::NotFound.into()));
            }
            return Err(io::Error::other("missing or truncated, and no longer open"));
        };

        *budget = budget.saturating_sub(table.file_bytes().max(REPAIR_BYTES_MIN));
        write_back(self.fs(), table.path(), source)?;
        // The old file keeps its disk space until it is closed.
        descriptors.close(table.record.id);
        self.fs().sync_dir(table.path().parent().ok_or(io::ErrorKind::InvalidInput)?)?;
        descriptors.get(table.record.id, table.path()).map(drop)
    }
}
