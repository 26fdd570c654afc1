//! Executes data commands with the raw API.

use std::io::Write;

use client::{RawClient, TimeToLive};
use types::Code;

use super::{
    op::{Op, scan_options},
    print::{not_found, print_scan, report_swap, write_ttl, write_value},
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
    match op.clone() {
        Op::Get { key, bare } => {
            let value = raw.get(key.clone()).await?.ok_or_else(|| not_found(&key))?;
            write_value(out, format, &key, &value, bare)?;
            Ok(1)
        }
        Op::Put { key, value, ttl } => {
            raw.put_with_ttl(key, value, ttl).await?;
            Ok(1)
        }
        Op::Delete { key } => {
            raw.delete(key).await?;
            Ok(1)
        }
        Op::DeleteRange { range } => {
            raw.delete_range(range).await.map_err(|error| match error.code() {
                // Every region rejects the request for these reasons.
                Code::KeyModeConflict
                | Code::RoleMissing
                | Code::ReadOnlyStandby
                | Code::InvalidRequest => error.into(),
                _ => CliError::from(error).at("the range may be partly deleted"),
            })?;
            Ok(1)
        }
        Op::Ttl { key } => {
            let seconds = match raw.ttl(key.clone()).await? {
                TimeToLive::NotFound => return Err(not_found(&key)),
                TimeToLive::Forever => None,
                TimeToLive::Seconds(seconds) => Some(seconds),
            };
            write_ttl(out, format, &key, seconds)?;
            Ok(1)
        }
        Op::Cas { key, expected, new, ttl } => {
            let (swapped, previous) =
                raw.compare_and_swap(key.clone(), expected, Some(new), ttl).await?;
            report_swap(out, format, &key, swapped, previous.as_deref())
        }
        Op::Scan { range, limit, direction, keys_only } => {
            let scanner = raw.scanner(scan_options(range, limit, direction, keys_only));
            print_scan(scanner, keys_only, format, out).await
        }
    }
}
