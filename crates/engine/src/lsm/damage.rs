//! Tracks the damaged SSTs, and the key ranges in which they are unreadable.
//!
//! This knowledge only guides compactions and repairs. Reads rely on checksums alone, so they stay
//! correct while damage is undiscovered.
//!
//! An empty *marker* file names each SST with unreadable data, so that the engine finds the damage
//! again when it opens. A marker needs no data block on a full disk, and has no keys to encrypt.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use runtime::Fs;
use types::{KeyRange, key::RangeSet, sync::Mutex};

use super::runs::Runs;
use crate::{ColumnFamily, Error};

/// An SST with more unreadable ranges counts as unreadable from the first to the last. Each range
/// needs compactions of its own.
const RANGES_MAX: usize = 16;

const MARKER_PREFIX: &str = "CORRUPT-";

/// The ID and the column family of an SST.
pub(super) type TableKey = (u64, ColumnFamily);

/// The known damage of all SSTs of an engine.
#[derive(Default)]
pub(super) struct Damage {
    /// The unreadable ranges of each damaged SST. An SST without any only needs a rewrite.
    tables: Mutex<BTreeMap<TableKey, Vec<KeyRange>>>,
    discoveries: AtomicU64,
    /// The file system and the directory of the markers, once the engine has opened its SSTs.
    markers: OnceLock<(Arc<dyn Fs>, PathBuf)>,
}

/// A key range that is unreadable in at least one run.
#[derive(Debug)]
pub(super) struct Hole {
    pub(super) range: KeyRange,
    /// The ID of the newest run that is unreadable in the range.
    pub(super) run: u64,
}

impl Damage {
    /// Starts to write markers to `dir`, and returns the SSTs that already have one.
    pub(super) fn open_markers(&self, fs: &Arc<dyn Fs>, dir: &Path) -> io::Result<Vec<TableKey>> {
        self.markers.get_or_init(|| (Arc::clone(fs), dir.to_owned()));
        Ok(fs.list(dir)?.iter().filter_map(|path| parse_marker(path)).collect())
    }

    /// Records that `error` makes `range` of an SST unreadable, and returns the reader's error.
    /// Errors other than the corruption of user data are returned unchanged.
    pub(super) fn report(&self, table: TableKey, range: KeyRange, error: Error) -> Error {
        let error = match error {
            Error::Corrupt { path, detail } if table.1 != ColumnFamily::Meta => {
                Error::CorruptData { path, detail }
            }
            error => return error,
        };

        // The marker comes first, so that a restart cannot retract what the store has reported.
        if self.ranges_of(table).is_empty() {
            self.write_marker(table);
        }

        let mut tables = self.tables.lock();
        let known = tables.entry(table).or_default();
        if known.iter().any(|known| known.covers(&range)) {
            return error;
        }
        let is_first = known.is_empty();
        known.push(range);
        *known = RangeSet::from_iter(std::mem::take(known)).into_ranges();
        if known.len() > RANGES_MAX {
            *known = vec![KeyRange::new(known[0].start.clone(), known[RANGES_MAX].end.clone())];
        }
        self.discoveries.fetch_add(1, Ordering::Release);
        drop(tables);

        if is_first {
            tracing::error!(%error, "SST has unreadable data");
        }
        error
    }

    /// Marks an SST for a rewrite. Returns true if it was not marked yet.
    pub(super) fn mark(&self, table: TableKey) -> bool {
        let mut tables = self.tables.lock();
        let is_new = !tables.contains_key(&table);
        if is_new {
            tables.insert(table, Vec::new());
            self.discoveries.fetch_add(1, Ordering::Release);
        }
        is_new
    }

    /// Forgets a deleted SST.
    pub(super) fn forget(&self, table: TableKey) {
        let was_damaged = self.tables.lock().remove(&table).is_some();
        if was_damaged {
            self.remove_marker(table);
        }
    }

    /// Creates a marker durably. If that fails, the next scrub step still records the SST.
    fn write_marker(&self, table: TableKey) {
        let Some((fs, dir)) = self.markers.get() else { return };
        let path = marker_path(dir, table);
        let created = fs.open(&path).and_then(|file| file.sync());
        if let Err(error) = created.and_then(|()| fs.sync_dir(dir)) {
            tracing::warn!(path = %path.display(), %error, "cannot create corruption marker");
        }
    }

    pub(super) fn remove_marker(&self, table: TableKey) {
        let Some((fs, dir)) = self.markers.get() else { return };
        let path = marker_path(dir, table);
        if let Err(error) = fs.remove(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot delete corruption marker");
        }
    }

    /// Returns a number that grows whenever new damage is found.
    pub(super) fn discoveries(&self) -> u64 {
        self.discoveries.load(Ordering::Acquire)
    }

    pub(super) fn contains(&self, table: TableKey) -> bool {
        self.discoveries() > 0 && self.tables.lock().contains_key(&table)
    }

    pub(super) fn tables(&self) -> Vec<TableKey> {
        self.tables.lock().keys().copied().collect()
    }

    /// Returns the unreadable ranges of an SST.
    pub(super) fn ranges_of(&self, table: TableKey) -> Vec<KeyRange> {
        self.tables.lock().get(&table).cloned().unwrap_or_default()
    }

    /// Returns the sorted, disjoint and bounded holes in the `runs` of `cf`.
    pub(super) fn holes(&self, cf: ColumnFamily, runs: &Runs) -> Vec<Hole> {
        if self.discoveries() == 0 {
            return Vec::new();
        }

        let mut holes = Vec::new();
        for ((id, _), ranges) in self.tables.lock().iter().filter(|(table, _)| table.1 == cf) {
            for range in ranges {
                holes.extend(holes_of(*id, range, runs));
            }
        }

        holes.sort_unstable_by(|a, b| a.range.start.cmp(&b.range.start));
        holes.dedup_by(|next, hole| {
            let overlaps = next.range.start < hole.range.end;
            if overlaps {
                hole.range.end = hole.range.end.clone().max(next.range.end.clone());
                hole.run = hole.run.max(next.run);
            }
            overlaps
        });
        holes
    }
}

fn marker_path(dir: &Path, (id, cf): TableKey) -> PathBuf {
    dir.join(format!("{MARKER_PREFIX}{}-{id}", cf.name()))
}

fn parse_marker(path: &Path) -> Option<TableKey> {
    let (name, id) = path.file_name()?.to_str()?.strip_prefix(MARKER_PREFIX)?.split_once('-')?;
    Some((id.parse().ok()?, ColumnFamily::ALL.into_iter().find(|cf| cf.name() == name)?))
}

/// Returns the parts of `range` in which `runs` use the SST `id`.
fn holes_of(id: u64, range: &KeyRange, runs: &Runs) -> impl Iterator<Item = Hole> {
    runs.all().iter().flat_map(move |run| {
        let slices = run.slices_in(range).iter().filter(move |slice| slice.table.record.id == id);
        slices.map(move |slice| Hole { range: slice.range.intersect(range), run: run.id })
    })
}
