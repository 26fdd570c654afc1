//! Reads of one snapshot over the connections that raw requests use: `KvGet`, which `txn-read` measures, and queries of SQL
//! layers for one row, which `sql-point` and `sql-index` do.
//!
//! They are as cheap to ask as raw gets. Only what is locked leaves this path: our client finds out what became of the
//! lock's transaction, and reads the key.

use bytes::Bytes;
use client::{KeyLayout, Snapshot};
use proto::{coprocessor, kvrpcpb};

use super::response::Answer;
use crate::{
    error::OpError,
    generator::{keys::Dataset, workload::Ask},
};

/// As of when keys are read, and how.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotReads {
    /// Commits up to this one are seen.
    pub(super) version: u64,
    pub(super) ask: Ask,
    /// Who reads what is locked, and how keys look to him. `None`: nothing is ever locked there.
    client: Option<(Snapshot, KeyLayout)>,
}

impl SnapshotReads {
    /// Reads of `snapshot` with request keys of this layout.
    pub(super) fn new(snapshot: Snapshot, layout: KeyLayout, ask: Ask) -> SnapshotReads {
        SnapshotReads { version: snapshot.version().0, ask, client: Some((snapshot, layout)) }
    }

    /// Of a server that stores nothing.
    pub(crate) fn of_nothing() -> SnapshotReads {
        SnapshotReads { version: 1, ask: Ask::Get, client: None }
    }
}

/// Reads a key that was found locked.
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
        None => dataset.absent(key),
    }
}

/// What the answer to a read says.
pub(super) fn read_answer(dataset: &Dataset, key: &[u8], response: kvrpcpb::GetResponse) -> Answer {
    if let Some(error) = response.region_error {
        return Answer::RegionError(error);
    }
    Answer::Done(match response.error {
        Some(error) if error.locked.is_some() => Err(OpError::Locked),
        Some(error) => Err(OpError::Refused(format!("{error:?}"))),
        None if response.not_found => dataset.absent(key),
        None => dataset.verify(key, &response.value),
    })
}

/// What the answer to a query says.
pub(super) fn query_answer(
    dataset: &Dataset,
    key: &[u8],
    response: coprocessor::Response,
) -> Answer {
    if let Some(error) = response.region_error {
        return Answer::RegionError(error);
    }
    if response.locked.is_some() {
        return Answer::Done(Err(OpError::Locked));
    }
    if !response.other_error.is_empty() {
        return Answer::Done(Err(OpError::Refused(response.other_error)));
    }
    Answer::Done(match dataset.stored().map(|stored| stored.answered(response.data)) {
        Some(Ok(Some(value))) => dataset.verify_bare(key, &value),
        Some(Ok(None)) => dataset.absent(key),
        Some(Err(_)) | None => Err(OpError::Mismatch),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::keys::Values;

    #[test]
    fn a_read_is_right_only_with_the_value_of_its_key() {
        let dataset = Dataset::new(b"", 2, 64);
        let mut rng = fastrand::Rng::with_seed(1);
        let value = Values::new(64, &mut rng).build(&dataset.key(1), &mut rng);
        let judge = |index, response| read_answer(&dataset, &dataset.key(index), response);
        let done = |answer| match answer {
            Answer::Done(result) => result,
            Answer::RegionError(error) => panic!("{error:?}"),
        };
        let found = kvrpcpb::GetResponse { value, ..Default::default() };
        assert_eq!(done(judge(1, found.clone())), Ok(()));
        assert_eq!(done(judge(0, found)), Err(OpError::Mismatch));
        let missing = kvrpcpb::GetResponse { not_found: true, ..Default::default() };
        assert_eq!(done(judge(1, missing.clone())), Err(OpError::Missing));
        assert_eq!(done(judge(2, missing)), Ok(()), "its insertion may be under way");
        let error =
            |error| kvrpcpb::GetResponse { error: Some(Box::new(error)), ..Default::default() };
        let locked = kvrpcpb::KeyError { locked: Some(Box::default()), ..Default::default() };
        assert_eq!(done(judge(1, error(locked))), Err(OpError::Locked));
        let aborted = kvrpcpb::KeyError { abort: "no".into(), ..Default::default() };
        assert!(matches!(done(judge(1, error(aborted))), Err(OpError::Refused(_))));
    }
}
