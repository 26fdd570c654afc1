//! Checks the deadlines that transactions have read and written.
//!
//! The history treats a deadline as a deletion, so the other checkers already cover what reads return.

use client::txn::Expiry;
use types::{Bytes, Deadline, KeyRange, TimeStamp};

use super::{history::History, session::Record};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
};

/// A read at the maximum timestamp, with timestamps from before and after it.
#[derive(Clone, Debug)]
pub(super) struct LatestRead {
    pub(super) key: Bytes,
    pub(super) before: TimeStamp,
    pub(super) after: TimeStamp,
    /// The deadline of the value that was read. The outer `None` means that there was no value.
    pub(super) found: Option<Option<Deadline>>,
}

/// Checks one transaction.
pub(super) fn check(history: &History, record: &Record) -> Verdict {
    check_reads(history, record)?;

    let commit_ts =
        record.writes.first().and_then(|(key, _)| history.commit_of(key, record.start_ts));
    let Some(commit_ts) = commit_ts else { return Ok(()) };

    for pair in &record.seen {
        if pair.deadline.is_some_and(|deadline| deadline.ts() <= commit_ts) {
            let details = format!(
                "transaction {} read {pair:?}, and committed at {commit_ts}",
                record.start_ts
            );
            return Err(Violation::new("no commit follows the deadline of a read", details));
        }
    }
    if record.is_serializable {
        check_counts(history, record, commit_ts)?;
    }
    check_writes(history, record, commit_ts)
}

fn check_reads(history: &History, record: &Record) -> Verdict {
    let start_ts = record.start_ts;
    for pair in &record.seen {
        let version = history.versions.get(&pair.key).and_then(|all| all.get(&pair.version));
        if version.is_none_or(|version| version.deadline != pair.deadline) {
            let details = format!("transaction {start_ts} read {pair:?}, which is {version:?}");
            return Err(Violation::new("reads return the version and the deadline", details));
        }
    }

    if let Some(key) = &record.existing_key
        && history.value_at(key, start_ts).is_none()
    {
        let details = format!("transaction {start_ts} could not insert the missing key {key:?}");
        return Err(Violation::new("an insert fails only for a live key", details));
    }
    check_counts(history, record, start_ts)
}

fn check_counts(history: &History, record: &Record, ts: TimeStamp) -> Verdict {
    let live_keys = |range: &KeyRange| {
        let keys = history.versions.keys().filter(|key| range.contains(key));
        keys.filter(|key| history.value_without(key, ts, record.start_ts).is_some()).count() as u64
    };
    match record.counts.iter().find(|(range, counted)| live_keys(range) != *counted) {
        None => Ok(()),
        Some((range, counted)) => {
            let details = format!("{range:?} has {} keys at {ts}, not {counted}", live_keys(range));
            Err(Violation::new("a count covers the live keys", details))
        }
    }
}

fn check_writes(history: &History, record: &Record, commit_ts: TimeStamp) -> Verdict {
    let start_ts = record.start_ts;
    if let Some(key) =
        record.inserts.iter().find(|key| history.value_without(key, commit_ts, start_ts).is_some())
    {
        let details =
            format!("transaction {start_ts} inserted the live key {key:?} at {commit_ts}");
        return Err(Violation::new("an insert replaces no live key", details));
    }

    // All TTLs of a transaction count from one time, which is between its start and its commit.
    let mut origin_ms = None;
    for (key, expiry) in &record.expiries {
        let stored = history.versions[key][&commit_ts].deadline;
        let is_right = match (*expiry, stored) {
            (Expiry::Never, None) => true,
            (Expiry::At(expected), Some(stored)) => stored == expected,
            (Expiry::After(ttl), Some(stored)) => {
                count("txn_ttl_commits");
                let from_ms = stored.unix_ms() - ttl.as_millis() as u64;
                *origin_ms.get_or_insert(from_ms) == from_ms
                    && (start_ts.physical_ms()..=commit_ts.physical_ms()).contains(&from_ms)
            }
            _ => false,
        };
        if !is_right {
            let details = format!("{key:?} has the deadline {stored:?} at {commit_ts}: {record:?}");
            return Err(Violation::new("a commit stores its deadlines", details));
        }
    }
    Ok(())
}

/// Checks a read at the maximum timestamp.
pub(super) fn check_latest(history: &History, read: &LatestRead) -> Verdict {
    let is_right = match read.found {
        Some(deadline) => deadline.is_none_or(|deadline| deadline.ts() > read.before),
        None => was_absent(history, read),
    };
    if is_right {
        return Ok(());
    }
    let details = format!("{read:?} contradicts {:?}", history.versions.get(&read.key));
    Err(Violation::new("the latest read agrees with the deadlines", details))
}

/// Returns whether the key was absent at some time that the read may have seen.
fn was_absent(history: &History, read: &LatestRead) -> bool {
    let Some(versions) = history.versions.get(&read.key) else { return true };

    // Such a read ignores an unfinished transaction, even one that commits below `before`.
    let changes = versions.range(..=read.before).rev().filter(|(_, version)| version.is_change());
    let from = changes.map(|(commit_ts, _)| *commit_ts).nth(1).unwrap_or_default();

    let deadlines = versions.values().filter_map(|version| version.deadline.map(Deadline::ts));
    let mut times = versions.keys().copied().chain(deadlines).chain([from]);
    times.any(|ts| (from..=read.after).contains(&ts) && history.value_at(&read.key, ts).is_none())
}
