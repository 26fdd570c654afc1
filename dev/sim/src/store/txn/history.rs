//! Records every committed version as the replicas apply it. The checker verifies reads against
//! this copy, because GC removes old versions from the stores.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use txn::{Write, WriteKind};
use types::{
    Bytes, Cf, Deadline, Modify, TimeStamp,
    sync::{Mutex, MutexGuard},
};

use super::feed::scratch::is_scratch;
use crate::checker::{Verdict, Violation};

/// A committed version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Version {
    /// The start timestamp of the transaction that wrote the version.
    pub(super) start_ts: TimeStamp,
    pub(super) kind: WriteKind,
    /// The value, if the version is a put.
    pub(super) value: Option<Bytes>,
    pub(super) deadline: Option<Deadline>,
}

impl Version {
    /// Returns true for a put or a delete.
    pub(super) fn is_change(&self) -> bool {
        self.kind != WriteKind::Lock
    }

    /// Returns the value at `ts`. From its deadline on, a put counts as a deletion.
    pub(super) fn value_at(&self, ts: TimeStamp) -> Option<&Bytes> {
        self.value.as_ref().filter(|_| self.deadline.is_none_or(|deadline| ts < deadline.ts()))
    }

    /// Returns true if the value is too long to be inlined in the write record. Long values are
    /// stored in the default column family.
    pub(super) fn has_long_value(&self) -> bool {
        self.value.as_ref().is_some_and(|value| value.len() > txn::SHORT_VALUE_MAX)
    }
}

/// The versions of a key, by commit timestamp.
pub(super) type Versions = BTreeMap<TimeStamp, Version>;

/// All committed versions of all keys.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) versions: BTreeMap<Bytes, Versions>,
    /// Values from the default column family, by key and start timestamp.
    values: BTreeMap<(Bytes, TimeStamp), Bytes>,
    /// The rollback records that replicas have applied, and those that stores have acknowledged.
    rollbacks: BTreeSet<(Bytes, TimeStamp)>,
    acknowledged_rollbacks: BTreeSet<(Bytes, TimeStamp)>,
    violation: Option<Violation>,
}

/// The history of a run, shared by all appliers.
#[derive(Clone, Debug, Default)]
pub(in crate::store) struct SharedHistory(Arc<Mutex<History>>);

impl SharedHistory {
    /// Records the changes that a replica applies. All replicas report the same changes, so only
    /// the first report of each version is kept.
    pub(in crate::store) fn record(&self, changes: &[Modify]) {
        let mut history = self.lock();
        for change in changes {
            if let Modify::Put { cf: cf @ (Cf::Write | Cf::Default), key, value } = change
                && !is_scratch(key)
                && let Err(violation) = history.add(*cf, key, value)
            {
                history.violation.get_or_insert(violation);
            }
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, History> {
        // Each run is single-threaded, so the lock is never contended.
        self.0.lock()
    }
}

impl History {
    fn add(&mut self, cf: Cf, stored_key: &Bytes, value: &Bytes) -> Verdict {
        let corrupt =
            || Violation::new("MVCC records are decodable", format!("{cf} {stored_key:?}"));
        let split = txn::layout::split_version(stored_key);
        let (key, ts) = split
            .and_then(|(key, ts)| Some((Bytes::from(types::key::decode_exact(key)?), ts)))
            .ok_or_else(corrupt)?;

        if cf == Cf::Default {
            self.values.insert((key, ts), value.clone());
            return Ok(());
        }

        let write = Write::decode(value).map_err(|_| corrupt())?;
        if write.kind == WriteKind::Rollback || write.has_overlapped_rollback {
            self.rollbacks.insert((key.clone(), ts));
        }
        if write.kind == WriteKind::Rollback {
            return Ok(());
        }

        let value = (write.kind == WriteKind::Put).then(|| {
            let long_value = || self.values.get(&(key.clone(), write.start_ts)).cloned();
            write.short_value.or_else(long_value).unwrap_or_default()
        });
        let version =
            Version { start_ts: write.start_ts, kind: write.kind, value, deadline: write.deadline };

        let versions = self.versions.entry(key.clone()).or_default();
        let known = versions.entry(ts).or_insert_with(|| version.clone());
        if (known.start_ts, known.kind, known.deadline)
            != (version.start_ts, version.kind, version.deadline)
        {
            let details = format!(
                "{key:?} has two versions at commit timestamp {ts}: {known:?} and {version:?}"
            );
            return Err(Violation::new("one version per key and commit timestamp", details));
        }
        Ok(())
    }

    pub(super) fn on_rollback_acknowledged(&mut self, start_ts: TimeStamp, keys: Vec<Bytes>) {
        let keys = keys.into_iter().filter(|key| !is_scratch(&types::key::encode(key)));
        self.acknowledged_rollbacks.extend(keys.map(|key| (key, start_ts)));
    }

    pub(super) fn check_rollbacks(&self) -> Verdict {
        if let Some((key, ts)) = self.acknowledged_rollbacks.difference(&self.rollbacks).next() {
            let details = format!("{key:?} has no rollback record of transaction {ts}");
            return Err(Violation::new("an acknowledged rollback has its record", details));
        }
        Ok(())
    }

    /// Returns the first violation that was found while recording.
    pub(super) fn verdict(&self) -> Verdict {
        self.violation.clone().map_or(Ok(()), Err)
    }

    /// Returns the value that `lock` writes if its transaction commits.
    pub(super) fn value_of(&self, key: &Bytes, lock: &txn::Lock) -> Option<Bytes> {
        let long_value = || self.values.get(&(key.clone(), lock.start_ts)).cloned();
        lock.short_value.clone().or_else(long_value)
    }

    /// Returns the value of `key` at `read_ts`.
    pub(super) fn value_at(&self, key: &Bytes, read_ts: TimeStamp) -> Option<&Bytes> {
        self.change_at(key, read_ts)?.value_at(read_ts)
    }

    /// Returns the last put or delete of `key` at or below `ts`, whether or not it has expired.
    pub(super) fn change_at(&self, key: &Bytes, ts: TimeStamp) -> Option<&Version> {
        let before = self.versions.get(key)?.range(..=ts).rev();
        before.map(|(_, version)| version).find(|version| version.is_change())
    }

    /// Returns the value of `key` at `read_ts`, without the write of transaction `start_ts`.
    pub(super) fn value_without(
        &self,
        key: &Bytes,
        read_ts: TimeStamp,
        start_ts: TimeStamp,
    ) -> Option<&Bytes> {
        let before = self.versions.get(key)?.range(..=read_ts).rev();
        let mut others = before.filter(|(_, version)| version.start_ts != start_ts);
        others.find(|(_, version)| version.is_change())?.1.value_at(read_ts)
    }

    /// Returns the timestamp at which transaction `start_ts` committed `key`, if it did.
    pub(super) fn commit_of(&self, key: &Bytes, start_ts: TimeStamp) -> Option<TimeStamp> {
        let mut versions = self.versions.get(key)?.iter();
        versions.find(|(_, version)| version.start_ts == start_ts).map(|(commit_ts, _)| *commit_ts)
    }
}
