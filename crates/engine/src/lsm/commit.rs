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
    planner::temporary_bytes,
    run::Slice,
    runs::Runs,
    scrub::Position,
    space::Space,
    stage::open_stages,
    table::Table,
};
use crate::{ColumnFamily, Error, Options, PerCf, Poison, Result, open::Environment};

/// The file that a process locks while it has the engine open.
const LOCK_FILE: &str = "engine.lock";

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
        let manifest = match file.read()? {
            Some(manifest) => manifest,
            None => file.create()?,
        };

        let files = Files::new(caches, dir, &manifest, options);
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
        core.encrypt_manifest()?;
        core.restore_damage(&env.fs)?;
        core.space.restore_ballast();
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

        // The manifest may be on disk despite an error. Poison the engine while `version` still
        // refers to the new SSTs, so that they are not deleted.
        let manifest = committer.manifest_of(&version);
        self.checked(|| committer.manifest.write(&manifest))?;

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
        committer.manifest.rewrite(&manifest)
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
        self.checked(|| committer.manifest.rewrite(&manifest))
    }

    /// Adds new SSTs to a version as its newest data. Must be called by an edit in `commit`.
    pub(super) fn add_tables(
        &self,
        runs: &mut Runs,
        conflicts: &mut Option<Vec<KeyRange>>,
        slices: Vec<Slice>,
    ) -> Result<()> {
        let bytes_min = self.files.options.sst_bytes / 64;
        let filled = runs.add(slices, bytes_min)?;
        for conflicts in conflicts.iter_mut() {
            conflicts.extend_from_slice(&filled);
        }
        Ok(())
    }

    /// Makes `version` current. The caller must hold the commit lock.
    fn publish(&self, version: Version) {
        let tables = version.each_ref().map(Runs::statistics);
        let headroom = version.iter().zip(&tables).map(|(runs, tables)| {
            temporary_bytes(runs.all(), &KeyRange::all(), tables.file_bytes, &self.files.options)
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
        if has_deleted {
            self.space.restore_ballast();
        }
        has_deleted
    }

    /// Returns true if some SSTs are not part of the current version.
    pub(super) fn has_replaced_files(&self) -> bool {
        self.files.count() > self.tables.load().iter().map(|tables| tables.ssts).sum()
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
