//! Executes data commands with the transactional API, either in an open transaction or with
//! autocommit.

use std::io::Write;

use client::{Direction, Error, Kind, Transaction, TxnClient};
use types::{Bytes, Code, limits};

use super::{
    CliError, Format,
    data::{self, Op},
};

/// A conflict usually changes the value, so the second attempt of a compare-and-swap ends with a
/// mismatch.
const SWAP_ATTEMPTS_MAX: u32 = 10;

/// Executes a data command in `txn` and prints its result. Returns the number of keys read or
/// written. A range deletion deletes at most one scan page of keys.
///
/// # Errors
/// Returns an error if the transaction fails. Returns `Unsupported` for TTL commands, because they
/// work only on raw keys.
pub(super) async fn perform(
    op: &Op,
    txn: &mut Transaction,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    match op.clone() {
        Op::Get { key, bare } => {
            let value = txn.get(key.clone()).await?.ok_or_else(|| data::not_found(&key))?;
            data::write_value(out, format, &key, &value, bare)?;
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
        Op::DeleteRange { range } => {
            let page = limits::CLIENT_SCAN_PAGE;
            let found = txn.scan_with(range, page, Direction::Forward, true).await?;
            for pair in &found {
                txn.delete(pair.key.clone()).await?;
            }
            Ok(found.len())
        }
        Op::Scan { range, limit, direction, keys_only } => {
            let scanner = txn.scanner(data::scan_options(range, limit, direction, keys_only));
            data::print_scan(scanner, keys_only, format, out).await
        }
        Op::Put { ttl: Some(_), .. } | Op::Cas { ttl: Some(_), .. } | Op::Ttl { .. } => {
            Err(raw_only("transactional keys do not support a TTL"))
        }
        Op::Cas { key, expected, new, ttl: None } => {
            let previous = swap(txn, &key, &expected, &new).await?;
            data::report_swap(out, format, &key, previous == expected, previous.as_deref())
        }
    }
}

/// Executes a data command in a new transaction, and commits the transaction.
///
/// # Errors
/// Returns an error if [`perform`] or the commit fails.
pub(super) async fn perform_autocommit(
    op: &Op,
    txns: &TxnClient,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    if let Op::Cas { key, expected, new, ttl: None } = op {
        let previous = commit_swap(txns, key, expected, new).await?;
        return data::report_swap(out, format, key, previous == *expected, previous.as_deref());
    }

    let mut total = 0;
    loop {
        let mut txn = txns.begin().await?;
        let pairs = perform(op, &mut txn, format, out).await?;
        commit(txn, txns).await?;
        total += pairs;
        // Transactions have a size limit, so a large range deletion uses one transaction per scan
        // page.
        if !matches!(op, Op::DeleteRange { .. }) || pairs < limits::CLIENT_SCAN_PAGE {
            return Ok(total);
        }
    }
}

/// Sets `key` to `new` if its value is `expected`. Returns the previous value.
async fn swap(
    txn: &mut Transaction,
    key: &Bytes,
    expected: &Option<Bytes>,
    new: &Bytes,
) -> Result<Option<Bytes>, Error> {
    let previous = txn.get(key.clone()).await?;
    if previous == *expected {
        txn.put(key.clone(), new.clone()).await?;
    } else {
        txn.report_conflict(key.clone());
    }
    Ok(previous)
}

/// Runs [`swap`] in a new transaction. After a conflict, a new transaction compares again.
async fn commit_swap(
    txns: &TxnClient,
    key: &Bytes,
    expected: &Option<Bytes>,
    new: &Bytes,
) -> Result<Option<Bytes>, Error> {
    let mut attempts = 1;
    loop {
        let mut txn = txns.begin().await?;
        let previous = swap(&mut txn, key, expected, new).await?;
        match commit(txn, txns).await {
            Err(error) if error.kind() == Kind::Conflict && attempts < SWAP_ATTEMPTS_MAX => {
                attempts += 1;
            }
            committed => return committed.map(|_| previous),
        }
    }
}

/// Commits `txn` and waits for its background work, so that no locks are left for other clients to
/// resolve.
pub(super) async fn commit(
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
