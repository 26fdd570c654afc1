//! Batched timestamp requests to the TSO.
//!
//! One task owns the stream to the scheduler. Callers that arrive while a request is in flight are
//! batched into the next request, so even a thousand callers cost one request per round trip. The
//! response contains the highest timestamp of a contiguous batch, and each caller gets a distinct
//! timestamp from that batch.
//!
//! Invariant: a caller's timestamp is allocated after the caller asked for it. A caller therefore
//! never joins a request that is already in flight.

use std::sync::{Arc, OnceLock};

use proto::pdpb::{self, pd_client::PdClient};
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};
use types::{TimeStamp, limits};

use super::{
    dial,
    failover::Failover,
    scheduler::{self, Scheduler},
};
use crate::{Error, Result};

type Waiter = oneshot::Sender<Result<TimeStamp>>;

/// The TSO client. Its background task starts on first use and stops when the client is dropped.
#[derive(Debug)]
pub(super) struct TimestampOracle {
    scheduler: Arc<Scheduler>,
    waiters: OnceLock<mpsc::Sender<Waiter>>,
}

impl TimestampOracle {
    pub(super) fn new(scheduler: Arc<Scheduler>) -> TimestampOracle {
        TimestampOracle { scheduler, waiters: OnceLock::new() }
    }

    /// Fetches a unique timestamp.
    pub(super) async fn get(&self) -> Result<TimeStamp> {
        let stopped = || Error::Scheduler {
            code: types::Code::SchedulerUnreachable,
            message: "the TSO client task has stopped".to_owned(),
        };
        let (waiter, response) = oneshot::channel();
        self.waiters().send(waiter).await.map_err(|_| stopped())?;
        response.await.map_err(|_| stopped())?
    }

    /// Returns the queue of the background task, and starts the task on first use.
    fn waiters(&self) -> &mpsc::Sender<Waiter> {
        self.waiters.get_or_init(|| {
            let (waiters, queue) = mpsc::channel(limits::CLIENT_TIMESTAMPS_WAITING_MAX);
            tokio::spawn(serve(Arc::clone(&self.scheduler), queue));
            waiters
        })
    }
}

/// An open TSO stream to one scheduler member.
struct Stream {
    address: Arc<str>,
    requests: mpsc::Sender<pdpb::TsoRequest>,
    responses: Streaming<pdpb::TsoResponse>,
}

/// Serves waiting callers in batches until the client is dropped.
async fn serve(scheduler: Arc<Scheduler>, mut queue: mpsc::Receiver<Waiter>) {
    let mut stream = None;
    let mut waiters = Vec::new();
    while queue.recv_many(&mut waiters, limits::CLIENT_TIMESTAMPS_WAITING_MAX).await > 0 {
        match fetch(&scheduler, &mut stream, waiters.len()).await {
            Ok(last) => {
                let first = last.0 + 1 - waiters.len() as u64;
                for (waiter, timestamp) in waiters.drain(..).zip(first..) {
                    // If the caller is no longer waiting, its timestamp goes unused.
                    let _ = waiter.send(Ok(TimeStamp(timestamp)));
                }
            }
            Err(error) => {
                for waiter in waiters.drain(..) {
                    let _ = waiter.send(Err(error.clone()));
                }
            }
        }
    }
}

/// Fetches `count` timestamps and returns the highest. Uses the open stream if it still works. If
/// not, opens a new stream to any member that responds.
async fn fetch(
    scheduler: &Scheduler,
    stream: &mut Option<Stream>,
    count: usize,
) -> Result<TimeStamp> {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let mut failover = Failover::new(scheduler);

    // Try the open stream first.
    if let Some(open) = stream {
        let address = open.address.to_string();
        let attempt_timeout = failover.attempt_timeout();
        match scheduler.attempt(&address, attempt_timeout, exchange(scheduler, open, count)).await {
            Some(Ok(last)) => {
                scheduler.record_response(&address).await;
                return Ok(last);
            }
            Some(Err(TsoError::Rejected(error))) => failover.on_rejected(address, error)?,
            // The stream may have broken while it was idle, so reconnect without counting this as a
            // failure.
            Some(Err(TsoError::Unavailable(_))) => {}
            None => failover.on_timeout(address, attempt_timeout),
        }
        *stream = None;
    }

    // Open a new stream to each member in turn.
    loop {
        let (address, attempt_timeout) = failover.next().await?;
        match scheduler.attempt(&address, attempt_timeout, open(scheduler, &address, count)).await {
            Some(Ok((new, last))) => {
                scheduler.record_response(&new.address).await;
                *stream = Some(new);
                return Ok(last);
            }
            Some(Err(TsoError::Rejected(error))) => failover.on_rejected(address, error)?,
            Some(Err(TsoError::Unavailable(reason))) => failover.on_unavailable(address, reason),
            None => failover.on_timeout(address, attempt_timeout),
        }
    }
}

/// A failed TSO request to one member.
enum TsoError {
    /// The member is unavailable, so the request should be retried on another member.
    Unavailable(String),
    /// The request was rejected or the response was invalid.
    Rejected(Error),
}

impl From<Status> for TsoError {
    fn from(status: Status) -> TsoError {
        // A PD member that is not the leader ends a TSO stream with the status `Unknown`.
        if scheduler::should_fail_over(&status) || status.code() == tonic::Code::Unknown {
            TsoError::Unavailable(dial::reason(&status))
        } else {
            TsoError::Rejected(scheduler::status_to_error(&status))
        }
    }
}

impl From<Error> for TsoError {
    fn from(error: Error) -> TsoError {
        TsoError::Rejected(error)
    }
}

/// Opens a stream, and fetches its first `count` timestamps.
async fn open(
    scheduler: &Scheduler,
    address: &str,
    count: u32,
) -> Result<(Stream, TimeStamp), TsoError> {
    let channel = scheduler.channel(address)?;
    // At most one request is in flight at a time.
    let (requests, outgoing) = mpsc::channel(1);

    // The call waits for the response headers, which PD sends only with its first response.
    requests.try_send(request(scheduler, count)).map_err(|_| closed())?;
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let responses = PdClient::new(channel).tso(outgoing).await?.into_inner();

    let mut stream = Stream { address: address.into(), requests, responses };
    let last = receive(&mut stream, count).await?;
    Ok((stream, last))
}

async fn exchange(
    scheduler: &Scheduler,
    stream: &mut Stream,
    count: u32,
) -> Result<TimeStamp, TsoError> {
    stream.requests.send(request(scheduler, count)).await.map_err(|_| closed())?;
    receive(stream, count).await
}

fn request(scheduler: &Scheduler, count: u32) -> pdpb::TsoRequest {
    pdpb::TsoRequest { header: scheduler.header(), count, ..pdpb::TsoRequest::default() }
}

fn closed() -> TsoError {
    TsoError::Unavailable("the TSO stream was closed".to_owned())
}

async fn receive(stream: &mut Stream, count: u32) -> Result<TimeStamp, TsoError> {
    let response = stream.responses.message().await?.ok_or_else(closed)?;
    scheduler::check(response.header.as_ref())?;
    last_timestamp(&response, count).map_err(|what| {
        TsoError::Rejected(Error::BadAnswer {
            who: format!("the scheduler at {}", stream.address),
            what,
        })
    })
}

/// Validates the response to a request for `count` timestamps, and returns the highest timestamp.
fn last_timestamp(response: &pdpb::TsoResponse, count: u32) -> Result<TimeStamp, String> {
    let timestamp = response.timestamp.ok_or("missing timestamp")?;
    if response.count != count {
        return Err(format!("got {} timestamps, expected {count}", response.count));
    }

    let physical = timestamp.physical;
    let logical = timestamp.logical;
    let (Ok(physical), Ok(logical)) = (u64::try_from(physical), u64::try_from(logical)) else {
        return Err(format!("negative timestamp {physical}.{logical}"));
    };

    // All timestamps in a batch must have the same physical part.
    if logical >= types::timestamp::LOGICAL_END
        || physical >> 46 != 0
        || logical + 1 < u64::from(count)
    {
        return Err(format!(
            "timestamp {physical}.{logical} is not a valid end for a batch of {count}"
        ));
    }

    Ok(TimeStamp::compose(physical, logical))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(count: u32, physical: i64, logical: i64) -> pdpb::TsoResponse {
        let timestamp = Some(pdpb::Timestamp { physical, logical, suffix_bits: 0 });
        pdpb::TsoResponse { header: None, count, timestamp }
    }

    #[test]
    fn invalid_tso_responses_are_rejected() {
        assert_eq!(last_timestamp(&response(3, 1000, 2), 3), Ok(TimeStamp::compose(1000, 2)));
        for invalid in [
            response(2, 1000, 2),
            response(3, 1000, 1),
            response(3, 1000, 1 << 18),
            response(3, -1, 2),
            response(3, 1 << 46, 2),
            pdpb::TsoResponse { count: 3, ..Default::default() },
        ] {
            assert!(last_timestamp(&invalid, 3).is_err(), "{invalid:?}");
        }
    }
}
