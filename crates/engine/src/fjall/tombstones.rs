//! Detects long runs of tombstones. A fjall iterator skips an entire run in one uninterruptible
//! step, so a bounded iterator has to check for runs in advance.

use ::fjall::Slice;
use types::KeyRange;

use super::{iter::Direction, size::overlaps, view::View};
use crate::{ColumnFamily, TOMBSTONES_MAX};

/// The number of steps that a bounded iterator takes between lookaheads for long runs of
/// tombstones. Each lookahead covers this many live keys.
pub(super) const CHECK_STEPS: usize = 64;

/// Returns true if an iterator may have to skip more than about [`TOMBSTONES_MAX`] tombstones in
/// its next [`CHECK_STEPS`] steps. `ahead` is the part of the range that the iterator has not
/// visited yet.
pub(super) fn may_have_long_run(
    view: &View,
    cf: ColumnFamily,
    ahead: &KeyRange,
    direction: Direction,
) -> bool {
    let in_ssts = view.any_sst(cf, |table| {
        let (meta, tombstones) = (&table.metadata, table.metadata.tombstone_count);
        let keys = &meta.key_range;
        // SST metadata only gives the number of tombstones, not their positions. Assume a long run
        // if the SST has many tombstones and they make up most of its entries.
        TOMBSTONES_MAX as u64 <= tombstones
            && meta.item_count < 2 * tombstones
            && overlaps(ahead, keys.min(), keys.max())
    });
    if in_ssts {
        return true;
    }
    // The memtable is cheap to scan, so count the upcoming tombstones in it directly.
    let memtable = view.memtable(cf);
    let Some(mut from) = memtable.items.front().map(|first| first.key().clone()) else {
        return false;
    };
    from.seqno = u64::MAX;
    /// Maps memtable entries to `(key, is_tombstone)`. This is a macro because a function would
    /// have to name the entry type, which is not public.
    macro_rules! keys {
        ($entries:expr) => {
            $entries.map(|entry| (entry.key().user_key.clone(), entry.key().is_tombstone()))
        };
    }
    match (direction, ahead.end.is_empty()) {
        (Direction::Forward, _) => {
            from.user_key = ahead.start.clone().into();
            starts_with_long_run(keys!(memtable.items.range(from..)), ahead)
        }
        (Direction::Backward, true) => {
            starts_with_long_run(keys!(memtable.items.iter().rev()), ahead)
        }
        (Direction::Backward, false) => {
            from.user_key = ahead.end.clone().into();
            starts_with_long_run(keys!(memtable.items.range(..from).rev()), ahead)
        }
    }
}

/// Returns true if `keys` starts with a long run of tombstones. Counts tombstones and live keys in
/// order, and reports a long run if the tombstone count reaches [`TOMBSTONES_MAX`] before the live
/// key count reaches [`CHECK_STEPS`]. Counting stops at the first key outside `range`. Each item of
/// `keys` is `(key, is_tombstone)`.
fn starts_with_long_run(keys: impl Iterator<Item = (Slice, bool)>, range: &KeyRange) -> bool {
    let (mut tombstones, mut live) = (0, 0);
    for (key, is_tombstone) in keys {
        if !range.contains(&key) || live == CHECK_STEPS {
            return false;
        }
        match is_tombstone {
            true => tombstones += 1,
            false => live += 1,
        }
        if tombstones == TOMBSTONES_MAX {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use types::Bytes;

    use super::*;
    use crate::{Engine, Error, Iter, Result, WriteBatch, fjall::FjallEngine};

    const CF: ColumnFamily = ColumnFamily::Default;

    fn key(number: u32) -> Bytes {
        number.to_be_bytes().to_vec().into()
    }

    /// Scans `range` with a bounded iterator and counts the pairs. Returns `Ok(count)` if the scan
    /// completes, and `Err(count)` if the scan is interrupted.
    fn count_pairs(
        engine: &FjallEngine,
        range: &KeyRange,
        direction: Direction,
    ) -> Result<usize, usize> {
        let mut iter = engine.snapshot().unwrap().iter_bounded(CF, range).unwrap();
        let step = |iter: &mut dyn Iter| match direction {
            Direction::Forward => iter.next(),
            Direction::Backward => iter.prev(),
        };
        let mut moved = match direction {
            Direction::Forward => iter.seek_to_first(),
            Direction::Backward => iter.seek_to_last(),
        };
        for found in 0.. {
            match moved {
                Ok(true) => moved = step(&mut *iter),
                Ok(false) => return Ok(found),
                Err(Error::Interrupted) => return Err(found),
                Err(error) => panic!("{error}"),
            }
        }
        unreachable!("the scan must end before the counter overflows")
    }

    #[test]
    fn bounded_iterator_stops_before_tombstone_run() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), &crate::Options::default()).unwrap();
        let mut batch = WriteBatch::new();
        (0..5000).for_each(|number| batch.put(CF, key(number), "value"));
        // Write scattered tombstones, plus one long run in the middle.
        (0..5000).step_by(5).for_each(|number| batch.delete(CF, key(number)));
        (2000..3500).for_each(|number| batch.delete(CF, key(number)));
        engine.write(batch).unwrap();
        let all = KeyRange::all();
        for direction in [Direction::Forward, Direction::Backward] {
            let stopped = count_pairs(&engine, &all, direction).unwrap_err();
            let before = if direction == Direction::Forward { 1600 } else { 1200 };
            assert!(before - 2 * CHECK_STEPS <= stopped && stopped <= before, "{stopped}");
            let first = KeyRange { start: key(0), end: key(2000) };
            assert_eq!(count_pairs(&engine, &first, direction), Ok(1600));
        }
        // After a flush, the engine only knows the SST's total tombstone count. Tombstones make up
        // less than half of this SST's entries, so the iterator does not detect the long run.
        engine.flush().unwrap();
        assert_eq!(count_pairs(&engine, &all, Direction::Forward), Ok(2800));
        let mut batch = WriteBatch::new();
        (0..4000).for_each(|number| batch.delete(CF, key(number)));
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        assert_eq!(count_pairs(&engine, &all, Direction::Forward), Err(0));
        assert_eq!(
            count_pairs(
                &engine,
                &KeyRange { start: key(4000), end: key(5000) },
                Direction::Forward
            ),
            Ok(800)
        );
        engine.compact().unwrap();
        assert_eq!(count_pairs(&engine, &all, Direction::Forward), Ok(800));
    }
}
