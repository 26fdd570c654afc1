//! Executes data commands with the transactional API, either in an open transaction or with
//! autocommit.

use std::io::Write;

use client::{Direction, Error, Kind, Transaction, TxnClient};
use types::{Bytes, Code, KeyRange, key::successor, limits};

use super::{
    op::{Op, scan_options},
    print::{not_found, print_scan, report_swap, write_value},
};
use crate::cli::{CliError, Format, output::count};

/// Executes a data command in `txn` and prints its result. Returns the number of keys read or
/// written.
///
/// # Errors
/// Returns an error if the transaction fails. Returns `Unsupported` for TTL commands, because they
/// work only on raw keys.
pub(in crate::cli) async fn perform(
    op: &Op,
    txn: &mut Transaction,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    match op.clone() {
        Op::Get { key, bare } => {
            let value = txn.get(key.clone()).await?.ok_or_else(|| not_found(&key))?;
            write_value(out, format, &key, &value, bare)?;
            Ok(1)
        }
        Op::Put { key, value, ttl: None } => {
            txn.put(key, value).await?;
            Ok(1)
        }
        Op::Delete { key } => {
            txn.delete(key).await?;
            Ok(1)
        }
        Op::DeleteRange { range } => Ok(txn.delete_range(range).await?),
        Op::Scan { range, limit, direction, keys_only } => {
            let scanner = txn.scanner(scan_options(range, limit, direction, keys_only));
            print_scan(scanner, keys_only, format, out).await
        }
        Op::Put { ttl: Some(_), .. } | Op::Cas { ttl: Some(_), .. } | Op::Ttl { .. } => {
            Err(raw_only("transactional keys do not support a TTL"))
        }
        Op::Cas { key, expected, new, ttl: None } => {
            // A pessimistic transaction must compare the latest value, not that of its snapshot.
            let previous = txn.get_for_update(key.clone()).await?;
            let previous = swap(txn, &key, previous, &expected, &new).await?;
            report_swap(out, format, &key, previous == expected, previous.as_deref())
        }
    }
}

/// Executes a data command in a new transaction. A write is repeated after each conflict, until
/// the client's timeout.
///
/// # Errors
/// Returns an error if [`perform`] or the commit fails.
pub(super) async fn perform_autocommit(
    op: &Op,
    txns: &TxnClient,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    let result = async {
        match op {
            Op::Put { key, value, ttl: None } => {
                txns.transaction(async |txn| txn.put(key.clone(), value.clone()).await).await?;
                Ok(1)
            }
            Op::Delete { key } => {
                txns.transaction(async |txn| txn.delete(key.clone()).await).await?;
                Ok(1)
            }
            Op::Cas { key, expected, new, ttl: None } => {
                let previous = txns
                    .transaction(async |txn| {
                        let previous = txn.get(key.clone()).await?;
                        swap(txn, key, previous, expected, new).await
                    })
                    .await?;
                report_swap(out, format, key, previous == *expected, previous.as_deref())
            }
            Op::DeleteRange { range } => {
                let mut deleted = 0;
                match delete_range(txns, range.clone(), &mut deleted).await {
                    Ok(()) => Ok(deleted),
                    Err(error) if deleted == 0 => Err(error.into()),
                    Err(error) => Err(CliError::from(error)
                        .at(&format!("stopped after deleting {}", count(deleted, "key")))),
                }
            }
            // The remaining commands write nothing, and a snapshot needs no validation.
            _ => perform(op, &mut txns.begin_optimistic().await?, format, out).await,
        }
    }
    .await;
    txns.idle().await;
    result
}

/// Sets `key` to `new` if its `previous` value is the expected one. Returns `previous`.
async fn swap(
    txn: &mut Transaction,
    key: &Bytes,
    previous: Option<Bytes>,
    expected: &Option<Bytes>,
    new: &Bytes,
) -> Result<Option<Bytes>, Error> {
    if previous == *expected {
        txn.put(key.clone(), new.clone()).await?;
    } else {
        txn.report_conflict(key.clone());
    }
    Ok(previous)
}

/// Deletes the keys that `range` has at the start, in batches, and counts them in `deleted`.
async fn delete_range(
    txns: &TxnClient,
    mut range: KeyRange,
    deleted: &mut usize,
) -> Result<(), Error> {
    let snapshot = txns.snapshot(txns.timestamp().await?);
    loop {
        let limit = limits::CLIENT_SCAN_PAGE;
        let page = snapshot.scan_with(range.clone(), limit, Direction::Forward, true).await?;
        let Some(last) = page.last() else { return Ok(()) };

        // A large batch can lose every race against a busy key, so a conflict halves the batch.
        let mut batches = vec![&page[..]];
        while let Some(batch) = batches.pop() {
            let delete = async |txn: &mut Transaction| {
                for pair in batch {
                    txn.delete(pair.key.clone()).await?;
                }
                Ok(())
            };
            let result = if batch.len() == 1 {
                txns.transaction(delete).await
            } else {
                let mut txn = txns.begin().await?;
                delete(&mut txn).await?;
                commit(txn, txns).await.map(drop)
            };

            match result {
                Ok(()) => *deleted += batch.len(),
                Err(error) if error.kind() == Kind::Conflict && batch.len() > 1 => {
                    let (first, second) = batch.split_at(batch.len() / 2);
                    batches.extend([second, first]);
                }
                Err(error) => return Err(error),
            }
        }

        if page.len() < limit {
            return Ok(());
        }
        range.start = successor(&last.key);
    }
}

/// Commits `txn` and waits for its background work, so that no locks are left for other clients to
/// resolve.
pub(in crate::cli) async fn commit(
    txn: Transaction,
    txns: &TxnClient,
) -> Result<Option<types::TimeStamp>, Error> {
    let result = txn.commit().await;
    txns.idle().await;
    result
}

fn raw_only(message: &str) -> CliError {
    CliError::new(Code::Unsupported, message)
        .with_cause("This command works only on raw keys.")
        .with_remedy("use a raw key: pass --raw, or type \\raw in the shell")
}
