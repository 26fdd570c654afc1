//! The sending side of snapshots. Generating a snapshot only pins an engine snapshot, and the
//! transfer encodes the records as it needs them.

use std::{
    fmt, io,
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use engine::{Iter, Snapshot};
use types::{Bytes, Cf, RegionId};

use super::{
    Descriptor, Preemption, SnapshotId, Snapshots,
    format::{self, ChunkBuilder, Header},
};
use crate::{
    error::Result,
    merge_state::MergeState,
    state::{self, ApplyState, PeerState},
};

impl Snapshots {
    /// Pins the region's current state in the engine until [`Snapshots::delete_generated`]. Returns
    /// `None` if the region is not on this store, or is sealed for a merge. A replica of a sealed
    /// region must not install a snapshot, because its keys may already belong to the target.
    ///
    /// # Errors
    /// Returns an error if reading the engine fails.
    pub fn generate(&self, region: RegionId) -> Result<Option<Descriptor>> {
        let data = self.engine.snapshot()?;
        let Some(header) = read_header(&*data, region)? else { return Ok(None) };
        let region = header.region.clone();
        let applied = header.applied;

        let pinned = Pinned { data, header };
        let descriptor = Descriptor { region, applied, bytes: self.measure(&pinned)? };
        self.generated.lock().insert(descriptor.id(), pinned);
        Ok(Some(descriptor))
    }

    /// Starts reading a generated snapshot, without any I/O. The snapshot stays readable even if it
    /// is deleted during the transfer.
    ///
    /// # Errors
    /// Returns an error if the snapshot has already been deleted.
    pub fn send(&self, descriptor: &Descriptor) -> Result<Sending> {
        let pinned = self.generated.lock().get(&descriptor.id()).cloned();
        let pinned = pinned.ok_or_else(|| super::io(&self.dir, io::ErrorKind::NotFound.into()))?;
        let encoder = Encoder::new(pinned);
        Ok(Sending {
            descriptor: descriptor.clone(),
            encoder,
            record: Bytes::new(),
            is_cancelled: Arc::default(),
            is_urgent: false,
        })
    }

    /// Releases a snapshot that this store generated.
    pub fn delete_generated(&self, region: RegionId, applied: ApplyState) {
        // Dropping an engine snapshot can be slow, so release the lock first.
        let pinned = self.generated.lock().remove(&SnapshotId { region, applied });
        drop(pinned);
    }

    /// Returns the number of generated snapshots that have not been deleted.
    pub fn generated_count(&self) -> usize {
        self.generated.lock().len()
    }

    /// Estimates the size of a snapshot. The engine's estimate is too coarse for a small region, so
    /// this scans up to `stage_bytes_min` of it.
    fn measure(&self, pinned: &Pinned) -> Result<u64> {
        let range = &pinned.header.region.range;
        let sizes = Cf::ALL.map(|cf| self.engine.approximate_size(cf.into(), range));
        let estimate = sizes.into_iter().sum::<engine::Result<u64>>()?;
        if estimate >= self.stage_bytes_min {
            return Ok(estimate);
        }

        let mut encoder = Encoder::new(pinned.clone());
        let mut bytes = 0;
        while bytes < self.stage_bytes_min
            && let Some(record) = encoder.next_record()?
        {
            bytes += record.len() as u64;
        }
        Ok(bytes)
    }
}

/// A snapshot that is being sent. The engine cannot free the snapshot's data until it is dropped.
pub struct Sending {
    descriptor: Descriptor,
    encoder: Encoder,
    /// The unread rest of the current record.
    record: Bytes,
    is_cancelled: Arc<AtomicBool>,
    /// Whether one more failure would stop the region, so that the transfer gets more of the disks.
    pub is_urgent: bool,
}

impl Sending {
    /// Returns the snapshot's metadata.
    pub fn descriptor(&self) -> &Descriptor {
        &self.descriptor
    }

    /// Returns a flag that makes the next read fail.
    pub(crate) fn cancel_flag(&self) -> Weak<AtomicBool> {
        Arc::downgrade(&self.is_cancelled)
    }

    /// Reads up to `max` further bytes. Returns an empty buffer at the end of the snapshot.
    ///
    /// # Errors
    /// Returns an error if reading the engine fails. The transfer must then be aborted.
    pub fn read(&mut self, max: usize) -> Result<Bytes> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            let reason = "the recipient was removed, or the leader has changed";
            return Err(super::io(Path::new("an obsolete snapshot"), io::Error::other(reason)));
        }
        if self.record.is_empty() {
            self.record = self.encoder.next_record()?.unwrap_or_default();
        }
        Ok(self.record.split_to(self.record.len().min(max)))
    }

    /// Reads the rest of the snapshot into memory, for a driver without a real network.
    pub fn read_all(mut self) -> Result<Bytes> {
        let mut bytes = self.record.to_vec();
        while let Some(record) = self.encoder.next_record()? {
            bytes.extend_from_slice(&record);
        }
        Ok(bytes.into())
    }
}

impl fmt::Debug for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").field("id", &self.descriptor.id()).finish_non_exhaustive()
    }
}

/// An engine snapshot, and the state of one region in it.
#[derive(Clone, Debug)]
pub(super) struct Pinned {
    data: Arc<dyn Snapshot>,
    header: Header,
}

/// Reads a region's state. Returns `None` if the region cannot be sent.
fn read_header(data: &dyn Snapshot, region: RegionId) -> Result<Option<Header>> {
    let Some(region_state) = state::region_state(data, region)? else { return Ok(None) };
    let Some(applied) = state::apply_state(data, region)? else { return Ok(None) };
    let merge = MergeState::load(data, region)?;
    if region_state.state != PeerState::Normal || merge.as_ref().is_some_and(MergeState::is_sealed)
    {
        return Ok(None);
    }

    let safe_point = state::safe_point(data, region)?;
    let keyspaces = state::keyspace_safe_points(data)?;
    Ok(Some(Header { applied, region: region_state.region, safe_point, keyspaces, merge }))
}

/// Encodes the records of a snapshot, one at a time.
struct Encoder {
    pinned: Pinned,
    next: Next,
    /// The column families that have not been opened yet.
    cfs: std::slice::Iter<'static, Cf>,
    chunk: ChunkBuilder,
    pairs: u64,
}

/// The next step of an [`Encoder`].
enum Next {
    Header,
    OpenCf,
    Chunk(Cf, Box<dyn Iter>),
    Done,
}

impl Encoder {
    fn new(pinned: Pinned) -> Encoder {
        let chunk = ChunkBuilder::default();
        Encoder { pinned, next: Next::Header, cfs: Cf::ALL.iter(), chunk, pairs: 0 }
    }

    /// Returns the next record. No record follows an error, so the snapshot lacks its trailer.
    fn next_record(&mut self) -> Result<Option<Bytes>> {
        match std::mem::replace(&mut self.next, Next::Done) {
            Next::Header => {
                self.next = Next::OpenCf;
                Ok(Some(self.pinned.header.encode()))
            }
            Next::OpenCf => self.open_cf().map(Some),
            Next::Chunk(cf, iter) => self.encode_chunk(cf, iter).map(Some),
            Next::Done => Ok(None),
        }
    }

    /// Returns the first chunk of the next column family that has pairs, or the trailer.
    fn open_cf(&mut self) -> Result<Bytes> {
        while let Some(&cf) = self.cfs.next() {
            let mut iter = self.pinned.data.scan(cf.into(), &self.pinned.header.region.range)?;
            if iter.seek_to_first()? {
                return self.encode_chunk(cf, iter);
            }
        }
        Ok(format::encode_end(self.pairs))
    }

    fn encode_chunk(&mut self, cf: Cf, mut iter: Box<dyn Iter>) -> Result<Bytes> {
        let chunk = &mut self.chunk;
        chunk.start(cf);
        let mut preemption = Preemption::default();
        let mut is_valid = true;
        while is_valid && !chunk.is_full() {
            let (key, value) = (iter.key(), iter.value());
            chunk.push(key, value);
            preemption.on_pair(key, value);
            self.pairs += 1;
            is_valid = iter.next()?;
        }

        self.next = if is_valid { Next::Chunk(cf, iter) } else { Next::OpenCf };
        Ok(chunk.finish())
    }
}
