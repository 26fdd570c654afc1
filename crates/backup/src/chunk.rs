//! Chunks: sorted runs of key-value pairs, stored once under their content hash.
//!
//! The hash covers the uncompressed pairs rather than the file. A later release can therefore
//! change the compression without changing chunk IDs. An encrypted repository uses a keyed hash,
//! because a plain one would confirm guessed contents.

use std::{fmt, str::FromStr};

use client::{ExpiringPair, VersionedPair};
use encryption::Keyring;
use sha2::{Digest as _, Sha256};
use types::{
    Bytes, Code, Deadline,
    codec::{self, DecodeError, Reader, Writer},
    key::display,
    limits,
};

use crate::KeySet;

/// The chunk format version that this build writes, and the newest version that it can read.
const VERSION: u8 = 1;

/// The encoding overhead per pair in bytes: key length, value length and expiry time.
const PAIR_OVERHEAD: u64 = 4 + 4 + 8;

/// The maximum ratio of decompressed to compressed size in LZ4.
pub(crate) const EXPANSION_MAX: u64 = 255;

/// The compression of a chunk's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Compression {
    Plain = 0,
    Lz4 = 1,
}

/// The SHA-256 hash of a chunk's contents. Its hex form is the chunk's file name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId(pub [u8; 32]);

impl ChunkId {
    /// Computes the ID of a chunk from its uncompressed contents.
    pub fn of(contents: &[u8]) -> ChunkId {
        ChunkId(Sha256::digest(contents).into())
    }

    /// Computes the ID of a chunk in a repository with this keyring.
    pub(crate) fn with_keys(keyring: &Keyring, contents: &[u8]) -> ChunkId {
        keyring
            .keyed_hash("tinykv chunk ID", contents)
            .map_or_else(|| ChunkId::of(contents), ChunkId)
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ChunkId {
    type Err = ();

    fn from_str(text: &str) -> Result<ChunkId, ()> {
        let bytes = hex::decode(text).map_err(drop)?;
        let id = ChunkId(bytes.try_into().map_err(|_| ())?);
        // Reject upper-case hex, so that each chunk has exactly one file name.
        if id.to_string() == text { Ok(id) } else { Err(()) }
    }
}

/// A manifest entry that refers to a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The content hash that names the chunk's file.
    pub id: ChunkId,
    /// The inclusive lower bound of the chunk's keys. The chunk's key range ends at the start of
    /// the next chunk, or at the end of the section.
    pub start: Bytes,
    /// The number of pairs in the chunk.
    pub pairs: u64,
    /// The uncompressed size in bytes.
    pub bytes: u64,
    /// Whether the chunk has a transactional key that expires.
    pub has_deadlines: bool,
}

/// Converts a pair that was read from a cluster. A standby's suspended deadline becomes the real
/// expiry time.
pub(crate) fn expiring(pair: VersionedPair) -> ExpiringPair {
    let expire_at_ms = pair.deadline.map(Deadline::unix_ms);
    ExpiringPair { key: pair.key, value: pair.value, expire_at_ms }
}

/// Returns whether `pair` has expired at the Unix time `now_ms`. For the physical part of a
/// timestamp, this agrees with [`Deadline::has_passed`].
pub(crate) fn is_expired(pair: &ExpiringPair, now_ms: u64) -> bool {
    pair.expire_at_ms.is_some_and(|at| at <= now_ms)
}

/// Returns the deadline of a transactional pair.
pub(crate) fn deadline(pair: &ExpiringPair) -> crate::Result<Option<Deadline>> {
    pair.expire_at_ms.map(Deadline::at_unix_ms).transpose().map_err(|error| {
        let message = format!("cannot write {}: {error}", display(&pair.key));
        client::Error::refused(Code::InvalidRequest, message).into()
    })
}

/// Returns the uncompressed size of a pair in a chunk.
pub(crate) fn encoded_len(pair: &ExpiringPair) -> u64 {
    PAIR_OVERHEAD + pair.key.len() as u64 + pair.value.len() as u64
}

/// Checks that a cluster can store `pair`. Earlier releases limited a transactional value only by
/// the size of a Raft entry, so stores still accept such values from a restore.
pub(crate) fn check_storable(key_set: KeySet, pair: &ExpiringPair) -> crate::Result<()> {
    let value_bytes_max = match key_set {
        KeySet::Txn => limits::ENTRY_BYTES_MAX,
        KeySet::Raw(_) => limits::VALUE_BYTES_MAX,
    };
    let too_large = |what: &str, bytes: usize, limit: usize| {
        format!("its {what} would have {bytes} bytes, and the limit is {limit}")
    };

    let (code, reason) = if pair.key.is_empty() {
        (Code::InvalidRequest, "only a keyspace can hold the empty key".to_owned())
    } else if pair.key.len() > limits::KEY_BYTES_MAX {
        (Code::KeyTooLarge, too_large("key", pair.key.len(), limits::KEY_BYTES_MAX))
    } else if pair.value.len() > value_bytes_max {
        (Code::ValueTooLarge, too_large("value", pair.value.len(), value_bytes_max))
    } else {
        return Ok(());
    };
    let message = format!("cannot restore {}: {reason}", display(&pair.key));
    Err(client::Error::refused(code, message).into())
}

/// Appends a pair to the contents of a chunk.
pub(crate) fn put_pair(contents: &mut Vec<u8>, pair: &ExpiringPair) {
    let mut writer = Writer::with_capacity(encoded_len(pair) as usize);
    writer.bytes(&pair.key).bytes(&pair.value).u64(pair.expire_at_ms.unwrap_or(0));
    contents.append(&mut writer.finish());
}

/// Encodes a chunk file. The contents are compressed only if that makes them smaller.
pub(crate) fn encode(contents: &[u8]) -> Vec<u8> {
    let compressed = lz4_flex::block::compress(contents);
    let (compression, body) = if compressed.len() < contents.len() {
        (Compression::Lz4, &compressed[..])
    } else {
        (Compression::Plain, contents)
    };
    let mut payload = vec![compression as u8];
    payload.extend_from_slice(body);
    let mut file = Vec::with_capacity(codec::RECORD_HEADER + payload.len());
    codec::put_record(&mut file, VERSION, &payload);
    file
}

impl Chunk {
    /// Decodes the chunk's file and verifies it against this manifest entry.
    ///
    /// # Errors
    /// Returns an error if the file is corrupt, does not match the entry, or was written by a newer
    /// version.
    pub fn decode(&self, keyring: &Keyring, file: &[u8]) -> Result<Vec<ExpiringPair>, DecodeError> {
        let contents = self.contents(file)?;
        if ChunkId::with_keys(keyring, &contents) != self.id {
            return Err(DecodeError::Invalid("chunk: content hash does not match the file name"));
        }

        let contents = Bytes::from(contents);
        let mut reader = Reader::new(&contents);
        let mut pairs: Vec<ExpiringPair> = Vec::new();
        while reader.remaining() != 0 {
            let key = read_slice(&contents, &mut reader)?;
            let value = read_slice(&contents, &mut reader)?;
            let expire_at_ms = Some(reader.u64()?).filter(|&at| at != 0);
            let is_in_order = match pairs.last() {
                Some(last) => last.key < key,
                None => self.start <= key,
            };
            if !is_in_order {
                return Err(DecodeError::Invalid("chunk: keys are out of order"));
            }
            pairs.push(ExpiringPair { key, value, expire_at_ms });
        }

        if pairs.len() as u64 != self.pairs {
            return Err(DecodeError::Invalid("chunk: pair count does not match the manifest"));
        }
        Ok(pairs)
    }

    fn contents(&self, file: &[u8]) -> Result<Vec<u8>, DecodeError> {
        let (version, payload, record_len) = codec::get_record(file)?;
        if version > VERSION {
            return Err(DecodeError::Newer { found: version.into(), known: VERSION.into() });
        }
        if record_len != file.len() {
            return Err(DecodeError::Invalid("chunk: trailing bytes"));
        }

        let (&compression, body) = payload.split_first().ok_or(DecodeError::Truncated)?;
        let compressed = body.len() as u64;
        let bad_length = DecodeError::Invalid("chunk length");
        match compression {
            0 if compressed == self.bytes => Ok(body.to_vec()),
            // Check the claimed size first, because decompression allocates that much memory up
            // front.
            1 if self.bytes <= compressed.saturating_mul(EXPANSION_MAX) => {
                let len = usize::try_from(self.bytes).map_err(|_| bad_length)?;
                let contents = lz4_flex::block::decompress(body, len);
                contents.ok().filter(|contents| contents.len() == len).ok_or(bad_length)
            }
            0 | 1 => Err(bad_length),
            _ => Err(DecodeError::NewerKind("chunk compression")),
        }
    }
}

/// Reads the next length-prefixed byte string without copying it.
fn read_slice(contents: &Bytes, reader: &mut Reader<'_>) -> Result<Bytes, DecodeError> {
    reader.bytes().map(|bytes| contents.slice_ref(bytes))
}
