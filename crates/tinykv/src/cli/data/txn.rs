//! Executes data commands with the transactional API, either in an open transaction or with
//! autocommit.

use std::{io::Write, time::Duration};

use client::{
    BulkChange, BulkWrite, Direction, Error, Existing, Pair, Transaction, TxnClient, VersionedPair,
};
use types::{Bytes, KeyRange, TimeStamp, key::successor, limits};

use super::{
    op::{Op, scan_options},
    print::{
        Fields, not_found, print_scan, report_swap, report_ttl, report_version_swap, write_commit,
        write_count, write_value,
    },
};
use crate::cli::{CliError, Format, output::count};

/// Executes a data command in `txn`, which `txns` has begun, and prints its result. Returns the
/// number of keys that a scan has printed or a range deletion has deleted, and otherwise 1.
pub(in crate::cli) async fn perform(
    op: &Op,
    txn: &mut Transaction,
    txns: &TxnClient,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    if op.read_ts().is_some() {
        return Err(CliError::usage("cannot read at another timestamp in a transaction")
            .with_cause("A transaction reads the data as of its start.")
            .with_remedy("omit at, or end the transaction with commit or rollback first"));
    }

    match op.clone() {
        Op::Get { key, bare, read } => {
            // The commit validates a version once it was read, so read it only to print it.
            let pair = if read.versions || format == Format::Json {
                txn.get_versioned(&key).await?
            } else {
                txn.get(&key).await?.map(|value| Pair { key: key.clone(), value }.into())
            };
            write_value(out, format, pair.ok_or_else(|| not_found(&key))?, bare, read.versions)?;
        }
        Op::Scan { range, limit, direction, keys_only, read } => {
            let scanner = txn.scanner(scan_options(range, limit, direction, keys_only));
            let fields = Fields { value: !keys_only, version: read.versions };
            return print_scan(scanner, fields, format, out).await;
        }
        Op::Count { range, .. } => write_count(out, format, txn.count(range).await?)?,
        Op::Ttl { key } => report_ttl(out, format, &key, txn.ttl(&key).await?)?,

        Op::Put { key, value, ttl } => put(txn, &key, &value, ttl).await?,
        Op::Delete { key } => txn.delete(key).await?,
        Op::DeleteRange { range } => return Ok(txn.delete_range(range).await?),
        Op::Expire { key, ttl } => {
            if !txn.set_ttl(&key, ttl).await? {
                return Err(not_found(&key));
            }
        }
        Op::Add { key, delta, ttl } => {
            let sum = match ttl {
                Some(ttl) => txn.add_with_ttl(&key, delta, ttl).await?,
                None => txn.add(&key, delta).await?,
            };
            write_value(out, format, counter(key, sum, TimeStamp::ZERO), false, false)?;
        }
        Op::Cas { key, expected, new, ttl } => {
            // A pessimistic transaction must compare the latest value, not that of its snapshot.
            let previous = txn.get_for_update(&key).await?;
            let swapped = previous == expected;
            write_if(txn, swapped, &key, Some(&new), ttl).await?;
            report_swap(out, format, &key, swapped, previous.as_deref(), None)?;
        }
        Op::WriteIfVersion { key, version, new, ttl } => {
            txns.check_not_future(version).await?;
            let swapped = txn.get_versioned(&key).await?.is_some_and(|it| it.version == version);
            write_if(txn, swapped, &key, new.as_ref(), ttl).await?;
            report_version_swap(out, format, &key, swapped, None)?;
        }
    }
    Ok(1)
}

/// Like [`perform`], but outside a transaction. A write is repeated after each conflict, until the
/// client's timeout.
pub(super) async fn perform_autocommit(
    op: &Op,
    txns: &TxnClient,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    let result = autocommit(op, txns, format, out).await;
    txns.idle().await;
    result
}

async fn autocommit(
    op: &Op,
    txns: &TxnClient,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    let snapshot = async || {
        let ts = match op.read_ts() {
            Some(ts) => txns.check_not_future(ts).await.map(|()| ts),
            None => txns.timestamp().await,
        };
        ts.map(|ts| txns.snapshot(ts))
    };

    match op.clone() {
        Op::Get { key, bare, read } => {
            let pair = snapshot().await?.get_versioned(&key).await?;
            write_value(out, format, pair.ok_or_else(|| not_found(&key))?, bare, read.versions)?;
        }
        Op::Scan { range, limit, direction, keys_only, read } => {
            let scanner =
                snapshot().await?.scanner(scan_options(range, limit, direction, keys_only));
            let fields = Fields { value: !keys_only, version: read.versions };
            return print_scan(scanner, fields, format, out).await;
        }
        Op::Count { range, .. } => write_count(out, format, snapshot().await?.count(range).await?)?,
        Op::Ttl { key } => report_ttl(out, format, &key, txns.ttl(&key).await?)?,

        Op::Put { key, value, ttl } => {
            let commit_ts = match ttl {
                Some(ttl) => txns.put_with_ttl(key, value, ttl).await?,
                None => txns.put(key, value).await?,
            };
            write_commit(out, format, commit_ts)?;
        }
        Op::Delete { key } => write_commit(out, format, txns.delete(key).await?)?,
        Op::DeleteRange { range } => {
            let mut deleted = 0;
            return match delete_range(txns, range, &mut deleted).await {
                Ok(()) => Ok(deleted),
                Err(error) if deleted == 0 => Err(error.into()),
                Err(error) => Err(CliError::from(error)
                    .at(&format!("stopped after deleting {}", count(deleted, "key")))),
            };
        }
        Op::Expire { key, ttl } => {
            let commit_ts = txns.set_ttl(&key, ttl).await?.ok_or_else(|| not_found(&key))?;
            write_commit(out, format, commit_ts)?;
        }
        Op::Add { key, delta, ttl } => {
            let sum = match ttl {
                Some(ttl) => txns.add_with_ttl(&key, delta, ttl).await?,
                None => txns.add(&key, delta).await?,
            };
            write_value(out, format, counter(key, sum.value, sum.version), false, false)?;
        }
        Op::Cas { key, expected, new, ttl } => {
            let swap = async |txn: &mut Transaction| {
                let previous = txn.get(&key).await?;
                write_if(txn, previous == expected, &key, Some(&new), ttl).await?;
                Ok(previous)
            };
            let (previous, commit_ts) = txns.transaction_with_ts(swap).await?;
            report_swap(out, format, &key, previous == expected, previous.as_deref(), commit_ts)?;
        }
        Op::WriteIfVersion { key, version, new, ttl } => {
            let commit_ts = txns.put_if_version(&key, Some(version), new.as_deref(), ttl).await?;
            report_version_swap(out, format, &key, commit_ts.is_some(), commit_ts)?;
        }
    }
    Ok(1)
}

fn counter(key: Bytes, sum: i64, version: TimeStamp) -> VersionedPair {
    VersionedPair { key, value: sum.to_string().into(), version, deadline: None }
}

async fn put(
    txn: &mut Transaction,
    key: &Bytes,
    value: &Bytes,
    ttl: Option<Duration>,
) -> Result<(), Error> {
    match ttl {
        Some(ttl) => txn.put_with_ttl(key, value, ttl).await,
        None => txn.put(key, value).await,
    }
}

/// Sets or deletes `key` if its comparison has succeeded. Otherwise reports a conflict.
async fn write_if(
    txn: &mut Transaction,
    is_match: bool,
    key: &Bytes,
    new: Option<&Bytes>,
    ttl: Option<Duration>,
) -> Result<(), Error> {
    if !is_match {
        txn.report_conflict(key.clone());
        return Ok(());
    }
    match new {
        Some(value) => put(txn, key, value, ttl).await,
        None => txn.delete(key).await,
    }
}

/// Deletes the keys that `range` has at the start, in batches, and counts them in `deleted`.
async fn delete_range(
    txns: &TxnClient,
    mut range: KeyRange,
    deleted: &mut usize,
) -> Result<(), Error> {
    let snapshot = txns.snapshot(txns.timestamp().await?);
    loop {
        let limit = limits::CLIENT_ONE_PHASE_KEYS_MAX;
        let page = snapshot.scan_with(range.clone(), limit, Direction::Forward, true).await?;
        let next = page.get(limit - 1).map(|last| successor(&last.key));

        let deletions = page.into_iter().map(|pair| BulkChange::delete(pair.key)).collect();
        let mut bulk = BulkWrite::new(deletions, Existing::Overwrite);
        let result = bulk.run(txns).await;
        *deleted += bulk.written() as usize;
        result?;

        let Some(next) = next else { return Ok(()) };
        range.start = next;
    }
}

/// Commits `txn` and waits for its background work, so that no locks are left for other clients to
/// resolve.
pub(in crate::cli) async fn commit(
    txn: Transaction,
    txns: &TxnClient,
) -> Result<Option<TimeStamp>, Error> {
    let result = txn.commit().await;
    txns.idle().await;
    result
}
