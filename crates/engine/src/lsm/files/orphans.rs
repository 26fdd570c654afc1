//! Handles the files that are named like SSTs, but that the manifest does not list.
//!
//! A crash leaves such *orphans* behind: unfinished outputs, and inputs that a compaction has
//! replaced. If the manifest is an old copy, however, they hold the newest data. Only the Raft log
//! can tell the two apart, so a store deletes its orphans after it has checked the log.

use std::{collections::BTreeSet, io, path::Path};

use types::sometimes;

use super::{Files, NUMBER_MAX};
use crate::{
    Error, Result,
    lsm::table::{Table, read_error},
};

/// Release 0.5.0 gave this name to a manifest that it replaced with that of another engine.
const DISPLACED_MANIFEST: &str = "MANIFEST.displaced";

impl Files {
    /// Reports the SSTs that have no file, and finds the orphans. Sets those aside if the manifest
    /// is evidently not theirs.
    pub(in crate::lsm) fn reconcile(&self) -> Result<()> {
        let mut orphans = BTreeSet::new();
        for dir in &self.table_dirs {
            let listed = self.fs().create_dir_all(dir).and_then(|()| self.fs().list(dir));
            orphans.extend(listed.map_err(|error| Error::io("listing of SSTs", dir, error))?);
        }

        let displaced = self.fs().exists(&self.dir.join(DISPLACED_MANIFEST));
        let mut is_suspect = displaced.map_err(|error| Error::io("stat", &self.dir, error))?;
        for table in self.tables.lock().iter() {
            if !orphans.remove(table.path()) {
                is_suspect = true;
                let error = table.report(read_error(table.path(), io::ErrorKind::NotFound.into()));
                if !error.is_corrupt_data() {
                    return Err(error);
                }
            }
        }

        for path in orphans {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if !name.bytes().all(|byte| byte.is_ascii_digit()) {
                continue;
            }

            if is_suspect {
                self.set_aside(&path).map_err(cleanup_error(&path))?;
            } else {
                // No new SST may take the name of an orphan that is still there.
                if self.options.keeps_orphans
                    && let Ok(id @ ..=NUMBER_MAX) = name.parse::<u64>()
                {
                    let mut numbers = self.numbers.lock();
                    numbers.next = numbers.next.max(id + 1);
                }
                self.orphans.lock().push(path);
            }
        }
        Ok(())
    }

    /// Deletes the orphans that [`reconcile`](Files::reconcile) has found.
    pub(in crate::lsm) fn delete_orphans(&self) -> Result<()> {
        let orphans = std::mem::take(&mut *self.orphans.lock());
        for path in orphans {
            sometimes!("engine deletes an orphaned SST");
            self.fs().remove(&path).map_err(cleanup_error(&path))?;
        }
        Ok(())
    }

    /// Frees the name of a new SST, if another program has put a file there.
    pub(in crate::lsm) fn vacate(&self, path: &Path) -> io::Result<()> {
        match self.fs().stat(path) {
            Ok(Some(found)) if found.len > 0 => self.set_aside(path),
            _ => Ok(()),
        }
    }

    /// Keeps a file that has replaced an open SST from being deleted in its place.
    pub(super) fn rescue_replacement(&self, table: &Table) -> io::Result<()> {
        let open = self.caches.descriptors.peek(table.record.id);
        match open.map(|file| file.stat()) {
            Some(Ok(open)) if self.fs().stat(table.path())?.is_some_and(|it| it.id != open.id) => {
                self.vacate(table.path())
            }
            _ => Ok(()),
        }
    }

    /// Gives a file a free name that ends in `.orphan`. The engine never deletes such a file.
    fn set_aside(&self, path: &Path) -> io::Result<()> {
        let mut kept = path.with_added_extension("orphan");
        while self.fs().exists(&kept)? {
            kept = kept.with_added_extension("orphan");
        }
        tracing::warn!(path = %kept.display(), "keeping a file that may hold another engine's data");
        self.fs().rename(path, &kept)
    }
}

fn cleanup_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::io("cleanup of unused SSTs", path, error)
}
