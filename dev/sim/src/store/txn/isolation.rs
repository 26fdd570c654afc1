//! Checks that transactions were atomic and ran under snapshot isolation.
//!
//! At the end of a run, the applied writes and the remaining locks determine the outcome and commit
//! timestamp of every transaction. For a remaining lock, the outcome follows from the state of the
//! primary key. With async commit, it follows from the state of all of the transaction's keys.
//!
//! Each transaction is then checked against the resulting history. The outcome reported to the
//! client must be correct, each read must match the state at its timestamp, and no other
//! transaction may have written the same keys concurrently.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use check::history::{Action, Observation};
use txn::{Lock, WriteKind};
use types::{Bytes, Cf, TimeStamp};

use super::{
    deadlines,
    feed::scratch::is_scratch,
    history::{History, SharedHistory, Version},
    jobs::JobLog,
    serializability,
    session::{LockedKey, Record, Recorder, TxnOutcome},
    workload::{Keys, bank, booking, lists, number, write_skew},
};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    store::invariants::Pairs,
};

/// Checks all transactions. `stored` is the final content of all regions. It may lack versions that
/// are not visible at or above `safe_point`, because GC may have removed those versions.
pub(super) fn check_all(
    history: &SharedHistory,
    (stored, safe_point): (&Pairs, TimeStamp),
    recorder: &mut Recorder,
    keys: &Keys,
) -> Verdict {
    let mut history = history.lock();
    history.verdict()?;
    check_gc(&history, stored, safe_point)?;
    resolve_locks(&mut history, stored)?;
    {
        let checker = TxnChecker::new(&history, &recorder.records, safe_point);
        for record in &recorder.records {
            checker.check_txn(record)?;
            serializability::check(&history, record)?;
            if keys.has_expiry() {
                deadlines::check(&history, record)?;
            }
        }
        for read in &recorder.latest_reads {
            deadlines::check_latest(&history, read)?;
        }
        checker.check_lost_updates(&recorder.jobs)?;
    }
    recorder.jobs.check(&history)?;
    history.check_rollbacks()?;
    bank::check(&history, keys)?;
    read_all(&history, recorder, keys);
    if keys.has_serializable_txns() {
        recorder.lists.check_serializable()?;
    } else {
        recorder.lists.check()?;
    }
    for register in &recorder.registers {
        register.check()?;
    }
    booking::check(&history, keys)?;
    write_skew::check(&history, keys)
}

/// Appends a final read of every list and register to the recorded histories.
fn read_all(history: &History, recorder: &mut Recorder, keys: &Keys) {
    let time = recorder.next_time();
    let reader = recorder.lists.begin(time);
    for (number, key) in keys.lists.iter().enumerate() {
        let list = history.value_at(key, TimeStamp::MAX).map(lists::elements).unwrap_or_default();
        recorder.lists.read(reader, number as u64, list);
    }
    let time = recorder.next_time();
    recorder.lists.committed(reader, time);
    for (at, key) in keys.registers.iter().enumerate() {
        let begin = recorder.next_time();
        let end = recorder.next_time();
        let read = recorder.registers[at].begin(Action::Read, begin);
        let seen = Observation::Equals(history.value_at(key, TimeStamp::MAX).map(number));
        recorder.registers[at].completed(read, end, seen);
    }
}

/// Checks that the stores still have every version that is visible at or above the safe point.
fn check_gc(history: &History, stored: &Pairs, safe_point: TimeStamp) -> Verdict {
    let keys_in_cf = |cf: Cf| {
        stored
            .iter()
            .filter(move |pair| pair.0 == cf)
            .map(|(_, stored_key, _)| stored_key)
            .collect::<BTreeSet<_>>()
    };
    let writes = keys_in_cf(Cf::Write);
    let values = keys_in_cf(Cf::Default);

    for (key, versions) in &history.versions {
        let key = txn::Key::new(key.clone());

        // GC must keep all versions above the safe point, and the value visible at it.
        let old = versions.range(..=safe_point).rev();
        let mut newest = old.filter(|(_, version)| version.is_change()).take(1).last();
        if let Some((commit_ts, version)) =
            newest.take_if(|(_, it)| it.value_at(safe_point).is_none())
            && version.deadline.is_some()
            && !writes.contains(&key.at(*commit_ts))
        {
            count("txn_expired_versions_collected");
        }
        let recent = versions.range((Excluded(safe_point), Unbounded));

        for (commit_ts, version) in recent.chain(newest) {
            let has_write = writes.contains(&key.at(*commit_ts));
            let has_value = !version.has_long_value() || values.contains(&key.at(version.start_ts));
            if !has_write || !has_value {
                let details = format!(
                    "version of {:?} committed at {commit_ts} is missing with safe point \
                     {safe_point}: {version:?}",
                    key.user()
                );
                return Err(Violation::new("GC keeps visible versions", details));
            }
        }
    }
    Ok(())
}

/// Resolves the locks that remain at the end of the run. Each lock of a committed transaction is
/// added to the history as a version.
fn resolve_locks(history: &mut History, stored: &Pairs) -> Verdict {
    let mut locks = BTreeMap::new();
    for (_, stored_key, value) in
        stored.iter().filter(|(cf, key, _)| *cf == Cf::Lock && !is_scratch(key))
    {
        let corrupt =
            || Violation::new("MVCC records are decodable", format!("lock {stored_key:?}"));
        let key = types::key::decode_exact(stored_key).ok_or_else(corrupt)?;
        locks.insert(Bytes::from(key), Lock::decode(value).map_err(|_| corrupt())?);
    }

    let mut committed = Vec::new();
    let holders = locks
        .iter()
        .flat_map(|(key, lock)| lock.clone().into_holders().map(move |lock| (key, lock)));
    for (key, lock) in holders {
        let lock = &lock;
        let commit_ts = history
            .commit_of(&lock.primary, lock.start_ts)
            .or_else(|| async_commit_ts(history, &locks, lock));
        if let (Some(commit_ts), Some(kind)) = (commit_ts, lock.write_kind()) {
            let value =
                (kind == WriteKind::Put).then(|| history.value_of(key, lock).unwrap_or_default());
            let version = Version { start_ts: lock.start_ts, kind, value, deadline: lock.deadline };
            committed.push((key, commit_ts, version));
        }
    }

    for (key, commit_ts, version) in committed {
        history.versions.entry(key.clone()).or_default().insert(commit_ts, version);
    }
    Ok(())
}

/// Returns the commit timestamp of an async-commit transaction, or `None` unless all of its keys
/// were prewritten.
fn async_commit_ts(
    history: &History,
    locks: &BTreeMap<Bytes, Lock>,
    lock: &Lock,
) -> Option<TimeStamp> {
    let lock_of_txn = |key: &Bytes| locks.get(key).filter(|found| found.start_ts == lock.start_ts);
    let primary = lock_of_txn(&lock.primary).filter(|primary| primary.use_async_commit)?;
    let mut commit_ts = primary.min_commit_ts;
    for key in &primary.secondaries {
        match lock_of_txn(key) {
            Some(found) if found.use_async_commit => commit_ts = commit_ts.max(found.min_commit_ts),
            Some(_) => return None,
            None => return history.commit_of(key, lock.start_ts),
        }
    }
    Some(commit_ts)
}

struct TxnChecker<'a> {
    history: &'a History,
    /// The pessimistic locks, by start timestamp and key.
    locked: BTreeMap<(TimeStamp, &'a Bytes), &'a LockedKey>,
    safe_point: TimeStamp,
}

impl<'a> TxnChecker<'a> {
    fn new(history: &'a History, records: &'a [Record], safe_point: TimeStamp) -> TxnChecker<'a> {
        let locks = records.iter().flat_map(|record| {
            record.locked.iter().map(|lock| ((record.start_ts, &lock.key), lock))
        });
        TxnChecker { history, locked: locks.collect(), safe_point }
    }

    /// Checks one transaction, as recorded by its client, against the history.
    fn check_txn(&self, record: &Record) -> Verdict {
        let Record { start_ts, last_acknowledged, reads, locked, flushed_reads, .. } = record;

        if start_ts < last_acknowledged {
            let details = format!(
                "transaction {start_ts} started after the commit at {last_acknowledged} was \
                 acknowledged"
            );
            return Err(Violation::new("new transactions see acknowledged commits", details));
        }
        if let Some((flushed, read)) = flushed_reads.iter().find(|(flushed, read)| flushed != read)
        {
            let details = format!("transaction {start_ts} flushed {flushed:?}, but read {read:?}");
            return Err(Violation::new("transactions read their last flush", details));
        }

        for (key, value) in reads {
            self.check_read(*start_ts, key, value.as_ref(), *start_ts)?;
        }
        for lock in locked {
            if let Some(value) = &lock.value {
                self.check_read(*start_ts, &lock.key, value.as_ref(), lock.for_update_ts)?;
            }
        }

        self.check_commit(record)
    }

    /// Checks that a transaction committed all of its writes or none, as its client was told.
    fn check_commit(&self, record: &Record) -> Verdict {
        let Record { start_ts, locked, writes, outcome, .. } = record;
        let commits: Vec<Option<TimeStamp>> =
            writes.iter().map(|(key, _)| self.history.commit_of(key, *start_ts)).collect();
        let violation = |property, problem: &str| {
            let details = format!("{problem}: {record:?} has commit timestamps {commits:?}");
            Err(Violation::new(property, details))
        };
        if commits.iter().any(|commit| *commit != commits[0]) {
            return violation("transactions are atomic", "partially committed");
        }

        let found = commits.first().copied().flatten();
        if let Some(commit_ts) = found {
            // Locked values must not have changed before the commit.
            let before = TimeStamp(commit_ts.0 - 1);
            for lock in locked {
                if let Some(value) = &lock.value {
                    self.check_read(*start_ts, &lock.key, value.as_ref(), before)?;
                }
            }

            if writes
                .iter()
                .any(|(key, value)| self.history.value_at(key, commit_ts) != value.as_ref())
            {
                return violation("transactions commit their last writes", "wrong value committed");
            }

            // Below the safe point, GC may have removed the primary's commit record before a lock
            // without a value was resolved.
            let is_lost = |lock: &LockedKey| {
                lock.is_shared && self.history.commit_of(&lock.key, *start_ts) != Some(commit_ts)
            };
            if commit_ts > self.safe_point && locked.iter().any(is_lost) {
                return violation("shared locks are held until the commit", "shared lock lost");
            }
        }

        // The outcome that the client saw must match the history.
        match (outcome, found) {
            _ if writes.is_empty() => Ok(()),
            (TxnOutcome::Committed(at), Some(found)) if *at == found => Ok(()),
            (TxnOutcome::Committed(_), _) => {
                violation("acknowledged commits are durable", "acknowledged commit not found")
            }
            (TxnOutcome::Aborted, Some(_)) => {
                violation("aborted transactions leave no writes", "committed despite rollback")
            }
            (TxnOutcome::Aborted, None) | (TxnOutcome::Unknown, _) => Ok(()),
        }
    }

    fn check_read(
        &self,
        start_ts: TimeStamp,
        key: &Bytes,
        read: Option<&Bytes>,
        read_ts: TimeStamp,
    ) -> Verdict {
        let actual = self.history.value_at(key, read_ts);
        if actual == read {
            return Ok(());
        }

        let details = format!(
            "transaction {start_ts} read {read:?} from {key:?} at {read_ts}, but the value was \
             {actual:?}"
        );
        Err(Violation::new("transactions read a consistent snapshot", details))
    }

    /// Checks that no transaction overwrote a version that it had not seen. Only the holders of a
    /// shared lock may overlap with each other, and a flashback overwrites on purpose.
    fn check_lost_updates(&self, jobs: &JobLog) -> Verdict {
        for (key, versions) in &self.history.versions {
            let mut last = TimeStamp::ZERO;
            let mut last_exclusive = TimeStamp::ZERO;
            for (commit_ts, version) in versions {
                let start_ts = version.start_ts;
                let lock = self.locked.get(&(start_ts, key));
                let since = lock.map_or(start_ts, |lock| lock.for_update_ts);
                let is_shared = lock.is_some_and(|lock| lock.is_shared);
                let before = if is_shared { last_exclusive } else { last };
                if since < before && !jobs.is_flashback(start_ts) {
                    let details = format!(
                        "{key:?}: transaction {start_ts} read at {since} and committed at \
                         {commit_ts}, overwriting the version committed at {before}"
                    );
                    return Err(Violation::new("no lost updates", details));
                }

                last = *commit_ts;
                if !is_shared {
                    last_exclusive = *commit_ts;
                }
            }
        }
        Ok(())
    }
}
