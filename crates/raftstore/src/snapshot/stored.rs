//! Completely received snapshots: how a store finds them after a restart, moves their data into the
//! engine, and deletes them.

use std::{fmt, io::ErrorKind, path::Path};

use engine::{ColumnFamily, Engine};
use types::{
    Bytes, Cf, PeerId, RegionId,
    marks::{mutant, sometimes},
};

use super::{
    Descriptor, Incoming, SnapshotId, Snapshots, corrupt,
    file::SnapshotFile,
    format::{Decoder, Header, Record},
    io,
};
use crate::{apply::Task, error::Result, state::ApplyState};

impl Snapshots {
    /// Opens a received snapshot, and returns the task that installs it. If the snapshot is
    /// unreadable, the task discards the replica instead.
    pub fn install_task(&self, peer_id: PeerId, descriptor: Descriptor) -> Task {
        let source = self.open_stored(descriptor.id()).and_then(|stored| {
            let checked = stored.header.check(&descriptor);
            checked.map_err(|error| corrupt(&stored.reader.file.path, error))?;
            Ok(stored)
        });
        let Descriptor { region, applied, .. } = descriptor;
        Task::Install { peer_id, region, applied, source: Box::new(source) }
    }

    /// Reads the descriptor of a received snapshot from its file. Returns `None` if the store does
    /// not have the snapshot.
    pub fn find_received(
        &self,
        region: RegionId,
        applied: ApplyState,
    ) -> Result<Option<Descriptor>> {
        let id = SnapshotId { region, applied };
        if !self.is_stored(id) {
            return Ok(None);
        }
        let StoredSnapshot { header, reader, .. } = self.open_stored(id)?;
        Ok(Some(Descriptor { region: header.region, applied, bytes: reader.file.len }))
    }

    /// Returns whether the store has all data of a received snapshot. A crash can bring back the
    /// file of a deleted snapshot without its staged SSTs.
    pub(crate) fn is_installable(&self, region: RegionId, applied: ApplyState) -> Result<bool> {
        let id = SnapshotId { region, applied };
        if !self.is_stored(id) {
            return Ok(false);
        }
        let needs_stage = matches!(self.open_stored(id)?.reader.next_record()?, Record::Staged);
        Ok(!needs_stage || self.engine.staged().contains(&id.to_string()))
    }

    /// Deletes a received snapshot, if it exists. After an error, the next startup deletes it.
    pub fn delete_received(&self, region: RegionId, applied: ApplyState) -> Result<()> {
        let id = SnapshotId { region, applied };
        if self.is_stored(id) { self.remove(id) } else { Ok(()) }
    }

    /// Returns the region and the log position of each received snapshot.
    pub(crate) fn received(&self) -> Vec<(RegionId, ApplyState)> {
        let incoming = self.incoming.lock();
        let stored = incoming.iter().filter(|(_, state)| **state == Incoming::Stored);
        stored.map(|(id, _)| (id.region, id.applied)).collect()
    }

    /// Finds the received snapshots at startup. Deletes interrupted transfers, and the `made-`
    /// files that a directory of an old release can still hold.
    pub(super) fn recover(&self) -> Result<()> {
        for path in self.fs.list(&self.dir).map_err(|error| io(&self.dir, error))? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if let Some(id) = name.strip_suffix(".snapshot").and_then(SnapshotId::parse) {
                self.incoming.lock().insert(id, Incoming::Stored);
                self.note_stale_key(id)?;
            } else if name.ends_with(".tmp") || name.starts_with("made-") {
                self.remove_file(&path)?;
            }
        }

        for id in self.engine.staged().iter().filter_map(|name| SnapshotId::parse(name)) {
            // A store must start even if its disk is too full to record the deletion.
            if !self.is_stored(id)
                && let Err(error) = self.remove(id)
            {
                tracing::warn!(region = id.region.0, %error, "failed to delete partial snapshot");
            }
        }
        Ok(())
    }

    fn note_stale_key(&self, id: SnapshotId) -> Result<()> {
        if self.keyring.is_enabled() {
            let file = SnapshotFile::open(self, id)?;
            if file.key_id != self.keyring.key_id() {
                self.stale_keys.lock().insert(id, file.len.max(1));
            }
        }
        Ok(())
    }

    /// Returns the size of the snapshot files that do not have the newest encryption key. They
    /// disappear once the store has installed or dropped them.
    pub fn stale_key_bytes(&self) -> u64 {
        self.stale_keys.lock().values().sum()
    }

    /// Deletes a snapshot's file and SSTs. Even after an error, the snapshot can be received again.
    pub(super) fn remove(&self, id: SnapshotId) -> Result<()> {
        let mut removed = self.remove_file(&self.path(id));
        if removed.is_ok() && self.stale_keys.lock().contains_key(&id) {
            // The file must not come back in a crash, because its key may be retired next.
            removed = self.fs.sync_dir(&self.dir).map_err(|error| io(&self.dir, error));
            self.stale_keys.lock().retain(|stale, _| *stale != id || removed.is_err());
        }

        let name = id.to_string();
        let is_staged = self.engine.staged().contains(&name);
        let unstaged = if is_staged { self.engine.unstage(&name) } else { Ok(()) };

        self.incoming.lock().remove(&id);
        unstaged?;
        removed
    }

    pub(super) fn remove_file(&self, path: &Path) -> Result<()> {
        match self.fs.remove(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(io(path, error)),
            _ => Ok(()),
        }
    }

    fn is_stored(&self, id: SnapshotId) -> bool {
        self.incoming.lock().get(&id) == Some(&Incoming::Stored)
    }

    fn open_stored(&self, id: SnapshotId) -> Result<StoredSnapshot> {
        let file = SnapshotFile::open(self, id)?;
        let mut reader = FileReader { file, decoder: Decoder::default() };
        let Record::Header(header) = reader.next_record()? else {
            unreachable!("the decoder returns the header first");
        };
        Ok(StoredSnapshot { id, header: *header, reader })
    }
}

/// A received snapshot that is open for installation.
pub struct StoredSnapshot {
    id: SnapshotId,
    pub(crate) header: Header,
    reader: FileReader,
}

impl StoredSnapshot {
    /// Replaces the data in the snapshot's range. After an error, the range may hold partial data.
    pub(crate) fn install(mut self, engine: &dyn Engine) -> Result<()> {
        let range = &self.header.region.range;
        let ranges = Cf::ALL.map(|cf| (ColumnFamily::from(cf), range.clone()));

        let mut record = self.reader.next_record()?;
        if matches!(record, Record::Staged) {
            sometimes!("store: snapshot is ingested from staged SSTs");
            return Ok(engine.ingest(&self.id.to_string(), &ranges)?);
        }

        for (cf, range) in &ranges {
            if !mutant!("snapshot_keeps_old_data") {
                engine.delete_range(*cf, range)?;
            }
        }
        while let Record::Chunk(cf, pairs) = record {
            record = self.load(engine, cf, pairs)?;
        }
        Ok(())
    }

    /// Bulk-loads one column family, starting with `pairs`. Returns the record that follows it.
    fn load(&mut self, engine: &dyn Engine, cf: Cf, pairs: Vec<(Bytes, Bytes)>) -> Result<Record> {
        let mut following = Ok(Record::End);
        let chunks = std::iter::from_fn(|| match self.reader.next_record() {
            Ok(Record::Chunk(next_cf, pairs)) if next_cf == cf => Some(pairs),
            other => {
                following = other;
                None
            }
        });

        engine.load(cf.into(), &mut pairs.into_iter().chain(chunks.fuse().flatten()))?;
        following
    }
}

impl fmt::Debug for StoredSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredSnapshot").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Reads and verifies the records of a snapshot file.
struct FileReader {
    file: SnapshotFile,
    decoder: Decoder,
}

impl FileReader {
    fn next_record(&mut self) -> Result<Record> {
        loop {
            let decoded = self.decoder.next_record();
            if let Some(record) = decoded.map_err(|error| corrupt(&self.file.path, error))? {
                return Ok(record);
            }
            self.decoder.push(&self.file.read_next()?);
        }
    }
}
