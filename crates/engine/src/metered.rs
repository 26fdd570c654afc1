//! Metered snapshots, which count the work done by a read. They enforce a fixed budget on short
//! reads and let the caller cancel long ones.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use types::{Bytes, KeyRange};

use crate::{Error, Family, Iter, Result, Snapshot};

/// The costs of a seek and of a point read, in iterator steps.
const SEEK: u64 = 8;
const GET: u64 = 4;

/// Reading this many value bytes costs as much as one iterator step.
const STEP_BYTES: u64 = 4 << 10;

/// The memory overhead of each item in a response, which covers its slot in one or two vectors.
const PLACE_BYTES: usize = 128;

/// Limits the work that a read may do and the size of its response. The unit of work is one
/// iterator step over a small pair, which takes about a quarter of a microsecond.
pub struct Meter {
    /// The remaining budget in steps. Only the thread that is running the read updates it.
    left: AtomicU64,
    /// Returns additional budget. `None` if the budget is fixed.
    more: Option<Box<dyn Fn() -> u64 + Send + Sync>>,
    /// The size of the response so far.
    kept: AtomicUsize,
    has_room: Box<dyn Fn(usize) -> bool + Send + Sync>,
}

impl Meter {
    /// Creates a meter for a short read with a fixed budget of `steps`. The read fails with
    /// [`Error::Interrupted`] if it exceeds the budget or would have to skip a long run of
    /// tombstones.
    ///
    /// Whenever the response grows, `may_grow` is called with the new size and returns whether that
    /// size is allowed.
    pub fn brief(
        steps: u64,
        has_room: impl Fn(usize) -> bool + Send + Sync + 'static,
    ) -> Arc<Meter> {
        let (left, kept, has_room) =
            (AtomicU64::new(steps), AtomicUsize::new(0), Box::new(has_room));
        Arc::new(Meter { left, more: None, kept, has_room })
    }

    /// Creates a meter for a long read. Whenever the budget runs out, `refill` is called and
    /// returns a new budget in steps. If it returns 0, the read fails with [`Error::Interrupted`].
    /// `may_grow` limits the response size as in [`bounded`](Meter::bounded).
    pub fn patient(
        more: impl Fn() -> u64 + Send + Sync + 'static,
        has_room: impl Fn(usize) -> bool + Send + Sync + 'static,
    ) -> Arc<Meter> {
        let (left, kept, has_room) = (AtomicU64::new(0), AtomicUsize::new(0), Box::new(has_room));
        Arc::new(Meter { left, more: Some(Box::new(more)), kept, has_room })
    }

    /// Wraps `snapshot` so that its reads are charged to this meter.
    pub fn over(self: &Arc<Meter>, snapshot: Arc<dyn Snapshot>) -> Arc<dyn Snapshot> {
        Arc::new(Metered { snapshot, meter: Arc::clone(self) })
    }

    fn spend(&self, steps: u64, bytes: usize) -> Result<()> {
        let steps = steps + bytes as u64 / STEP_BYTES;
        let left = match self.left.load(Ordering::Relaxed).checked_sub(steps) {
            Some(left) => left,
            None => match self.more.as_ref().map_or(0, |more| more()) {
                0 => return Err(Error::Interrupted),
                more => more,
            },
        };
        self.left.store(left, Ordering::Relaxed);
        Ok(())
    }
}

impl fmt::Debug for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Meter").field("left", &self.left).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Metered {
    snapshot: Arc<dyn Snapshot>,
    meter: Arc<Meter>,
}

impl Metered {
    fn found(&self, value: Option<Bytes>) -> Result<Option<Bytes>> {
        self.meter.spend(GET, value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }

    fn iter_over(&self, iter: Box<dyn Iter>) -> Box<dyn Iter> {
        Box::new(MeteredIter { iter, meter: Arc::clone(&self.meter) })
    }
}

impl Snapshot for Metered {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.found(self.snapshot.get(family, key)?)
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        let newest = self.snapshot.newest(key)?;
        self.meter.spend(GET, newest.as_ref().map_or(0, |(_, value)| value.len()))?;
        Ok(newest)
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        self.found(self.snapshot.value_of(key, version, value_version)?)
    }

    fn iter(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.iter_over(match self.meter.more {
            None => self.snapshot.iter_briefly(family, range)?,
            Some(_) => self.snapshot.iter(family, range)?,
        }))
    }

    fn scan(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.iter_over(self.snapshot.scan(family, range)?))
    }

    fn keep(&self, bytes: usize) -> Result<()> {
        let Meter { kept, has_room, .. } = &*self.meter;
        let all = kept.load(Ordering::Relaxed) + bytes + PLACE_BYTES;
        kept.store(all, Ordering::Relaxed);
        if has_room(all) { Ok(()) } else { Err(Error::Interrupted) }
    }
}

struct MeteredIter {
    iter: Box<dyn Iter>,
    meter: Arc<Meter>,
}

impl MeteredIter {
    /// Charges the meter for an iterator move.
    fn moved(&self, steps: u64, is_there: bool) -> Result<bool> {
        self.meter.spend(steps, if is_there { self.iter.value().len() } else { 0 })?;
        Ok(is_there)
    }
}

impl Iter for MeteredIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let is_there = self.iter.seek(key)?;
        self.moved(SEEK, is_there)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        let is_there = self.iter.seek_for_prev(key)?;
        self.moved(SEEK, is_there)
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        let is_there = self.iter.seek_to_first()?;
        self.moved(SEEK, is_there)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        let is_there = self.iter.seek_to_last()?;
        self.moved(SEEK, is_there)
    }

    fn next(&mut self) -> Result<bool> {
        let is_there = self.iter.next()?;
        self.moved(1, is_there)
    }

    fn prev(&mut self) -> Result<bool> {
        let is_there = self.iter.prev()?;
        self.moved(1, is_there)
    }

    fn valid(&self) -> bool {
        self.iter.valid()
    }

    fn key(&self) -> &[u8] {
        self.iter.key()
    }

    fn value(&self) -> &[u8] {
        self.iter.value()
    }

    fn key_bytes(&self) -> Bytes {
        self.iter.key_bytes()
    }

    fn value_bytes(&self) -> Bytes {
        self.iter.value_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, MemoryEngine, WriteBatch};

    /// Returns a snapshot with 100 keys. The last key has a large value.
    fn snapshot() -> Arc<dyn Snapshot> {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::new();
        for key in 0..100_u8 {
            let len = if key == 99 { 50 * STEP_BYTES as usize } else { 1 };
            batch.put(Family::Default, vec![key], vec![0; len]);
        }
        engine.write(batch).unwrap();
        engine.snapshot().unwrap()
    }

    /// Returns the number of pairs that a scan reads before it finishes or is interrupted.
    fn found(snapshot: &dyn Snapshot) -> usize {
        let mut iter = snapshot.iter(Family::Default, &KeyRange::all()).unwrap();
        let (mut moved, mut found) = (iter.seek_to_first(), 0);
        loop {
            match moved {
                Ok(true) => found += 1,
                Ok(false) => return found,
                Err(Error::Interrupted) => return found,
                Err(error) => panic!("{error}"),
            }
            moved = iter.next();
        }
    }

    #[test]
    fn a_read_ends_when_it_has_done_what_it_may() {
        let read = |steps| found(&*Meter::brief(steps, |_| true).over(snapshot()));
        assert_eq!([read(0), read(SEEK), read(SEEK + 9)], [0, 1, 10]);
        assert_eq!([read(SEEK + 98), read(SEEK + 148), read(SEEK + 149)], [99, 99, 100]);
        let metered = Meter::brief(3 * GET, |_| true).over(snapshot());
        let gets = (0..9).map(|key| metered.get(Family::Default, &[key]));
        assert_eq!(gets.take_while(Result::is_ok).count(), 3);
    }

    #[test]
    fn an_answer_grows_as_long_as_there_is_room() {
        let room = 10 * (100 + PLACE_BYTES);
        let metered = Meter::brief(0, move |bytes| bytes <= room).over(snapshot());
        assert_eq!((0..99).take_while(|_| metered.keep(100).is_ok()).count(), 10);
        assert!(matches!(metered.keep(0), Err(Error::Interrupted)));
    }

    #[test]
    fn who_is_asked_may_let_it_go_on() {
        let asked = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&asked);
        let more = move || match counted.fetch_add(1, Ordering::Relaxed) {
            0..3 => 10,
            _ => 0,
        };
        let meter = Meter::patient(more, |_| true);
        // The step that triggers a refill is not charged to the new budget.
        assert_eq!(found(&*meter.over(snapshot())), 3 * 11);
        assert_eq!(asked.load(Ordering::Relaxed), 4);
    }
}
