//! Range reads whose answer is a list: some pairs of a range, with the locks and conflicts among them.

use engine::{Family, Snapshot};
use types::{Bytes, Cf, KeyRange};

use crate::{
    cursor::{Cursor, CursorOptions, first},
    error::{Error, KeyError, Result},
    layout,
    read::{KvPair, Read},
    reader::user_key,
};

/// How to go over a range.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// At most this many items, errors included.
    pub limit: usize,
    /// From the end of the range to its start.
    pub reverse: bool,
    /// Leave the values out. Locks are minded nevertheless.
    pub key_only: bool,
    /// Give only every so many-th pair, beginning with the first; zero and one give all.
    pub sample_step: usize,
}

impl ScanOptions {
    /// Forward, with values, every pair, at most `limit`.
    pub fn limit(limit: usize) -> ScanOptions {
        ScanOptions { limit, reverse: false, key_only: false, sample_step: 0 }
    }
}

impl Read<'_> {
    /// The pairs of the user's keys in `range`, which exist at the version. A key that is locked or in conflict is an
    /// item too. The snapshot is told of everything that stays ([`Snapshot::keep`]).
    pub fn scan(
        &self,
        snapshot: &dyn Snapshot,
        range: &KeyRange,
        options: &ScanOptions,
    ) -> Result<Vec<Result<KvPair, KeyError>>> {
        if options.limit == 0 || range.is_empty() {
            return Ok(Vec::new());
        }
        let mut items = Items { snapshot, options, found: Vec::new(), pairs: 0, kept_before: 0 };
        let how = CursorOptions { reverse: options.reverse, key_only: options.key_only };
        let mut rest = range.clone();
        if options.limit <= LOOKED_AHEAD && options.sample_step <= 1 && !self.checks_for_newer() {
            items.fill(self.cursor_past_locks(snapshot, range, how)?)?;
            let Some(lock) = items.first_lock(range)? else { return Ok(items.found) };
            items.forget_from(&lock);
            if !options.reverse { rest.start = lock } else { rest.end = behind(&lock) }
        }
        items.fill(self.cursor(snapshot, &rest, how)?)?;
        Ok(items.found)
    }
}

/// Of so few pairs it is looked first where they end, and then whether a lock is among them. Where many locks were removed, a cursor
/// passes them until it finds one, and that may be at the other end of the region.
const LOOKED_AHEAD: usize = 256;

/// What a scan has found.
struct Items<'a> {
    snapshot: &'a dyn Snapshot,
    options: &'a ScanOptions,
    found: Vec<Result<KvPair, KeyError>>,
    pairs: usize,
    /// Bytes that the snapshot was told of, and that did not stay.
    kept_before: usize,
}

impl Items<'_> {
    /// Takes what a cursor finds, until there is enough.
    fn fill(&mut self, mut cursor: Cursor<'_>) -> Result<()> {
        while self.found.len() < self.options.limit {
            match cursor.advance() {
                Ok(false) => break,
                Err(Error::Key(error)) => {
                    self.keep(error.size())?;
                    self.found.push(Err(error));
                }
                Err(error) => return Err(error),
                Ok(true) => {
                    if self.pairs.is_multiple_of(self.options.sample_step.max(1)) {
                        let pair = cursor.pair();
                        self.keep(size(&pair))?;
                        self.found.push(Ok(pair));
                    }
                    self.pairs += 1;
                }
            }
        }
        Ok(())
    }

    fn keep(&mut self, bytes: usize) -> Result<()> {
        let known = bytes.min(self.kept_before);
        self.kept_before -= known;
        Ok(self.snapshot.keep(bytes - known)?)
    }

    /// The first key with a lock, in the direction of the scan, of those that it has passed.
    fn first_lock(&self, range: &KeyRange) -> Result<Option<Bytes>> {
        let mut passed = range.clone();
        let is_full = self.found.len() == self.options.limit;
        if let (Some(Ok(last)), true) = (self.found.last(), is_full) {
            if !self.options.reverse {
                passed.end = behind(&last.key)
            } else {
                passed.start = last.key.clone()
            }
        }
        let stored = layout::stored_range(&passed);
        let locks = first(self.snapshot, Family::Lock, &stored, self.options.reverse)?;
        let key = locks.valid().then(|| user_key(Cf::Lock, locks.key()));
        Ok(key.transpose()?.map(|key| key.user().clone()))
    }

    /// Forgets the pairs from a key on, in the direction of the scan.
    fn forget_from(&mut self, key: &Bytes) {
        let is_before = |item: &Result<KvPair, KeyError>| match (item, self.options.reverse) {
            (Ok(pair), false) => pair.key < key,
            (Ok(pair), true) => pair.key > key,
            (Err(_), _) => true,
        };
        let forgotten = self.found.split_off(self.found.partition_point(is_before));
        self.kept_before = forgotten.iter().flatten().map(size).sum();
    }
}

fn size(pair: &KvPair) -> usize {
    pair.key.len() + pair.value.len()
}

/// The next key there could be.
fn behind(key: &Bytes) -> Bytes {
    [&key[..], b"\0"].concat().into()
}
