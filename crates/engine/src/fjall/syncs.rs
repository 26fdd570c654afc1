//! Fsyncs fjall's journals (its WAL files) without missing writeback errors.
//!
//! Linux reports a writeback error once to each open file handle. fjall has a single journal
//! handle, and several threads fsync it. Only one of these threads receives the error. Until that
//! thread has poisoned the database, an fsync by another thread wrongly reports success. The engine
//! therefore fsyncs the journals through its own handles. A handle only reports errors for data
//! that is written after the handle is opened, so any earlier data is rewritten through the new
//! handle. [`Engine::sync`](crate::Engine::sync) still costs only one fsync, because it asks fjall
//! to hand its buffer to the OS but not to fsync.
//!
//! fjall can start a new journal at any time. The engine then fsyncs both the old and the new
//! journal. Once the new journal has data, the old journal is fsynced one last time and closed. The
//! extra fsyncs are nearly free, because the old journal has no dirty pages.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use super::journal;

/// Fsyncs fjall's active journals (WAL files) through separate file handles. Linux reports a
/// writeback error only once per handle, so an fsync through fjall's shared handle could miss the
/// error.
pub(super) struct JournalSyncer {
    dir: PathBuf,
    /// The journals that each sync must fsync, oldest first. The list is never empty.
    journals: Mutex<Vec<Journal>>,
}

#[derive(Clone)]
struct Journal {
    number: u64,
    file: Arc<File>,
    /// True if the journal's directory entry is known to be durable.
    is_entry_durable: bool,
}

impl JournalSyncer {
    /// Creates a syncer and opens the newest journal in `dir`. This process must not have written
    /// to that journal yet, because the new handle could miss a writeback error for those writes.
    pub(super) fn new(dir: &Path) -> io::Result<JournalSyncer> {
        let newest = journal::journals(dir)?.pop().ok_or(io::ErrorKind::NotFound)?;
        let journals = Mutex::new(vec![Journal::open(newest.0, &newest.1)?]);
        Ok(JournalSyncer { dir: dir.to_owned(), journals })
    }

    /// Opens any journals that fjall has created since the last call, so that later syncs include
    /// them. Must be called after each write, before the next write starts.
    pub(super) fn track_new(&self) -> io::Result<()> {
        let mut journals = self.journals();
        loop {
            let number = journals.last().expect("at least one journal must be tracked").number + 1;
            let path = self.dir.join(format!("{number}.jnl"));
            if !path.try_exists()? {
                return Ok(());
            }
            let journal = Journal::open(number, &path)?;
            if journal::has_batches(&journal.file)? {
                // The preceding write went to this journal before the handle was opened, so the
                // handle could miss a failure to fsync that write. Rewrite the data, so that the
                // next fsync writes it again and reports any error.
                journal::rewrite_contents(&path, &journal.file)?;
            }
            journals.push(journal);
        }
    }

    /// Blocks until all earlier writes are durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        let journals = self.journals().clone();
        // Find the newest journal that has data. fjall no longer writes to older journals, so they
        // can be closed after this sync.
        let mut current = journals.len() - 1;
        while 0 < current && !journal::has_batches(&journals[current].file)? {
            current -= 1;
        }
        for journal in &journals {
            journal.file.sync_data()?;
        }
        if journals.iter().any(|journal| !journal.is_entry_durable) {
            File::open(&self.dir)?.sync_all()?;
        }
        let (first, last) = (journals[current].number, journals[journals.len() - 1].number);
        let mut tracked = self.journals();
        tracked.retain(|journal| first <= journal.number);
        tracked.iter_mut().for_each(|journal| journal.is_entry_durable |= journal.number <= last);
        Ok(())
    }

    fn journals(&self) -> MutexGuard<'_, Vec<Journal>> {
        self.journals.lock().expect("journal list lock poisoned")
    }
}

impl Journal {
    fn open(number: u64, path: &Path) -> io::Result<Journal> {
        let file = File::options().read(true).write(true).open(path)?;
        Ok(Journal { number, file: Arc::new(file), is_entry_durable: false })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_journal(dir: &Path, number: u64, contents: &[u8]) {
        std::fs::write(dir.join(format!("{number}.jnl")), contents).unwrap();
    }

    fn numbers(syncer: &JournalSyncer) -> Vec<u64> {
        syncer.journals().iter().map(|journal| journal.number).collect()
    }

    #[test]
    fn old_journal_is_synced_until_next_has_data() {
        let dir = tempfile::tempdir().unwrap();
        write_journal(dir.path(), 3, b"");
        write_journal(dir.path(), 4, &[1]);
        let syncer = JournalSyncer::new(dir.path()).unwrap();
        syncer.track_new().unwrap();
        assert_eq!(numbers(&syncer), [4]);
        write_journal(dir.path(), 5, &[0; 10]);
        syncer.track_new().unwrap();
        syncer.sync().unwrap();
        assert_eq!(numbers(&syncer), [4, 5], "fjall may still be writing to the old journal");
        write_journal(dir.path(), 5, &[1; 10]);
        syncer.sync().unwrap();
        assert_eq!(numbers(&syncer), [5]);
        write_journal(dir.path(), 6, &[0]);
        write_journal(dir.path(), 7, &[1]);
        syncer.track_new().unwrap();
        assert_eq!(numbers(&syncer), [5, 6, 7]);
        syncer.sync().unwrap();
        assert_eq!(numbers(&syncer), [7]);
    }
}
