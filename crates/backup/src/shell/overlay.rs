//! Sorts the records of a log by key, so that a restore can apply them to one chunk at a time.
//!
//! Records collect in a buffer that keeps the last change of each key. A full buffer becomes a
//! *run* of sorted blocks in a temporary file. Only the key ranges of the blocks stay in memory.

use std::{collections::BTreeMap, io, mem};

use client::ExpiringPair;
use encryption::{SpillBlock, SpillFile};
use types::{Bytes, KeyRange, key::RangeSet};

use crate::{
    Error, KeySet, Result,
    chunker::TARGET_BYTES,
    log::{Change, Record, decode_records, encode_records},
    manifest::split_at,
    target::Step,
};

/// The size of the sort buffer.
pub(super) const BUFFER_BYTES: usize = 128 << 20;

/// The number of blocks in a full run. Blocks of 128 KiB need about 1 MiB of index per GiB.
const BLOCKS_PER_RUN: usize = 1024;

/// The net effect of a sequence of records.
#[derive(Debug)]
pub(super) struct Overlay {
    buffer: BTreeMap<KeySet, Buffer>,
    buffer_bytes: usize,
    buffer_bytes_max: usize,
    /// The runs, oldest first.
    runs: Vec<Run>,
    file: SpillFile,
}

/// The latest changes of one key set. The resets apply before the records.
#[derive(Debug, Default)]
struct Buffer {
    resets: RangeSet,
    records: BTreeMap<Bytes, Record>,
}

/// A [`Buffer`] whose records are in the file.
#[derive(Debug)]
struct Run {
    key_set: KeySet,
    resets: RangeSet,
    blocks: Vec<Block>,
}

#[derive(Debug)]
struct Block {
    first_key: Bytes,
    last_key: Bytes,
    /// The memory use of the decoded records.
    bytes: usize,
    location: SpillBlock,
}

impl Overlay {
    pub(super) fn new(buffer_bytes_max: usize) -> Overlay {
        Overlay {
            buffer: BTreeMap::new(),
            buffer_bytes: 0,
            buffer_bytes_max,
            runs: Vec::new(),
            file: SpillFile::new(&std::env::temp_dir(), buffer_bytes_max / 4),
        }
    }

    /// Adds the next record. It becomes visible with the next [`Overlay::flush`].
    pub(super) fn push(&mut self, record: Record) -> Result<()> {
        self.buffer_bytes += record.bytes();
        let buffer = self.buffer.entry(record.key_set).or_default();
        if let Change::Reset(range) = record.change {
            remove_range(&mut buffer.records, &range);
            buffer.resets.add(range);
        } else if let Some(replaced) = buffer.records.insert(record.key().clone(), record) {
            self.buffer_bytes -= replaced.bytes();
        }

        if self.buffer_bytes > self.buffer_bytes_max {
            self.flush()?;
        }
        Ok(())
    }

    /// Turns the buffer into runs.
    pub(super) fn flush(&mut self) -> Result<()> {
        for (key_set, Buffer { resets, records }) in mem::take(&mut self.buffer) {
            let mut records = records.into_values();
            let mut blocks = Vec::new();
            while let Some(block) = self.write_block(&mut records).map_err(file_error)? {
                blocks.push(block);
            }
            self.runs.push(Run { key_set, resets, blocks });
        }
        self.buffer_bytes = 0;
        Ok(())
    }

    /// Splits `steps`, so that the overlay adds about one chunk of data to each step at most.
    pub(super) fn split(&self, steps: Vec<Step>) -> Vec<Step> {
        let mut bounds = BTreeMap::new();
        let mut parts = Vec::new();
        for Step { key_set, range, chunk } in steps {
            let bounds = bounds.entry(key_set).or_insert_with(|| self.bounds(key_set));
            for range in split_at(vec![range], bounds) {
                parts.push(Step { key_set, range, chunk: chunk.clone() });
            }
        }
        parts
    }

    /// Returns true if any record belongs to `key_set`.
    pub(super) fn has_changes(&self, key_set: KeySet) -> bool {
        self.runs_of(key_set).next().is_some()
    }

    /// Applies the changes in `range` to the pairs of that range.
    pub(super) fn apply(
        &self,
        key_set: KeySet,
        range: &KeyRange,
        pairs: Vec<ExpiringPair>,
    ) -> Result<Vec<ExpiringPair>> {
        let mut pairs: BTreeMap<_, _> =
            pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
        for run in self.runs_of(key_set) {
            if run.resets.overlaps(range) {
                pairs.retain(|key, _| !run.resets.contains(key));
            }
            for block in run.blocks_in(range) {
                for record in self.read_block(block).map_err(file_error)? {
                    match record.change {
                        Change::Put(pair) if range.contains(&pair.key) => {
                            pairs.insert(pair.key.clone(), pair)
                        }
                        Change::Delete(key) => pairs.remove(&key),
                        Change::Put(_) | Change::Reset(_) => None,
                    };
                }
            }
        }
        Ok(pairs.into_values().collect())
    }

    fn runs_of(&self, key_set: KeySet) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |run| run.key_set == key_set)
    }

    /// Returns the keys that divide the blocks of all runs into groups of the size of a chunk.
    fn bounds(&self, key_set: KeySet) -> Vec<Bytes> {
        let mut blocks: Vec<&Block> = self.runs_of(key_set).flat_map(|run| &run.blocks).collect();
        blocks.sort_unstable_by_key(|block| &block.first_key);

        let mut bounds = Vec::new();
        let mut bytes = 0;
        for block in blocks {
            if bytes >= TARGET_BYTES {
                bounds.push(block.first_key.clone());
                bytes = 0;
            }
            bytes += block.bytes as u64;
        }
        bounds.dedup();
        bounds
    }

    /// Writes the next block of `records`. Returns `None` if no record is left.
    fn write_block(&self, records: &mut impl Iterator<Item = Record>) -> io::Result<Option<Block>> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        for record in records {
            bytes += record.bytes();
            taken.push(record);
            if bytes >= self.buffer_bytes_max / BLOCKS_PER_RUN {
                break;
            }
        }
        let (Some(first), Some(last)) = (taken.first(), taken.last()) else { return Ok(None) };

        let location = self.file.append(&encode_records(&taken))?;
        let first_key = first.key().clone();
        let last_key = last.key().clone();
        Ok(Some(Block { first_key, last_key, bytes, location }))
    }

    fn read_block(&self, block: &Block) -> io::Result<Vec<Record>> {
        decode_records(&self.file.read(block.location)?).map_err(io::Error::other)
    }
}

impl Run {
    fn blocks_in(&self, range: &KeyRange) -> &[Block] {
        let rest =
            &self.blocks[self.blocks.partition_point(|block| block.last_key < range.start)..];
        &rest[..rest.partition_point(|block| range.end.is_empty() || block.first_key < range.end)]
    }
}

fn remove_range<V>(map: &mut BTreeMap<Bytes, V>, range: &KeyRange) {
    let keys = map.range(range.start.clone()..).map(|(key, _)| key);
    let keys: Vec<Bytes> = keys.take_while(|key| range.contains(key)).cloned().collect();
    for key in keys {
        map.remove(&key);
    }
}

fn file_error(error: io::Error) -> Error {
    let name = format!("temporary file in {}", std::env::temp_dir().display());
    Error::Storage { name, reason: format!("{error}; set TMPDIR to use another directory") }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;
    use types::TimeStamp;

    use super::*;

    fn pair(key: u64, value: Bytes) -> ExpiringPair {
        ExpiringPair { key: format!("{key:03}").into(), value, expire_at_ms: None }
    }

    fn record(change: Change) -> Record {
        Record { key_set: KeySet::Txn, ts: TimeStamp(1), change }
    }

    #[test]
    fn overlay_equals_replay_in_order() {
        for seed in 0..60 {
            let mut rng = Rng::new(seed);
            let base: Vec<_> = (0..25).map(|key| pair(2 * key, "base".into())).collect();
            let mut expected = base.clone();
            let mut overlay = Overlay::new([1, 2000, 1 << 20][seed as usize % 3]);

            for step in 0..100 {
                let put = pair(rng.range(0..50), step.to_string().into());
                let range = KeyRange::new(put.key.clone(), format!("{:03}", rng.range(0..50)));
                let change = match rng.range(0..10) {
                    0 => Change::Reset(range),
                    1..4 => Change::Delete(put.key),
                    _ => Change::Put(put),
                };
                match &change {
                    Change::Reset(range) => expected.retain(|pair| !range.contains(&pair.key)),
                    Change::Delete(key) => expected.retain(|pair| pair.key != key),
                    Change::Put(put) => {
                        expected.retain(|pair| pair.key != put.key);
                        expected.push(put.clone());
                    }
                }
                overlay.push(record(change)).unwrap();
            }
            overlay.flush().unwrap();

            let mut found = Vec::new();
            for range in split_at(vec![KeyRange::all()], &["013".into(), "030".into()]) {
                let pairs = base.iter().filter(|pair| range.contains(&pair.key)).cloned().collect();
                found.extend(overlay.apply(KeySet::Txn, &range, pairs).unwrap());
            }
            expected.sort_by_key(|pair| pair.key.clone());
            assert_eq!(found, expected, "seed {seed}");
        }
    }

    #[test]
    fn steps_stay_small_if_the_log_is_larger_than_the_base() {
        let mut overlay = Overlay::new(2 << 20);
        for key in 0..10 {
            overlay.push(record(Change::Put(pair(key * 7 % 10, vec![0; 1 << 20].into())))).unwrap();
            assert!(overlay.buffer_bytes <= 2 << 20);
        }
        overlay.flush().unwrap();

        let steps =
            overlay.split(vec![Step { key_set: KeySet::Txn, range: KeyRange::all(), chunk: None }]);
        let count =
            |step: &Step| overlay.apply(step.key_set, &step.range, Vec::new()).unwrap().len();
        assert_eq!(steps.iter().map(count).collect::<Vec<_>>(), [4, 4, 2]);
    }
}
