//! Loads the current version from the manifest, and commits changes to it.
//!
//! Invariant: a version is durable before it is published. An SST is only deleted once no version
//! in memory refers to it, so the manifest on disk never lists a deleted SST.

use std::{
    collections::{HashMap, hash_map},
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use types::KeyRange;

use super::{
    Core, Version,
    caches::Caches,
    compactor::Compactor,
    damage::Hole,
    files::Files,
    invariants::check_invariants,
    manifest::{CfManifest, Manifest, ManifestFile},
    merge,
    planner::temporary_bytes,
    run::{Run, Slice},
    runs::Runs,
    scrub::Position,
    space::{Purpose, Space},
    stage::open_stages,
    table::{Entry, Table},
    writer::{Output, write_tables},
};
use crate::{
    ColumnFamily, Error, Format, Options, PerCf, Poison, Result, fjall, open::Environment,
};

/// The file that a process locks while it has the engine open.
const LOCK_FILE: &str = "engine.lock";

/// A failed write of fjall's manifests cannot be undone, so it only starts with this much space.
const FJALL_MANIFEST_BYTES: u64 = 1 << 20;

/// The SSTs that a starting engine has added so far. Several slices and stages can share one.
pub(super) type OpenTables = PerCf<HashMap<u64, Arc<Table>>>;

/// For each column family with a running compaction step, the key ranges that other commits have
/// deleted or added to the bottom run since the step started, and the holes that the step skips.
/// The step must leave them unchanged.
pub(super) type Conflicts = PerCf<Option<Vec<KeyRange>>>;

/// State protected by the commit lock.
pub(super) struct Committer {
    table_dirs: PerCf<String>,
    manifest: ManifestFile,
    /// The writer of fjall's manifests, while an older release must be able to open the directory.
    fjall: Option<fjall::Manifests>,
    conflicts: Conflicts,
}

impl Committer {
    fn manifest_of(&self, version: &Version) -> Manifest {
        let record = |slice: &Slice| {
            let range = if slice.is_whole() { KeyRange::all() } else { slice.range.clone() };
            (slice.table.record.clone(), range)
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
    pub(super) fn open(env: &Environment, dir: &Path, options: &Options) -> Result<Core> {
        let is_encrypted = options.keyring.is_enabled();
        let format = if is_encrypted { Format::Compressed } else { options.format };
        let options = &Options { format, ..options.clone() };

        let failed = |error| Error::io("engine open", dir, error);
        env.fs.create_dir_all(dir).map_err(failed)?;
        let Some(lock) = env.fs.lock(&dir.join(LOCK_FILE)).map_err(failed)? else {
            return Err(Error::Locked {
                path: dir.to_owned(),
                holder: "another process".to_owned(),
            });
        };

        let caches = Arc::new(Caches::new(env.fs.clone(), env.clock.clone(), options));
        let mut file = ManifestFile::new(caches.clone(), dir, options);
        let is_from_fjall = fjall::exists(&*env.fs, dir)?;
        let (manifest, format, fjall) = match file.read()? {
            Some((manifest, format)) => {
                if is_from_fjall {
                    // A crash may have interrupted `finalize_upgrade`.
                    fjall::remove_metadata(dir, &manifest)?;
                }
                (manifest, format, None)
            }
            None if is_from_fjall
                || (options.format == Format::Fjall && !file.was_created()?) =>
            {
                let (manifest, fjall) = fjall::migrate(dir, options)?;
                (manifest, Format::Fjall, Some(fjall))
            }
            None => {
                let format = options.format.max(Format::Slices);
                (file.create(format)?, format, None)
            }
        };

        let files = Files::new(caches, dir, &manifest, &Options { format, ..options.clone() });
        let mut tables = OpenTables::default();
        let version = open_version(&files, &manifest, &mut tables)?;
        // Reject an invalid manifest before deleting the files that it does not list.
        check_invariants(&version, &files).map_err(|violation| Error::Corrupt {
            path: dir.to_owned(),
            detail: format!("invalid manifest: {violation}"),
        })?;

        let stages = open_stages(dir, &files, &mut tables)?;
        files.reconcile()?;

        let table_dirs = manifest.0.map(|cf| cf.table_dir);
        let compactor = Compactor::new(env, options, files.caches.pacer.clone());
        let core = Core {
            dir: dir.to_owned(),
            files,
            current: ArcSwap::from_pointee(version.clone()),
            committer: Mutex::new(Committer {
                table_dirs,
                manifest: file,
                fjall,
                conflicts: PerCf::default(),
            }),
            compactor,
            space: Space::new(env.fs.clone(), dir),
            stages: types::sync::Mutex::new(stages),
            scrub_position: types::sync::Mutex::new(Position::START),
            poison: Poison::default(),
            tables: ArcSwap::default(),
            headroom: AtomicU64::new(0),
            _lock: lock,
            _close_signal: options.close_signal.clone(),
        };
        core.publish(version);
        if !options.keeps_orphans {
            core.delete_orphans()?;
        }
        if is_encrypted {
            core.finalize_upgrade(Format::Compressed)?;
            core.encrypt_manifest()?;
        }
        core.restore_damage(&env.fs)?;
        if core.has_slices() {
            core.space.restore_ballast();
        }
        Ok(core)
    }

    /// Implements [`Engine::delete_orphans`](crate::Engine::delete_orphans).
    pub(super) fn delete_orphans(&self) -> Result<()> {
        self.poison.check()?;
        self.files.delete_orphans()?;
        self.committer().manifest.delete_unused_checkpoints()
    }

    fn committer(&self) -> MutexGuard<'_, Committer> {
        self.committer.lock().expect("commit lock poisoned")
    }

    /// Applies `edit` to a copy of the current version, makes the result durable and publishes it.
    /// After `DiskFull`, nothing has changed. Other failures to write the manifest poison the engine.
    pub(super) fn commit(
        &self,
        edit: impl FnOnce(&mut Version, &mut Conflicts) -> Result<()>,
    ) -> Result<()> {
        let mut committer = self.committer();
        self.poison.check()?;

        let mut version = Version::clone(&self.current.load());
        edit(&mut version, &mut committer.conflicts)?;
        self.persist(&mut committer, version)
    }

    /// Writes the manifest of `version`, and then publishes the version.
    fn persist(&self, committer: &mut Committer, mut version: Version) -> Result<()> {
        if !self.has_slices() {
            for cf in ColumnFamily::ALL {
                self.rewrite_partial_slices(cf, &mut version[cf as usize])?;
            }
        }

        let manifest = committer.manifest_of(&version);

        // The manifest may be on disk despite an error. Poison the engine while `version` still
        // refers to the new SSTs, so that they are not deleted.
        if let Some(fjall) = &mut committer.fjall {
            self.space.check(Purpose::Deletion, FJALL_MANIFEST_BYTES)?;
            fjall.write(&manifest).map_err(|error| self.poison.set(error))?;
        } else {
            self.checked(|| committer.manifest.write(&manifest, self.files.format()))?;
        }

        self.publish(version);
        Ok(())
    }

    /// Rewrites the manifest and its checkpoint unless they have the newest encryption key.
    fn encrypt_manifest(&self) -> Result<()> {
        let mut committer = self.committer();
        if !std::mem::take(&mut committer.manifest.has_stale_key) {
            return Ok(());
        }
        let manifest = committer.manifest_of(&self.version());
        committer.manifest.rewrite(&manifest, self.files.format())
    }

    /// Verifies the manifest and its checkpoint, and rewrites them from memory if they are damaged.
    pub(super) fn scrub_manifest(&self) -> Result<()> {
        let mut committer = self.committer();
        let mut reader =
            ManifestFile::new(self.files.caches.clone(), &self.dir, &self.files.options);
        let error = match reader.read() {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => "the file is missing".to_owned(),
            Err(error @ (Error::Corrupt { .. } | Error::Io { .. })) => error.to_string(),
            Err(error) => return Err(error),
        };

        tracing::error!(%error, "cannot read the engine's manifest, rewriting it");
        let manifest = committer.manifest_of(&self.version());
        self.checked(|| committer.manifest.rewrite(&manifest, self.files.format()))
    }

    /// Adds new SSTs to a version as its newest data. Must be called by an edit in `commit`.
    pub(super) fn add_tables(
        &self,
        runs: &mut Runs,
        conflicts: &mut Option<Vec<KeyRange>>,
        slices: Vec<Slice>,
    ) -> Result<()> {
        let bytes_min = self.files.options.sst_bytes / 64;
        let filled = runs.add(slices, bytes_min, self.has_slices())?;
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
        if self.has_slices() {
            for range in ranges {
                runs.delete_range(range);
            }
            return Ok(());
        }
        for range in ranges {
            runs.remove_covered(range);
        }
        let entries = ranges.iter().flat_map(|range| merge::scan(runs.all(), range));
        let mut tombstones = entries.filter_map(|entry| match entry {
            Ok(entry) if entry.is_tombstone() => None,
            entry => Some(entry.map(|entry| Entry::new_tombstone(entry.key.user_key, seqno))),
        });
        let slices = write_tables(
            &self.files,
            Output::upper(cf, self.files.options.sst_bytes),
            &mut tombstones,
        )?;
        runs.push(slices);
        Ok(())
    }

    /// Replaces each slice that covers only part of its SST with a new SST, because fjall's
    /// manifests can only list whole SSTs.
    fn rewrite_partial_slices(&self, cf: ColumnFamily, runs: &mut Runs) -> Result<()> {
        for run in runs.all().to_vec() {
            for slice in run.slices.iter().filter(|slice| !slice.is_whole()) {
                let input = [Run::new(run.id, [slice.clone()])];
                let mut entries = merge::scan(&input, &slice.range);
                let output = write_tables(&self.files, Output::upper(cf, u64::MAX), &mut entries)?;
                runs.replace(&(run.id..=run.id), &slice.range, &output);
            }
        }
        Ok(())
    }

    /// Makes `version` current. The caller must hold the commit lock.
    fn publish(&self, version: Version) {
        let tables = version.each_ref().map(Runs::statistics);
        let is_upgraded = self.files.format() >= Format::Compressed;
        let has_legacy_ssts = tables.iter().any(|tables| tables.legacy_ssts > 0);
        self.files.caches.divide(has_legacy_ssts || !is_upgraded, is_upgraded);

        let has_slices = self.has_slices();
        let headroom = version.iter().zip(&tables).map(|(runs, tables)| {
            let all = KeyRange::all();
            temporary_bytes(runs.all(), &all, tables.file_bytes, has_slices, &self.files.options)
        });
        self.headroom.store(headroom.sum(), Ordering::Relaxed);

        self.tables.store(Arc::new(tables));
        self.current.store(Arc::new(version));
        self.compactor.notify();
    }

    /// Starts recording conflicts for a compaction step in `cf`. Returns the version to compact.
    pub(super) fn begin_step(&self, cf: ColumnFamily, holes: &[Hole]) -> Arc<Version> {
        let mut committer = self.committer();
        committer.conflicts[cf as usize] =
            Some(holes.iter().map(|hole| hole.range.clone()).collect());
        self.version()
    }

    pub(super) fn end_step(&self, cf: ColumnFamily) {
        self.committer().conflicts[cf as usize] = None;
    }

    /// Deletes some of the replaced SSTs that nothing reads. Returns true if there were any.
    pub(super) fn delete_replaced_files(&self) -> bool {
        let has_deleted = self.files.delete_unused(|| self.poison.check().is_ok());
        if has_deleted && self.has_slices() {
            self.space.restore_ballast();
        }
        has_deleted
    }

    /// Returns true if some SSTs are not part of the current version.
    pub(super) fn has_replaced_files(&self) -> bool {
        self.files.count() > self.tables.load().iter().map(|tables| tables.ssts).sum()
    }

    /// Switches to `format`, unless the engine already uses it or a newer one.
    pub(super) fn finalize_upgrade(&self, format: Format) -> Result<()> {
        let mut committer = self.committer();
        if format <= self.files.format() {
            return Ok(());
        }

        // Poison the engine before releasing the lock. Otherwise, another commit could succeed
        // while it is unknown which manifest the next open will find.
        self.poison.check()?;
        let version = Version::clone(&self.current.load());
        let manifest = committer.manifest_of(&version);
        self.checked(|| committer.manifest.write(&manifest, format))?;
        self.files.set_format(format);
        self.publish(version);

        if committer.fjall.take().is_some() {
            fjall::remove_metadata(&self.dir, &manifest)?;
        }
        tracing::info!(dir = %self.dir.display(), ?format, "storage engine migration finalized");
        Ok(())
    }
}

/// Returns the runs that `manifest` lists, and adds their SSTs to `files`.
pub(super) fn open_version(
    files: &Files,
    manifest: &Manifest,
    tables: &mut OpenTables,
) -> Result<Version> {
    let mut version = ColumnFamily::ALL.map(|_| Runs::new(Vec::new()));
    for cf in ColumnFamily::ALL {
        version[cf as usize] = open_runs(files, cf, &manifest.0[cf as usize], tables)?;
    }
    Ok(version)
}

fn open_runs(
    files: &Files,
    cf: ColumnFamily,
    manifest: &CfManifest,
    tables: &mut OpenTables,
) -> Result<Runs> {
    let mut runs = Vec::new();
    for run in &manifest.runs {
        let mut slices = Vec::new();
        for (record, range) in run {
            let table = match tables[cf as usize].entry(record.id) {
                hash_map::Entry::Occupied(open) => open.into_mut(),
                hash_map::Entry::Vacant(unopened) => {
                    unopened.insert(files.add(cf, record.clone())?)
                }
            };
            slices.extend(Slice::whole(table.clone()).clip(range));
        }
        runs.push(slices);
    }
    Ok(Runs::new(runs))
}
