//! Metered snapshots count the work done by a read. They enforce a fixed budget on short reads and
//! let the caller cancel long reads.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use runtime::blocking::is_probing;
use types::{Bytes, KeyRange};

use crate::{ColumnFamily, Error, Expiry, Iter, Result, Snapshot, Visitor};

/// The work that a meter charges for a seek and for a point read, measured in iterator steps.
const SEEK_COST: u64 = 8;
const GET_COST: u64 = 4;

/// Reading this many value bytes costs as much as one iterator step.
const STEP_BYTES: u64 = 4 << 10;

/// The bytes added to the response size for each item, on top of the item's own size. This covers
/// the item's slots in the vectors that hold the response.
const ITEM_OVERHEAD_BYTES: usize = 128;

/// Limits the work that a read may do and the size of its response. Work is measured in steps. One
/// step is the cost of advancing an iterator over a small key-value pair, which takes about a
/// quarter of a microsecond.
pub struct Meter {
    /// The remaining work budget, in iterator steps. Only the thread that runs the read updates
    /// this counter.
    remaining: AtomicU64,
    /// A callback that returns a new work budget, in iterator steps, once `remaining` is used up.
    /// `None` if the meter has a fixed budget.
    refill: Option<Box<dyn Fn() -> u64 + Send + Sync>>,
    /// The size in bytes of the read's response so far.
    response_bytes: AtomicUsize,
    may_grow: Box<dyn Fn(usize) -> bool + Send + Sync>,
    /// The number of write records that the read has visited.
    versions: AtomicU64,
}

impl Meter {
    /// Creates a meter for a short read, with a fixed work budget of `steps` iterator steps. The
    /// read fails with [`Error::Interrupted`] if it exceeds this budget or would have to skip a
    /// long run of tombstones.
    ///
    /// Whenever the read's response grows, the meter calls `may_grow` with the new size in bytes.
    /// The read is also interrupted if `may_grow` returns false.
    pub fn bounded(
        steps: u64,
        may_grow: impl Fn(usize) -> bool + Send + Sync + 'static,
    ) -> Arc<Meter> {
        let remaining = AtomicU64::new(steps);
        let response_bytes = AtomicUsize::new(0);
        let may_grow = Box::new(may_grow);
        Arc::new(Meter {
            remaining,
            refill: None,
            response_bytes,
            may_grow,
            versions: AtomicU64::new(0),
        })
    }

    /// Creates a meter for a long read that the caller can cancel. The read's work is budgeted in
    /// iterator steps. Whenever the steps are used up, the meter calls `refill` to get more. If
    /// `refill` returns 0, the read fails with [`Error::Interrupted`]. `may_grow` limits the
    /// response size as in [`bounded`](Meter::bounded).
    pub fn refillable(
        refill: impl Fn() -> u64 + Send + Sync + 'static,
        may_grow: impl Fn(usize) -> bool + Send + Sync + 'static,
    ) -> Arc<Meter> {
        let remaining = AtomicU64::new(0);
        let response_bytes = AtomicUsize::new(0);
        let may_grow = Box::new(may_grow);
        Arc::new(Meter {
            remaining,
            refill: Some(Box::new(refill)),
            response_bytes,
            may_grow,
            versions: AtomicU64::new(0),
        })
    }

    /// Wraps `snapshot` so that its reads are charged to this meter.
    pub fn wrap(self: &Arc<Meter>, snapshot: Arc<dyn Snapshot>) -> Arc<dyn Snapshot> {
        Arc::new(Metered { snapshot, meter: Arc::clone(self) })
    }

    /// Returns the number of MVCC versions that the read has visited, including those that it
    /// stepped over. Versions that a seek jumps over cost nothing, and are not counted.
    pub fn versions(&self) -> u64 {
        self.versions.load(Ordering::Relaxed)
    }

    /// Fails with [`Error::Interrupted`] if a fixed budget cannot pay for a visit of `pairs` pairs. A
    /// read that expects so many can then give up before it wastes the budget.
    pub fn check_affords(&self, pairs: u64) -> Result<()> {
        let is_affordable = pairs < self.remaining.load(Ordering::Relaxed);
        if is_affordable || self.refill.is_some() { Ok(()) } else { Err(Error::Interrupted) }
    }

    fn count_versions(&self, count: u64) {
        // Only the thread that runs the read updates the counter.
        self.versions.store(self.versions() + count, Ordering::Relaxed);
    }

    #[inline]
    fn spend(&self, steps: u64, bytes: usize) -> Result<()> {
        let steps = steps + bytes as u64 / STEP_BYTES;
        let remaining = match self.remaining.load(Ordering::Relaxed).checked_sub(steps) {
            Some(remaining) => remaining,
            None => match self.refill.as_ref().map_or(0, |refill| refill()) {
                0 => return Err(Error::Interrupted),
                refill => refill,
            },
        };
        self.remaining.store(remaining, Ordering::Relaxed);
        Ok(())
    }
}

impl fmt::Debug for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Meter").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

/// A snapshot that charges its reads to a meter, except for those that only prefetch.
#[derive(Debug)]
struct Metered {
    snapshot: Arc<dyn Snapshot>,
    meter: Arc<Meter>,
}

impl Metered {
    fn charge_get(&self, value: Option<Bytes>) -> Result<Option<Bytes>> {
        if !is_probing() {
            self.meter.spend(GET_COST, value.as_ref().map_or(0, Bytes::len))?;
        }
        Ok(value)
    }

    fn wrap_iter(&self, cf: ColumnFamily, iter: Box<dyn Iter>) -> Box<dyn Iter> {
        if is_probing() {
            return iter;
        }
        Box::new(MeteredIter { iter, cf, meter: Arc::clone(&self.meter) })
    }
}

impl Snapshot for Metered {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.charge_get(self.snapshot.get(cf, key)?)
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        let newest = self.snapshot.newest(key)?;
        if !is_probing() {
            self.meter.count_versions(1);
            self.meter.spend(GET_COST, newest.as_ref().map_or(0, |(_, value)| value.len()))?;
        }
        Ok(newest)
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        self.charge_get(self.snapshot.value_of(key, version, value_version)?)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.wrap_iter(
            cf,
            if self.meter.refill.is_none() || is_probing() {
                self.snapshot.iter_bounded(cf, range)?
            } else {
                self.snapshot.iter(cf, range)?
            },
        ))
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.wrap_iter(cf, self.snapshot.scan(cf, range)?))
    }

    fn sequence(&self) -> u64 {
        self.snapshot.sequence()
    }

    fn since(&self, sequence: u64) -> Option<Arc<dyn Snapshot>> {
        Some(self.meter.wrap(self.snapshot.since(sequence)?))
    }

    fn add_response_bytes(&self, bytes: usize) -> Result<()> {
        let Meter { response_bytes, may_grow, .. } = &*self.meter;
        let total = response_bytes.load(Ordering::Relaxed) + bytes + ITEM_OVERHEAD_BYTES;
        response_bytes.store(total, Ordering::Relaxed);
        if may_grow(total) { Ok(()) } else { Err(Error::Interrupted) }
    }
}

struct MeteredIter {
    iter: Box<dyn Iter>,
    cf: ColumnFamily,
    meter: Arc<Meter>,
}

impl MeteredIter {
    /// Charges the meter `steps` for a seek or step, plus the cost of reading the value that the
    /// iterator landed on.
    fn charge_move(&self, steps: u64, is_valid: bool) -> Result<bool> {
        if is_valid && self.cf == ColumnFamily::Write {
            self.meter.count_versions(1);
        }
        self.meter.spend(steps, if is_valid { self.iter.value().len() } else { 0 })?;
        Ok(is_valid)
    }
}

impl Iter for MeteredIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let is_valid = self.iter.seek(key)?;
        self.charge_move(SEEK_COST, is_valid)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        let is_valid = self.iter.seek_for_prev(key)?;
        self.charge_move(SEEK_COST, is_valid)
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        let is_valid = self.iter.seek_to_first()?;
        self.charge_move(SEEK_COST, is_valid)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        let is_valid = self.iter.seek_to_last()?;
        self.charge_move(SEEK_COST, is_valid)
    }

    fn next(&mut self) -> Result<bool> {
        let is_valid = self.iter.next()?;
        self.charge_move(1, is_valid)
    }

    fn prev(&mut self) -> Result<bool> {
        let is_valid = self.iter.prev()?;
        self.charge_move(1, is_valid)
    }

    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        let mut accepted = 0;
        let mut failure = None;
        let is_valid = self.iter.visit(end, &mut |key, value| {
            if failure.is_some() || !visitor(key, value) {
                return false;
            }
            accepted += 1;
            if let Err(error) = self.meter.spend(1, value.len()) {
                failure = Some(error);
            }
            true
        })?;

        // As with steps, count the versions that the iterator has moved to.
        if self.cf == ColumnFamily::Write && accepted > 0 {
            self.meter.count_versions(accepted - u64::from(!is_valid));
        }
        failure.map_or(Ok(is_valid), Err)
    }

    fn may_skip_expired(&mut self, expiry: Expiry) {
        self.iter.may_skip_expired(expiry);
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

    fn sequence(&self) -> u64 {
        self.iter.sequence()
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
            batch.put(ColumnFamily::Default, vec![key], vec![0; len]);
        }
        engine.write(batch).unwrap();
        engine.snapshot().unwrap()
    }

    /// Returns the number of pairs that a scan reads before it finishes or is interrupted.
    fn count_pairs(snapshot: &dyn Snapshot) -> usize {
        let mut iter = snapshot.iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
        let mut moved = iter.seek_to_first();
        let mut found = 0;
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
    fn read_is_interrupted_when_budget_is_spent() {
        let read = |steps| count_pairs(&*Meter::bounded(steps, |_| true).wrap(snapshot()));
        assert_eq!([read(0), read(SEEK_COST), read(SEEK_COST + 9)], [0, 1, 10]);
        assert_eq!(
            [read(SEEK_COST + 98), read(SEEK_COST + 148), read(SEEK_COST + 149)],
            [99, 99, 100]
        );
        let metered = Meter::bounded(3 * GET_COST, |_| true).wrap(snapshot());
        let gets = (0..9).map(|key| metered.get(ColumnFamily::Default, &[key]));
        assert_eq!(gets.take_while(Result::is_ok).count(), 3);
    }

    #[test]
    fn visited_pair_costs_a_step() {
        let metered = Meter::bounded(SEEK_COST + 10, |_| true).wrap(snapshot());
        let mut iter = metered.iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
        iter.seek_to_first().unwrap();

        let mut pairs = 0;
        let visited = iter.visit(None, &mut |_, _| {
            pairs += 1;
            true
        });
        assert!(matches!(visited, Err(Error::Interrupted)));
        assert_eq!(pairs, 11);
    }

    #[test]
    fn only_a_fixed_budget_can_be_too_small_in_advance() {
        let fixed = Meter::bounded(10, |_| true);
        assert!(fixed.check_affords(9).is_ok());
        assert!(matches!(fixed.check_affords(10), Err(Error::Interrupted)));
        assert!(Meter::refillable(|| 1, |_| true).check_affords(u64::MAX).is_ok());
    }

    #[test]
    fn response_size_is_limited() {
        let limit = 10 * (100 + ITEM_OVERHEAD_BYTES);
        let metered = Meter::bounded(0, move |bytes| bytes <= limit).wrap(snapshot());
        assert_eq!((0..99).take_while(|_| metered.add_response_bytes(100).is_ok()).count(), 10);
        assert!(matches!(metered.add_response_bytes(0), Err(Error::Interrupted)));
    }

    #[test]
    fn refill_extends_the_budget() {
        let refills = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&refills);
        let refill = move || match counter.fetch_add(1, Ordering::Relaxed) {
            0..3 => 10,
            _ => 0,
        };
        let meter = Meter::refillable(refill, |_| true);
        // Each of the three refills allows 11 moves: the move that triggers the refill is free, and
        // the refill pays for 10 more.
        assert_eq!(count_pairs(&*meter.wrap(snapshot())), 3 * 11);
        assert_eq!(refills.load(Ordering::Relaxed), 4);
    }
}
