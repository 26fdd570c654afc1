//! Checks the reads of serializable transactions against the committed history.
//!
//! Every read must have the same result at the commit timestamp as at the start timestamp, apart
//! from the transaction's own writes. The check is exact, and does not depend on other writers.

use client::{Direction, Pair, txn::Command};
use types::{Bytes, TimeStamp};

use super::{feed::scratch::is_scratch, history::History, session::Record};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
};

/// Checks a transaction's scans at its start timestamp. If the transaction is serializable and has
/// committed writes, also checks all its reads at its commit timestamp.
pub(super) fn check(history: &History, record: &Record) -> Verdict {
    check_scans(history, record, record.start_ts, "transactions read a consistent snapshot")?;

    let commit_ts =
        record.writes.first().and_then(|(key, _)| history.commit_of(key, record.start_ts));
    let Some(commit_ts) = commit_ts.filter(|_| record.is_serializable) else { return Ok(()) };
    count("txn_serializable_commits");

    let property = "serializable reads hold at the commit timestamp";
    for (key, read) in &record.reads {
        let actual = history.value_without(key, commit_ts, record.start_ts);
        if actual != read.as_ref() {
            let details = format!(
                "transaction {} read {read:?} from {key:?}, but the value was {actual:?} at its \
                 commit at {commit_ts}",
                record.start_ts
            );
            return Err(Violation::new(property, details));
        }
    }
    check_scans(history, record, commit_ts, property)
}

fn check_scans(
    history: &History,
    record: &Record,
    read_ts: TimeStamp,
    property: &'static str,
) -> Verdict {
    for (command, read) in &record.scans {
        let Command::Scan { range, limit, keys_only, direction, .. } = command else { continue };
        let pair = |key: &Bytes| {
            let value = history.value_without(key, read_ts, record.start_ts)?;
            Some(Pair::new(key.clone(), if *keys_only { Bytes::new() } else { value.clone() }))
        };

        let keys = history.versions.keys().filter(|key| range.contains(key));
        let mut actual: Vec<Pair> = keys.filter_map(pair).collect();
        if *direction == Direction::Reverse {
            actual.reverse();
        }
        actual.truncate(*limit);

        // The history lacks the keys that only the feeds' writer uses.
        let is_known = |pair: &&Pair| !is_scratch(&pair.key);
        if !actual.iter().eq(read.iter().filter(is_known)) {
            let details = format!("{command:?} returned {read:?}, but {actual:?} at {read_ts}");
            return Err(Violation::new(property, details));
        }
    }
    Ok(())
}
