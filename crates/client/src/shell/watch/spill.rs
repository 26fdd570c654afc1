//! An external merge sort for the changes of a window that exceeds a watch's buffer.
//!
//! Sorted runs are appended to an unnamed temporary file in blocks. The merge loads a block when
//! its first change is due, so it holds about one block per run. The blocks are encrypted with a
//! key that never leaves memory, because the cluster may be encrypted at rest. All methods block.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
};

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    rand::{self, SystemRandom},
};
use tokio::sync::{Semaphore, SemaphorePermit};
use types::{
    Bytes, TimeStamp,
    changes::{Change, Digest},
    codec::{DecodeError, Reader, Writer},
};

const BLOCK_BYTES: usize = 16 << 10;

/// The space for all watches of the process, in MiB. A run takes at least 1 MiB of it, so the
/// merges hold about 64 MiB of blocks.
static QUOTA_MIB: Semaphore = Semaphore::const_new(4096);

/// The spilled changes of one window of transactional keys.
#[derive(Debug)]
pub(super) struct Spill {
    file: File,
    key: LessSafeKey,
    /// The loaded changes, and the other blocks under their first change.
    queue: BTreeMap<(TimeStamp, Bytes), Item>,
    quota: Vec<SemaphorePermit<'static>>,
}

#[derive(Debug)]
enum Item {
    Change(Box<Change>),
    Block { offset: u64, len: usize },
}

impl Spill {
    pub(super) fn create() -> io::Result<Spill> {
        let key = rand::generate::<[u8; 32]>(&SystemRandom::new())
            .and_then(|key| UnboundKey::new(&AES_256_GCM, &key.expose()))
            .map_err(|_| io::Error::other("cannot generate a key"))?;
        Ok(Spill {
            file: tempfile::tempfile()?,
            key: LessSafeKey::new(key),
            queue: BTreeMap::new(),
            quota: Vec::new(),
        })
    }

    /// Appends a run, which must be sorted by timestamp and key.
    pub(super) fn write(&mut self, run: &[Change]) -> io::Result<()> {
        let mib = run.iter().map(Change::size).sum::<usize>().div_ceil(1 << 20);
        let quota = QUOTA_MIB.try_acquire_many(u32::try_from(mib).unwrap_or(u32::MAX));
        self.quota.push(quota.map_err(|_| io::ErrorKind::QuotaExceeded)?);

        let mut changes = run.iter().peekable();
        while let Some(first) = changes.peek() {
            // The copy does not keep a store's whole response in memory.
            let position = (first.ts, Bytes::copy_from_slice(&first.key));
            let mut writer = Writer::new();
            let mut bytes = 0;
            while let Some(change) =
                changes.next_if(|it| bytes == 0 || bytes + it.size() <= BLOCK_BYTES)
            {
                bytes += change.size();
                encode(change, &mut writer);
            }

            let mut block = writer.finish();
            let offset = self.file.seek(SeekFrom::End(0))?;
            self.key
                .seal_in_place_append_tag(nonce(offset), Aad::empty(), &mut block)
                .map_err(|_| io::Error::other("cannot encrypt a block"))?;
            self.file.write_all(&block)?;
            self.queue.insert(position, Item::Block { offset, len: block.len() });
        }
        Ok(())
    }

    /// Removes the oldest changes, until they exceed `bytes_max`. Returns none at the end.
    pub(super) fn read(&mut self, bytes_max: usize) -> io::Result<Vec<Change>> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        while bytes <= bytes_max
            && let Some((_, item)) = self.queue.pop_first()
        {
            match item {
                Item::Block { offset, len } => self.load(offset, len)?,
                Item::Change(change) => {
                    bytes += change.size();
                    changes.push(*change);
                }
            }
        }
        Ok(changes)
    }

    fn load(&mut self, offset: u64, len: usize) -> io::Result<()> {
        let mut block = vec![0; len];
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.read_exact(&mut block)?;
        let plaintext = self.key.open_in_place(nonce(offset), Aad::empty(), &mut block);

        let mut reader =
            Reader::new(plaintext.map_err(|_| io::Error::other("a block is corrupt"))?);
        while reader.remaining() > 0 {
            let change = decode(&mut reader).map_err(io::Error::other)?;
            self.queue.insert((change.ts, change.key.clone()), Item::Change(Box::new(change)));
        }
        Ok(())
    }
}

fn nonce(offset: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&offset.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

fn encode(change: &Change, writer: &mut Writer) {
    writer.bytes(&change.key).u64(change.ts.0).u64(change.commit_ts.0);
    match &change.value {
        None => writer.u8(0),
        Some(value) => writer.u8(1).bytes(value),
    };
    match change.delta {
        None => writer.u8(0),
        Some(Digest(delta)) => writer.u8(1).u64((delta >> 64) as u64).u64(delta as u64),
    };
}

fn decode(reader: &mut Reader<'_>) -> Result<Change, DecodeError> {
    let mut change = Change::new(reader.owned()?, None);
    change.ts = TimeStamp(reader.u64()?);
    change.commit_ts = TimeStamp(reader.u64()?);
    if reader.u8()? == 1 {
        change.value = Some(reader.owned()?);
    }
    if reader.u8()? == 1 {
        change.delta = Some(Digest(u128::from(reader.u64()?) << 64 | u128::from(reader.u64()?)));
    }
    Ok(change)
}
