//! Checks TiKV responses, for both unary and batched connections.

use proto::{errorpb, kvrpcpb};

use crate::{error::OpError, generator::keys::Dataset};

/// The outcome of checking a response.
#[derive(Debug)]
pub(super) enum Answer {
    /// The request has finished with this result.
    Done(Result<(), OpError>),
    /// The request must be retried, with a new route or after a backoff.
    RegionError(Box<errorpb::Error>),
}

pub(super) fn get_answer(
    dataset: &Dataset,
    key: &[u8],
    response: kvrpcpb::RawGetResponse,
) -> Answer {
    if let Some(error) = response.region_error {
        return Answer::RegionError(error);
    }
    Answer::Done(if !response.error.is_empty() {
        Err(OpError::Refused(response.error))
    } else if response.not_found {
        dataset.absent(key)
    } else {
        dataset.verify(key, &response.value)
    })
}

pub(super) fn put_answer(response: kvrpcpb::RawPutResponse) -> Answer {
    written(response.region_error, response.error)
}

pub(super) fn written(region_error: Option<Box<errorpb::Error>>, error: String) -> Answer {
    match region_error {
        Some(error) => Answer::RegionError(error),
        None if error.is_empty() => Answer::Done(Ok(())),
        None => Answer::Done(Err(OpError::Refused(error))),
    }
}

pub(super) fn scan_answer(dataset: &Dataset, response: kvrpcpb::RawScanResponse) -> Answer {
    if let Some(error) = response.region_error {
        return Answer::RegionError(error);
    }
    if response.kvs.is_empty() {
        return Answer::Done(Err(OpError::Missing));
    }
    Answer::Done(response.kvs.iter().try_for_each(|pair| match &pair.error {
        Some(error) => Err(OpError::Refused(error.abort.clone())),
        None => dataset.verify(&pair.key, &pair.value),
    }))
}
