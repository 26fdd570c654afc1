//! Region snapshots: the data of a region at one applied index.
//!
//! The Raft message carries just a [`Descriptor`], and the transport sends the data as a stream of
//! records (`format.rs`). The sender encodes the records from an engine snapshot, and writes
//! nothing to its disk (`send.rs`). The receiver verifies them and makes them durable before Raft
//! sees the message (`receive.rs`). The data then replaces that of the replica (`stored.rs`).
//!
//! A store holds at most one copy of each received snapshot. The copy belongs to the one message
//! that delivered it, and the store deletes it when it has installed or dropped that message.

mod file;
mod format;
mod receive;
mod send;
mod stored;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use encryption::Keyring;
use engine::Engine;
use raft::{Snapshot, SnapshotMeta};
use runtime::Fs;
use types::{
    Bytes, Region, RegionId,
    codec::{DecodeError, Reader, Writer},
    sync::Mutex,
};

use crate::{
    error::{Error, Result},
    message::{MessageBody, StoreMessage},
    state::{ApplyState, conf_of, get_region, put_region},
};

pub use receive::{ReceiveError, Receiving, Rejection};
pub use send::Sending;
pub use stored::StoredSnapshot;

/// The size from which a snapshot is received as SSTs. Ingesting SSTs costs a flush and several
/// fsyncs, and many small SSTs would slow down reads.
const STAGE_BYTES_MIN: u64 = 2 << 20;

/// The metadata of a snapshot. It is sent as the data of the Raft snapshot message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Descriptor {
    /// The region's metadata at the snapshot's index.
    pub region: Region,
    /// The index and term of the last entry that the snapshot includes.
    pub applied: ApplyState,
    /// The size of the snapshot's records. It is only an estimate for a large snapshot.
    pub bytes: u64,
}

impl Descriptor {
    /// Returns the descriptor in `message`, if it is a valid snapshot message.
    #[inline]
    pub fn of(message: &StoreMessage) -> Option<Descriptor> {
        let MessageBody::Raft { message, .. } = &message.body else { return None };
        let raft::MessageBody::Snapshot(snapshot) = &message.body else { return None };
        Descriptor::decode(&snapshot.data).ok()
    }

    /// Encodes the descriptor as the data of a Raft snapshot.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u64(self.applied.index).u64(self.applied.term).u64(self.bytes);
        put_region(&mut writer, &self.region);
        writer.finish().into()
    }

    /// Decodes the output of [`Descriptor::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Descriptor, DecodeError> {
        let mut reader = Reader::new(bytes);
        let applied = ApplyState { index: reader.u64()?, term: reader.u64()? };
        let bytes = reader.u64()?;
        let region = get_region(&mut reader)?;
        reader.finish().map(|()| Descriptor { region, applied, bytes })
    }

    /// Returns a Raft snapshot that carries this descriptor.
    pub fn to_raft(&self) -> Snapshot {
        let ApplyState { index, term } = self.applied;
        let meta = SnapshotMeta { index, term, conf: conf_of(&self.region) };
        Snapshot { meta, data: self.encode() }
    }

    fn id(&self) -> SnapshotId {
        SnapshotId { region: self.region.id, applied: self.applied }
    }
}

/// A store's outgoing and incoming snapshots. Clones share their state.
#[derive(Clone, Debug)]
pub struct Snapshots {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    engine: Arc<dyn Engine>,
    stage_bytes_min: u64,
    /// The generated snapshots that the store may still send.
    generated: Arc<Mutex<BTreeMap<SnapshotId, send::Pinned>>>,
    incoming: Arc<Mutex<BTreeMap<SnapshotId, Incoming>>>,
    /// The regions of which bytes have arrived since [`Snapshots::take_progress`].
    progress: Arc<Mutex<BTreeSet<RegionId>>>,
    keyring: Keyring,
    /// The size of each received file that does not have the newest encryption key.
    stale_keys: Arc<Mutex<BTreeMap<SnapshotId, u64>>>,
}

impl Snapshots {
    /// Opens the snapshot directory `dir`, and durably creates it if it is missing. The parent
    /// directory must exist.
    pub fn open(fs: Arc<dyn Fs>, dir: &Path, engine: Arc<dyn Engine>) -> Result<Snapshots> {
        Snapshots::open_with_keys(fs, dir, engine, Keyring::default())
    }

    /// Like [`open`](Snapshots::open), but encrypts the files with `keyring`.
    pub fn open_with_keys(
        fs: Arc<dyn Fs>,
        dir: &Path,
        engine: Arc<dyn Engine>,
        keyring: Keyring,
    ) -> Result<Snapshots> {
        let create = || {
            fs.create_dir_all(dir)?;
            if keyring.is_enabled() {
                // A file that the last process has deleted must not come back with a retired key.
                fs.sync_dir(dir)?;
            }
            dir.parent().map_or(Ok(()), |parent| fs.sync_dir(parent))
        };
        create().map_err(|error| io(dir, error))?;

        let snapshots = Snapshots {
            fs,
            dir: dir.to_owned(),
            engine,
            stage_bytes_min: STAGE_BYTES_MIN,
            generated: Arc::default(),
            incoming: Arc::default(),
            progress: Arc::default(),
            keyring,
            stale_keys: Arc::default(),
        };
        snapshots.recover()?;
        Ok(snapshots)
    }

    /// Sets the size from which snapshots are received as SSTs, and have an estimated size.
    #[must_use]
    pub fn with_stage_bytes_min(self, stage_bytes_min: u64) -> Snapshots {
        Snapshots { stage_bytes_min, ..self }
    }

    /// Returns the path of a snapshot received from another store.
    pub fn received_path(&self, region: RegionId, applied: ApplyState) -> PathBuf {
        self.path(SnapshotId { region, applied })
    }

    fn path(&self, id: SnapshotId) -> PathBuf {
        self.dir.join(format!("{id}.snapshot"))
    }
}

/// The state of an incoming snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incoming {
    /// The transfer is in progress, and is expected to need this much more disk space.
    Receiving { reserved_bytes: u64 },
    /// The snapshot is complete and durable.
    Stored,
}

/// Identifies a snapshot. It is displayed as the name of the received file and of its SSTs' stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SnapshotId {
    region: RegionId,
    applied: ApplyState,
}

impl SnapshotId {
    fn parse(name: &str) -> Option<SnapshotId> {
        let mut parts = name.strip_prefix("received-")?.split('-');
        let mut number = || parts.next()?.parse().ok();
        let region = RegionId(number()?);
        let term = number()?;
        let index = number()?;
        Some(SnapshotId { region, applied: ApplyState { index, term } })
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ApplyState { index, term } = self.applied;
        write!(f, "received-{}-{term}-{index}", self.region)
    }
}

/// Lets the kernel preempt a low-priority thread in the middle of a chunk, which can take
/// milliseconds to read or to compress.
#[derive(Default)]
struct Preemption {
    bytes: usize,
}

impl Preemption {
    /// Compressing this many bytes takes about one time slice of a low-priority thread.
    const INTERVAL_BYTES: usize = 16 << 10;

    fn on_pair(&mut self, key: &[u8], value: &[u8]) {
        self.bytes += key.len() + value.len();
        if self.bytes >= Self::INTERVAL_BYTES {
            self.bytes = 0;
            runtime::task::allow_preemption();
        }
    }
}

fn io(path: &Path, error: std::io::Error) -> Error {
    Error::Engine(engine::Error::Io {
        operation: "snapshot I/O",
        path: path.to_owned(),
        source: Arc::new(error),
    })
}

fn corrupt(path: &Path, error: DecodeError) -> Error {
    Error::Engine(engine::Error::unreadable(path, error.to_string(), &error))
}
