//! Incremental writeback of the SSTs that a compaction is writing.
//!
//! fjall leaves an SST in the page cache and fsyncs it once it is complete. A concurrent fsync,
//! especially of the Raft log, then has to wait until the whole SST is on disk. To avoid this, a
//! compaction triggers writeback in small steps, which also limits it to the speed of the disk.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use runtime::real::write_out;

/// How far ahead to probe for new SST numbers. There can be gaps, because other compactions take
/// numbers from the same sequence.
const NUMBERS_TAKEN: u64 = 16;

/// The maximum number of SSTs to track. A compaction writes one at a time, but others may be
/// writing to the same directory.
const AT_ONCE: usize = 4;

/// Tracks the SSTs that are being written in a directory.
pub(super) struct Growing {
    folder: PathBuf,
    /// The lowest SST number that has not been seen yet.
    next: Option<u64>,
    tables: Vec<File>,
}

impl Growing {
    pub(super) fn new(folder: &Path) -> Growing {
        Growing { folder: folder.to_owned(), next: None, tables: Vec::new() }
    }

    /// Discovers new SSTs and starts writeback of all tracked ones.
    pub(super) fn write_out(&mut self) -> io::Result<()> {
        let mut next = match self.next {
            Some(next) => next,
            None => self.newest()?,
        };
        let open =
            |number: u64| Some((number, File::open(self.folder.join(number.to_string())).ok()?));
        while let Some((number, table)) = (next..next + NUMBERS_TAKEN).find_map(open) {
            next = number + 1;
            self.tables.push(table);
        }
        self.next = Some(next);
        self.tables.drain(..self.tables.len().saturating_sub(AT_ONCE));
        self.tables.iter().try_for_each(write_out)
    }

    /// Returns the highest SST number in the directory. fjall numbers SSTs in creation order.
    fn newest(&self) -> io::Result<u64> {
        let mut newest = 0;
        for table in fs::read_dir(&self.folder)? {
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
    fn new_tables_are_found_by_their_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let begin = |number: u64| fs::write(dir.path().join(number.to_string()), "table").unwrap();
        (1..=12).for_each(begin);
        let mut growing = Growing::new(dir.path());
        growing.write_out().unwrap();
        assert_eq!(
            (growing.next, growing.tables.len()),
            (Some(13), 1),
            "only the newest SST should be tracked initially"
        );
        // Leave gaps in the numbers, as when another compaction has deleted its output.
        [13, 15, 30].into_iter().for_each(begin);
        growing.write_out().unwrap();
        assert_eq!((growing.next, growing.tables.len()), (Some(31), AT_ONCE));
    }
}
