//! Runs random programs on the client, and compares each result with a model.
//!
//! A program reads, writes, keeps scans with tiny pages open, calls serializable functions and cancels
//! calls, while another client writes. `CLIENT_MODEL_SEEDS` sets the number of programs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::poll_fn,
    pin::pin,
    task::Poll,
};

use client::{Direction, Kind, Pair, ScanOptions, Scanner, Transaction, TxnClient};
use runtime::Rng;
use tinykv::{Bytes, Cf, Cluster, Key, KeyRange};

use crate::embedded::Patient;

const KEYS: u64 = 12;
const STEPS: u64 = 30;

type Data = BTreeMap<Bytes, Bytes>;

fn key(number: u64) -> Bytes {
    format!("k{number:02}").into()
}

/// Awaits `call`, but sometimes drops it while it waits for one of its first responses.
async fn cancellable<T>(rng: &mut Rng, call: impl Future<Output = T>) -> Option<T> {
    let mut polls = if rng.chance(0.25) { rng.range(1..5) } else { u64::MAX };
    let mut call = pin!(call);
    poll_fn(|cx| {
        polls -= 1;
        match call.as_mut().poll(cx) {
            Poll::Pending if polls == 0 => Poll::Ready(None),
            poll => poll.map(Some),
        }
    })
    .await
}

async fn read_all(txns: &TxnClient) -> Data {
    let snapshot = txns.snapshot(txns.timestamp().await.unwrap());
    let pairs = snapshot.scan(KeyRange::all(), usize::MAX).await.unwrap();
    pairs.into_iter().map(|pair| (pair.key, pair.value)).collect()
}

struct Program<'a> {
    rng: Rng,
    txns: &'a TxnClient,
    locks: client::RawClient,
    txn: Transaction,
    is_serializable: bool,
    is_pessimistic: bool,
    /// The data as the transaction sees it, and as other clients do.
    view: Data,
    committed: Data,
    written: BTreeSet<Bytes>,
    /// The keys that a get has read from the snapshot.
    read: BTreeSet<Bytes>,
    /// The keys whose change by another client must fail the commit.
    validated: BTreeSet<Bytes>,
    changed_by_others: BTreeSet<Bytes>,
    /// The open scans, each with the pairs that it has yet to return.
    scans: Vec<(Scanner, VecDeque<Pair>)>,
}

impl Program<'_> {
    async fn step(&mut self) {
        let rng = &mut self.rng;
        let number = rng.range(0..KEYS);
        let range = KeyRange::new(key(number), key(rng.range(0..2 * KEYS)));
        let key = key(number);
        let value = Bytes::from(rng.u64().to_string());

        match rng.range(0..20) {
            0..3 => self.get(key).await,
            3..7 => {
                let put = self.txn.put(key.clone(), value.clone());
                let Some(result) = cancellable(rng, put).await else { return };
                if self.check_write(result, [&key]).is_some() {
                    self.view.insert(key.clone(), value);
                    self.written.insert(key);
                }
            }
            7 | 8 => {
                let range = if rng.chance(0.3) { range } else { KeyRange::point(&key) };
                let deletion = self.txn.delete_range(range.clone());
                let Some(result) = cancellable(rng, deletion).await else { return };
                let keys = self.view.keys().filter(|key| range.contains(key));
                if let Some(count) = self.check_write(result, keys) {
                    let deleted: Data =
                        self.view.extract_if(.., |key, _| range.contains(key)).collect();
                    assert_eq!(count, deleted.len());
                    self.written.extend(deleted.into_keys());
                }
            }
            9 => {
                // A nested function declares its isolation, and then reads.
                self.txn.make_serializable();
                self.is_serializable = true;
                self.get(key).await;
            }
            10 if !self.written.contains(&key) => {
                let put = async |txn: &mut Transaction| txn.put(key.clone(), value.clone()).await;
                self.txns.transaction(put).await.unwrap();
                self.committed.insert(key.clone(), value);
                self.changed_by_others.insert(key);
            }
            11..14 => self.open_scan(range),
            _ => self.advance_scan().await,
        }
    }

    /// Checks that a write of `keys` conflicts if it would lose an update, and only after a change.
    fn check_write<'k, T>(
        &self,
        result: client::Result<T>,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Option<T> {
        let mut changed = keys
            .into_iter()
            .filter(|key| self.is_pessimistic && self.changed_by_others.contains(*key));
        match &result {
            Ok(_) => assert!(!changed.any(|key| self.read.contains(key)), "an update was lost"),
            Err(error) => {
                assert!(error.kind() == Kind::Conflict && changed.next().is_some(), "{error}")
            }
        }
        result.ok()
    }

    async fn get(&mut self, key: Bytes) {
        let Some(value) = cancellable(&mut self.rng, self.txn.get(key.clone())).await else {
            return;
        };
        assert_eq!(value.unwrap().as_ref(), self.view.get(&key));
        if self.written.contains(&key) {
            return;
        }
        if self.is_serializable {
            self.validated.insert(key.clone());
        }
        self.read.insert(key);
    }

    fn open_scan(&mut self, range: KeyRange) {
        let mut options = ScanOptions::new(range);
        options.limit = self.rng.range(0..KEYS) as usize;
        options.page_pairs = self.rng.range(1..4) as usize;
        options.keys_only = self.rng.chance(0.2);

        let mut expected = Vec::new();
        for (key, value) in self.view.iter().filter(|(key, _)| options.range.contains(key)) {
            let value = if options.keys_only { Bytes::new() } else { value.clone() };
            expected.push(Pair::new(key.clone(), value));
        }
        if self.rng.chance(0.5) {
            options.direction = Direction::Reverse;
            expected.reverse();
        }
        expected.truncate(options.limit);
        self.scans.push((self.txn.scanner(options), expected.into()));
    }

    async fn advance_scan(&mut self) {
        let index = self.rng.range(0..self.scans.len().max(1) as u64) as usize;
        let Some((scanner, expected)) = self.scans.get_mut(index) else { return };
        let Some(page) = cancellable(&mut self.rng, scanner.next_page()).await else { return };

        let Some(page) = page.unwrap() else {
            return assert_eq!(self.scans.remove(index).1, []);
        };
        for pair in page {
            assert_eq!(Some(pair), expected.pop_front());
        }
    }

    /// Ends the transaction, checks the stored data, and names the outcome.
    async fn finish(mut self) -> &'static str {
        while !self.scans.is_empty() {
            self.advance_scan().await;
        }

        let mut after = self.committed.clone();
        after.retain(|key, _| !self.written.contains(key));
        after.extend(self.view.into_iter().filter(|(key, _)| self.written.contains(key)));
        let must_conflict =
            !self.written.is_empty() && !self.validated.is_disjoint(&self.changed_by_others);

        let (outcome, allowed) = if self.rng.chance(0.1) {
            cancellable(&mut self.rng, self.txn.rollback_and_wait()).await;
            ("rolled back", vec![self.committed])
        } else {
            match cancellable(&mut self.rng, self.txn.commit()).await {
                None if must_conflict => ("cancelled", vec![self.committed]),
                None => ("cancelled", vec![self.committed, after]),
                Some(Ok(_)) => {
                    assert!(!must_conflict, "a stale read was committed");
                    ("committed", vec![after])
                }
                Some(Err(error)) => {
                    assert!(
                        error.kind() == Kind::Conflict && !self.changed_by_others.is_empty(),
                        "{error}"
                    );
                    ("conflicted", vec![self.committed])
                }
            }
        };

        // A read would resolve the locks, so look for them first.
        self.txns.idle().await;
        assert_eq!(self.locks.scan(KeyRange::all(), 1).await.unwrap(), [], "{outcome}");
        assert!(allowed.contains(&read_all(self.txns).await), "{outcome}");
        outcome
    }
}

#[tokio::test]
async fn random_programs_match_the_model() {
    let builder = Cluster::builder().configure(|config| {
        config.storage.key_mode = Some(tinykv::KeyMode::Txn);
        config.storage.locks_in_memory = Some(false);
    });
    let cluster = builder.start().await.unwrap();
    cluster.patient_faults().split(Key::txn(key(KEYS / 2))).await.unwrap();
    let client = cluster.patient_client().await;
    let txns = &client.txn();

    let seeds = std::env::var("CLIENT_MODEL_SEEDS").map_or(90, |text| text.parse().unwrap());
    let mut outcomes = BTreeSet::new();
    for seed in 0..seeds {
        println!("seed {seed}");
        let committed = read_all(txns).await;
        let txn = match seed % 3 {
            0 => txns.begin().await,
            1 => txns.begin_optimistic().await,
            _ => txns.begin_pessimistic().await,
        };

        let mut program = Program {
            rng: Rng::new(seed),
            txns,
            locks: client.raw().with_cf(Cf::Lock),
            txn: txn.unwrap(),
            is_serializable: seed % 3 == 0,
            is_pessimistic: seed % 3 == 2,
            view: committed.clone(),
            committed,
            written: BTreeSet::new(),
            read: BTreeSet::new(),
            validated: BTreeSet::new(),
            changed_by_others: BTreeSet::new(),
            scans: Vec::new(),
        };
        for _ in 0..STEPS {
            program.step().await;
        }
        outcomes.insert(program.finish().await);
    }
    assert_eq!(Vec::from_iter(outcomes), ["cancelled", "committed", "conflicted", "rolled back"]);
}
