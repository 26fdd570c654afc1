//! Property tests that compare reads, scans and GC with an in-memory model that maps keys to their
//! versions.
//!
//! Transactions run sequentially. Each transaction commits, rolls back or leaves its locks behind.
//! Some puts have deadlines. The tests then run random reads and compare the results with the model. Keys are short strings
//! over a three-byte alphabet, so that many keys are prefixes of each other and some end on a
//! memcomparable group boundary.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};
use txn::{
    Error, KeyError, KvPair, LockKind, Read, SHORT_VALUE_MAX, ScanOptions,
    commands::{BatchRollback, Commit, DeleteKeys, Gc, Mutation, MutationOp},
    gc::find_garbage,
    mvcc::{find_keys, records_of},
};
use types::{Bytes, Deadline, KeyRange, timestamp::LOGICAL_BITS};

use crate::support::{Store, mutation, prewrite, ts};

/// All timestamps are whole milliseconds, as deadlines are.
const MS: u64 = 1 << LOGICAL_BITS;

/// The outcome of a generated transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TxnOutcome {
    Committed,
    RolledBack,
    StillLocked,
}

/// A generated transaction and its outcome. Each mutation has a key index, an operation, a flag
/// that selects a long value, and an optional TTL in milliseconds.
type Txn = (Vec<(usize, MutationOp, bool, Option<u64>)>, TxnOutcome);

/// A generated read. `start` and `end` are key indexes, and an out-of-range index means unbounded.
#[derive(Clone, Copy, Debug)]
struct Query {
    version: u8,
    start: usize,
    end: usize,
    limit: usize,
    reverse: bool,
    key_only: bool,
    sample_step: usize,
}

fn keys() -> impl Strategy<Value = Vec<Bytes>> {
    let key = vec(select(vec![0, b'a', 0xff]), 0..10).prop_map(Bytes::from);
    vec(key, 1..8)
}

fn txn() -> impl Strategy<Value = Txn> {
    use MutationOp::{Del, Lock, Put};
    let ttl = proptest::option::weighted(0.3, 0..30_u64);
    let change = (0..8_usize, select(vec![Put, Put, Put, Del, Lock]), any::<bool>(), ttl);
    let ends = [TxnOutcome::Committed; 6]
        .into_iter()
        .chain([TxnOutcome::RolledBack, TxnOutcome::StillLocked]);
    (vec(change, 1..4), select(ends.collect::<Vec<_>>()))
}

fn query() -> impl Strategy<Value = Query> {
    let bounds = (any::<u8>(), 0..9_usize, 0..9_usize);
    let flags = (any::<bool>(), any::<bool>(), 0..4_usize);
    let limit = select(vec![0, 1, 2, 3, 100, 100]);
    (bounds, flags, limit).prop_map(
        |((version, start, end), (reverse, key_only, sample_step), limit)| Query {
            version,
            start,
            end,
            limit,
            reverse,
            key_only,
            sample_step,
        },
    )
}

/// The reference model of the store's contents.
#[derive(Debug, Default)]
struct Model {
    now: u64,
    /// The versions of each key by commit timestamp.
    versions: BTreeMap<Bytes, BTreeMap<u64, Mutation>>,
    /// The lock on each key, as a tuple of its start timestamp, whether it changes the value, and
    /// whether it is the primary lock.
    locks: BTreeMap<Bytes, (u64, bool, bool)>,
}

/// The result of reading a key: its pair, or `Err` if it is locked.
type Found = Result<KvPair, ()>;

impl Model {
    /// Runs the transactions against `store` and returns the resulting model.
    fn run(store: &mut Store, keys: &[Bytes], txns: Vec<Txn>) -> Model {
        let mut model = Model { now: MS, ..Model::default() };
        for (changes, end) in txns {
            let start_ts = model.now;
            model.now += 2 * MS;

            // The last mutation of a key wins. Keys locked by another transaction are skipped.
            let mut mutations = BTreeMap::new();
            for (index, op, is_long, ttl) in changes {
                let key = keys[index % keys.len()].clone();
                let len = if is_long { SHORT_VALUE_MAX + 1 } else { 3 };
                let value =
                    if op == MutationOp::Put { format!("{start_ts:0len$}") } else { String::new() };
                let ttl = ttl.filter(|_| op == MutationOp::Put);
                let deadline = ttl.and_then(|ttl| Deadline::from_wire(start_ts + ttl * MS));
                if !model.locks.contains_key(&key) {
                    mutations
                        .insert(key.clone(), Mutation { deadline, ..mutation(op, key, value) });
                }
            }

            if !mutations.is_empty() {
                let mutations = mutations.into_values().collect();
                let request = prewrite(start_ts, mutations);
                store.must_prewrite(&request);
                let keys = request.mutations.iter().map(|one| one.key.clone()).collect();
                model.finish_txn(store, start_ts, end, keys, &request);
            }
        }
        model
    }

    fn finish_txn(
        &mut self,
        store: &mut Store,
        start: u64,
        end: TxnOutcome,
        keys: Vec<Bytes>,
        request: &txn::commands::Prewrite,
    ) {
        let start_ts = ts(start);
        match end {
            TxnOutcome::Committed => {
                let commit_ts = ts(start + MS);
                store
                    .run(&Commit { keys, start_ts, commit_ts, missing_is_success: false })
                    .unwrap();
                for one in request.mutations.iter().filter(|one| one.op != MutationOp::Lock) {
                    let versions = self.versions.entry(one.key.clone()).or_default();
                    versions.insert(commit_ts.0, one.clone());
                }
            }
            TxnOutcome::RolledBack => store.run(&BatchRollback { keys, start_ts }).unwrap(),
            TxnOutcome::StillLocked => {
                for one in &request.mutations {
                    let changes = one.op != MutationOp::Lock;
                    self.locks
                        .insert(one.key.clone(), (start, changes, one.key == request.primary));
                }
            }
        }
    }

    /// Returns the expected result of a read, or `None` if the key does not exist.
    fn get(&self, key: &Bytes, version: u64) -> Option<Found> {
        if let Some((start, true, is_primary)) = self.locks.get(key)
            && *start <= version
            && !(*is_primary && version == u64::MAX)
        {
            return Some(Err(()));
        }
        let (commit_ts, change) = self.versions.get(key)?.range(..=version).next_back()?;
        let Mutation { op, key, value, deadline, .. } = change.clone();
        let now = ts(version.min(self.now));
        let exists = op == MutationOp::Put && deadline.is_none_or(|deadline| now < deadline.ts());
        exists.then_some(Ok(KvPair { key, value, commit_ts: ts(*commit_ts), deadline }))
    }

    /// Runs `read` as a store does. Returns the result and the timestamp that it holds for.
    fn read<T>(&self, version: u64, read: impl Fn(Read<'_>) -> txn::Result<T>) -> (T, u64) {
        match read(Read::at(ts(version))) {
            Err(Error::NeedsTimestamp) => (read(Read::at(ts(self.now))).unwrap(), self.now),
            result => (result.unwrap(), version),
        }
    }

    /// Checks a batch get of `keys`.
    fn check_gets(&self, store: &Store, keys: &[Bytes], version: u64) {
        let (items, version) = self.read(version, |read| read.batch_get(&*store.snapshot(), keys));
        let pairs = items.into_iter().map(|(key, item)| found(item.map(|it| it.into_pair(key))));
        let expected = keys.iter().filter_map(|key| Some((key.clone(), self.get(key, version)?)));
        assert_eq!(Vec::from_iter(pairs), Vec::from_iter(expected), "at {version}");
    }

    fn scan(&self, range: &KeyRange, version: u64, query: &Query) -> Vec<(Bytes, Found)> {
        let keys: BTreeSet<&Bytes> = self.versions.keys().chain(self.locks.keys()).collect();
        let mut keys: Vec<_> = keys.into_iter().filter(|key| range.contains(key)).collect();
        if query.reverse {
            keys.reverse();
        }

        let mut pairs = 0;
        let mut found = Vec::new();
        for key in keys {
            if found.len() == query.limit {
                break;
            }
            match self.get(key, version) {
                None => {}
                Some(Err(())) => found.push((key.clone(), Err(()))),
                Some(Ok(pair)) => {
                    pairs += 1;
                    if (pairs - 1) % query.sample_step.max(1) == 0 {
                        let value = if query.key_only { Bytes::new() } else { pair.value };
                        found.push((key.clone(), Ok(KvPair { value, ..pair })));
                    }
                }
            }
        }
        found
    }
}

/// Converts a scan result to the model's representation.
fn found(item: Result<KvPair, KeyError>) -> (Bytes, Found) {
    match item {
        Ok(pair) => (pair.key.clone(), Ok(pair)),
        Err(KeyError::Locked(lock)) => (lock.key, Err(())),
        Err(error) => panic!("{error}"),
    }
}

fn version(query: &Query, now: u64) -> u64 {
    // `u8::MAX` selects a read of the latest version.
    if query.version == u8::MAX { u64::MAX } else { u64::from(query.version) * MS % (now + MS) }
}

fn config() -> ProptestConfig {
    ProptestConfig {
        cases: 500,
        rng_seed: RngSeed::Fixed(0x6d6f_6465),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn reads_and_scans_match_model(
        keys in keys(),
        txns in vec(txn(), 0..40),
        queries in vec(query(), 1..20),
    ) {
        let mut store = Store::new();
        let model = Model::run(&mut store, &keys, txns);
        let snapshot = store.snapshot();
        for query in queries {
            let version = version(&query, model.now);
            model.check_gets(&store, &keys, version);

            let bound = |index: usize| keys.get(index).cloned().unwrap_or_default();
            let range = KeyRange::new(bound(query.start), bound(query.end));
            let options = ScanOptions {
                limit: query.limit,
                reverse: query.reverse,
                key_only: query.key_only,
                sample_step: query.sample_step,
            };
            let (items, at) = model.read(version, |read| read.scan(&*snapshot, &range, &options));
            let got: Vec<_> = items.into_iter().map(found).collect();
            prop_assert_eq!(got, model.scan(&range, at, &query), "{:?} at {}", query, at);

            // A count covers the pairs before the first lock, and resumes right after them.
            let count = |read: Read<'_>| read.count(&*snapshot, &range, &options, None);
            let (page, at) = model.read(version, count);
            let all = model.scan(&range, at, &Query { limit: usize::MAX, sample_step: 0, ..query });
            let counted = all.iter().take(query.limit).map_while(|(_, found)| found.as_ref().ok());
            let deadlines = Vec::from_iter(counted.map(|pair| pair.deadline));
            prop_assert_eq!(page.count, deadlines.len() as u64);
            prop_assert_eq!(page.count_deadline, deadlines.iter().flatten().min().copied());

            let rest = &all[deadlines.len()..];
            let locked = rest.iter().filter(|(_, found)| found.is_err() && deadlines.len() < query.limit);
            let errors = page.found.into_iter().map(found);
            prop_assert_eq!(Vec::from_iter(errors), Vec::from_iter(locked.cloned()));
            if query.limit > 0 {
                let is_unread = |key: &Bytes| match &page.resume_key {
                    Some(resume_key) if query.reverse => key <= resume_key,
                    Some(resume_key) => key >= resume_key,
                    None => false,
                };
                prop_assert_eq!(all.iter().filter(|(key, _)| is_unread(key)).count(), rest.len());
            }
        }
    }

    #[test]
    fn gc_removes_all_garbage_and_preserves_reads(
        keys in keys(),
        txns in vec(txn(), 0..40),
        safe_point in any::<u8>(),
        limits in (1..4_usize, 1..6_usize),
    ) {
        let mut store = Store::new();
        let mut model = Model::run(&mut store, &keys, txns);
        let safe_point = u64::from(safe_point) * MS % (model.now + MS);
        // All locks below the safe point must be resolved before GC runs.
        for (key, (start, ..)) in model.locks.extract_if(.., |_, (start, ..)| *start < safe_point) {
            store.run(&BatchRollback { keys: vec![key], start_ts: ts(start) }).unwrap();
        }
        let check_reads = |store: &Store| {
            for version in (safe_point..=model.now).step_by(MS as usize).chain([u64::MAX]) {
                model.check_gets(store, &keys, version);
            }
        };
        let mut range = KeyRange::all();
        loop {
            let snapshot = store.snapshot();
            let (mut found, next) =
                find_garbage(snapshot.as_ref(), &range, ts(safe_point), limits.0, 1_000).unwrap();
            while !found.is_empty() {
                let gc = Gc { keys: found, safe_point: ts(safe_point), limit: limits.1 };
                found = store.run(&gc).unwrap();
                check_reads(&store);
            }
            match next {
                Some(next) => range.start = next,
                None => break,
            }
        }
        // No garbage may remain.
        for key in &keys {
            let records = records_of(store.snapshot().as_ref(), key).unwrap();
            let old = records.writes.iter().filter(|(at, _)| *at <= ts(safe_point));
            let old = old.filter(|(at, write)| !(*at == ts(safe_point) && write.has_rollback()));
            let old: Vec<_> = old.map(|(_, write)| write.is_live_at(ts(safe_point))).collect();
            prop_assert!(old.is_empty() || old == [true], "{:?} {:?}", key, old);
            for (start_ts, _) in records.values {
                let is_lock = |lock: &txn::Lock| lock.start_ts == start_ts && lock.kind == LockKind::Put;
                let is_used = records.writes.iter().any(|(_, write)| write.start_ts == start_ts)
                    || records.lock.as_ref().is_some_and(is_lock);
                prop_assert!(is_used, "key {:?} has an orphaned value", key);
            }
        }
    }

    #[test]
    fn delete_keys_removes_only_the_range(
        keys in keys(),
        txns in vec(txn(), 0..20),
        bounds in (0..9_usize, 0..9_usize),
        limits in (1..4_usize, 1..6_usize),
    ) {
        let mut store = Store::new();
        let model = Model::run(&mut store, &keys, txns);
        let bound = |index: usize| keys.get(index).cloned().unwrap_or_default();
        let range = KeyRange::new(bound(bounds.0), bound(bounds.1));
        loop {
            let mut found = find_keys(store.snapshot().as_ref(), &range, limits.0).unwrap();
            if found.is_empty() {
                break;
            }
            while !found.is_empty() {
                found = store.run(&DeleteKeys { keys: found, limit: limits.1 }).unwrap();
            }
        }
        for key in &keys {
            if range.contains(key) {
                let records = records_of(store.snapshot().as_ref(), key).unwrap();
                prop_assert_eq!(records, Default::default());
            } else {
                model.check_gets(&store, std::slice::from_ref(key), u64::MAX);
            }
        }
    }
}
