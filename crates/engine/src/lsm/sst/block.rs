//! Compresses, encrypts and checksums the blocks of an SST.
//!
//! ```text
//! payload | codec u8 | uncompressed length u32 | XXH3 of the preceding bytes u64
//! ```
//!
//! The checksum is seeded with the SST's ID and the block's offset, so it also detects an intact
//! block in the wrong place. In an encrypted SST, an envelope holds everything before the checksum.

use std::{cell::RefCell, io, ops::Range};

use encryption::{Context, FileKind, KeyId, Keyring};
use types::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;
use zstd::bulk::{Compressor, Decompressor};

pub(super) const TRAILER_BYTES: usize = 13;
pub(super) const HANDLE_BYTES: usize = 12;

/// On blocks of a few KiB, higher levels take longer and save almost nothing.
const ZSTD_LEVEL: i32 = 1;

/// After this many incompressible blocks in a row, only one in this many blocks is tried.
const RETRY_BLOCKS: u64 = 16;

thread_local! {
    /// Creating a context takes longer than decompressing a block.
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// The compression of a block. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Codec {
    None = 0,
    Lz4 = 1,
    Zstd = 2,
}

/// The values that bind a block to its SST.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::lsm) struct Identity {
    pub(in crate::lsm) id: u64,
    pub(in crate::lsm) key_id: KeyId,
    /// A random number. IDs are reused after a crash, and in copies of a directory.
    pub(in crate::lsm) file_id: u64,
}

impl Identity {
    pub(super) fn is_encrypted(self) -> bool {
        self.key_id != KeyId::PLAINTEXT
    }

    fn context(self, offset: u64) -> Context {
        Context::numbered(FileKind::Sst, [self.id, self.file_id, offset])
    }
}

/// The reason why a stored block is unreadable.
pub(super) enum Fault {
    Corrupt(&'static str),
    /// The checksum is valid, so the block is not damaged.
    Undecryptable(encryption::Error),
}

/// The location of a block, including its trailer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handle {
    pub(super) offset: u64,
    pub(super) len: u32,
}

impl Handle {
    pub(super) fn range(self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.len)
    }

    /// Returns true if the block has space for a trailer, and lies within a file of `file_bytes`.
    pub(super) fn fits(self, file_bytes: u64) -> bool {
        self.len as usize >= TRAILER_BYTES
            && u64::from(self.len) <= file_bytes.saturating_sub(self.offset)
    }

    pub(super) fn encode(handles: &[Handle]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(handles.len() * HANDLE_BYTES);
        for handle in handles {
            bytes.extend(handle.offset.to_be_bytes());
            bytes.extend(handle.len.to_be_bytes());
        }
        bytes
    }

    /// Decodes the first `N` handles in `bytes`.
    pub(super) fn decode<const N: usize>(mut bytes: &[u8]) -> Option<[Handle; N]> {
        let mut handles = [Handle { offset: 0, len: 0 }; N];
        for handle in &mut handles {
            let (offset, rest) = bytes.split_first_chunk()?;
            let (len, rest) = rest.split_first_chunk()?;
            *handle = Handle { offset: u64::from_be_bytes(*offset), len: u32::from_be_bytes(*len) };
            bytes = rest;
        }
        Some(handles)
    }
}

/// Converts the blocks of one SST to their stored form.
pub(super) struct Packer {
    identity: Identity,
    keyring: Keyring,
    /// The offset of the next block.
    pub(super) offset: u64,
    zstd: Compressor<'static>,
    /// The number of blocks since compression last saved space.
    incompressible: u64,
}

impl Packer {
    pub(super) fn new(identity: Identity, keyring: Keyring) -> io::Result<Packer> {
        let zstd = Compressor::new(ZSTD_LEVEL)?;
        Ok(Packer { identity, keyring, offset: 0, zstd, incompressible: 0 })
    }

    /// Returns false if the last data block was incompressible.
    pub(super) fn is_compressing(&self) -> bool {
        self.incompressible == 0
    }

    /// Tries to compress the next block, even if the previous blocks were incompressible.
    pub(super) fn expect_compressible(&mut self) {
        self.incompressible = 0;
    }

    /// Appends the SST's next block to `out`. An incompressible block is stored as it is.
    pub(super) fn pack(
        &mut self,
        block: &[u8],
        mut codec: Codec,
        out: &mut Vec<u8>,
    ) -> io::Result<Handle> {
        let start = out.len();
        if !self.compress(block, codec, out)? {
            codec = Codec::None;
            out.truncate(start);
            out.reserve(block.len() + TRAILER_BYTES);
            out.extend_from_slice(block);
        }

        out.push(codec as u8);
        out.extend(u32::try_from(block.len()).map_err(io::Error::other)?.to_be_bytes());
        if self.identity.is_encrypted() {
            self.keyring.encrypt_in_place(self.identity.context(self.offset), out, start);
        }
        out.extend(checksum(&out[start..], self.identity.id, self.offset).to_be_bytes());

        let len = u32::try_from(out.len() - start).map_err(io::Error::other)?;
        let handle = Handle { offset: self.offset, len };
        self.offset += u64::from(len);
        Ok(handle)
    }

    /// Tries to append the compressed `block` to `out`. Returns true if that saves enough to be
    /// worth the cost of decompression: an eighth with LZ4, and 30% with the slower zstd.
    fn compress(&mut self, block: &[u8], codec: Codec, out: &mut Vec<u8>) -> io::Result<bool> {
        if codec == Codec::None {
            return Ok(false);
        }
        self.incompressible += 1;
        if self.incompressible > RETRY_BLOCKS && !self.incompressible.is_multiple_of(RETRY_BLOCKS) {
            return Ok(false);
        }

        let start = out.len();
        let len = if codec == Codec::Lz4 {
            out.resize(start + lz4_flex::block::get_maximum_output_size(block.len()), 0);
            let compressed = lz4_flex::block::compress_into(block, &mut out[start..]);
            compressed.map_err(|error| io::Error::other(error.to_string()))?
        } else {
            out.resize(start + zstd::zstd_safe::compress_bound(block.len()), 0);
            self.zstd.compress_to_buffer(block, &mut out[start..])?
        };
        out.truncate(start + len);

        let len_max = if codec == Codec::Lz4 { block.len() / 8 * 7 } else { block.len() / 10 * 7 };
        let is_worthwhile = len <= len_max;
        if is_worthwhile {
            self.incompressible = 0;
        }
        Ok(is_worthwhile)
    }
}

/// Verifies, decrypts and decompresses a stored block.
pub(super) fn unpack(
    mut stored: Vec<u8>,
    identity: Identity,
    keyring: &Keyring,
    offset: u64,
) -> Result<Bytes, Fault> {
    let (rest, expected) = stored.split_last_chunk().ok_or(Fault::Corrupt("missing checksum"))?;
    if checksum(rest, identity.id, offset) != u64::from_be_bytes(*expected) {
        return Err(Fault::Corrupt("checksum mismatch"));
    }
    stored.truncate(rest.len());

    if identity.is_encrypted() {
        stored = keyring.decrypt(identity.context(offset), stored).map_err(Fault::Undecryptable)?;
    }
    decompress(stored).map_err(Fault::Corrupt)
}

/// Decompresses a block that lacks its checksum. The error names the fault.
pub(super) fn decompress(mut stored: Vec<u8>) -> Result<Bytes, &'static str> {
    let (rest, len) = stored.split_last_chunk().ok_or("missing length")?;
    let (&codec, payload) = rest.split_last().ok_or("missing codec")?;
    let len = u32::from_be_bytes(*len) as usize;

    let block = if codec == Codec::None as u8 {
        stored.truncate(payload.len());
        stored
    } else if codec == Codec::Lz4 as u8 {
        lz4_flex::block::decompress(payload, len).map_err(|_| "invalid LZ4 data")?
    } else if codec == Codec::Zstd as u8 {
        let block = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(payload, len));
        block.map_err(|_| "invalid zstd data")?
    } else {
        return Err("unknown codec");
    };

    if block.len() != len {
        return Err("wrong length");
    }
    Ok(block.into())
}

fn checksum(bytes: &[u8], sst_id: u64, offset: u64) -> u64 {
    xxh3_64_with_seed(bytes, sst_id.rotate_left(32) ^ offset)
}
