//! An external merge sort for the changes of a window that exceeds a watch's buffer.
//!
//! Sorted runs are appended to an unnamed temporary file in blocks. The merge loads a block when
//! its first change is due, so it holds about one block per run. All methods block.

use std::{collections::BTreeMap, io};

use encryption::{SpillBlock, SpillFile};
use tokio::sync::{Semaphore, SemaphorePermit};
use types::{
    Bytes, Deadline, TimeStamp,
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
    file: SpillFile,
    /// The loaded changes, and the other blocks under their first change.
    queue: BTreeMap<(TimeStamp, Bytes), Item>,
    quota: Vec<SemaphorePermit<'static>>,
}

#[derive(Debug)]
enum Item {
    Change(Box<Change>),
    Block(SpillBlock),
}

impl Spill {
    pub(super) fn new() -> Spill {
        let file = SpillFile::new(&std::env::temp_dir(), 0);
        Spill { file, queue: BTreeMap::new(), quota: Vec::new() }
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

            self.queue.insert(position, Item::Block(self.file.append(&writer.finish())?));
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
                Item::Block(block) => self.load(block)?,
                Item::Change(change) => {
                    bytes += change.size();
                    changes.push(*change);
                }
            }
        }
        Ok(changes)
    }

    fn load(&mut self, block: SpillBlock) -> io::Result<()> {
        let data = self.file.read(block)?;
        let mut reader = Reader::new(&data);
        while reader.remaining() > 0 {
            let change = decode(&mut reader).map_err(io::Error::other)?;
            self.queue.insert((change.ts, change.key.clone()), Item::Change(Box::new(change)));
        }
        Ok(())
    }
}

fn encode(change: &Change, writer: &mut Writer) {
    writer.bytes(&change.key).u64(change.ts.0).u64(change.commit_ts.0);
    match &change.value {
        None => writer.u8(0),
        Some(value) => writer.u8(1).bytes(value).u64(Deadline::to_wire(change.deadline)),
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
        change.set_deadline(Deadline::from_wire(reader.u64()?));
    }
    if reader.u8()? == 1 {
        change.delta = Some(Digest(u128::from(reader.u64()?) << 64 | u128::from(reader.u64()?)));
    }
    Ok(change)
}
