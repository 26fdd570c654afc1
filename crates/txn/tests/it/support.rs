//! An unreplicated test store. It runs commands one at a time, as the executor does, and exposes
//! the decoded records.

use engine::{ColumnFamily, Engine, MemoryEngine, WriteBatch};
use txn::{
    Changes, Concurrency, Error, Key, KeyError, KvPair, Lock, LockKind, Read, ScanOptions, Write,
    WriteKind,
    commands::{Command, Mutation, MutationOp, Outcome, Prewrite, PrewriteResponse},
    layout::split_version,
};
use types::{Bytes, Cf, KeyRange, Modify, TimeStamp};

use crate::golden::format;

/// An in-memory engine together with its concurrency manager.
#[derive(Default)]
pub(crate) struct Store {
    engine: MemoryEngine,
    /// Tracks `max_ts` and the in-memory locks.
    pub(crate) concurrency: Concurrency,
}

/// Creates a timestamp from its raw value.
pub(crate) fn ts(ts: u64) -> TimeStamp {
    TimeStamp(ts)
}

/// Creates a timestamp with a physical time of `ms` milliseconds.
pub(crate) fn ms(ms: u64) -> TimeStamp {
    TimeStamp::compose(ms, 0)
}

/// Copies a key or value into `Bytes`.
pub(crate) fn bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Copies several keys or values into a `Vec<Bytes>`.
pub(crate) fn list<T: AsRef<[u8]>>(items: impl IntoIterator<Item = T>) -> Vec<Bytes> {
    items.into_iter().map(bytes).collect()
}

/// Creates a mutation with no assertion and no pessimistic check.
pub(crate) fn mutation(op: MutationOp, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Mutation {
    Mutation { op, key: bytes(key), value: bytes(value), ..Mutation::default() }
}

/// Creates a put mutation.
pub(crate) fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Mutation {
    mutation(MutationOp::Put, key, value)
}

/// Creates an optimistic 2PC prewrite with a one-second TTL. The first key is the primary.
pub(crate) fn prewrite(start_ts: u64, mutations: Vec<Mutation>) -> Prewrite {
    let primary = mutations.first().map(|mutation| mutation.key.clone()).unwrap_or_default();
    Prewrite { mutations, primary, start_ts: ts(start_ts), lock_ttl: 1000, ..Prewrite::default() }
}

/// Creates a put record with an inline value.
pub(crate) fn put_record(start_ts: u64, value: impl AsRef<[u8]>) -> Write {
    Write { short_value: Some(bytes(value)), ..Write::new(WriteKind::Put, ts(start_ts)) }
}

/// Extracts the `KeyError` from `result`, and panics on any other result.
pub(crate) fn key_error<T: std::fmt::Debug>(result: Result<T, Error>) -> KeyError {
    match result {
        Err(Error::Key(error)) => error,
        other => panic!("expected a key error, got {other:?}"),
    }
}

impl Store {
    /// Creates an empty store.
    pub(crate) fn new() -> Store {
        Store::default()
    }

    /// Takes a snapshot of the engine.
    pub(crate) fn snapshot(&self) -> std::sync::Arc<dyn engine::Snapshot> {
        self.engine.snapshot().unwrap()
    }

    /// Writes `changes` to the engine atomically.
    pub(crate) fn apply(&self, changes: &[Modify]) {
        let mut batch = WriteBatch::new();
        for change in changes {
            match change.clone() {
                Modify::Put { cf, key, value } => batch.put(cf, key, value),
                Modify::Delete { cf, key } => batch.delete(cf, key),
                Modify::DeleteRange { .. } => panic!("commands should never delete ranges"),
            }
        }
        self.engine.write(batch).unwrap();
    }

    /// Runs a command without applying its changes.
    ///
    /// Panics if the command modifies a key that it did not latch.
    pub(crate) fn evaluate<C: Command>(
        &mut self,
        command: &C,
    ) -> Result<Outcome<C::Response>, Error> {
        if let Some(ts) = command.raises_max_ts() {
            self.concurrency.raise_max_ts(ts);
        }
        let outcome = command.run(self.snapshot().as_ref(), &self.concurrency)?;

        let latched: Vec<Key> = command.keys().into_iter().map(Key::new).collect();
        for change in &outcome.changes {
            let (cf, stored) = match change {
                Modify::Put { cf, key, .. } | Modify::Delete { cf, key } => (*cf, &key[..]),
                Modify::DeleteRange { .. } => panic!("commands should never delete ranges"),
            };
            let encoded = if cf == Cf::Lock { stored } else { split_version(stored).unwrap().0 };
            let is_latched = latched.iter().any(|key| key.encoded() == encoded);
            assert!(is_latched, "{change:?} modifies a key that is not latched");
        }
        Ok(outcome)
    }

    /// Runs a command and applies its changes.
    pub(crate) fn run<C: Command>(&mut self, command: &C) -> Result<C::Response, Error> {
        let outcome = self.evaluate(command)?;
        self.apply(&outcome.changes);
        Ok(outcome.response)
    }

    /// Runs a prewrite and releases its in-memory locks.
    pub(crate) fn prewrite(&mut self, command: &Prewrite) -> PrewriteResponse {
        let response = self.run(command).unwrap();
        self.concurrency.release(&response.memory_locks);
        response
    }

    /// Runs a prewrite and asserts that it succeeds.
    pub(crate) fn must_prewrite(&mut self, command: &Prewrite) -> PrewriteResponse {
        let response = self.prewrite(command);
        assert!(
            response.errors.is_empty(),
            "the prewrite should succeed\n{}",
            self.trace(command, &response)
        );
        response
    }

    /// Formats a prewrite's response, and the store's records after it.
    fn trace(&self, command: &Prewrite, response: &PrewriteResponse) -> String {
        let response = format::prewritten(response);
        let keys = format::text_list(&command.keys());
        format!(
            "prewrite {} {keys} → {response}\n  {}",
            command.start_ts,
            self.records().join("\n  ")
        )
    }

    /// Runs a prewrite, asserts that it fails with exactly one error, and returns that error.
    pub(crate) fn must_fail_prewrite(&mut self, command: &Prewrite) -> KeyError {
        let before = self.records();
        let mut response = self.prewrite(command);
        let trace = self.trace(command, &response);
        assert!(response.errors.len() == 1, "the prewrite should fail with one error\n{trace}");
        assert_eq!(self.records(), before, "a rejected prewrite should not modify the store");
        response.errors.remove(0)
    }

    /// Writes a lock directly to the engine.
    pub(crate) fn put_lock(&self, key: impl AsRef<[u8]>, lock: &Lock) {
        let mut changes = Changes::new();
        changes.put_lock(&Key::new(bytes(key)), lock);
        self.apply(&changes.into_modifies());
    }

    /// Writes a write record directly to the engine.
    pub(crate) fn put_write(&self, key: impl AsRef<[u8]>, commit_ts: u64, write: &Write) {
        let mut changes = Changes::new();
        changes.put_write(&Key::new(bytes(key)), ts(commit_ts), write);
        self.apply(&changes.into_modifies());
    }

    /// Writes a value directly to the `default` column family.
    pub(crate) fn put_value(&self, key: impl AsRef<[u8]>, start_ts: u64, value: impl AsRef<[u8]>) {
        let mut changes = Changes::new();
        changes.put_value(&Key::new(bytes(key)), ts(start_ts), bytes(value));
        self.apply(&changes.into_modifies());
    }

    /// Writes a committed put in the layout of the TinyKV course fixtures, with the value in the
    /// `default` column family.
    pub(crate) fn put_committed(
        &self,
        key: impl AsRef<[u8]>,
        start_ts: u64,
        commit_ts: u64,
        value: impl AsRef<[u8]>,
    ) {
        self.put_value(&key, start_ts, value);
        self.put_write(&key, commit_ts, &Write::new(WriteKind::Put, ts(start_ts)));
    }

    /// Writes a prewritten put in the layout of the TinyKV course fixtures: a value in the
    /// `default` column family and a lock with an empty primary.
    pub(crate) fn put_prewritten(
        &self,
        key: impl AsRef<[u8]>,
        start_ts: u64,
        value: impl AsRef<[u8]>,
    ) {
        self.put_value(&key, start_ts, value);
        self.put_lock(&key, &Lock::new(LockKind::Put, "", ts(start_ts), 0));
    }

    /// Returns the lock on `key`, if any.
    pub(crate) fn lock(&self, key: impl AsRef<[u8]>) -> Option<Lock> {
        let found =
            self.snapshot().get(ColumnFamily::Lock, Key::new(bytes(key)).encoded()).unwrap();
        found.map(|bytes| Lock::decode(&bytes).unwrap())
    }

    /// Returns the write record of `key` at exactly `commit_ts`.
    pub(crate) fn write(&self, key: impl AsRef<[u8]>, commit_ts: u64) -> Option<Write> {
        let stored = Key::new(bytes(key)).at(ts(commit_ts));
        let found = self.snapshot().get(ColumnFamily::Write, &stored).unwrap();
        found.map(|bytes| Write::decode(&bytes).unwrap())
    }

    /// Returns the value of `key` at `start_ts` in the `default` column family.
    pub(crate) fn value(&self, key: impl AsRef<[u8]>, start_ts: u64) -> Option<Bytes> {
        self.snapshot().get(ColumnFamily::Default, &Key::new(bytes(key)).at(ts(start_ts))).unwrap()
    }

    /// Returns the raw contents of all column families.
    pub(crate) fn all(&self) -> Vec<(ColumnFamily, Bytes, Bytes)> {
        let mut all = Vec::new();
        for cf in [ColumnFamily::Default, ColumnFamily::Lock, ColumnFamily::Write] {
            let mut iter = self.snapshot().iter(cf, &KeyRange::all()).unwrap();
            let mut found = iter.seek_to_first().unwrap();
            while found {
                all.push((cf, iter.key_bytes(), iter.value_bytes()));
                found = iter.next().unwrap();
            }
        }
        all
    }

    /// Returns all records in the format of the golden scripts.
    pub(crate) fn records(&self) -> Vec<String> {
        let record = |(cf, key, value): (_, Bytes, Bytes)| {
            let cf = Cf::ALL.into_iter().find(|it| ColumnFamily::from(*it) == cf).unwrap();
            format::record(cf, &key, Some(&value)).unwrap()
        };
        self.all().into_iter().map(record).collect()
    }

    /// Returns the number of entries in a column family.
    pub(crate) fn len(&self, cf: ColumnFamily) -> usize {
        self.all().iter().filter(|(entry_cf, _, _)| *entry_cf == cf).count()
    }

    /// Reads `key` at `version` with snapshot isolation.
    pub(crate) fn get(&self, key: impl AsRef<[u8]>, version: u64) -> Result<Option<Bytes>, Error> {
        Read::at(ts(version)).get(self.snapshot().as_ref(), &bytes(key))
    }

    /// Like `get`, but panics on an error.
    pub(crate) fn must_get(&self, key: impl AsRef<[u8]>, version: u64) -> Option<Bytes> {
        self.get(key, version).unwrap()
    }

    /// Scans `[start, end)` at `version` with snapshot isolation.
    pub(crate) fn scan(
        &self,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
        version: u64,
        options: &ScanOptions,
    ) -> Vec<Result<KvPair, KeyError>> {
        let range = KeyRange::new(bytes(start), bytes(end));
        Read::at(ts(version)).scan(self.snapshot().as_ref(), &range, options).unwrap()
    }
}
