//! Snapshot reads over the same connections as raw requests: `KvGet` for `txn-read`, and SQL point
//! queries for `sql-point` and `sql-index`.
//!
//! These reads cost the load generator no more than raw gets. Only a read that encounters a lock
//! leaves this fast path. The tinykv client then resolves the lock and reads the key.

use bytes::Bytes;
use client::{KeyLayout, Snapshot};
use proto::{coprocessor, kvrpcpb};

use super::response::Outcome;
use crate::{
    error::OpError,
    generator::{keys::Dataset, workload::ReadMethod},
};

/// The timestamp and method used for snapshot reads.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotReads {
    /// The snapshot timestamp. Reads see all commits at or before it.
    pub(super) version: u64,
    pub(super) read_method: ReadMethod,
    /// The client snapshot used to read locked keys, and the layout that converts request keys to
    /// user keys. `None` for the echo server, which has no locks.
    client: Option<(Snapshot, KeyLayout)>,
}

impl SnapshotReads {
    /// Returns the parameters for reading at `snapshot`, with request keys in `layout`.
    pub(super) fn new(
        snapshot: Snapshot,
        layout: KeyLayout,
        read_method: ReadMethod,
    ) -> SnapshotReads {
        SnapshotReads {
            version: snapshot.version().0,
            read_method,
            client: Some((snapshot, layout)),
        }
    }

    /// Returns the parameters for KvGet reads from the echo server, which has no data or locks.
    pub(crate) fn for_echo() -> SnapshotReads {
        SnapshotReads { version: 1, read_method: ReadMethod::Get, client: None }
    }
}

/// Reads and verifies a locked key through the tinykv client, which resolves the lock.
pub(super) async fn read_locked(
    reads: Option<&SnapshotReads>,
    dataset: &Dataset,
    key: &Bytes,
) -> Result<(), OpError> {
    let client = reads.and_then(|reads| reads.client.as_ref());
    let (snapshot, layout) = client.ok_or(OpError::Locked)?;
    let user_key = layout.user_key(key).unwrap_or_default();
    match snapshot.get(user_key).await? {
        Some(value) => dataset.verify(key, &value),
        None => dataset.verify_absent(key),
    }
}

/// Checks a `KvGet` response.
pub(super) fn check_kv_get(
    dataset: &Dataset,
    key: &[u8],
    response: kvrpcpb::GetResponse,
) -> Outcome {
    if let Some(error) = response.region_error {
        return Outcome::RegionError(error);
    }
    Outcome::Done(match response.error {
        Some(error) if error.locked.is_some() => Err(OpError::Locked),
        Some(error) => Err(OpError::Rejected(format!("{error:?}"))),
        None if response.not_found => dataset.verify_absent(key),
        None => dataset.verify(key, &response.value),
    })
}

/// Checks the coprocessor response to a point query.
pub(super) fn check_query(
    dataset: &Dataset,
    key: &[u8],
    response: coprocessor::Response,
) -> Outcome {
    if let Some(error) = response.region_error {
        return Outcome::RegionError(error);
    }
    if response.locked.is_some() {
        return Outcome::Done(Err(OpError::Locked));
    }
    if !response.other_error.is_empty() {
        return Outcome::Done(Err(OpError::Rejected(response.other_error)));
    }
    Outcome::Done(
        match dataset.table_part().map(|table_part| table_part.decode_value(response.data)) {
            Some(Ok(Some(value))) => dataset.verify_bare(key, &value),
            Some(Ok(None)) => dataset.verify_absent(key),
            Some(Err(_)) | None => Err(OpError::Mismatch),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::keys::Values;

    #[test]
    fn kv_get_succeeds_only_with_matching_value() {
        let dataset = Dataset::new(b"", 2, 64);
        let mut rng = fastrand::Rng::with_seed(1);
        let value = Values::new(64, &mut rng).build(&dataset.key(1), &mut rng);
        let check = |index, response| check_kv_get(&dataset, &dataset.key(index), response);
        let done = |outcome| match outcome {
            Outcome::Done(result) => result,
            Outcome::RegionError(error) => panic!("{error:?}"),
        };

        let found = kvrpcpb::GetResponse { value, ..Default::default() };
        assert_eq!(done(check(1, found.clone())), Ok(()));
        assert_eq!(done(check(0, found)), Err(OpError::Mismatch));

        let missing = kvrpcpb::GetResponse { not_found: true, ..Default::default() };
        assert_eq!(done(check(1, missing.clone())), Err(OpError::Missing));
        assert_eq!(done(check(2, missing)), Ok(()), "a key beyond the loaded range may be absent");

        let error =
            |error| kvrpcpb::GetResponse { error: Some(Box::new(error)), ..Default::default() };
        let locked = kvrpcpb::KeyError { locked: Some(Box::default()), ..Default::default() };
        assert_eq!(done(check(1, error(locked))), Err(OpError::Locked));
        let aborted = kvrpcpb::KeyError { abort: "no".into(), ..Default::default() };
        assert!(matches!(done(check(1, error(aborted))), Err(OpError::Rejected(_))));
    }
}
