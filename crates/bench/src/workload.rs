//! Workloads generate a stream of operations over the dataset. A given seed produces the same
//! stream for every target and every run.
//!
//! A single generator serves all requests of a run. Its state therefore stays in the CPU cache, and
//! the sequence of operations depends only on the seed. The assignment of operations to connections
//! is not deterministic.

use std::{fmt, rc::Rc};

use bytes::Bytes;
use clap::ValueEnum;

use crate::{
    args::LoadArgs,
    bank::Transfer,
    keys::{Dataset, KeyChooser, Values},
    sql::TablePart,
    txn_args::{Api, TxnArgs},
    ycsb::{Action, Mix},
};

/// The number of most recently inserted keys to exclude from reads, because their inserts may still
/// be in flight.
const JUST_INSERTED: u64 = 256;

/// The key access distribution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few hot keys receive most requests (Zipf with exponent 0.99).
    Zipfian,
    /// The most recently inserted keys receive most requests (Zipf with exponent 0.99).
    Latest,
}

/// A named mix of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Raw point reads.
    RawGet,
    /// Raw single-key writes.
    RawPut,
    /// Raw point reads and writes (see `--read-percent`).
    RawMixed,
    /// Short raw range scans (see `--scan-limit`).
    RawScan,
    /// KvGet point reads from one snapshot.
    TxnRead,
    /// SQL point queries that fetch a row by primary key.
    SqlPoint,
    /// SQL point queries that look up a row ID in a unique index.
    SqlIndex,
    /// Write-only transactions (see `--keys-per-txn`).
    TxnWrite,
    /// Transactions that read some keys and write others (see `--keys-per-txn` and
    /// `--read-percent`).
    TxnMixed,
    /// TPC-B style bank transfers.
    #[value(skip)]
    Tpcb,
    /// YCSB workload A: 50% reads, 50% updates.
    YcsbA,
    /// YCSB workload B: 95% reads, 5% updates.
    YcsbB,
    /// YCSB workload C: 100% reads.
    YcsbC,
    /// YCSB workload D: 95% reads of recent records, 5% inserts.
    YcsbD,
    /// YCSB workload E: 95% scans of up to --scan-limit records, 5% inserts.
    YcsbE,
    /// YCSB workload F: 50% reads, 50% read-modify-writes.
    YcsbF,
}

impl Workload {
    /// Returns the name used on the command line and in reports.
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
            Workload::YcsbA => "ycsb-a",
            Workload::YcsbB => "ycsb-b",
            Workload::YcsbC => "ycsb-c",
            Workload::YcsbD => "ycsb-d",
            Workload::YcsbE => "ycsb-e",
            Workload::YcsbF => "ycsb-f",
        }
    }

    /// Returns true if the workload reads keys and thus needs the dataset to be loaded.
    pub(crate) fn reads(self) -> bool {
        !matches!(self, Workload::RawPut | Workload::TxnWrite)
    }

    /// Returns the API that the workload requires, or `None` if it can use either.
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
            | Workload::Tpcb => Some(Api::Txn),
            Workload::YcsbA
            | Workload::YcsbB
            | Workload::YcsbC
            | Workload::YcsbD
            | Workload::YcsbE
            | Workload::YcsbF => None,
        }
    }

    /// Returns true if all operations read from one snapshot.
    pub(crate) fn reads_one_snapshot(self) -> bool {
        matches!(self, Workload::TxnRead | Workload::SqlPoint | Workload::SqlIndex)
    }

    /// Returns the part of the SQL table that the workload reads, or `None` if it uses plain keys.
    pub(crate) fn table_part(self) -> Option<TablePart> {
        match self {
            Workload::SqlPoint => Some(TablePart::Rows),
            Workload::SqlIndex => Some(TablePart::IndexEntries),
            _ => None,
        }
    }

    /// Returns the workload's default key distribution.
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

/// One benchmark operation, which may take several requests.
#[derive(Clone, Debug)]
pub enum Op {
    /// Reads a key.
    Get {
        /// The key to read.
        key: Bytes,
    },
    /// Writes a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Scans forward from a key.
    Scan {
        /// The inclusive start key.
        start: Bytes,
        /// The maximum number of pairs to return.
        limit: u32,
    },
    /// Reads a key and then overwrites it (read-modify-write).
    Modify {
        /// The key to read and write.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Reads some keys and writes others in one transaction.
    Txn(Box<Txn>),
    /// Performs a bank transfer in one transaction.
    Transfer(Transfer),
}

/// The reads and writes of a transaction. Each key appears at most once.
#[derive(Clone, Debug, Default)]
pub struct Txn {
    /// The keys to read.
    pub reads: Vec<Bytes>,
    /// The keys to write, with their new values.
    pub writes: Vec<(Bytes, Bytes)>,
}

impl Op {
    /// Returns true if the operation writes.
    pub(crate) fn is_put(&self) -> bool {
        match self {
            Op::Get { .. } | Op::Scan { .. } => false,
            Op::Put { .. } | Op::Modify { .. } | Op::Transfer(_) => true,
            Op::Txn(txn) => !txn.writes.is_empty(),
        }
    }
}

/// Generates the sequence of operations for a run.
#[derive(Debug)]
pub(crate) struct Generator {
    workload: Workload,
    dataset: Rc<Dataset>,
    chooser: KeyChooser,
    values: Values,
    read_percent: u8,
    scan_limit: u32,
    /// The number of keys per transaction.
    txn_keys: usize,
    /// The number of keys that a mixed transaction writes, if it is fixed.
    txn_writes: Option<usize>,
    /// The gap between the key indexes of a transaction, chosen so that consecutive keys fall into
    /// different regions. `None` unless `--across-regions` is set.
    stride: Option<u64>,
    branches: u64,
    inserted: u64,
    rng: fastrand::Rng,
}

impl Generator {
    /// Creates the generator for one measurement window.
    pub(crate) fn for_load(workload: Workload, load: &LoadArgs, dataset: Rc<Dataset>) -> Generator {
        let chooser = load.key_chooser(workload);
        Generator::new(workload, dataset, chooser, load.read_percent, load.scan_limit, load.seed)
            .with_txns(&load.txns)
    }

    /// Creates a generator whose output is determined by `seed`.
    fn new(
        workload: Workload,
        dataset: Rc<Dataset>,
        chooser: KeyChooser,
        read_percent: u8,
        scan_limit: u32,
        seed: u64,
    ) -> Generator {
        let mut rng = fastrand::Rng::with_seed(seed);
        let values = Values::of(&dataset, &mut rng);
        Generator {
            workload,
            dataset,
            chooser,
            values,
            read_percent,
            scan_limit,
            txn_keys: 1,
            txn_writes: None,
            stride: None,
            branches: 1,
            inserted: 0,
            rng,
        }
    }

    /// Applies the transaction options: keys per transaction, region spread and number of bank
    /// branches.
    fn with_txns(self, txns: &TxnArgs) -> Generator {
        let count = self.dataset.count();
        Generator {
            txn_keys: txns.keys_per_txn as usize,
            txn_writes: txns.writes_per_txn.map(|writes| writes as usize),
            stride: txns.across_regions.map(|regions| (count / regions).max(1)),
            branches: txns.branches,
            ..self
        }
    }

    /// Generates the next operation.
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
                Op::Transfer(Transfer::random(accounts, self.branches, &mut self.rng))
            }
            Workload::YcsbA => self.ycsb(Mix::A),
            Workload::YcsbB => self.ycsb(Mix::B),
            Workload::YcsbC => self.ycsb(Mix::C),
            Workload::YcsbD => self.ycsb(Mix::D),
            Workload::YcsbE => self.ycsb(Mix::E),
            Workload::YcsbF => self.ycsb(Mix::F),
        }
    }

    /// Chooses the next existing key.
    fn key(&mut self) -> Bytes {
        let index = self.chooser.index(&mut self.rng);
        match self.chooser {
            // Shift the choice towards the inserted keys, which are newer than the loaded ones.
            KeyChooser::Latest { .. } => {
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
        let count = self.dataset.count();
        let first = self.chooser.index(&mut self.rng);
        let mut indexes = vec![first];
        for number in 1..self.txn_keys as u64 {
            indexes.push(match self.stride {
                Some(stride) => (first + number * stride + number * stride / count) % count,
                None => self.chooser.index(&mut self.rng),
            });
        }
        indexes.sort_unstable();
        indexes.dedup();

        let mut txn = Txn::default();
        for index in indexes {
            let key = self.dataset.key(index);
            let is_read = match self.txn_writes {
                Some(writes) => txn.writes.len() >= writes,
                None => self.workload == Workload::TxnMixed && self.is_read(),
            };
            if is_read {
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
        let dataset = Rc::new(Dataset::new(100, 32));
        Generator::new(workload, dataset, KeyChooser::uniform(100), 30, 10, seed)
    }

    /// Returns the stream of transactions generated with the given command-line options.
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
        let key = |op| match op {
            Op::Get { key } | Op::Put { key, .. } => key,
            other => panic!("{other:?}"),
        };
        (0..50).map(|_| key(generator.next_op())).collect()
    }

    #[test]
    fn seed_determines_operations() {
        assert_eq!(keys(Workload::RawMixed, 1), keys(Workload::RawMixed, 1));
        assert_ne!(keys(Workload::RawMixed, 1), keys(Workload::RawMixed, 2));
    }

    #[test]
    fn mixed_workload_honours_read_percent() {
        let mut generator = generator(Workload::RawMixed, 1);
        let reads = (0..10_000).filter(|_| !generator.next_op().is_put()).count();
        assert!((2_700..3_300).contains(&reads), "expected about 30% reads, got {reads} of 10,000");
    }

    #[test]
    fn puts_carry_values_that_verify() {
        let mut generator = generator(Workload::RawPut, 1);
        for _ in 0..100 {
            let Op::Put { key, value } = generator.next_op() else {
                panic!("raw-put should only generate puts")
            };
            generator.dataset.verify(&key, &value).unwrap();
        }
    }

    #[test]
    fn transactions_have_distinct_keys() {
        for txn in txns(Workload::TxnWrite, "").take(100) {
            assert_eq!((txn.reads.len(), txn.writes.len()), (0, 1));
        }
        let mut reads = 0;
        let mut writes = 0;
        for txn in txns(Workload::TxnMixed, "--keys-per-txn 5").take(1_000) {
            reads += txn.reads.len();
            writes += txn.writes.len();
            let keys = txn.reads.iter().chain(txn.writes.iter().map(|(key, _)| key));
            let distinct: BTreeSet<&Bytes> = keys.clone().collect();
            assert_eq!(distinct.len(), keys.count());
        }
        assert!(
            (4_500..=5_000).contains(&(reads + writes)),
            "few keys should be dropped as duplicates"
        );
        assert!((1_200..1_800).contains(&reads), "expected about 30% reads, got {reads}");
    }

    #[test]
    fn transaction_keys_span_different_regions() {
        let dataset = Dataset::new(100, 32);
        let region = |key: &Bytes| (0..4).rfind(|n| dataset.key(n * 25) <= key).unwrap();
        for txn in txns(Workload::TxnWrite, "--keys-per-txn 3 --across-regions 4").take(1_000) {
            let regions: BTreeSet<u64> = txn.writes.iter().map(|(key, _)| region(key)).collect();
            assert_eq!(regions.len(), 3);
        }
        // Keys are still distinct when there are more keys than regions.
        let many = "--keys-per-txn 50 --across-regions 4";
        assert!(txns(Workload::TxnWrite, many).take(100).all(|txn| txn.writes.len() == 50));
    }

    #[test]
    fn ycsb_d_reads_inserted_keys() {
        let dataset = Rc::new(Dataset::new(100, 32));
        let mut generator =
            Generator::new(Workload::YcsbD, dataset.clone(), KeyChooser::latest(100), 0, 10, 1);

        let mut inserted = BTreeSet::new();
        let mut read = 0;
        for _ in 0..20_000 {
            match generator.next_op() {
                Op::Put { key, .. } => assert!(inserted.insert(key), "a key was inserted twice"),
                Op::Get { key } if key > dataset.key(99) => {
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
