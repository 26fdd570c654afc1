//! The records of a snapshot, which are the same on the wire and in a received file.
//!
//! A snapshot is a sequence of `types::codec` records: a header, chunks of key/value pairs, and a
//! trailer with the number of pairs. If the receiver has written the pairs to SSTs, its file holds
//! only the header and a marker.

use bytes::BytesMut;
use types::{
    Bytes, Cf, KeyRange, Region, TimeStamp,
    codec::{self, DecodeError, RECORD_HEADER, Reader, Writer},
    safe_points::KeyspaceSafePoints,
};

use super::Descriptor;
use crate::{
    merge_state::MergeState,
    state::{ApplyState, get_region, put_region},
};

const VERSION: u8 = 1;
const HEADER: u8 = 0;
const CHUNK: u8 = 1;
const END: u8 = 2;
/// A header in which the safe points of keyspaces follow the region's safe point.
const HEADER_WITH_KEYSPACES: u8 = 3;
const STAGED: u8 = 4;

/// The target size of a chunk, in bytes.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The maximum record size: a full chunk plus one pair of the maximum size.
const RECORD_BYTES_MAX: usize = CHUNK_BYTES + types::limits::MESSAGE_BYTES_MAX;

/// A decoded record.
pub(super) enum Record {
    Header(Box<Header>),
    /// Pairs of one column family, in key order.
    Chunk(Cf, Vec<(Bytes, Bytes)>),
    End,
    /// Replaces the chunks and the trailer in a file whose pairs are staged in the engine.
    Staged,
}

/// The first record of a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub(super) applied: ApplyState,
    pub(super) region: Region,
    /// The GC safe point of the data. MVCC versions below it may be missing.
    pub(crate) safe_point: TimeStamp,
    /// The sender's GC safe points of the keyspaces that have their own.
    pub(crate) keyspaces: KeyspaceSafePoints,
    /// The region's part in a pending merge.
    pub(crate) merge: Option<MergeState>,
}

impl Header {
    pub(super) fn encode(&self) -> Bytes {
        let mut payload = Writer::new();
        let kind = if self.keyspaces.is_empty() { HEADER } else { HEADER_WITH_KEYSPACES };
        payload.u8(kind).u64(self.applied.index).u64(self.applied.term);
        put_region(&mut payload, &self.region);
        payload.u64(self.safe_point.0);
        if kind == HEADER_WITH_KEYSPACES {
            self.keyspaces.encode_into(&mut payload);
        }
        if let Some(merge) = &self.merge {
            merge.encode(&mut payload);
        }
        encode_record(&payload.finish())
    }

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

    /// Checks that the header belongs to the snapshot that `descriptor` describes.
    pub(super) fn check(&self, descriptor: &Descriptor) -> Result<(), DecodeError> {
        if self.applied != descriptor.applied || self.region != descriptor.region {
            return Err(DecodeError::Invalid(
                "snapshot header: region or index does not match the descriptor",
            ));
        }
        Ok(())
    }
}

/// Builds chunk records. It reuses its buffer, which therefore stays in the CPU's cache.
#[derive(Default)]
pub(super) struct ChunkBuilder {
    payload: Vec<u8>,
    count: u32,
}

impl ChunkBuilder {
    /// The position of the pair count in the payload.
    const COUNT: std::ops::Range<usize> = 2..6;

    /// Starts a chunk with pairs of one column family.
    pub(super) fn start(&mut self, cf: Cf) {
        self.payload.clear();
        self.payload.extend([CHUNK, cf.to_byte()]);
        self.payload.resize(Self::COUNT.end, 0);
        self.count = 0;
    }

    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        for bytes in [key, value] {
            self.payload.extend((bytes.len() as u32).to_be_bytes());
            self.payload.extend_from_slice(bytes);
        }
        self.count += 1;
    }

    pub(super) fn is_full(&self) -> bool {
        self.payload.len() >= Self::COUNT.end + CHUNK_BYTES
    }

    pub(super) fn finish(&mut self) -> Bytes {
        self.payload[Self::COUNT].copy_from_slice(&self.count.to_be_bytes());
        encode_record(&self.payload)
    }
}

/// Encodes the trailer of a snapshot with this number of pairs.
pub(super) fn encode_end(pairs: u64) -> Bytes {
    encode_record(&Writer::new().u8(END).u64(pairs).finish())
}

/// Encodes [`Record::Staged`].
pub(super) fn encode_staged() -> Bytes {
    encode_record(&[STAGED])
}

fn encode_record(payload: &[u8]) -> Bytes {
    let mut record = Vec::new();
    codec::put_record(&mut record, VERSION, payload);
    record.into()
}

/// Decodes a snapshot from bytes that arrive in parts of any size. It verifies the checksums, the
/// order of the records, and the order, range and number of the keys.
#[derive(Default)]
pub(super) struct Decoder {
    buffer: BytesMut,
    /// The region's range, once the header has been decoded.
    range: Option<KeyRange>,
    /// The column family and key of the last pair in the previous chunk.
    last: Option<(Cf, Bytes)>,
    pairs: u64,
    is_complete: bool,
}

impl Decoder {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns whether the last record has been decoded.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the next record, or `None` if it has not arrived completely.
    pub(super) fn next_record(&mut self) -> Result<Option<Record>, DecodeError> {
        if self.is_complete && !self.buffer.is_empty() {
            return Err(DecodeError::Invalid("snapshot: data follows the trailer"));
        }
        let Some(payload) = self.next_payload()? else { return Ok(None) };

        if self.range.is_none() {
            let header = Header::decode(&payload)?;
            self.range = Some(header.region.range.clone());
            return Ok(Some(Record::Header(Box::new(header))));
        }

        let mut reader = Reader::new(&payload);
        let record = match reader.u8()? {
            CHUNK => self.decode_chunk(&payload, &mut reader)?,
            END if reader.u64()? == self.pairs => Record::End,
            END => return Err(DecodeError::Invalid("key count")),
            STAGED if self.pairs == 0 => Record::Staged,
            _ => return Err(DecodeError::NewerKind("a record")),
        };
        reader.finish()?;

        self.is_complete = !matches!(record, Record::Chunk(..));
        Ok(Some(record))
    }

    fn next_payload(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let Some(len) = self.buffer.first_chunk() else { return Ok(None) };
        let len = u32::from_be_bytes(*len) as usize;
        if len > RECORD_BYTES_MAX {
            return Err(DecodeError::Invalid("record length"));
        }

        // The length includes the version byte, which is the last byte of the record header.
        let record_bytes = RECORD_HEADER - 1 + len;
        if self.buffer.len() < record_bytes {
            return Ok(None);
        }

        let record = self.buffer.split_to(record_bytes).freeze();
        match codec::get_record(&record)? {
            (VERSION, payload, _) => Ok(Some(record.slice_ref(payload))),
            _ => Err(DecodeError::NewerKind("a record")),
        }
    }

    fn decode_chunk(
        &mut self,
        payload: &Bytes,
        reader: &mut Reader<'_>,
    ) -> Result<Record, DecodeError> {
        let cf = Cf::from_byte(reader.u8()?).ok_or(DecodeError::Invalid("column family"))?;
        let mut previous = self.last.as_ref().map(|(cf, key)| (*cf, &key[..]));
        let mut pairs = Vec::new();
        for _ in 0..reader.u32()? {
            let key = reader.bytes()?;
            let value = reader.bytes()?;
            if key.is_empty() || key.len() > engine::KEY_BYTES_MAX {
                return Err(DecodeError::Invalid("key length"));
            }
            if Some((cf, key)) <= previous {
                return Err(DecodeError::Invalid("key order"));
            }
            previous = Some((cf, key));
            pairs.push((payload.slice_ref(key), payload.slice_ref(value)));
        }

        let (Some((first, _)), Some((last, _))) = (pairs.first(), pairs.last()) else {
            return Err(DecodeError::Invalid("chunk: no keys"));
        };
        if !self.range.as_ref().is_some_and(|range| range.contains(first) && range.contains(last)) {
            return Err(DecodeError::Invalid("key: outside the snapshot's region"));
        }

        self.last = Some((cf, Bytes::copy_from_slice(last)));
        self.pairs += pairs.len() as u64;
        Ok(Record::Chunk(cf, pairs))
    }
}
