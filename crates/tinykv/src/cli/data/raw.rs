//! Executes data commands with the raw API.

use std::io::Write;

use client::{Pair, RawClient};
use types::Code;

use super::{
    op::{Op, ReadArgs, scan_options},
    print::{Fields, not_found, print_scan, report_swap, report_ttl, write_count, write_value},
};
use crate::cli::{CliError, Format};

/// Executes a data command with the raw API and prints its result. Returns the number of pairs
/// printed for a scan, and 1 for any other command.
pub(super) async fn perform(
    op: &Op,
    raw: &RawClient,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    if op.read_ts().is_some() {
        return Err(txn_only("read a raw key at a timestamp"));
    }

    match op.clone() {
        Op::Get { read: ReadArgs { versions: true, .. }, .. }
        | Op::Scan { read: ReadArgs { versions: true, .. }, .. }
        | Op::WriteIfVersion { .. } => return Err(txn_only("use the version of a raw key")),
        Op::Add { .. } => return Err(txn_only("add to a raw key")),
        Op::Expire { .. } => return Err(txn_only("change only the TTL of a raw key")),

        Op::Get { key, bare, .. } => {
            let value = raw.get(&key).await?.ok_or_else(|| not_found(&key))?;
            write_value(out, format, Pair { key, value }.into(), bare, false)?;
        }
        Op::Scan { range, limit, direction, keys_only, .. } => {
            let scanner = raw.scanner(scan_options(range, limit, direction, keys_only));
            let fields = Fields { value: !keys_only, version: false };
            return print_scan(scanner, fields, format, out).await;
        }
        Op::Count { range, .. } => write_count(out, format, raw.count(range).await?)?,
        Op::Ttl { key } => report_ttl(out, format, &key, raw.ttl(&key).await?)?,

        Op::Put { key, value, ttl } => raw.put_with_ttl(key, value, ttl).await?,
        Op::Delete { key } => raw.delete(key).await?,
        Op::DeleteRange { range } => {
            raw.delete_range(range).await.map_err(|error| match error.code() {
                // Every region rejects the request for these reasons.
                Code::KeyModeConflict
                | Code::RoleMissing
                | Code::ReadOnlyStandby
                | Code::InvalidRequest => error.into(),
                _ => CliError::from(error).at("the range may be partly deleted"),
            })?;
        }
        Op::Cas { key, expected, new, ttl } => {
            let (swapped, previous) = raw.compare_and_swap(&key, expected, Some(new), ttl).await?;
            report_swap(out, format, &key, swapped, previous.as_deref(), None)?;
        }
    }
    Ok(1)
}

fn txn_only(action: &str) -> CliError {
    CliError::new(Code::Unsupported, format!("cannot {action}"))
        .with_cause("This command works only on transactional keys.")
        .with_remedy(
            "pass --txn, or type \\txn in the shell, unless the cluster holds only raw keys",
        )
}
