//! Rewrites legacy SSTs in the current format.
//!
//! Each new SST takes the place of one legacy SST in all of its slices. The runs keep their shape
//! and the entries keep their sequence numbers, so reads and change tracking see no difference.
//!
//! A crash can leave one unlisted SST behind. The engine deletes it like any other orphan.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use disk::{Error, Result};
use engine::{
    ColumnFamily,
    offline::{EngineDir, Entry, NewSst, TableRecord},
};
use types::{KeyRange, key::RangeSet};

use crate::{
    files,
    fjall::Unflushed,
    legacy::LegacySst,
    manifest::{self, Legacy, Manifest, Slice},
    progress::Progress,
};

/// The engine rejects a higher SST ID, so such a file name is not one of its own.
const ID_MAX: u64 = u64::MAX / 2;

/// Changes a manifest, and writes the SSTs that it needs.
pub(crate) struct Rewriter<'a> {
    engine: &'a EngineDir,
    manifest: Manifest,
    /// The highest SST ID or sequence number so far. The engine takes both from one counter.
    last_number: u64,
}

impl Rewriter<'_> {
    /// Prepares changes to `manifest`. New SSTs get IDs above `sequence_max`, and above those of
    /// all existing files, which include the SSTs of stages.
    pub(crate) fn new(
        engine: &EngineDir,
        manifest: Manifest,
        sequence_max: u64,
    ) -> Result<Rewriter<'_>> {
        let tables = manifest.slices().map(|slice| &slice.table);
        let numbers = tables.map(|table| table.id.max(table.properties.sequence_max));
        let mut last_number = numbers.fold(sequence_max, u64::max);
        if last_number > ID_MAX {
            let detail = format!("the ID or sequence number {last_number} is out of range");
            return Err(files::corrupt(engine.path(), detail));
        }

        for cf in &manifest.cfs {
            let table_dir = Path::new(&cf.table_dir);
            for path in files::list(&engine.path().join(table_dir))? {
                if let Ok(id @ ..=ID_MAX) = files::name(&path).parse() {
                    last_number = last_number.max(id);
                }
            }

            // The last process may have created these entries without making them durable.
            for dir in table_dir.ancestors() {
                files::sync_dir(engine.fs(), &engine.path().join(dir))?;
            }
        }
        Ok(Rewriter { engine, manifest, last_number })
    }

    /// Writes the contents of fjall's journals to SSTs, and adds those as the newest runs.
    pub(crate) fn add_unflushed(&mut self, unflushed: Unflushed, sst_bytes: u64) -> Result<()> {
        for (cf, entries) in ColumnFamily::ALL.into_iter().zip(unflushed) {
            let mut entries = entries.into_values().map(Ok).peekable();
            let mut run = Vec::new();
            while entries.peek().is_some() {
                let table = self.write_sst(cf, false, sst_bytes, &mut entries)?;
                run.push(Slice { table, range: KeyRange::all(), legacy: None });
            }
            if !run.is_empty() {
                self.manifest.cfs[cf as usize].runs.push(run);
            }
        }
        Ok(())
    }

    /// Rewrites all legacy SSTs. The manifest is current afterwards.
    pub(crate) fn rewrite_all(mut self) -> Result<()> {
        let mut pending = BTreeMap::new();
        for (cf, manifest) in ColumnFamily::ALL.into_iter().zip(&self.manifest.cfs) {
            for Slice { table, legacy, .. } in manifest.runs.iter().flatten() {
                let file_bytes = table.properties.file_bytes;
                pending.extend(legacy.map(|legacy| ((cf, table.id), (legacy, file_bytes))));
            }
        }

        // Find missing SSTs before the first change. They can mean that the manifest is an old copy.
        for (&(cf, id), &(legacy, _)) in &pending {
            LegacySst::open(&self.table_dir(cf), id, legacy).map_err(with_remedy)?;
        }

        let total_bytes = pending.values().map(|(_, file_bytes)| file_bytes).sum();
        let mut progress = Progress::start(self.engine.path(), "rewriting SSTs", Some(total_bytes));
        for ((cf, id), (legacy, file_bytes)) in pending {
            self.rewrite(cf, id, legacy).map_err(with_remedy)?;
            progress.add(file_bytes);
        }
        if self.manifest.is_version_1 {
            self.commit()?;
        }

        assert!(!self.manifest.is_outdated(), "a migration must leave no legacy SST");
        tracing::info!(dir = %self.engine.path().display(), "data directory migrated");
        Ok(())
    }

    /// Replaces the manifest on disk.
    pub(crate) fn commit(&mut self) -> Result<()> {
        self.engine.replace_metadata(manifest::FILE, &self.manifest.encode())?;
        self.manifest.is_version_1 = false;
        Ok(())
    }

    pub(crate) fn into_manifest(self) -> Manifest {
        self.manifest
    }

    /// Replaces one legacy SST. Only its visible entries are read, so damage elsewhere is harmless.
    fn rewrite(&mut self, cf: ColumnFamily, id: u64, legacy: Legacy) -> Result<()> {
        let is_replaced = |slice: &Slice| slice.legacy.is_some() && slice.table.id == id;
        let runs = &self.manifest.cfs[cf as usize].runs;
        let is_bottom = runs[0].iter().any(is_replaced);
        let slices = runs.iter().flatten().filter(|slice| is_replaced(slice));
        let visible = RangeSet::from_iter(slices.map(|slice| slice.range.clone())).into_ranges();

        let sst = LegacySst::open(&self.table_dir(cf), id, legacy)?;
        let mut entries = visible.into_iter().flat_map(|range| sst.entries(range)).peekable();
        let table = match entries.peek() {
            Some(_) => Some(self.write_sst(cf, is_bottom, u64::MAX, &mut entries)?),
            None => None,
        };

        // The engine clips each slice to the keys of its SST, and ignores empty slices and runs.
        for run in &mut self.manifest.cfs[cf as usize].runs {
            let Some(table) = &table else {
                run.retain(|slice| !is_replaced(slice));
                continue;
            };
            for slice in run.iter_mut().filter(|slice| is_replaced(slice)) {
                slice.table = table.clone();
                slice.legacy = None;
            }
        }
        self.commit()?;
        files::remove(self.engine.fs(), &sst.path)
    }

    fn write_sst(
        &mut self,
        cf: ColumnFamily,
        is_bottom: bool,
        bytes_max: u64,
        entries: &mut dyn Iterator<Item = Result<Entry>>,
    ) -> Result<TableRecord> {
        self.last_number += 1;
        let table_dir = &self.table_dir(cf);
        let sst = NewSst { table_dir, cf, id: self.last_number, is_bottom, bytes_max };
        self.engine.write_sst(sst, entries)
    }

    fn table_dir(&self, cf: ColumnFamily) -> PathBuf {
        self.engine.path().join(&self.manifest.cfs[cf as usize].table_dir)
    }
}

/// Explains an unreadable SST. Skipping it would expose the older values that it hides.
fn with_remedy(error: Error) -> Error {
    let Error::Corrupt { path, detail } = error else { return error };
    let detail = format!(
        "{detail}; the migration has stopped, and the file is unchanged. Restore it from a copy, \
         or replace the store if its regions have other replicas. tinykv 0.5.0 can still open the \
         directory"
    );
    Error::Corrupt { path, detail }
}

#[cfg(test)]
mod tests {
    use std::{fs, ops::Range, sync::Arc};

    use engine::{Kind, Options};
    use lsm_tree::{ValueType, table::Writer};
    use runtime::real::RealFs;

    use super::*;

    fn range(keys: Range<u8>) -> KeyRange {
        KeyRange::new(vec![keys.start], vec![keys.end])
    }

    /// Writes a legacy SST with one block per key, in which the values and sequence numbers equal
    /// `id`. Returns a function that makes its slices.
    fn write_legacy(dir: &Path, id: u8, keys: Range<u8>) -> impl Fn(Range<u8>) -> Slice + use<> {
        let mut writer = Writer::new(dir.join(id.to_string()), id.into(), 0).unwrap();
        for key in keys {
            let entry = Entry::from_components([key], [id; 5_000], id.into(), ValueType::Value);
            writer.write(entry).unwrap();
        }
        writer.finish().unwrap();

        let sst = LegacySst::open(dir, id.into(), Legacy::default()).unwrap();
        let properties = sst.properties().unwrap().into();
        let table = TableRecord { id: id.into(), bytes: 1, properties };
        move |keys| Slice {
            table: table.clone(),
            range: range(keys),
            legacy: Some(Legacy::default()),
        }
    }

    #[test]
    fn slices_keep_their_runs_and_hide_the_rest_of_their_ssts() {
        let dir = tempfile::tempdir().unwrap();
        let mut manifest = Manifest::default();
        for (cf, name) in manifest.cfs.iter_mut().zip(["a", "b", "c", "d"]) {
            cf.table_dir = name.to_owned();
            fs::create_dir(dir.path().join(name)).unwrap();
        }

        // SST 2 is both below and above SST 3. The only slice of SST 4 has no key.
        let table_dir = dir.path().join("a");
        let [two, three] = [2, 3].map(|id| write_legacy(&table_dir, id, 0..10));
        let four = write_legacy(&table_dir, 4, 0..1);
        manifest.cfs[0].runs =
            vec![vec![two(2..5)], vec![three(4..8)], vec![four(5..6)], vec![two(7..9)]];

        // Damage the first block of SST 2, which no slice covers.
        let mut bytes = fs::read(table_dir.join("2")).unwrap();
        bytes[100] ^= 1;
        fs::write(table_dir.join("2"), bytes).unwrap();

        let engine = EngineDir::new(Arc::new(RealFs), dir.path(), &Options::default());
        Rewriter::new(&engine, manifest, 0).unwrap().rewrite_all().unwrap();
        assert_eq!(files::list(&table_dir).unwrap(), ["5", "6"].map(|id| table_dir.join(id)));

        let engine = engine::open(Kind::Lsm, dir.path(), &Options::default()).unwrap();
        let snapshot = engine.snapshot().unwrap();
        let mut iter = snapshot.iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
        let mut found = Vec::new();
        let mut is_valid = iter.seek_to_first().unwrap();
        while is_valid {
            assert_eq!(iter.sequence(), u64::from(iter.value()[0]));
            found.push((iter.key()[0], iter.value()[0]));
            is_valid = iter.next().unwrap();
        }
        assert_eq!(found, [(2, 2), (3, 2), (4, 3), (5, 3), (6, 3), (7, 2), (8, 2)]);
    }
}
