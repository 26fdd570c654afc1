//! What is asked for: a stream of operations over the data set, the same one for every target and every run with the
//! same seed.
//!
//! One generator serves all requests of a run: it stays in the cache, and the sequence of operations depends on the
//! seed alone (which connection carries one does not).

use std::{fmt, rc::Rc};

use bytes::Bytes;
use clap::ValueEnum;

use super::{
    bank::Transfer,
    keys::{Choice, Dataset, Values},
    sql::Stored,
    txn_args::{Api, TxnArgs},
    ycsb::{Action, Mix},
};

/// Newly inserted keys that are not read yet: their insertion may be under way.
const JUST_INSERTED: u64 = 256;

/// Which keys are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Distribution {
    /// Every key alike.
    Uniform,
    /// Zipf with exponent 0.99.
    Zipfian,
    /// The same, and the newest key is the hottest.
    Latest,
}

/// How a key is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// By its name.
    Get,
    /// By a plan for what lies in a table, as SQL layers do.
    Query,
}

/// The mix of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    /// Point reads.
    RawGet,
    /// Writes.
    RawPut,
    /// Point reads and writes (`--read-percent`).
    RawMixed,
    /// Short scans (`--scan-limit`).
    RawScan,
    /// Point reads of one snapshot.
    TxnRead,
    /// Queries of SQL layers for a row by its primary key.
    SqlPoint,
    /// Queries of SQL layers for an entry of a unique index.
    SqlIndex,
    /// Transactions that write (`--keys-per-txn`).
    TxnWrite,
    /// Transactions that read some keys and write others (`--keys-per-txn`, `--read-percent`).
    TxnMixed,
    /// Transfers of a bank (TPC-B).
    #[value(skip)]
    Tpcb,
    /// Increments of one number.
    #[value(skip)]
    Contention,
    /// YCSB A: half reads, half updates.
    YcsbA,
    /// YCSB B: reads, 5 % updates.
    YcsbB,
    /// YCSB C: reads.
    YcsbC,
    /// YCSB D: reads of the latest records, 5 % inserts.
    YcsbD,
    /// YCSB E: scans of up to --scan-limit records, 5 % inserts.
    YcsbE,
    /// YCSB F: half reads, half read-modify-write.
    YcsbF,
}

impl Workload {
    /// The name on the command line and in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Workload::RawGet => "raw-get",
            Workload::RawPut => "raw-put",
            Workload::RawMixed => "raw-mixed",
            Workload::RawScan => "raw-scan",
            Workload::TxnRead => "txn-read",
            Workload::SqlPoint => "sql-point",
            Workload::SqlIndex => "sql-index",
            Workload::TxnWrite => "txn-write",
            Workload::TxnMixed => "txn-mixed",
            Workload::Tpcb => "tpcb",
            Workload::Contention => "contention",
            Workload::YcsbA => "ycsb-a",
            Workload::YcsbB => "ycsb-b",
            Workload::YcsbC => "ycsb-c",
            Workload::YcsbD => "ycsb-d",
            Workload::YcsbE => "ycsb-e",
            Workload::YcsbF => "ycsb-f",
        }
    }

    /// Whether it finds nothing in an empty store.
    pub(crate) fn reads(self) -> bool {
        !matches!(self, Workload::RawPut | Workload::TxnWrite)
    }

    /// The API that it uses; `None`: either.
    pub(crate) fn api(self) -> Option<Api> {
        match self {
            Workload::RawGet | Workload::RawPut | Workload::RawMixed | Workload::RawScan => {
                Some(Api::Raw)
            }
            Workload::TxnRead
            | Workload::SqlPoint
            | Workload::SqlIndex
            | Workload::TxnWrite
            | Workload::TxnMixed
            | Workload::Tpcb
            | Workload::Contention => Some(Api::Txn),
            Workload::YcsbA
            | Workload::YcsbB
            | Workload::YcsbC
            | Workload::YcsbD
            | Workload::YcsbE
            | Workload::YcsbF => None,
        }
    }

    /// How it asks for keys, if it reads those of one snapshot and does nothing else.
    pub(crate) fn ask(self) -> Option<Ask> {
        match self {
            Workload::TxnRead => Some(Ask::Get),
            Workload::SqlPoint | Workload::SqlIndex => Some(Ask::Query),
            _ => None,
        }
    }

    /// What its keys are of a table, if they belong to one.
    pub(crate) fn stored(self) -> Option<Stored> {
        match self {
            Workload::SqlPoint => Some(Stored::Rows),
            Workload::SqlIndex => Some(Stored::Entries),
            _ => None,
        }
    }

    /// Which keys are asked for unless somebody says otherwise.
    pub(crate) fn distribution(self) -> Distribution {
        match self {
            Workload::YcsbD => Distribution::Latest,
            ycsb if ycsb.api().is_none() => Distribution::Zipfian,
            _ => Distribution::Uniform,
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One operation: a request, or what takes several.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    /// Read the value of a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Set a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Read the pairs from a key on.
    Scan {
        /// The first key.
        start: Bytes,
        /// How many pairs.
        limit: u32,
    },
    /// Read a key, then set it.
    Modify {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Read some keys and set others, all at once or not at all.
    Txn(Box<Txn>),
    /// Move money, all at once or not at all.
    Transfer(Transfer),
    /// Add one to the number that everybody adds to.
    Increment,
}

/// What a transaction does. No key is in it twice.
#[derive(Clone, Debug, Default)]
pub(crate) struct Txn {
    /// Keys to read.
    pub(crate) reads: Vec<Bytes>,
    /// Keys to set, with their new values.
    pub(crate) writes: Vec<(Bytes, Bytes)>,
}

impl Op {
    /// The key that decides which region gets it. `None`: it is a transaction, and no request of its own.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Op::Get { key }
            | Op::Put { key, .. }
            | Op::Scan { start: key, .. }
            | Op::Modify { key, .. } => Some(key),
            Op::Txn(_) | Op::Transfer(_) | Op::Increment => None,
        }
    }

    /// What is left of it when its first request has been answered.
    pub(crate) fn after_read(&self) -> Option<Op> {
        match self {
            Op::Modify { key, value } => Some(Op::Put { key: key.clone(), value: value.clone() }),
            _ => None,
        }
    }

    /// Whether it writes.
    pub(crate) fn is_put(&self) -> bool {
        match self {
            Op::Get { .. } | Op::Scan { .. } => false,
            Op::Put { .. } | Op::Modify { .. } | Op::Transfer(_) | Op::Increment => true,
            Op::Txn(txn) => !txn.writes.is_empty(),
        }
    }
}

/// Makes the operations of a run, one after the other.
#[derive(Debug)]
pub(crate) struct Generator {
    workload: Workload,
    dataset: Rc<Dataset>,
    choice: Choice,
    values: Values,
    read_percent: u8,
    scan_limit: u32,
    /// Keys of a transaction.
    txn_keys: usize,
    /// Between two keys of a transaction, if they have to lie in different regions.
    stride: Option<u64>,
    branches: u64,
    inserted: u64,
    rng: fastrand::Rng,
}

impl Generator {
    /// A generator that starts from `seed`.
    pub(crate) fn new(
        workload: Workload,
        dataset: Rc<Dataset>,
        choice: Choice,
        read_percent: u8,
        scan_limit: u32,
        seed: u64,
    ) -> Generator {
        let mut rng = fastrand::Rng::with_seed(seed);
        let values = Values::of(&dataset, &mut rng);
        Generator {
            workload,
            dataset,
            choice,
            values,
            read_percent,
            scan_limit,
            txn_keys: 1,
            stride: None,
            branches: 1,
            inserted: 0,
            rng,
        }
    }

    /// The same with transactions of this shape.
    pub(crate) fn with_txns(self, txns: &TxnArgs) -> Generator {
        let count = self.dataset.count();
        Generator {
            txn_keys: txns.keys_per_txn as usize,
            stride: txns.across_regions.map(|regions| (count / regions).max(1)),
            branches: txns.branches,
            ..self
        }
    }

    /// The next operation.
    pub(crate) fn next_op(&mut self) -> Op {
        match self.workload {
            Workload::RawGet | Workload::TxnRead | Workload::SqlPoint | Workload::SqlIndex => {
                Op::Get { key: self.key() }
            }
            Workload::RawPut => self.put(),
            Workload::RawMixed => {
                if self.is_read() {
                    Op::Get { key: self.key() }
                } else {
                    self.put()
                }
            }
            Workload::RawScan => Op::Scan { start: self.key(), limit: self.scan_limit },
            Workload::TxnWrite | Workload::TxnMixed => Op::Txn(Box::new(self.txn())),
            Workload::Tpcb => {
                let accounts = self.dataset.count();
                Op::Transfer(Transfer::draw(accounts, self.branches, &mut self.rng))
            }
            Workload::Contention => Op::Increment,
            Workload::YcsbA => self.ycsb(Mix::A),
            Workload::YcsbB => self.ycsb(Mix::B),
            Workload::YcsbC => self.ycsb(Mix::C),
            Workload::YcsbD => self.ycsb(Mix::D),
            Workload::YcsbE => self.ycsb(Mix::E),
            Workload::YcsbF => self.ycsb(Mix::F),
        }
    }

    /// The next key that is there.
    fn key(&mut self) -> Bytes {
        let index = self.choice.index(&mut self.rng);
        match self.choice {
            // What was inserted is newer than what was loaded.
            Choice::Latest { .. } => {
                self.dataset.key(index + self.inserted.saturating_sub(JUST_INSERTED))
            }
            _ => self.dataset.key(index),
        }
    }

    fn value(&mut self, key: &[u8]) -> Bytes {
        self.values.build(key, &mut self.rng)
    }

    fn put(&mut self) -> Op {
        let key = self.key();
        Op::Put { value: self.value(&key), key }
    }

    fn is_read(&mut self) -> bool {
        self.rng.u8(..100) < self.read_percent
    }

    fn txn(&mut self) -> Txn {
        let (count, first) = (self.dataset.count(), self.choice.index(&mut self.rng));
        let mut indexes = vec![first];
        for number in 1..self.txn_keys as u64 {
            indexes.push(match self.stride {
                Some(stride) => (first + number * stride + number * stride / count) % count,
                None => self.choice.index(&mut self.rng),
            });
        }
        indexes.sort_unstable();
        indexes.dedup();
        let mut txn = Txn::default();
        for index in indexes {
            let key = self.dataset.key(index);
            if self.workload == Workload::TxnMixed && self.is_read() {
                txn.reads.push(key);
            } else {
                let value = self.value(&key);
                txn.writes.push((key, value));
            }
        }
        txn
    }

    fn ycsb(&mut self, mix: Mix) -> Op {
        match mix.action(self.rng.u8(..100)) {
            Action::Read => Op::Get { key: self.key() },
            Action::Update => self.put(),
            Action::Insert => {
                let key = self.dataset.key(self.dataset.count() + self.inserted);
                self.inserted += 1;
                Op::Put { value: self.value(&key), key }
            }
            Action::Scan => {
                Op::Scan { start: self.key(), limit: self.rng.u32(1..=self.scan_limit) }
            }
            Action::Modify => {
                let key = self.key();
                Op::Modify { value: self.value(&key), key }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser;

    use super::*;

    fn generator(workload: Workload, seed: u64) -> Generator {
        let dataset = Rc::new(Dataset::new(b"", 100, 32));
        Generator::new(workload, dataset, Choice::uniform(100), 30, 10, seed)
    }

    /// Transactions as the options say.
    fn txns(workload: Workload, options: &str) -> impl Iterator<Item = Txn> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            txns: TxnArgs,
        }
        let words = std::iter::once("bench").chain(options.split_ascii_whitespace());
        let mut generator = generator(workload, 1).with_txns(&Line::parse_from(words).txns);
        std::iter::repeat_with(move || match generator.next_op() {
            Op::Txn(txn) => *txn,
            other => panic!("{other:?}"),
        })
    }

    fn keys(workload: Workload, seed: u64) -> Vec<Bytes> {
        let mut generator = generator(workload, seed);
        (0..50).map(|_| generator.next_op().key().unwrap().clone()).collect()
    }

    #[test]
    fn the_seed_decides_the_operations() {
        assert_eq!(keys(Workload::RawMixed, 1), keys(Workload::RawMixed, 1));
        assert_ne!(keys(Workload::RawMixed, 1), keys(Workload::RawMixed, 2));
    }

    #[test]
    fn the_mix_keeps_its_share_of_reads() {
        let mut generator = generator(Workload::RawMixed, 1);
        let reads = (0..10_000).filter(|_| !generator.next_op().is_put()).count();
        assert!(
            (2_700..3_300).contains(&reads),
            "{reads} of 10,000 are reads, 30 % were asked for"
        );
    }

    #[test]
    fn puts_carry_values_that_verify() {
        let mut generator = generator(Workload::RawPut, 1);
        for _ in 0..100 {
            let Op::Put { key, value } = generator.next_op() else {
                panic!("raw-put made something else")
            };
            generator.dataset.verify(&key, &value).unwrap();
        }
    }

    #[test]
    fn transactions_have_their_keys_each_once() {
        for txn in txns(Workload::TxnWrite, "").take(100) {
            assert_eq!((txn.reads.len(), txn.writes.len()), (0, 1));
        }
        let (mut reads, mut writes) = (0, 0);
        for txn in txns(Workload::TxnMixed, "--keys-per-txn 5").take(1_000) {
            reads += txn.reads.len();
            writes += txn.writes.len();
            let keys = txn.reads.iter().chain(txn.writes.iter().map(|(key, _)| key));
            let distinct: BTreeSet<&Bytes> = keys.clone().collect();
            assert_eq!(distinct.len(), keys.count());
        }
        assert!((4_500..=5_000).contains(&(reads + writes)), "few were drawn twice");
        assert!((1_200..1_800).contains(&reads), "{reads} reads, 30 % were asked for");
    }

    #[test]
    fn keys_of_a_transaction_lie_in_different_regions() {
        let dataset = Dataset::new(b"", 100, 32);
        let region = |key: &Bytes| (0..4).rfind(|n| dataset.key(n * 25) <= key).unwrap();
        for txn in txns(Workload::TxnWrite, "--keys-per-txn 3 --across-regions 4").take(1_000) {
            let regions: BTreeSet<u64> = txn.writes.iter().map(|(key, _)| region(key)).collect();
            assert_eq!(regions.len(), 3);
        }
        // More keys than regions: still each once.
        let many = "--keys-per-txn 50 --across-regions 4";
        assert!(txns(Workload::TxnWrite, many).take(100).all(|txn| txn.writes.len() == 50));
    }

    #[test]
    fn what_ycsb_inserts_is_read_later() {
        let dataset = Rc::new(Dataset::new(b"", 100, 32));
        let mut generator =
            Generator::new(Workload::YcsbD, dataset.clone(), Choice::latest(100), 0, 10, 1);
        let (mut inserted, mut read) = (BTreeSet::new(), 0);
        for _ in 0..20_000 {
            match generator.next_op() {
                Op::Put { key, .. } => assert!(inserted.insert(key), "a key was inserted twice"),
                Op::Get { key } if dataset.key(99) < key => {
                    assert!(inserted.contains(&key));
                    read += 1;
                }
                Op::Get { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        assert!((800..1_200).contains(&inserted.len()), "{} inserts", inserted.len());
        assert!(read > 5_000, "{read} reads of inserted records");
    }
}
