//! Incremental writeback of the SSTs that a compaction is writing.
//!
//! fjall leaves an SST in the page cache and only fsyncs it when the SST is complete. A concurrent
//! fsync, especially of the Raft log, then has to wait until the whole SST is on disk. To avoid
//! this delay, a compaction triggers writeback in small steps. Each step waits for the previous
//! step to finish, so the compaction cannot run faster than the disk.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use runtime::real::start_writeback;

/// The number of consecutive SST file numbers to try when looking for a compaction's next output
/// file. The next file does not always have the next number, because all compactions of a keyspace
/// take their numbers from one sequence.
const PROBE_WINDOW: u64 = 16;

/// The maximum number of recent SSTs to keep open for writeback. A compaction writes only one SST
/// at a time, but it cannot tell that SST apart from those that other compactions are writing to
/// the same directory.
const TRACKED_MAX: usize = 4;

/// Finds the SSTs that compactions are writing in a directory, and writes their dirty pages to disk
/// incrementally.
pub(super) struct Writeback {
    dir: PathBuf,
    /// The SST file number at which the next search for new SSTs starts. `None` before the first
    /// search.
    next: Option<u64>,
    tables: Vec<File>,
}

impl Writeback {
    pub(super) fn new(dir: &Path) -> Writeback {
        Writeback { dir: dir.to_owned(), next: None, tables: Vec::new() }
    }

    /// Opens any newly created SSTs, then starts writing the dirty pages of the most recent SSTs to
    /// disk.
    pub(super) fn write_back(&mut self) -> io::Result<()> {
        let mut next = match self.next {
            Some(next) => next,
            None => self.newest()?,
        };
        let open =
            |number: u64| Some((number, File::open(self.dir.join(number.to_string())).ok()?));
        while let Some((number, table)) = (next..next + PROBE_WINDOW).find_map(open) {
            next = number + 1;
            self.tables.push(table);
        }
        self.next = Some(next);
        self.tables.drain(..self.tables.len().saturating_sub(TRACKED_MAX));
        self.tables.iter().try_for_each(start_writeback)
    }

    /// Returns the highest SST number in the directory. fjall numbers SSTs in creation order.
    fn newest(&self) -> io::Result<u64> {
        let mut newest = 0;
        for table in fs::read_dir(&self.dir)? {
            let number = table?.file_name().to_str().and_then(|name| name.parse().ok());
            newest = newest.max(number.unwrap_or(0));
        }
        Ok(newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_ssts_are_discovered_by_number() {
        let dir = tempfile::tempdir().unwrap();
        let create = |number: u64| fs::write(dir.path().join(number.to_string()), "table").unwrap();
        (1..=12).for_each(create);
        let mut writeback = Writeback::new(dir.path());
        writeback.write_back().unwrap();
        assert_eq!(
            (writeback.next, writeback.tables.len()),
            (Some(13), 1),
            "only the newest SST should be tracked initially"
        );
        // Leave gaps in the SST numbers. A gap occurs when another compaction takes a number and
        // its SST is later deleted.
        [13, 15, 30].into_iter().for_each(create);
        writeback.write_back().unwrap();
        assert_eq!((writeback.next, writeback.tables.len()), (Some(31), TRACKED_MAX));
    }
}
