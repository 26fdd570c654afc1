//! Routes the requests for which the client has no operation, with the client's region cache.

use bytes::Bytes;
use client::{Client, KeyLayout, backoff::Backoff, request::Target, wire};
use proto::{errorpb, kvrpcpb};

use crate::error::OpError;

/// The maximum number of attempts. Their backoff lasts several seconds, which covers an election.
const ATTEMPTS_MAX: u32 = 12;

/// A store's response to one attempt.
#[derive(Debug, PartialEq)]
pub enum Attempt<T> {
    /// The store has served the request.
    Done(T),
    /// The request must be retried, with a new route or after a backoff.
    RegionError(Box<errorpb::Error>),
}

/// Calls `send` with the leader of the region that contains the request key `key`, and with the
/// request's context. Retries after region errors.
///
/// # Errors
/// Returns the error of `send`, or the last region error.
pub async fn send_to_region<T>(
    client: &Client,
    layout: KeyLayout,
    key: &Bytes,
    send: impl AsyncFn(&Target, kvrpcpb::Context) -> Result<Attempt<T>, OpError>,
) -> Result<T, OpError> {
    let mut backoff = Backoff::new(crc32c::crc32c(key).into());
    let mut attempts = 0;
    loop {
        let target = client.locate(layout, key).await?.target;
        let error = match send(&target, wire::context(&target.context, layout)).await {
            Ok(Attempt::Done(response)) => return Ok(response),
            Ok(Attempt::RegionError(error)) => *error,
            Err(error) => {
                if matches!(error, OpError::Rpc(_)) {
                    client.on_store_failure(&target);
                }
                return Err(error);
            }
        };

        attempts += 1;
        if attempts == ATTEMPTS_MAX {
            return Err(OpError::Region(error.message));
        }
        let reason = client.on_region_error(&target, error)?;
        tokio::time::sleep(backoff.next(reason)).await;
    }
}
