//! Deletes a range of keys.
//!
//! A transaction holds all keys that it deletes in memory. It therefore measures the range first,
//! and keeps no key until the range is known to fit.

use client::{Direction, Kind, Transaction, VersionedPair};
use http::StatusCode;
use rpc::net::web_guard::Problem;
use types::{Bytes, Code, KeyRange, key::successor, limits};

use crate::{admission::Reservation, cluster::Target, error::Failure, scan::Scan};

/// The memory of a deleted key in the write buffer and in the commit, besides copies of its bytes.
const KEY_OVERHEAD_BYTES: usize = 512;

/// A range deletion.
#[derive(Clone, Debug)]
pub(crate) struct DeleteRange {
    pub(crate) range: KeyRange,
    /// The maximum number of keys to delete. Without it, a range that is too large is an error.
    /// Only a deletion that is alone in its transaction has a limit.
    pub(crate) limit: Option<usize>,
}

/// The result of a [`DeleteRange`].
#[derive(Debug)]
pub(crate) struct Deleted {
    pub(crate) count: u64,
    /// Whether keys remain in the range, if the deletion has a limit.
    pub(crate) has_more: Option<bool>,
}

/// The keys that the range deletions of one transaction have found so far.
#[derive(Debug, Default)]
pub(crate) struct DeletedSize {
    keys: usize,
    bytes: usize,
}

impl DeleteRange {
    /// Buffers the deletion in `txn`, and adds its keys to `total`.
    pub(crate) async fn apply(
        &self,
        target: &Target,
        txn: &mut Transaction,
        total: &mut DeletedSize,
        memory: &mut Reservation,
    ) -> Result<Deleted, Failure> {
        let keys_max = self.limit.unwrap_or(limits::HTTP_DELETE_KEYS_MAX);
        let scan = Scan {
            range: self.range.clone(),
            after: None,
            limit: keys_max - total.keys,
            direction: Direction::Forward,
            keys_only: true,
        };

        // The transaction does not scan itself, because its locks would then compare the values.
        let scanner = target.txn().snapshot(txn.start_ts()).scanner(scan.options());
        let mut last = Bytes::new();
        let mut needed = 0;
        let measure = |VersionedPair { key, .. }| {
            if total.bytes + key.len() > limits::HTTP_DELETE_BYTES_MAX {
                return Ok(false);
            }
            total.keys += 1;
            total.bytes += key.len();
            needed += KEY_OVERHEAD_BYTES + 3 * key.len();
            last = key;
            Ok(true)
        };
        let fits = scan.visit(target, scanner, usize::MAX, measure).await?;
        let range = match self.limit {
            _ if fits => scan.range,
            Some(_) => KeyRange::new(scan.range.start, successor(&last)),
            None => return Err(too_large().into()),
        };

        memory.grow(needed)?;
        let count = target.read(txn.delete_range(range)).await? as u64;
        Ok(Deleted { count, has_more: self.limit.map(|_| !fits) })
    }

    /// Deletes raw keys. The stores neither count them nor delete them atomically.
    pub(crate) async fn run_raw(&self, target: &Target) -> Result<Deleted, Failure> {
        let count = target.read(target.raw().count(self.range.clone())).await?;
        match target.raw().delete_range(self.range.clone()).await {
            Ok(()) => Ok(Deleted { count, has_more: None }),
            // Other regions may have deleted their keys, so the request may have had an effect.
            Err(error) if error.kind() == Kind::Unavailable => {
                let operation = "a range deletion".to_owned();
                Err(client::Error::Undetermined { operation, reason: error.to_string() }.into())
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn too_large() -> Problem {
    let keys = limits::HTTP_DELETE_KEYS_MAX;
    let bytes = limits::HTTP_DELETE_BYTES_MAX;
    let detail = format!("cannot delete more than {keys} keys, or {bytes} bytes of keys, at once");
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, Code::InvalidRequest, detail)
        .with_cause("A range deletion is one transaction. Nothing was deleted.")
        .with_remedy(
            "repeat POST /api/v1/delete_range with a limit until more is false, or run `tinykv \
             delete --prefix`",
        )
}
