//! The data set: which keys there are, which one is next, and values that prove that they belong to their key.
//!
//! Keys have [`KEY_BYTES`] bytes, a common prefix and a decimal number, so that they sort by number. All of them lie
//! in one buffer that is built once; taking one is a slice of it.
//!
//! A value is `crc32c(key, payload)` in four little-endian bytes, then the payload: random bytes, which no engine can
//! compress. Whoever reads it needs the key and nothing else to tell a right value from a wrong, torn or misplaced one.
//!
//! The keys and values of a table of SQL layers are made of the same parts (`crate::generator::sql`).
//!
//! Not here: what is done with a key ([`crate::generator::workload`]), and whether it is in the store ([`crate::generator::load`]).

use std::cell::Cell;

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    checksum::{CHECKSUM_BYTES, checksum},
    sql::Stored,
    zipf::Zipf,
};
use crate::error::OpError;

/// Length of every key, prefix included, unless it is one of a table.
pub(crate) const KEY_BYTES: usize = 40;

/// What every key begins with, after the prefix.
const NAME: &[u8] = b"tinykv-bench:";

/// Length of the values of an index's entries.
const ENTRY_BYTES: usize = 8;

/// A number above that of every key, those that workloads insert included.
const KEYS_END: u64 = 1 << 62;

/// The exponent that benchmarks mean by "zipfian".
const ZIPF_EXPONENT: f64 = 0.99;

/// A prime above every number of keys: multiplying by it modulo that number maps ranks to keys one to one and puts
/// the hot ones far apart.
const SPREAD: u64 = 2_147_483_647;

/// Bytes of random payload that values are cut from.
const POOL_BYTES: usize = 1 << 20;

/// Values are built in chunks of this size.
const ARENA_BYTES: usize = 64 << 10;

/// What keys look like.
#[derive(Clone, Debug)]
enum Form {
    /// This prefix, a name and a number.
    Named(Bytes),
    /// Those of a table.
    Table(Stored),
}

impl Form {
    /// Appends key number `index`.
    fn write_key(&self, index: u64, out: &mut Vec<u8>) {
        match self {
            Form::Table(stored) => stored.write_key(index, out),
            Form::Named(prefix) => {
                let start = out.len();
                out.extend_from_slice(prefix);
                out.extend_from_slice(NAME);
                let number = index.to_string();
                out.resize(start + KEY_BYTES - number.len(), b'0');
                out.extend_from_slice(number.as_bytes());
            }
        }
    }
}

/// The keys, and how to tell whether a value is right.
#[derive(Debug)]
pub(crate) struct Dataset {
    keys: Bytes,
    key_bytes: usize,
    form: Form,
    /// What every value begins with, before its checksum.
    head: Bytes,
    /// The key after every key of the benchmark, those of larger data sets included.
    end: Bytes,
    count: u64,
    value_bytes: usize,
    /// The one key whose value every key has: the echo server stores nothing.
    fixed: Option<Bytes>,
}

impl Dataset {
    /// `count` keys (at least one) that begin with `prefix`, with values of `value_bytes` (at least
    /// [`CHECKSUM_BYTES`]).
    pub(crate) fn new(prefix: &[u8], count: u64, value_bytes: usize) -> Dataset {
        let end = types::key::prefix_end(&[prefix, NAME].concat()).into();
        let form = Form::Named(Bytes::copy_from_slice(prefix));
        Dataset::with_form(form, Bytes::new(), end, count, value_bytes)
    }

    /// The same in a table. Entries of its index have values of [`ENTRY_BYTES`], whatever is asked for.
    pub(crate) fn of_table(stored: Stored, count: u64, value_bytes: usize) -> Dataset {
        let value_bytes = if stored == Stored::Entries { ENTRY_BYTES } else { value_bytes };
        let mut end = Vec::new();
        stored.write_key(KEYS_END, &mut end);
        let head = stored.head(value_bytes);
        Dataset::with_form(Form::Table(stored), head, end.into(), count, value_bytes)
    }

    fn with_form(form: Form, head: Bytes, end: Bytes, count: u64, value_bytes: usize) -> Dataset {
        assert!(count >= 1 && value_bytes >= CHECKSUM_BYTES, "checked with the arguments");
        let mut keys = Vec::new();
        form.write_key(0, &mut keys);
        let key_bytes = keys.len();
        keys.reserve_exact((count as usize - 1) * key_bytes);
        for index in 1..count {
            form.write_key(index, &mut keys);
        }
        Dataset { keys: keys.into(), key_bytes, form, head, end, count, value_bytes, fixed: None }
    }

    /// The same keys; every value is that of [`Dataset::key`] 0.
    pub(crate) fn with_fixed_value(self) -> Dataset {
        Dataset { fixed: Some(self.key(0)), ..self }
    }

    /// How many keys there are.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Length of every value, without what makes a row of it.
    pub(crate) fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// What of a table it lies in.
    pub(crate) fn stored(&self) -> Option<Stored> {
        match self.form {
            Form::Named(_) => None,
            Form::Table(stored) => Some(stored),
        }
    }

    /// Key number `index`. Those from [`Dataset::count`] on are there only if a workload has inserted them.
    pub(crate) fn key(&self, index: u64) -> Bytes {
        if self.count <= index {
            let mut key = Vec::with_capacity(self.key_bytes);
            self.form.write_key(index, &mut key);
            return key.into();
        }
        let start = index as usize * self.key_bytes;
        self.keys.slice(start..start + self.key_bytes)
    }

    /// The end of a scan that meets no other keys.
    pub(crate) fn end(&self) -> &Bytes {
        &self.end
    }

    /// Judges that there is no value under `key`: right only if its insertion may still be under way.
    pub(crate) fn absent(&self, key: &[u8]) -> Result<(), OpError> {
        if *key <= self.key(self.count - 1)[..] { Err(OpError::Missing) } else { Ok(()) }
    }

    /// Checks that `value` was written under `key`.
    pub(crate) fn verify(&self, key: &[u8], value: &[u8]) -> Result<(), OpError> {
        match value.strip_prefix(&self.head[..]) {
            Some(value) => self.verify_bare(key, value),
            None => Err(OpError::Mismatch),
        }
    }

    /// The same for a value that was taken out of its row.
    pub(crate) fn verify_bare(&self, key: &[u8], value: &[u8]) -> Result<(), OpError> {
        let key = self.fixed.as_deref().unwrap_or(key);
        let Some((stored, payload)) = value.split_first_chunk::<CHECKSUM_BYTES>() else {
            return Err(OpError::Mismatch);
        };
        if u32::from_le_bytes(*stored) == checksum(key, payload) {
            Ok(())
        } else {
            Err(OpError::Mismatch)
        }
    }
}

/// Builds values. Each is a slice of a larger chunk, so that one costs two copies and no allocation of its own.
#[derive(Debug)]
pub(crate) struct Values {
    pool: Vec<u8>,
    arena: BytesMut,
    payload_bytes: usize,
    /// What every value begins with.
    head: Bytes,
}

impl Values {
    /// Those of a data set.
    pub(crate) fn of(dataset: &Dataset, rng: &mut fastrand::Rng) -> Values {
        Values { head: dataset.head.clone(), ..Values::new(dataset.value_bytes, rng) }
    }

    /// Values of `value_bytes` (at least [`CHECKSUM_BYTES`]).
    pub(crate) fn new(value_bytes: usize, rng: &mut fastrand::Rng) -> Values {
        let payload_bytes = value_bytes - CHECKSUM_BYTES;
        let mut pool = vec![0; POOL_BYTES + payload_bytes];
        rng.fill(&mut pool);
        Values { pool, arena: BytesMut::new(), payload_bytes, head: Bytes::new() }
    }

    /// A new value for `key`.
    pub(crate) fn build(&mut self, key: &[u8], rng: &mut fastrand::Rng) -> Bytes {
        let offset = rng.usize(..POOL_BYTES);
        let payload = &self.pool[offset..offset + self.payload_bytes];
        let len = self.head.len() + CHECKSUM_BYTES + payload.len();
        if self.arena.capacity() < len {
            // Takes the chunk back if no value of it is alive.
            self.arena.reserve(ARENA_BYTES.max(len));
        }
        self.arena.put_slice(&self.head);
        self.arena.put_u32_le(checksum(key, payload));
        self.arena.put_slice(payload);
        self.arena.split().freeze()
    }
}

/// Which key comes next.
#[derive(Clone, Debug)]
pub(crate) enum Choice {
    /// Every key alike.
    Uniform {
        /// How many there are.
        count: u64,
    },
    /// Every key in turn, each in another part than the one before.
    RoundRobin {
        /// How many there are.
        count: u64,
        /// How many a part has.
        part: u64,
        /// How many were taken.
        taken: Cell<u64>,
    },
    /// Few keys take most requests.
    Zipfian {
        /// How many there are.
        count: u64,
        /// Which rank comes next.
        ranks: Zipf,
    },
    /// The newest keys take most requests.
    Latest {
        /// How many there are.
        count: u64,
        /// How old the next one is.
        ranks: Zipf,
    },
}

impl Choice {
    /// Every key alike.
    pub(crate) fn uniform(count: u64) -> Choice {
        Choice::Uniform { count }
    }

    /// Round and round over `parts` parts of `count` keys, a key of each.
    pub(crate) fn round_robin(count: u64, parts: u64) -> Choice {
        let part = (count / parts.clamp(1, count)).max(1);
        Choice::RoundRobin { count, part, taken: Cell::new(0) }
    }

    /// Zipfian, 0.99; hot keys lie far apart.
    pub(crate) fn zipfian(count: u64) -> Choice {
        Choice::Zipfian { count, ranks: Zipf::new(count, ZIPF_EXPONENT) }
    }

    /// Zipfian, 0.99, from the newest key, which has the greatest number, to the oldest.
    pub(crate) fn latest(count: u64) -> Choice {
        Choice::Latest { count, ranks: Zipf::new(count, ZIPF_EXPONENT) }
    }

    /// The number of the next key.
    pub(crate) fn index(&self, rng: &mut fastrand::Rng) -> u64 {
        match self {
            Choice::Uniform { count } => rng.u64(..*count),
            Choice::RoundRobin { count, part, taken } => {
                let at = taken.replace(taken.get() + 1) * part;
                (at + at / count) % count
            }
            Choice::Zipfian { count, ranks } => (ranks.rank(rng) - 1) * SPREAD % count,
            Choice::Latest { count, ranks } => count - ranks.rank(rng),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_have_forty_bytes_and_sort_by_number() {
        let dataset = Dataset::new(b"r\0\0\0", 1_001, 16);
        let keys: Vec<Bytes> = (0..dataset.count()).map(|index| dataset.key(index)).collect();
        assert!(keys.is_sorted());
        assert!(
            keys.iter()
                .all(|key| key.len() == KEY_BYTES && key.starts_with(b"r\0\0\0tinykv-bench:0"))
        );
        assert!(
            keys.iter().all(|key| key < dataset.end())
                && dataset.end().starts_with(b"r\0\0\0tinykv-bench")
        );
        assert_eq!(
            &Dataset::new(b"", 8, 16).key(7)[..],
            b"tinykv-bench:000000000000000000000000007"
        );
    }

    #[test]
    fn keys_beyond_the_last_follow_it_and_may_be_absent() {
        let (small, large) = (Dataset::new(b"x", 8, 16), Dataset::new(b"x", 1_001, 16));
        assert_eq!(small.key(1_000), large.key(1_000));
        assert!(small.key(1_000) < small.end());
        assert_eq!(small.absent(&small.key(7)), Err(OpError::Missing));
        assert_eq!(small.absent(&small.key(8)), Ok(()));
    }

    #[test]
    fn a_table_has_keys_in_order_and_values_that_fit_them() {
        for stored in [Stored::Rows, Stored::Entries] {
            let dataset = Dataset::of_table(stored, 300, 100);
            let keys: Vec<Bytes> = (0..=300).map(|index| dataset.key(index)).collect();
            assert!(keys.is_sorted() && keys[300] < dataset.end());
            let mut rng = fastrand::Rng::with_seed(3);
            let value = Values::of(&dataset, &mut rng).build(&keys[1], &mut rng);
            dataset.verify(&keys[1], &value).unwrap();
            assert_eq!(dataset.verify(&keys[2], &value), Err(OpError::Mismatch));
            assert_eq!(dataset.verify(&keys[1], &value[1..]), Err(OpError::Mismatch));
        }
    }

    #[test]
    fn a_value_fits_its_key_and_no_other() {
        let dataset = Dataset::new(b"", 10, 256);
        let mut rng = fastrand::Rng::with_seed(3);
        let mut values = Values::new(256, &mut rng);
        let (one, two) = (dataset.key(1), dataset.key(2));
        let value = values.build(&one, &mut rng);
        assert_eq!(value.len(), 256);
        dataset.verify(&one, &value).unwrap();
        assert!(dataset.verify(&two, &value).is_err());
        for position in [0, 3, 4, 255] {
            let mut damaged = value.to_vec();
            damaged[position] ^= 1;
            assert!(dataset.verify(&one, &damaged).is_err(), "flipped bit in byte {position}");
        }
        assert!(dataset.verify(&one, &value[..255]).is_err());
        assert!(dataset.verify(&one, b"").is_err());
    }

    #[test]
    fn values_stay_right_while_the_arena_moves_on() {
        let dataset = Dataset::new(b"", 1_000, 300);
        let mut rng = fastrand::Rng::with_seed(3);
        let mut values = Values::new(300, &mut rng);
        let built: Vec<Bytes> =
            (0..dataset.count()).map(|index| values.build(&dataset.key(index), &mut rng)).collect();
        for (index, value) in built.iter().enumerate() {
            dataset.verify(&dataset.key(index as u64), value).unwrap();
        }
        assert_ne!(built[0], built[1]);
    }

    #[test]
    fn the_shortest_value_is_its_checksum() {
        let dataset = Dataset::new(b"", 1, CHECKSUM_BYTES);
        let mut rng = fastrand::Rng::with_seed(3);
        let value = Values::new(CHECKSUM_BYTES, &mut rng).build(&dataset.key(0), &mut rng);
        assert_eq!(value.len(), CHECKSUM_BYTES);
        dataset.verify(&dataset.key(0), &value).unwrap();
    }

    #[test]
    fn a_fixed_value_belongs_to_key_zero() {
        let plain = Dataset::new(b"", 10, 64);
        let mut rng = fastrand::Rng::with_seed(3);
        let value = Values::new(64, &mut rng).build(&plain.key(0), &mut rng);
        assert!(plain.verify(&plain.key(5), &value).is_err());
        let fixed = plain.with_fixed_value();
        fixed.verify(&fixed.key(5), &value).unwrap();
    }

    #[test]
    fn zipfian_ranks_map_to_keys_one_to_one() {
        for count in [1, 10, 1_000, 100_000] {
            let indexes: BTreeSet<u64> = (0..count).map(|rank| rank * SPREAD % count).collect();
            assert_eq!(indexes.len() as u64, count);
        }
    }

    #[test]
    fn round_robin_takes_every_key_and_changes_the_part_each_time() {
        let choice = Choice::round_robin(100, 20);
        let mut rng = fastrand::Rng::with_seed(9);
        let taken: Vec<u64> = (0..100).map(|_| choice.index(&mut rng)).collect();
        assert_eq!(taken[..3], [0, 5, 10]);
        assert_eq!(taken[19..22], [95, 1, 6], "the next key of each part");
        assert_eq!(taken.iter().copied().collect::<BTreeSet<_>>().len(), 100);
        let one = Choice::round_robin(7, 1_000);
        assert!((0..50).all(|_| one.index(&mut rng) < 7), "more parts than keys");
    }

    #[test]
    fn choices_repeat_with_the_seed_and_stay_in_bounds() {
        for choice in [Choice::uniform(100), Choice::zipfian(100), Choice::latest(100)] {
            let draw = || {
                let mut rng = fastrand::Rng::with_seed(9);
                (0..1_000).map(|_| choice.index(&mut rng)).collect::<Vec<_>>()
            };
            assert_eq!(draw(), draw());
            assert!(draw().iter().all(|index| *index < 100));
        }
    }

    #[test]
    fn the_newest_key_is_the_hottest_of_the_latest() {
        let (choice, mut rng) = (Choice::latest(100), fastrand::Rng::with_seed(9));
        let mut counts = [0; 100];
        (0..10_000).for_each(|_| counts[choice.index(&mut rng) as usize] += 1);
        assert_eq!(counts.iter().max(), Some(&counts[99]));
        assert!(counts[..50].iter().sum::<u32>() < counts[50..].iter().sum());
    }
}
