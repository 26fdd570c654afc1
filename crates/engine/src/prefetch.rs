//! Reads the blocks of several lookups in parallel.
//!
//! A lookup does not know its blocks in advance: a filter leads to an index, and the index to a data
//! block. Each round therefore runs the lookups in memory, collects the blocks that they have
//! missed, and reads those into the caches together. Prefetching never affects a result.

use std::cell::RefCell;

use runtime::blocking::{self, OnDrop, is_probing};
use types::KeyRange;

use crate::lsm::Miss;
use crate::{ColumnFamily, Error, Result, SMALL_RANGE_BYTES, SMALL_RANGE_KEYS, Snapshot};

/// The number of lookups to prefetch at a time. Their blocks must stay cached until they are used.
pub const PREFETCH_LOOKUPS: usize = 128;

/// A transactional get needs five blocks from each of two SSTs if nothing is cached.
const ROUNDS_MAX: usize = 12;

thread_local! {
    /// The blocks that the current probe has missed.
    static MISSES: RefCell<Vec<Miss>> = const { RefCell::new(Vec::new()) };
}

/// Returns true if the current read has needed the disk, so that [`prefetch`] is worth its CPU time.
#[inline]
pub fn should_prefetch() -> bool {
    blocking::is_cold() && blocking::may_wait()
}

/// Caches the blocks that `lookup` needs for each of `items`, and waits for the disk. `lookup` runs
/// several times and must have no effects. Its result is ignored, because the real read follows.
pub fn prefetch<T, R>(items: &[T], mut lookup: impl FnMut(&T) -> R) {
    for items in items.chunks(PREFETCH_LOOKUPS) {
        if let Err(error) = run_rounds(items.len(), &mut |index| drop(lookup(&items[index]))) {
            return tracing::debug!(%error, "prefetch stopped");
        }
    }
}

/// Iterates over `items`. Once the read has needed the disk, prefetches the items that come next.
pub fn prefetching<T, R>(items: &[T], mut lookup: impl FnMut(&T) -> R) -> impl Iterator<Item = &T> {
    let mut end = 0;
    items.iter().enumerate().map(move |(index, item)| {
        if index >= end && index + 1 < items.len() && should_prefetch() {
            end = items.len().min(index + PREFETCH_LOOKUPS);
            prefetch(&items[index..end], &mut lookup);
        }
        item
    })
}

/// Reads the start of `range`, as [`Engine::delete_range`](crate::Engine::delete_range) does.
pub fn touch_range(snapshot: &dyn Snapshot, cf: ColumnFamily, range: &KeyRange) -> Result<()> {
    let mut iter = snapshot.iter_bounded(cf, range)?;
    let mut keys = 0;
    let mut bytes = 0;
    let mut is_small = |key: &[u8], value: &[u8]| {
        keys += 1;
        bytes += key.len() + value.len();
        // A round would only add one block, and the later scan reads ahead.
        !is_probing() && keys <= SMALL_RANGE_KEYS && bytes <= SMALL_RANGE_BYTES
    };

    match iter.seek_to_first().and_then(|_| iter.visit(None, &mut is_small)) {
        Ok(_) | Err(Error::Interrupted) => Ok(()),
        Err(error) => Err(error),
    }
}

fn run_rounds(count: usize, lookup: &mut dyn FnMut(usize)) -> Result<()> {
    let mut unfinished: Vec<usize> = (0..count).collect();
    for _ in 0..ROUNDS_MAX {
        let mut misses = Vec::new();
        unfinished.retain(|&index| {
            let earlier = misses.len();
            probe(|| lookup(index), &mut misses);
            misses.len() > earlier
        });

        if misses.is_empty() {
            break;
        }
        Miss::fetch_all(misses)?;
    }
    Ok(())
}

/// Runs `lookup` in memory, and appends the blocks that it has missed to `misses`.
fn probe(lookup: impl FnOnce(), misses: &mut Vec<Miss>) {
    let _finish = OnDrop(|| MISSES.with_borrow_mut(|missed| misses.append(missed)));
    blocking::probe(lookup);
}

pub(crate) fn record(miss: Miss) {
    MISSES.with_borrow_mut(|misses| misses.push(miss));
}
