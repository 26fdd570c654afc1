//! The receiving side of snapshots. Every record is verified as it arrives.
//!
//! The pairs of a large snapshot go directly into SSTs that the engine stages outside its tree.
//! Otherwise, or if the engine has no staging, they go into the snapshot's file. The file is renamed
//! last, so a file with its final name stands for a complete and durable snapshot.

use std::{collections::BTreeSet, fmt, path::PathBuf};

use engine::Stager;
use types::{RegionId, codec::DecodeError, limits};

use super::{
    Descriptor, Incoming, Preemption, SnapshotId, Snapshots,
    file::SnapshotFile,
    format::{self, Decoder, Record},
};
use crate::error::Error;

/// The number of bytes after which a transfer starts the writeback of its file, and checks the free
/// space. Fsyncs of the Raft log have to wait for writes already issued to the disk, so these
/// writes must be small.
const WRITEBACK_BYTES: u64 = 1 << 20;

/// The maximum number of incoming snapshots that a store holds. Most of them are already installed,
/// and wait for the same engine sync.
const INCOMING_MAX: usize = 256;

/// The reason why a store does not want a snapshot now. The leader retries later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The store is at its limit of incoming snapshots.
    #[error("too many snapshots are being received or installed")]
    Busy,
    /// The store has this snapshot already, or is installing another one of the region.
    #[error("a snapshot of the region is already being received or installed")]
    Duplicate,
    /// The recipient has been removed, or its predecessor on the store is still being destroyed.
    #[error("the region's peer on this store has been removed")]
    PeerRemoved,
    /// The store has yet to apply a split or to remove another replica.
    #[error("the snapshot overlaps another region")]
    Overlap,
    /// The snapshot does not fit on the disk.
    #[error("not enough disk space for the snapshot: {needed} bytes needed, {available} available")]
    NoSpace {
        /// The free space that the snapshot requires.
        needed: u64,
        /// The free space that no other transfer has reserved.
        available: u64,
    },
}

impl Rejection {
    /// Returns whether the store could take the region in parts. The first part frees the space of
    /// the whole old replica, and each part shrinks by compression before the next one arrives.
    pub fn asks_for_split(self, snapshot_bytes: u64) -> bool {
        // Smaller parts would be merged again.
        const PART_BYTES_MIN: u64 = 24 << 20;
        matches!(self, Rejection::NoSpace { available, .. } if available.min(snapshot_bytes) >= 2 * PART_BYTES_MIN)
    }
}

/// The reason why a snapshot was not received. None of these errors stops the store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// The store does not want the snapshot now.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The sender's data is invalid.
    #[error("snapshot is corrupt: {0}")]
    Corrupt(#[from] DecodeError),
    /// Writing the snapshot failed.
    #[error(transparent)]
    Failed(#[from] Error),
}

type Result<T, E = ReceiveError> = std::result::Result<T, E>;

impl Snapshots {
    /// Reserves disk space for an incoming snapshot, and starts receiving it.
    pub fn receive(&self, descriptor: &Descriptor) -> Result<Receiving> {
        let id = descriptor.id();
        let claim = Claim::new(self, id)?;
        let mut stager = None;
        if descriptor.bytes >= self.stage_bytes_min {
            stager = self.engine.stage(&id.to_string()).map_err(Error::from)?;
        }

        // Installing a snapshot from its file writes the data a second time.
        let copies = if stager.is_some() { 1 } else { 2 };
        let expected_bytes = descriptor.bytes.saturating_mul(copies);
        claim.reserve(expected_bytes, descriptor.bytes)?;

        let file = SnapshotFile::create(self, id, claim.temporary_path())?;
        Ok(Receiving {
            descriptor: descriptor.clone(),
            decoder: Decoder::default(),
            stager,
            file,
            expected_bytes,
            received_bytes: 0,
            claim,
        })
    }

    /// Returns the regions of which bytes have arrived since the last call.
    pub fn take_progress(&self) -> BTreeSet<RegionId> {
        std::mem::take(&mut self.progress.lock())
    }

    /// Receives a snapshot from memory, for a driver without a real network.
    pub fn receive_all(&self, descriptor: &Descriptor, bytes: &[u8]) -> Result<()> {
        let mut receiving = self.receive(descriptor)?;
        receiving.write(bytes)?;
        receiving.finish()
    }
}

/// A snapshot that is being received. Dropping it before [`Receiving::finish`] deletes its data.
pub struct Receiving {
    descriptor: Descriptor,
    decoder: Decoder,
    stager: Option<Box<dyn Stager>>,
    file: SnapshotFile,
    /// The disk space that receiving and installing the snapshot is expected to take.
    expected_bytes: u64,
    received_bytes: u64,
    /// This field is dropped last, because it lets another transfer use the same names.
    claim: Claim,
}

impl Receiving {
    /// Verifies and writes the next bytes. After an error, the caller must drop the transfer.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.decoder.push(bytes);
        while let Some(record) = self.decoder.next_record()? {
            self.on_record(record)?;
        }
        if self.stager.is_none() {
            self.file.append(bytes)?;
        }

        self.claim.snapshots.progress.lock().insert(self.descriptor.region.id);

        let before = self.received_bytes;
        self.received_bytes += bytes.len() as u64;
        if self.received_bytes / WRITEBACK_BYTES > before / WRITEBACK_BYTES {
            self.file.run(|file| file.start_writeback())?;

            // The size may be underestimated, and other writers also use up space.
            let remaining = self.expected_bytes.saturating_sub(self.received_bytes);
            self.claim.reserve(remaining, self.received_bytes)?;
        }
        Ok(())
    }

    /// Makes the snapshot durable. The caller must then deliver the snapshot's message to the store,
    /// or call [`Snapshots::delete_received`].
    pub fn finish(mut self) -> Result<()> {
        if !self.decoder.is_complete() {
            return Err(DecodeError::Truncated.into());
        }

        if let Some(stager) = self.stager.take() {
            stager.finish().map_err(Error::from)?;
            self.file.append(&format::encode_staged())?;
        }
        self.file.run(|file| file.sync())?;
        Ok(self.claim.publish()?)
    }

    fn on_record(&mut self, record: Record) -> Result<()> {
        match (record, &mut self.stager) {
            (Record::Header(header), stager) => {
                header.check(&self.descriptor)?;
                if stager.is_some() {
                    self.file.append(&header.encode())?;
                }
            }
            (Record::Chunk(cf, pairs), Some(stager)) => {
                let mut preemption = Preemption::default();
                for (key, value) in pairs {
                    preemption.on_pair(&key, &value);
                    stager.put(cf.into(), key, value).map_err(Error::from)?;
                }
            }
            (Record::Chunk(..) | Record::End, _) => {}
            (Record::Staged, _) => return Err(DecodeError::Invalid("record kind").into()),
        }
        Ok(())
    }
}

impl fmt::Debug for Receiving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiving").field("id", &self.claim.id).finish_non_exhaustive()
    }
}

/// One transfer's exclusive use of a snapshot's file and stage. Dropping an unpublished claim
/// deletes both.
struct Claim {
    snapshots: Snapshots,
    id: SnapshotId,
    is_published: bool,
}

impl Claim {
    fn new(snapshots: &Snapshots, id: SnapshotId) -> Result<Claim, Rejection> {
        let mut incoming = snapshots.incoming.lock();
        if incoming.contains_key(&id) {
            return Err(Rejection::Duplicate);
        }
        if incoming.len() >= INCOMING_MAX {
            return Err(Rejection::Busy);
        }

        incoming.insert(id, Incoming::Receiving { reserved_bytes: 0 });
        Ok(Claim { snapshots: snapshots.clone(), id, is_published: false })
    }

    /// Changes the reserved disk space to `bytes`, for a snapshot of `snapshot_bytes`.
    fn reserve(&self, bytes: u64, snapshot_bytes: u64) -> Result<(), Rejection> {
        let (capacity, mut available) = self.snapshots.fs.space(&self.snapshots.dir);
        let mut incoming = self.snapshots.incoming.lock();
        for (_, other) in incoming.iter().filter(|(id, _)| **id != self.id) {
            if let Incoming::Receiving { reserved_bytes } = other {
                available = available.saturating_sub(*reserved_bytes);
            }
        }

        // Only a small snapshot may use the disk's last reserve. A full store recovers by replacing
        // its replicas with such snapshots after a deletion.
        let needed = bytes.saturating_add(snapshot_bytes.min(limits::DISK_LAST_RESERVE_BYTES));
        let is_space_known = capacity > 0;
        if is_space_known && available < needed {
            return Err(Rejection::NoSpace { needed, available });
        }

        incoming.insert(self.id, Incoming::Receiving { reserved_bytes: bytes });
        Ok(())
    }

    /// Durably gives the temporary file its final name.
    fn publish(&mut self) -> Result<(), Error> {
        let Snapshots { fs, dir, incoming, .. } = &self.snapshots;
        let path = self.snapshots.path(self.id);
        fs.rename(&self.temporary_path(), &path).map_err(|error| super::io(&path, error))?;
        fs.sync_dir(dir).map_err(|error| super::io(dir, error))?;

        incoming.lock().insert(self.id, Incoming::Stored);
        self.is_published = true;
        Ok(())
    }

    fn temporary_path(&self) -> PathBuf {
        self.snapshots.path(self.id).with_extension("tmp")
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.is_published {
            return;
        }
        let removed = self.snapshots.remove_file(&self.temporary_path());
        if let Err(error) = self.snapshots.remove(self.id).and(removed) {
            tracing::warn!(region = self.id.region.0, %error, "failed to delete partial snapshot");
        }
    }
}
