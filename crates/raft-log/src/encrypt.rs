//! Encrypts the payloads of entries, and tracks which segments predate the newest key.
//!
//! Frames, digests and states stay plaintext, so recovery needs no key. An entry's checksum covers
//! its ciphertext.
//!
//! A new key makes all existing segments *stale*. The file `KEY` records the key and the last stale
//! segment. New entries go to a new segment. Maintenance encrypts the live entries of the stale
//! segments again, and then deletes those segments. It never recycles them, because a recycled file
//! keeps its old contents.

use std::path::Path;

use encryption::{Context, ENCRYPTED, FileKind, KeyId, Keyring};
use runtime::Fs;
use types::{
    Bytes,
    codec::{self, DecodeError, Reader, Writer},
};

use crate::{
    LogEntry, format,
    segments::{SegmentFile, io_error},
};

const KEY_FILE: &str = "KEY";
const KEY_RECORD_VERSION: u8 = 1;

/// An entry's kind and payload as they are written to a segment, with their checksum.
#[derive(Debug)]
pub(crate) struct StoredEntry {
    pub(crate) kind: u8,
    pub(crate) data: Bytes,
    pub(crate) crc: u32,
}

impl StoredEntry {
    /// Encrypts `entry` if the keyring is enabled.
    pub(crate) fn new(keyring: &Keyring, region: u64, entry: &LogEntry) -> StoredEntry {
        assert!(entry.kind & ENCRYPTED == 0, "the highest bit of an entry's kind is reserved");
        let (kind, data) = if keyring.is_enabled() {
            (entry.kind | ENCRYPTED, keyring.encrypt(context(region, entry), &entry.data).into())
        } else {
            (entry.kind, entry.data.clone())
        };
        let crc = format::entry_crc(region, entry.index, entry.term, kind, &data);
        StoredEntry { kind, data, crc }
    }
}

/// Decrypts an entry that was read from `file` and has a valid checksum.
pub(crate) fn decrypt(
    keyring: &Keyring,
    file: &SegmentFile,
    region: u64,
    entry: &mut LogEntry,
) -> disk::Result<()> {
    let failed = |error| disk::Error::undecryptable(&file.path, error);
    if entry.kind & ENCRYPTED == 0 {
        return keyring.check(KeyId::PLAINTEXT).map_err(failed);
    }

    entry.kind &= !ENCRYPTED;
    let plaintext = keyring.decrypt(context(region, entry), entry.data.to_vec());
    entry.data = plaintext.map_err(failed)?.into();
    Ok(())
}

fn context(region: u64, entry: &LogEntry) -> Context {
    Context::numbered(FileKind::RaftLog, [region, entry.index, entry.term, entry.kind.into()])
}

/// Returns the name of the last stale segment, or 0 if there is none. Returns `None` if the log has
/// not started to use the keyring's newest key.
pub(crate) fn last_stale_segment(
    fs: &dyn Fs,
    dir: &Path,
    keyring: &Keyring,
) -> disk::Result<Option<u64>> {
    let path = dir.join(KEY_FILE);
    let file = fs.read(&path).map_err(|error| io_error("read of a raft log file", &path, error))?;

    // Without an intact file, all segments count as stale, which only repeats some work.
    let recorded = file.and_then(|file| decode(&file).ok());
    let (key_id, last_stale) = recorded.unwrap_or((KeyId::PLAINTEXT, 0));
    if key_id > keyring.key_id() {
        keyring.check(key_id).map_err(|error| disk::Error::undecryptable(dir, error))?;
    }
    Ok((key_id == keyring.key_id()).then_some(last_stale))
}

/// Durably records that the segments after `last_stale` have the keyring's newest key.
pub(crate) fn start_using_key(
    fs: &dyn Fs,
    dir: &Path,
    keyring: &Keyring,
    last_stale: u64,
) -> disk::Result<()> {
    let mut record = Vec::new();
    let payload = Writer::new().u32(keyring.key_id().0).u64(last_stale).finish();
    codec::put_record(&mut record, KEY_RECORD_VERSION, &payload);

    // The deletion of the old spares must be durable first.
    let path = dir.join(KEY_FILE);
    let written = fs.sync_dir(dir).and_then(|()| fs.replace(&path, &record));
    written.map_err(|error| io_error("write of a raft log file", &path, error))
}

fn decode(file: &[u8]) -> Result<(KeyId, u64), DecodeError> {
    let (_, payload, _) = codec::get_record(file)?;
    let mut fields = Reader::new(payload);
    Ok((KeyId(fields.u32()?), fields.u64()?))
}
