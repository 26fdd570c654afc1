//! Loads the current version from the manifest, and commits changes to it.
//!
//! Invariant: a version is durable before it is published. An SST is only deleted once no version
//! in memory refers to it, so the manifest on disk never lists a deleted SST.

use std::{
    collections::{HashMap, hash_map},
    fs,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use runtime::{Fs, real::RealFs};
use types::KeyRange;

use super::{
    Core, Version,
    compactor::Compactor,
    files::Files,
    manifest::{CfManifest, Manifest},
    merge,
    planner::temporary_bytes,
    run::{Run, Slice},
    runs::Runs,
    table::Entry,
    writer::write_tables,
};
use crate::{ColumnFamily, Error, Options, PerCf, Poison, Result, fjall};

/// The file that a process locks while it has the engine open.
const LOCK_FILE: &str = "engine.lock";

/// For each column family with a running compaction step, the key ranges that other commits have
/// deleted or added to the bottom run since the step started. The step must leave them unchanged.
pub(super) type Conflicts = PerCf<Option<Vec<KeyRange>>>;

/// State protected by the commit lock.
pub(super) struct Committer {
    table_dirs: PerCf<String>,
    /// The writer of fjall's manifests, while an older release must be able to open the directory.
    fjall: Option<fjall::Manifests>,
    conflicts: Conflicts,
}

impl Committer {
    /// Returns true if the manifest can record slices that cover only part of an SST.
    fn has_slices(&self) -> bool {
        self.fjall.is_none()
    }

    fn manifest_of(&self, version: &Version) -> Manifest {
        let record = |slice: &Slice| {
            let range = if slice.is_whole() { KeyRange::all() } else { slice.range.clone() };
            (slice.table.record, range)
        };
        Manifest(ColumnFamily::ALL.map(|cf| {
            let runs = version[cf as usize].all().iter();
            CfManifest {
                table_dir: self.table_dirs[cf as usize].clone(),
                runs: runs.map(|run| run.slices.iter().map(record).collect()).collect(),
            }
        }))
    }
}

impl Core {
    pub(super) fn open(dir: &Path, options: &Options) -> Result<Core> {
        let failed = |error| Error::io("engine open", dir, error);
        fs::create_dir_all(dir).map_err(failed)?;
        let dir = &std::path::absolute(dir).map_err(failed)?;
        let Some(lock) = RealFs::new().lock(&dir.join(LOCK_FILE)).map_err(failed)? else {
            return Err(Error::Locked { path: dir.clone(), holder: "another process".to_owned() });
        };

        let (manifest, fjall) = match Manifest::read(dir)? {
            Some(manifest) => {
                // A crash may have interrupted `finalize_upgrade`.
                fjall::remove_metadata(dir, &manifest)?;
                (manifest, None)
            }
            None if fjall::exists(dir)?
                || (options.allow_rollback && !Manifest::was_created(dir)) =>
            {
                let (manifest, fjall) = fjall::migrate(dir, options)?;
                (manifest, Some(fjall))
            }
            None => (Manifest::create(dir)?, None),
        };

        let files = Files::new(dir, manifest.0.each_ref().map(|cf| &*cf.table_dir), options);
        let mut version = ColumnFamily::ALL.map(|_| Runs::new(Vec::new()));
        for cf in ColumnFamily::ALL {
            version[cf as usize] = open_runs(&files, cf, &manifest.0[cf as usize])?;
        }
        files.delete_orphans()?;

        let table_dirs = manifest.0.map(|cf| cf.table_dir);
        let core = Core {
            dir: dir.clone(),
            files,
            current: ArcSwap::from_pointee(version.clone()),
            committer: Mutex::new(Committer { table_dirs, fjall, conflicts: PerCf::default() }),
            compactor: Compactor::new(options),
            poison: Poison::default(),
            has_slices: AtomicBool::new(false),
            tables: ArcSwap::default(),
            headroom: AtomicU64::new(0),
            _lock: lock,
        };
        core.publish(&core.committer(), version);
        Ok(core)
    }

    fn committer(&self) -> MutexGuard<'_, Committer> {
        self.committer.lock().expect("commit lock poisoned")
    }

    /// Applies `edit` to a copy of the current version, makes the result durable and publishes it.
    /// A failure to write the manifest poisons the engine.
    pub(super) fn commit(
        &self,
        edit: impl FnOnce(&mut Version, &mut Conflicts) -> Result<()>,
    ) -> Result<()> {
        let mut committer = self.committer();
        self.poison.check()?;

        let mut version = Version::clone(&self.current.load());
        edit(&mut version, &mut committer.conflicts)?;
        if !committer.has_slices() {
            for cf in ColumnFamily::ALL {
                self.rewrite_partial_slices(cf, &mut version[cf as usize])?;
            }
        }

        let manifest = committer.manifest_of(&version);
        let written = match &mut committer.fjall {
            Some(fjall) => fjall.write(&manifest),
            None => manifest.write(&self.dir),
        };
        // The manifest may be on disk despite the error. Poison the engine while `version` still
        // refers to the new SSTs, so that they are not deleted.
        written.map_err(|error| self.poison.set(error))?;

        self.publish(&committer, version);
        Ok(())
    }

    /// Adds new SSTs to a version as its newest data. Must be called by an edit in `commit`.
    pub(super) fn add_tables(
        &self,
        runs: &mut Runs,
        conflicts: &mut Option<Vec<KeyRange>>,
        slices: Vec<Slice>,
    ) -> Result<()> {
        let bytes_min = self.files.options.sst_bytes / 64;
        let filled = runs.add(slices, bytes_min, self.has_slices.load(Ordering::Relaxed))?;
        for conflicts in conflicts.iter_mut() {
            conflicts.extend_from_slice(&filled);
        }
        Ok(())
    }

    /// Deletes the sorted, disjoint `ranges` from a version. Must be called by an edit in `commit`.
    ///
    /// fjall's manifests cannot record a narrowed slice. While they are in use, a partly covered SST
    /// is kept, and its deleted keys get tombstones with the sequence number `seqno`.
    pub(super) fn delete_ranges(
        &self,
        cf: ColumnFamily,
        runs: &mut Runs,
        ranges: &[KeyRange],
        seqno: u64,
    ) -> Result<()> {
        if self.has_slices.load(Ordering::Relaxed) {
            for range in ranges {
                runs.delete_range(range);
            }
            return Ok(());
        }
        for range in ranges {
            runs.remove_covered(range);
        }
        let entries = ranges.iter().flat_map(|range| merge::scan(runs.all(), range));
        let tombstones = entries.filter_map(|entry| match entry {
            Ok(entry) if entry.is_tombstone() => None,
            entry => Some(entry.map(|entry| Entry::new_tombstone(entry.key.user_key, seqno))),
        });
        let slices = write_tables(&self.files, cf, tombstones, self.files.options.sst_bytes)?;
        runs.push(slices);
        Ok(())
    }

    /// Replaces each slice that covers only part of its SST with a new SST, because fjall's
    /// manifests can only list whole SSTs.
    fn rewrite_partial_slices(&self, cf: ColumnFamily, runs: &mut Runs) -> Result<()> {
        for run in runs.all().to_vec() {
            for slice in run.slices.iter().filter(|slice| !slice.is_whole()) {
                let input = [Run { id: run.id, slices: [slice.clone()].into() }];
                let entries = merge::scan(&input, &slice.range);
                let output = write_tables(&self.files, cf, entries, u64::MAX)?;
                runs.replace(&(run.id..=run.id), &slice.range, &output);
            }
        }
        Ok(())
    }

    fn publish(&self, committer: &Committer, version: Version) {
        let has_slices = committer.has_slices();
        self.tables.store(Arc::new(version.each_ref().map(Runs::statistics)));
        let headroom = |runs: &Runs| {
            let bytes = runs.slices().map(|slice| slice.table.file_bytes).sum();
            temporary_bytes(runs.all(), &KeyRange::all(), bytes, has_slices, &self.files.options)
        };
        self.headroom.store(version.iter().map(headroom).sum(), Ordering::Relaxed);
        self.has_slices.store(has_slices, Ordering::Relaxed);
        self.current.store(Arc::new(version));
        self.compactor.notify();
    }

    /// Starts recording conflicts for a compaction step in `cf`. Returns the version to compact.
    pub(super) fn begin_step(&self, cf: ColumnFamily) -> Arc<Version> {
        let mut committer = self.committer();
        committer.conflicts[cf as usize] = Some(Vec::new());
        self.version()
    }

    pub(super) fn end_step(&self, cf: ColumnFamily) {
        self.committer().conflicts[cf as usize] = None;
    }

    /// Deletes the replaced SSTs that nothing reads. Returns true if others remain.
    pub(super) fn delete_replaced_files(&self) -> bool {
        let remaining = self.files.delete_unused(|| self.poison.check().is_ok());
        let live: u64 = self.tables.load().iter().map(|tables| tables.ssts).sum();
        remaining as u64 > live
    }

    /// Switches from fjall's manifests to the engine's own.
    pub(super) fn finalize_upgrade(&self) -> Result<()> {
        let mut committer = self.committer();
        if committer.fjall.take().is_some() {
            let version = Version::clone(&self.current.load());
            let manifest = committer.manifest_of(&version);
            // Poison the engine before releasing the lock. Otherwise, another commit could succeed
            // while it is unknown which manifest the next open will find.
            manifest.write(&self.dir).map_err(|error| self.poison.set(error))?;
            self.publish(&committer, version);
            fjall::remove_metadata(&self.dir, &manifest)?;
            tracing::info!(dir = %self.dir.display(), "storage engine migration finalized");
        }
        Ok(())
    }
}

fn open_runs(files: &Files, cf: ColumnFamily, manifest: &CfManifest) -> Result<Runs> {
    let mut tables = HashMap::new();
    let mut runs = Vec::new();
    for run in &manifest.runs {
        let mut slices = Vec::new();
        for (record, range) in run {
            let table = match tables.entry(record.id) {
                hash_map::Entry::Occupied(open) => open.into_mut(),
                hash_map::Entry::Vacant(unopened) => unopened.insert(files.open(cf, *record)?),
            };
            slices.extend(Slice::whole(table.clone()).clip(range));
        }
        runs.push(slices);
    }
    Ok(Runs::new(runs))
}
