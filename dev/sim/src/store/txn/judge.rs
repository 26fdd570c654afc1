//! Whether transactions were what they say: atomic, and each reading one moment.
//!
//! In the end it is known what was committed and when: by what was applied, and by the locks that are still there, which
//! are read as their primaries (or, with asynchronous commit, all keys together) decide. Against that every transaction is
//! held: what its client was told, each of its reads at its timestamp, and that nobody wrote what it wrote in between.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use check::history::{Action, Seen};
use txn::{Lock, WriteKind};
use types::{Bytes, Cf, TimeStamp};

use super::{
    history::{History, SharedHistory, Version},
    session::{Book, End, Record},
    workload::{Keys, bank, duty, lists, number},
};
use crate::{
    checker::{Verdict, Violation},
    store::judge::Pairs,
};

/// Judges all transactions. `stored` is what lies in the column families of all regions in the end, where versions may have been
/// removed that nobody needs who reads at or above `safe_point`.
pub(super) fn judge(
    history: &SharedHistory,
    (stored, safe_point): (&Pairs, TimeStamp),
    book: &mut Book,
    keys: &Keys,
) -> Verdict {
    let mut history = history.lock();
    history.verdict()?;
    nothing_is_missing(&history, stored, safe_point)?;
    end_locks(&mut history, stored)?;
    {
        let judge = Judge::new(&history, &book.records);
        book.records.iter().try_for_each(|record| judge.holds(record))?;
        judge.no_update_is_lost()?;
    }
    bank::judge(&history, keys)?;
    read_all(&history, book, keys);
    book.lists.check()?;
    book.registers.iter().try_for_each(check::history::History::check)?;
    duty::judge(&history, keys)
}

/// Somebody reads everything after it is over.
fn read_all(history: &History, book: &mut Book, keys: &Keys) {
    let moment = book.moment();
    let reader = book.lists.begin(moment);
    for (number, key) in keys.lists.iter().enumerate() {
        let list = history.at(key, TimeStamp::MAX).map(lists::elements).unwrap_or_default();
        book.lists.read(reader, number as u64, list);
    }
    let moment = book.moment();
    book.lists.committed(reader, moment);
    for (at, key) in keys.registers.iter().enumerate() {
        let (begin, end) = (book.moment(), book.moment());
        let read = book.registers[at].begin(Action::Read, begin);
        let seen = Seen::Was(history.at(key, TimeStamp::MAX).map(number));
        book.registers[at].answered(read, end, seen);
    }
}

/// Whether the stores still have every version that somebody may read at or above the safe point.
fn nothing_is_missing(history: &History, stored: &Pairs, safe_point: TimeStamp) -> Verdict {
    let in_family = |cf: Cf| {
        stored.iter().filter(move |pair| pair.0 == cf).map(|(_, at, _)| at).collect::<BTreeSet<_>>()
    };
    let (writes, values) = (in_family(Cf::Write), in_family(Cf::Default));
    for (key, versions) in &history.versions {
        let key = txn::Key::new(key.clone());
        let old = versions.range(..=safe_point).rev();
        let newest = old.filter(|(_, version)| version.kind != WriteKind::Lock).take(1);
        let newest = newest.filter(|(_, version)| version.kind == WriteKind::Put);
        let recent = versions.range((Excluded(safe_point), Unbounded));
        for (commit_ts, version) in recent.chain(newest) {
            let is_there = writes.contains(&key.at(*commit_ts));
            let has_value = !version.lies_beside() || values.contains(&key.at(version.start_ts));
            if !is_there || !has_value {
                let details = format!(
                    "{:?} as of {commit_ts} is gone, with a safe point of {safe_point}: {version:?}",
                    key.user()
                );
                return Err(Violation::new("garbage collection removes what is old", details));
            }
        }
    }
    Ok(())
}

/// Turns locks of committed transactions into versions.
fn end_locks(history: &mut History, stored: &Pairs) -> Verdict {
    let mut locks = BTreeMap::new();
    for (_, at, value) in stored.iter().filter(|(cf, ..)| *cf == Cf::Lock) {
        let damaged =
            || Violation::new("transactional records can be read", format!("lock {at:?}"));
        let key = types::key::decode_exact(at).ok_or_else(damaged)?;
        locks.insert(Bytes::from(key), Lock::decode(value).map_err(|_| damaged())?);
    }
    let mut decided = Vec::new();
    for (key, lock) in &locks {
        let commit_ts = history
            .commit_of(&lock.primary, lock.start_ts)
            .or_else(|| committed_by_all(history, &locks, lock));
        if let (Some(commit_ts), Some(kind)) = (commit_ts, lock.write_kind()) {
            let value =
                (kind == WriteKind::Put).then(|| history.value_of(key, lock).unwrap_or_default());
            decided.push((key, commit_ts, Version { start_ts: lock.start_ts, kind, value }));
        }
    }
    for (key, commit_ts, version) in decided {
        history.versions.entry(key.clone()).or_default().insert(commit_ts, version);
    }
    Ok(())
}

/// When a transaction with asynchronous commit was committed, of which all keys are prewritten.
fn committed_by_all(
    history: &History,
    locks: &BTreeMap<Bytes, Lock>,
    lock: &Lock,
) -> Option<TimeStamp> {
    let own = |key: &Bytes| locks.get(key).filter(|found| found.start_ts == lock.start_ts);
    let primary = own(&lock.primary).filter(|primary| primary.use_async_commit)?;
    let mut commit_ts = primary.min_commit_ts;
    for key in &primary.secondaries {
        match own(key) {
            Some(found) if found.use_async_commit => commit_ts = commit_ts.max(found.min_commit_ts),
            Some(_) => return None,
            None => return history.commit_of(key, lock.start_ts),
        }
    }
    Some(commit_ts)
}

struct Judge<'a> {
    history: &'a History,
    /// As of when pessimistic transactions have locked keys.
    locked: BTreeMap<(TimeStamp, &'a Bytes), TimeStamp>,
}

impl<'a> Judge<'a> {
    fn new(history: &'a History, records: &'a [Record]) -> Judge<'a> {
        let locks = records.iter().flat_map(|record| {
            record.locked.iter().map(|lock| ((record.start_ts, &lock.key), lock.as_of))
        });
        Judge { history, locked: locks.collect() }
    }

    /// Whether a transaction is what its client says.
    fn holds(&self, record: &Record) -> Verdict {
        let Record { start_ts, known, reads, locked, writes, end } = record;
        if start_ts < known {
            let details = format!("transaction {start_ts} began after somebody knew of {known}");
            return Err(Violation::new("who begins after a commit sees it", details));
        }
        let sees = |key: &Bytes, read: &Option<Bytes>, moment: TimeStamp| {
            let held = self.history.at(key, moment);
            if held == read.as_ref() {
                return Ok(());
            }
            let details = format!(
                "transaction {start_ts} read {read:?} of {key:?} as of {moment}, when it held {held:?}"
            );
            Err(Violation::new("a transaction reads one moment", details))
        };
        reads.iter().try_for_each(|(key, value)| sees(key, value, *start_ts))?;
        let shown = || {
            let shown = locked.iter().map(|lock| (&lock.key, &lock.value, lock.as_of));
            shown.filter_map(|(key, value, as_of)| Some((key, value.as_ref()?, as_of)))
        };
        shown().try_for_each(|(key, value, as_of)| sees(key, value, as_of))?;
        let commits: Vec<Option<TimeStamp>> =
            writes.iter().map(|(key, _)| self.history.commit_of(key, *start_ts)).collect();
        let fails = |property, what: &str| {
            let details = format!("{what}: {record:?} has commits {commits:?}");
            Err(Violation::new(property, details))
        };
        if commits.iter().any(|commit| *commit != commits[0]) {
            return fails("a transaction is atomic", "in part");
        }
        let found = commits.first().copied().flatten();
        if let Some(commit_ts) = found {
            let before = TimeStamp(commit_ts.0 - 1);
            shown().try_for_each(|(key, value, _)| sees(key, value, before))?;
        }
        match (end, found) {
            _ if writes.is_empty() => Ok(()),
            (End::Committed(at), Some(found)) if *at == found => Ok(()),
            (End::Committed(_), _) => fails("what was committed is there", "acknowledged"),
            (End::Aborted, Some(_)) => fails("what was rolled back is not there", "rolled back"),
            (End::Aborted, None) | (End::Unknown, _) => Ok(()),
        }
    }

    /// Whether nobody has written over what he had not seen.
    fn no_update_is_lost(&self) -> Verdict {
        for (key, versions) in &self.history.versions {
            let mut before = TimeStamp::ZERO;
            for (commit_ts, version) in versions {
                let start_ts = version.start_ts;
                let since = self.locked.get(&(start_ts, key)).map_or(start_ts, |as_of| *as_of);
                if since < before {
                    let details = format!(
                        "{key:?}: committed at {commit_ts} by {start_ts}, which had seen what there was at {since}, over \
                         what was committed at {before}"
                    );
                    return Err(Violation::new("no update is lost", details));
                }
                before = *commit_ts;
            }
        }
        Ok(())
    }
}
