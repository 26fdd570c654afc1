//! Region snapshots: files that hold the data of a region at one applied index.
//!
//! A file is a sequence of `types::codec` records: a header (region, index, term), chunks of
//! key/value pairs, and a trailer with the number of pairs. It is written under a temporary name
//! and then renamed, so a file with its final name is complete. Records are verified when the
//! snapshot is installed.
//!
//! Only received snapshots must survive a crash, so only they are fsynced. The Raft message carries
//! just the [`Descriptor`], and the transport sends the file separately.

mod transfer;

use std::{
    collections::BTreeSet,
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
};

use engine::{ColumnFamily, Engine};
use raft::{Snapshot, SnapshotMeta};
use runtime::fs::{File, Fs};
use types::{
    Bytes, Cf, Region, RegionId, TimeStamp,
    codec::{self, DecodeError, RECORD_HEADER, Reader, Writer},
    safe_points::KeyspaceSafePoints,
};

use crate::{
    error::{Error, Result},
    merge_state::MergeState,
    state::{self, ApplyState, PeerState, conf_of, get_region, put_region},
};

pub use transfer::{Receiving, Sending};

const VERSION: u8 = 1;
const HEADER: u8 = 0;
const CHUNK: u8 = 1;
const END: u8 = 2;
/// A header in which the safe points of keyspaces follow the region's safe point.
const HEADER_WITH_KEYSPACES: u8 = 3;

/// The target size of the keys and values in a chunk, in bytes.
const CHUNK_BYTES: usize = 256 << 10;
/// The maximum record size: a full chunk plus one pair of the maximum size.
const RECORD_BYTES_MAX: usize = CHUNK_BYTES + types::limits::MESSAGE_BYTES_MAX;

/// Key/value pairs of one column family, in key order.
pub type Pairs = (Cf, Vec<(Bytes, Bytes)>);

/// Streams the data of a snapshot in chunks.
pub trait SnapshotSource: fmt::Debug + Send {
    /// Returns the next chunk, or `None` at the end. The chunks of a column family are consecutive
    /// and in key order.
    ///
    /// # Errors
    /// Returns an error if the file is corrupt or cannot be read.
    fn next(&mut self) -> Result<Option<Pairs>>;

    /// Returns the GC safe point of the data. MVCC versions below it may be missing.
    fn safe_point(&self) -> TimeStamp {
        TimeStamp::ZERO
    }

    /// Returns the sender's GC safe points of the keyspaces that have their own.
    fn keyspace_safe_points(&self) -> KeyspaceSafePoints {
        KeyspaceSafePoints::default()
    }

    /// Returns the region's part in a pending merge.
    fn merge_state(&self) -> Option<MergeState> {
        None
    }
}

/// The metadata of a snapshot. It is sent as the data of the Raft snapshot message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Descriptor {
    /// The region's metadata at the snapshot's index.
    pub region: Region,
    /// The index and term of the last entry that the snapshot includes.
    pub applied: ApplyState,
    /// The size of the snapshot file in bytes.
    pub bytes: u64,
}

impl Descriptor {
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
}

/// Manages the snapshot files in a store's snapshot directory.
#[derive(Clone, Debug)]
pub struct Snapshots {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// A counter that gives each incoming transfer a unique temporary file name.
    receiving: Arc<AtomicU64>,
}

impl Snapshots {
    /// Opens the snapshot directory `dir`, and durably creates it if it is missing. The parent
    /// directory must exist. Removes temporary files left by a crash.
    pub fn open(fs: Arc<dyn Fs>, dir: &Path) -> Result<Snapshots> {
        let create = || {
            fs.create_dir_all(dir)?;
            dir.parent().map_or(Ok(()), |parent| fs.sync_dir(parent))?;
            Snapshots::remove_leftovers(&*fs, dir)
        };
        create().map_err(|error| io(dir, error))?;
        Ok(Snapshots { fs, dir: dir.to_owned(), receiving: Arc::default() })
    }

    /// Returns the path of a snapshot that this store generated.
    pub fn generated_path(&self, region: RegionId, applied: ApplyState) -> PathBuf {
        self.dir.join(FileName { was_received: false, region, applied }.to_string())
    }

    /// Returns the path of a snapshot received from another store.
    pub fn received_path(&self, region: RegionId, applied: ApplyState) -> PathBuf {
        self.dir.join(FileName { was_received: true, region, applied }.to_string())
    }

    /// Generates a snapshot file from the region's current state in the engine. Returns `None` if
    /// the region is not on this store, or is sealed for a merge. A replica of a sealed region must
    /// not install a snapshot, because its keys may already belong to the target.
    ///
    /// # Errors
    /// Returns an error if reading the engine or writing the file fails.
    pub fn generate(&self, engine: &dyn Engine, region: RegionId) -> Result<Option<Descriptor>> {
        let snapshot = engine.snapshot()?;
        let region_state = state::region_state(&*snapshot, region)?;
        let applied = state::apply_state(&*snapshot, region)?;
        let (Some(region_state), Some(applied)) = (region_state, applied) else { return Ok(None) };
        let merge = MergeState::load(&*snapshot, region)?;
        if region_state.state != PeerState::Normal || merge.is_some_and(|it| it.is_sealed()) {
            return Ok(None);
        }

        // Reuse the file of an earlier snapshot at the same log position.
        let region = region_state.region;
        let path = self.generated_path(region.id, applied);
        if let Some(bytes) = self.size(&path)? {
            return Ok(Some(Descriptor { region, applied, bytes }));
        }

        let temporary = path.with_extension("tmp");
        let written = self.write(&*snapshot, &region, applied, &temporary);
        if written.is_err() {
            // Free the space of the partial file. If this fails too, the next startup removes the
            // file.
            let _ = self.fs.remove(&temporary);
        }
        let bytes = written?;
        self.fs.rename(&temporary, &path).map_err(|error| io(&path, error))?;
        Ok(Some(Descriptor { region, applied, bytes }))
    }

    /// Writes a snapshot file and returns its size in bytes.
    fn write(
        &self,
        snapshot: &dyn engine::Snapshot,
        region: &Region,
        applied: ApplyState,
        path: &Path,
    ) -> Result<u64> {
        let mut output = Output::open_file(&*self.fs, path)?;

        let mut header = Writer::new();
        let keyspaces = state::keyspace_safe_points(snapshot)?;
        let kind = if keyspaces.is_empty() { HEADER } else { HEADER_WITH_KEYSPACES };
        header.u8(kind).u64(applied.index).u64(applied.term);
        put_region(&mut header, region);
        header.u64(state::safe_point(snapshot, region.id)?.0);
        if kind == HEADER_WITH_KEYSPACES {
            keyspaces.encode_into(&mut header);
        }
        if let Some(merge) = MergeState::load(snapshot, region.id)? {
            merge.encode(&mut header);
        }
        output.record(&header.finish())?;

        let mut total = 0u64;
        for cf in Cf::ALL {
            let mut iter = snapshot.scan(ColumnFamily::from(cf), &region.range)?;
            let mut valid = iter.seek_to_first()?;
            let mut chunk = Chunk::new(cf);
            while valid {
                chunk.push(iter.key(), iter.value());
                total += 1;
                valid = iter.next()?;
                if !valid || chunk.bytes() >= CHUNK_BYTES {
                    output.record(&chunk.finish())?;
                    chunk = Chunk::new(cf);
                }
            }
        }

        output.record(&Writer::new().u8(END).u64(total).finish())?;
        Ok(output.offset)
    }

    /// Opens a received snapshot for reading, and checks that its header matches `descriptor`.
    ///
    /// # Errors
    /// Returns an error if the file is missing or corrupt, or holds a different snapshot.
    pub fn source(&self, descriptor: &Descriptor) -> Result<Box<dyn SnapshotSource>> {
        let path = self.received_path(descriptor.region.id, descriptor.applied);
        let mut input = Input::open_file(&*self.fs, &path)?;
        let Header { applied, region, safe_point, keyspaces, merge } =
            Header::decode(&input.record()?).map_err(|error| corrupt(&path, error))?;

        if applied != descriptor.applied || region != descriptor.region {
            return Err(corrupt(
                &path,
                DecodeError::Invalid(
                    "snapshot header: region or index does not match the descriptor",
                ),
            ));
        }
        Ok(Box::new(FileSource { input, pairs: 0, last: None, safe_point, keyspaces, merge }))
    }

    /// Reads the descriptor of a received snapshot from its file. Returns `None` if the file does
    /// not exist.
    pub fn find_received(
        &self,
        region: RegionId,
        applied: ApplyState,
    ) -> Result<Option<Descriptor>> {
        let path = self.received_path(region, applied);
        let Some(bytes) = self.size(&path)? else { return Ok(None) };
        let header = Input::open_file(&*self.fs, &path)?.record()?;

        // Skip the header's kind (1 byte), index (8 bytes) and term (8 bytes).
        let mut reader = Reader::new(&header);
        let region = reader
            .take(17)
            .and_then(|_| get_region(&mut reader))
            .map_err(|error| corrupt(&path, error))?;
        Ok(Some(Descriptor { region, applied, bytes }))
    }

    /// Deletes a region's received snapshots at or before `applied`. The peer has already applied
    /// that index, so it will never install these snapshots.
    pub fn delete_received(&self, region: RegionId, applied: ApplyState) -> Result<()> {
        self.remove_if(|file| {
            file.was_received && file.region == region && file.applied.index <= applied.index
        })
    }

    /// Deletes the file of a snapshot that this store generated.
    pub fn delete_generated(&self, region: RegionId, applied: ApplyState) -> Result<()> {
        self.remove_if(|file| *file == FileName { was_received: false, region, applied })
    }

    /// Deletes all snapshot files except the received snapshots in `needed`. Nothing refers to the
    /// other files after a restart.
    pub(crate) fn remove_all_except(
        &self,
        needed: &BTreeSet<(RegionId, ApplyState)>,
    ) -> Result<()> {
        self.remove_if(|file| !(file.was_received && needed.contains(&(file.region, file.applied))))
    }

    fn remove_if(&self, predicate: impl Fn(&FileName) -> bool) -> Result<()> {
        let paths = self.fs.list(&self.dir).map_err(|error| io(&self.dir, error))?;
        for path in paths {
            if FileName::parse(&path).is_some_and(|file| predicate(&file)) {
                self.fs.remove(&path).map_err(|error| io(&path, error))?;
            }
        }
        Ok(())
    }

    fn size(&self, path: &Path) -> Result<Option<u64>> {
        let size =
            || if self.fs.exists(path)? { self.fs.open(path)?.len().map(Some) } else { Ok(None) };
        size().map_err(|error| io(path, error))
    }
}

/// The components of a snapshot file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileName {
    was_received: bool,
    region: RegionId,
    applied: ApplyState,
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.was_received { "received" } else { "made" };
        let ApplyState { index, term } = self.applied;
        write!(f, "{kind}-{}-{term}-{index}.snapshot", self.region)
    }
}

impl FileName {
    /// Parses the file name in `path`. Returns `None` for temporary files and other files that are
    /// not snapshots.
    fn parse(path: &Path) -> Option<FileName> {
        let name = path.file_name()?.to_str()?.strip_suffix(".snapshot")?;
        let mut parts = name.split('-');
        let was_received = match parts.next()? {
            "received" => true,
            "made" => false,
            _ => return None,
        };
        let mut number = || parts.next()?.parse().ok();
        let region = RegionId(number()?);
        let term = number()?;
        let index = number()?;
        Some(FileName { was_received, region, applied: ApplyState { index, term } })
    }
}

/// The first record of a snapshot file.
struct Header {
    applied: ApplyState,
    region: Region,
    safe_point: TimeStamp,
    keyspaces: KeyspaceSafePoints,
    merge: Option<MergeState>,
}

impl Header {
    fn decode(payload: &[u8]) -> Result<Header, DecodeError> {
        let reader = &mut Reader::new(payload);
        let kind = reader.u8()?;
        if kind != HEADER && kind != HEADER_WITH_KEYSPACES {
            return Err(DecodeError::Invalid("snapshot header"));
        }

        let applied = ApplyState { index: reader.u64()?, term: reader.u64()? };
        let region = get_region(reader)?;
        let safe_point = TimeStamp(reader.u64()?);
        let keyspaces = match kind {
            HEADER => KeyspaceSafePoints::default(),
            _ => KeyspaceSafePoints::decode(reader)?,
        };
        let merge = if reader.remaining() > 0 { Some(MergeState::decode(reader)?) } else { None };
        Ok(Header { applied, region, safe_point, keyspaces, merge })
    }
}

/// Builds a chunk record from pairs of one column family.
struct Chunk {
    payload: Writer,
    count: u32,
    bytes: usize,
}

impl Chunk {
    /// The position of the pair count in the payload.
    const COUNT: std::ops::Range<usize> = 2..6;

    fn new(cf: Cf) -> Chunk {
        // Leave room for the length fields and the last pair, to avoid a reallocation.
        let mut payload = Writer::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
        payload.u8(CHUNK).u8(cf.to_byte()).u32(0);
        Chunk { payload, count: 0, bytes: 0 }
    }

    fn push(&mut self, key: &[u8], value: &[u8]) {
        self.payload.bytes(key).bytes(value);
        self.count += 1;
        self.bytes += key.len() + value.len();
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn finish(mut self) -> Vec<u8> {
        let mut payload = self.payload.finish();
        payload[Chunk::COUNT].copy_from_slice(&self.count.to_be_bytes());
        payload
    }
}

/// Writes records to a snapshot file.
struct Output<'a> {
    path: &'a Path,
    file: Arc<dyn File>,
    offset: u64,
}

impl<'a> Output<'a> {
    fn open_file(fs: &dyn Fs, path: &'a Path) -> Result<Output<'a>> {
        let open = || {
            let file = fs.open(path)?;
            file.set_len(0)?;
            Ok(file)
        };
        let file = open().map_err(|error| io(path, error))?;
        Ok(Output { path, file, offset: 0 })
    }

    fn record(&mut self, payload: &[u8]) -> Result<()> {
        let mut bytes = Vec::with_capacity(RECORD_HEADER + payload.len());
        codec::put_record(&mut bytes, VERSION, payload);
        self.file.write_all_at(&bytes, self.offset).map_err(|error| io(self.path, error))?;
        self.offset += bytes.len() as u64;
        Ok(())
    }
}

/// Reads records from a snapshot file.
#[derive(Debug)]
struct Input {
    path: PathBuf,
    file: Arc<dyn File>,
    offset: u64,
    len: u64,
}

impl Input {
    fn open_file(fs: &dyn Fs, path: &Path) -> Result<Input> {
        let open = || {
            let file = fs.open(path)?;
            let len = file.len()?;
            Ok((file, len))
        };
        let (file, len) = open().map_err(|error| io(path, error))?;
        Ok(Input { path: path.to_owned(), file, offset: 0, len })
    }

    /// Reads the next record and returns its payload.
    fn record(&mut self) -> Result<Bytes> {
        let mut frame = [0; 4];
        self.read(&mut frame)?;
        let len = u32::from_be_bytes(frame) as usize;
        if len > RECORD_BYTES_MAX {
            return Err(corrupt(&self.path, DecodeError::Invalid("record length")));
        }

        // The length includes the version byte, which is the last byte of the record header.
        let mut bytes = vec![0; RECORD_HEADER - 1 + len];
        self.read(&mut bytes)?;
        let (_, payload, read) =
            codec::get_record(&bytes).map_err(|error| corrupt(&self.path, error))?;

        // Return the payload without copying it.
        let start = payload.as_ptr() as usize - bytes.as_ptr() as usize;
        let len = payload.len();
        self.offset += read as u64;
        Ok(Bytes::from(bytes).slice(start..start + len))
    }

    fn read(&self, bytes: &mut [u8]) -> Result<()> {
        if self.offset + bytes.len() as u64 > self.len {
            return Err(corrupt(
                &self.path,
                DecodeError::Invalid("record: unexpected end of file"),
            ));
        }
        self.file.read_exact_at(bytes, self.offset).map_err(|error| io(&self.path, error))
    }
}

/// A [`SnapshotSource`] that reads from a snapshot file.
#[derive(Debug)]
struct FileSource {
    input: Input,
    pairs: u64,
    /// The column family and key of the previous pair, used to verify the key order.
    last: Option<(Cf, Bytes)>,
    safe_point: TimeStamp,
    keyspaces: KeyspaceSafePoints,
    merge: Option<MergeState>,
}

impl SnapshotSource for FileSource {
    fn merge_state(&self) -> Option<MergeState> {
        self.merge.clone()
    }

    fn safe_point(&self) -> TimeStamp {
        self.safe_point
    }

    fn keyspace_safe_points(&self) -> KeyspaceSafePoints {
        self.keyspaces.clone()
    }

    fn next(&mut self) -> Result<Option<Pairs>> {
        let payload = self.input.record()?;
        self.decode_record(&payload).map_err(|error| corrupt(&self.input.path, error))
    }
}

impl FileSource {
    /// Decodes a chunk and verifies its key order. Returns `None` for a valid trailer.
    fn decode_record(&mut self, payload: &Bytes) -> Result<Option<Pairs>, DecodeError> {
        let mut reader = Reader::new(payload);
        match reader.u8()? {
            CHUNK => {}
            END if reader.u64()? == self.pairs => return Ok(None),
            END => return Err(DecodeError::Invalid("key count")),
            _ => return Err(DecodeError::NewerKind("a record")),
        }

        let cf = Cf::from_byte(reader.u8()?).ok_or(DecodeError::Invalid("column family"))?;
        let count = reader.u32()?;
        let mut pairs = Vec::new();
        for _ in 0..count {
            let key = payload.slice_ref(reader.bytes()?);
            let value = payload.slice_ref(reader.bytes()?);
            let last = self.last.replace((cf, key.clone()));
            if last.is_some_and(|(last_cf, last_key)| (cf, &key) <= (last_cf, &last_key)) {
                return Err(DecodeError::Invalid("key order"));
            }
            pairs.push((key, value));
        }
        reader.finish()?;

        self.pairs += pairs.len() as u64;
        Ok(Some((cf, pairs)))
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
