//! Checks TiKV responses, for both unary and batched connections.

use proto::{errorpb, kvrpcpb};

use crate::{error::OpError, generator::keys::Dataset};

/// The outcome of checking a response.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The request has finished with this result.
    Done(Result<(), OpError>),
    /// The request must be retried, with a new route or after a backoff.
    RegionError(Box<errorpb::Error>),
}

pub(super) fn check_raw_get(
    dataset: &Dataset,
    key: &[u8],
    response: kvrpcpb::RawGetResponse,
) -> Outcome {
    if let Some(error) = response.region_error {
        return Outcome::RegionError(error);
    }
    Outcome::Done(if !response.error.is_empty() {
        Err(OpError::Rejected(response.error))
    } else if response.not_found {
        dataset.verify_absent(key)
    } else {
        dataset.verify(key, &response.value)
    })
}

pub(super) fn check_raw_put(response: kvrpcpb::RawPutResponse) -> Outcome {
    check_write(response.region_error, response.error)
}

pub(super) fn check_write(region_error: Option<Box<errorpb::Error>>, error: String) -> Outcome {
    match region_error {
        Some(error) => Outcome::RegionError(error),
        None if error.is_empty() => Outcome::Done(Ok(())),
        None => Outcome::Done(Err(OpError::Rejected(error))),
    }
}

pub(super) fn check_raw_scan(dataset: &Dataset, response: kvrpcpb::RawScanResponse) -> Outcome {
    if let Some(error) = response.region_error {
        return Outcome::RegionError(error);
    }
    if response.kvs.is_empty() {
        return Outcome::Done(Err(OpError::Missing));
    }
    Outcome::Done(response.kvs.iter().try_for_each(|pair| match &pair.error {
        Some(error) => Err(OpError::Rejected(error.abort.clone())),
        None => dataset.verify(&pair.key, &pair.value),
    }))
}
