//! Stages: durable SSTs outside the tree, which one commit can later add to it.
//!
//! The SSTs of a stage have ordinary IDs and paths. A stage file lists them in the encoding of a
//! manifest, which keeps them from being deleted as orphans. An ingestion therefore moves no file,
//! and can be repeated for as long as the stage exists.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use types::{Bytes, KeyRange};

use super::{
    Core,
    commit::{OpenTables, open_version},
    files::Files,
    invariants::check_invariants,
    manifest::{CfManifest, Manifest, replace_file, sync_parent},
    metadata,
    planner::Load,
    put_entry,
    run::Slice,
    runs::BOTTOM,
    space::{Allowance, Purpose},
    writer::{Output, SstWriter, sync_table_dir},
};
use crate::{ColumnFamily, Error, KEY_BYTES_MAX, PerCf, Result, Stager, missing_stage};

/// A stage file's name is this prefix and the name of the stage.
const FILE_PREFIX: &str = "STAGE-";

/// The contents of a stage.
#[derive(Clone, Default)]
pub(super) struct Stage {
    slices: PerCf<Vec<Slice>>,
    /// The sequence number of all entries. It counts as uncommitted while the stage exists, so that
    /// change tracking finds the entries whenever they are ingested. 0 stands for no number.
    sequence: u64,
}

/// Loads the stages in `dir`, and deletes the unfinished and the corrupt stage files. Rewrites
/// the stage files that have a stale encryption key.
pub(super) fn open_stages(
    dir: &Path,
    files: &Files,
    tables: &mut OpenTables,
) -> Result<BTreeMap<String, Stage>> {
    let mut stages = BTreeMap::new();
    for path in files.fs().list(dir).map_err(|error| Error::io("directory listing", dir, error))? {
        let name = path.file_name().and_then(|name| name.to_str()?.strip_prefix(FILE_PREFIX));
        // The engine gives its own files no other extension.
        let Some(name) = name.filter(|it| !it.contains('.') || it.ends_with(".tmp")) else {
            continue;
        };
        let Some(manifest) = read_stage_file(files, &path)? else {
            files.caches.descriptors.remove_unused(&path);
            continue;
        };

        let version = open_version(files, &manifest, tables)?;
        if let Err(violation) = check_invariants(&version, files) {
            tracing::error!(path = %path.display(), %violation, "discarding invalid stage");
            files.caches.descriptors.remove_unused(&path);
            continue;
        }

        let slices = version.map(|runs| runs.bottom().slices.to_vec());
        let sequence =
            slices.iter().flatten().next().map_or(0, |slice| slice.table.properties.sequence_max);
        if sequence > 0 {
            files.hold_sequence(sequence);
        }
        stages.insert(name.to_owned(), Stage { slices, sequence });
    }
    Ok(stages)
}

fn read_stage_file(files: &Files, path: &Path) -> Result<Option<Manifest>> {
    let is_temporary = path.extension().is_some();
    if is_temporary {
        return Ok(None);
    }
    let bytes = files.fs().read(path).map_err(|error| Error::io("stage read", path, error))?;
    let contents = metadata::decrypt(&files.caches.keyring, path, bytes.unwrap_or_default())?;
    let manifest = match Manifest::decode(&contents.bytes, path) {
        Err(error @ Error::Corrupt { .. }) => {
            tracing::error!(%error, "discarding corrupt stage");
            return Ok(None);
        }
        manifest => manifest?,
    };

    if contents.has_stale_key {
        replace_file(&files.caches, path, &contents.bytes)?;
    }
    Ok(Some(manifest))
}

impl Core {
    /// Implements [`Engine::ingest`](crate::Engine::ingest).
    pub(super) fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        let Some(stage) = self.stages.lock().get(name).cloned() else {
            return Err(missing_stage(self.stage_path(name)));
        };

        self.compactor.set_load(Load::Busy);
        let committed = self.commit(|version, conflicts| {
            for (cf, range) in ranges.iter().filter(|(_, range)| !range.is_empty()) {
                let cf = *cf as usize;
                version[cf].replace(&(BOTTOM..=u64::MAX), range, &stage.slices[cf]);
                if let Some(conflicts) = &mut conflicts[cf] {
                    conflicts.push(range.clone());
                }
            }
            Ok(())
        });
        if let Err(Error::DiskFull { .. }) = committed {
            // An ingestion frees the data that it replaces, so its retry may use the ballast.
            self.space.release_ballast();
        }
        committed
    }

    /// Implements [`Engine::unstage`](crate::Engine::unstage).
    pub(super) fn unstage(&self, name: &str) -> Result<()> {
        let Some(stage) = self.stages.lock().remove(name) else { return Ok(()) };

        // The SSTs must outlive the file that lists them. A poisoned engine deletes no SST.
        let path = self.stage_path(name);
        let removed =
            self.files.fs().remove(&path).map_err(|error| Error::io("stage removal", &path, error));
        let synced = removed.and_then(|()| sync_parent(&self.files.caches.descriptors, &path));
        synced.map_err(|error| self.poison.set(error))?;
        self.release(stage);
        Ok(())
    }

    /// Frees the sequence number of a stage, and leaves its unused SSTs to the compaction threads.
    fn release(&self, stage: Stage) {
        self.files.release_sequence(stage.sequence);
        drop(stage);
        self.compactor.notify();
    }

    fn stage_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{FILE_PREFIX}{name}"))
    }
}

/// Writes the SSTs of a new stage.
pub(super) struct StageWriter {
    core: Arc<Core>,
    name: String,
    stage: Stage,
    open: PerCf<Option<SstWriter>>,
    last_keys: PerCf<Bytes>,
    allowance: Allowance,
}

impl StageWriter {
    pub(super) fn new(core: Arc<Core>, name: &str) -> Result<StageWriter> {
        if name.contains(['.', '/']) {
            return Err(invalid_input(&core.stage_path(name), "the name has a dot or a slash"));
        }
        Ok(StageWriter {
            name: name.to_owned(),
            stage: Stage { slices: PerCf::default(), sequence: core.files.hold_new_sequence() },
            open: PerCf::default(),
            last_keys: PerCf::default(),
            allowance: Allowance::new(Purpose::NewData),
            core,
        })
    }

    fn finish_sst(&mut self, cf: ColumnFamily) -> Result<()> {
        let Some(writer) = self.open[cf as usize].take() else { return Ok(()) };
        let files = &self.core.files;
        let path = writer.path.clone();
        let (record, _) =
            writer.finish().inspect_err(|_| files.caches.descriptors.remove_unused(&path))?;
        self.stage.slices[cf as usize].push(Slice::whole(files.add(cf, record)?));
        Ok(())
    }
}

impl Stager for StageWriter {
    fn put(&mut self, cf: ColumnFamily, key: Bytes, value: Bytes) -> Result<()> {
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return Err(Error::KeyLength { len: key.len() });
        }
        if key <= self.last_keys[cf as usize] {
            return Err(invalid_input(
                &self.core.stage_path(&self.name),
                "the keys are not ascending",
            ));
        }
        self.last_keys[cf as usize] = key.clone();
        let entry = put_entry(key, value, self.stage.sequence);
        let entry = self.allowance.admit(&self.core.space, entry)?;

        let files = &self.core.files;
        let output = Output::loaded(cf, files.options.sst_bytes);
        let writer = match &mut self.open[cf as usize] {
            Some(writer) => writer,
            closed => {
                let id = files.next_number();
                closed.insert(SstWriter::create(files, output, id, files.path(cf, id))?)
            }
        };
        if writer.add(entry)? >= output.sst_bytes {
            self.finish_sst(cf)?;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<()> {
        let core = self.core.clone();
        for cf in ColumnFamily::ALL {
            self.finish_sst(cf)?;
            if !self.stage.slices[cf as usize].is_empty() {
                core.checked(|| sync_table_dir(&core.files, cf))?;
            }
        }

        let manifest = Manifest(self.stage.slices.each_ref().map(|slices| {
            let run = slices.iter().map(|slice| (slice.table.record.clone(), KeyRange::all()));
            CfManifest { table_dir: String::new(), runs: vec![run.collect()] }
        }));
        let path = core.stage_path(&self.name);
        core.checked(|| replace_file(&core.files.caches, &path, &manifest.encode()))?;

        // Dropping the writer releases the stage that this one replaces.
        let stage = std::mem::take(&mut self.stage);
        self.stage = core.stages.lock().insert(self.name.clone(), stage).unwrap_or_default();
        Ok(())
    }
}

impl Drop for StageWriter {
    fn drop(&mut self) {
        for writer in self.open.iter().flatten() {
            self.core.files.caches.descriptors.remove_unused(&writer.path);
        }
        self.core.release(std::mem::take(&mut self.stage));
    }
}

fn invalid_input(path: &Path, message: &str) -> Error {
    Error::io("staging", path, io::Error::new(io::ErrorKind::InvalidInput, message))
}
