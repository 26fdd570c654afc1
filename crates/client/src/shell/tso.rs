//! Batched timestamp requests to the TSO.
//!
//! One task owns the stream to the scheduler. Callers that arrive while a request is in flight are
//! batched into the next request, so even a thousand callers cost one request per round trip. The
//! response contains the highest timestamp of a contiguous batch, and each caller gets a distinct
//! timestamp from that batch.
//!
//! Invariant: a caller's timestamp is allocated after the caller requested it. A request therefore
//! never serves callers that arrived after it was sent.

use std::sync::{Arc, OnceLock};

use proto::pdpb::{self, pd_client::PdClient};
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};
use types::{TimeStamp, limits};

use super::{
    dial,
    scheduler::{self, Scheduler},
    search::Search,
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
        let waiters = self.waiters.get_or_init(|| {
            let (waiters, queue) = mpsc::channel(limits::CLIENT_TIMESTAMPS_WAITING_MAX);
            tokio::spawn(serve(Arc::clone(&self.scheduler), queue));
            waiters
        });
        let gone = || Error::Scheduler {
            code: types::Code::SchedulerUnreachable,
            message: "the TSO client task has stopped".to_owned(),
        };
        let (waiter, answer) = oneshot::channel();
        waiters.send(waiter).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

/// An open TSO stream to one scheduler member.
struct Stream {
    address: Arc<str>,
    requests: mpsc::Sender<pdpb::TsoRequest>,
    answers: Streaming<pdpb::TsoResponse>,
}

/// Serves waiting callers in batches until the client is dropped.
async fn serve(scheduler: Arc<Scheduler>, mut queue: mpsc::Receiver<Waiter>) {
    let mut stream = None;
    let mut waiters = Vec::new();
    while queue.recv_many(&mut waiters, limits::CLIENT_TIMESTAMPS_WAITING_MAX).await > 0 {
        match draw(&scheduler, &mut stream, waiters.len()).await {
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

/// Fetches `count` timestamps and returns the highest. Uses the open stream if possible, and
/// otherwise opens one to any member that responds.
async fn draw(
    scheduler: &Scheduler,
    stream: &mut Option<Stream>,
    count: usize,
) -> Result<TimeStamp> {
    let mut search = Search::new(scheduler);
    if let Some(open) = stream {
        let (address, patience) = (open.address.to_string(), search.patience());
        match tokio::time::timeout(patience, exchange(scheduler, open, count)).await {
            Ok(Ok(last)) => {
                scheduler.answered(&address).await;
                return Ok(last);
            }
            Ok(Err(Refused::Final(error))) => search.rejected(address, error)?,
            // The stream may have broken while it was idle, so reconnect without counting this as a
            // failure.
            Ok(Err(Refused::Elsewhere(_))) => {}
            Err(_) => search.fell_silent(address, patience),
        }
        *stream = None;
    }
    loop {
        let (address, patience) = search.next().await?;
        let drawn = tokio::time::timeout(patience, async {
            let mut new = open(scheduler, &address).await?;
            let last = exchange(scheduler, &mut new, count).await?;
            Ok((new, last))
        });
        match drawn.await {
            Ok(Ok((new, last))) => {
                scheduler.answered(&new.address).await;
                *stream = Some(new);
                return Ok(last);
            }
            Ok(Err(Refused::Final(error))) => search.rejected(address, error)?,
            Ok(Err(Refused::Elsewhere(reason))) => search.refused(address, reason),
            Err(_) => search.fell_silent(address, patience),
        }
    }
}

/// A failed TSO request to one member.
enum Refused {
    /// The member is unavailable, so the request should be retried on another one.
    Elsewhere(String),
    /// The request was rejected or the response was invalid.
    Final(Error),
}

impl From<Status> for Refused {
    fn from(status: Status) -> Refused {
        match scheduler::is_elsewhere(&status) {
            true => Refused::Elsewhere(dial::reason(&status)),
            false => Refused::Final(scheduler::refusal(&status)),
        }
    }
}

impl From<Error> for Refused {
    fn from(error: Error) -> Refused {
        Refused::Final(error)
    }
}

async fn open(scheduler: &Scheduler, address: &str) -> Result<Stream, Refused> {
    let channel = scheduler.channel(address)?;
    // At most one request is in flight at a time.
    let (requests, outgoing) = mpsc::channel(1);
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let answers = PdClient::new(channel).tso(outgoing).await?.into_inner();
    Ok(Stream { address: address.into(), requests, answers })
}

async fn exchange(
    scheduler: &Scheduler,
    stream: &mut Stream,
    count: usize,
) -> Result<TimeStamp, Refused> {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let request =
        pdpb::TsoRequest { header: scheduler.header(), count, ..pdpb::TsoRequest::default() };
    let ended = || Refused::Elsewhere("the TSO stream was closed".to_owned());
    stream.requests.send(request).await.map_err(|_| ended())?;
    let answer = stream.answers.message().await?.ok_or_else(ended)?;
    scheduler::check(answer.header.as_ref())?;
    last_of(&answer, count).map_err(|what| {
        Refused::Final(Error::BadAnswer {
            who: format!("the scheduler at {}", stream.address),
            what,
        })
    })
}

/// Validates the response to a request for `count` timestamps, and returns the highest timestamp.
fn last_of(answer: &pdpb::TsoResponse, count: u32) -> Result<TimeStamp, String> {
    let timestamp = answer.timestamp.ok_or("missing timestamp")?;
    if answer.count != count {
        return Err(format!("got {} timestamps, expected {count}", answer.count));
    }
    let (physical, logical) = (timestamp.physical, timestamp.logical);
    let (Ok(physical), Ok(logical)) = (u64::try_from(physical), u64::try_from(logical)) else {
        return Err(format!("negative timestamp {physical}.{logical}"));
    };
    // All timestamps in a batch must have the same physical part.
    if logical >= types::timestamp::LOGICAL_END
        || physical >> 46 != 0
        || logical + 1 < u64::from(count)
    {
        return Err(format!("timestamp {physical}.{logical} is not a valid end for a batch of {count}"));
    }
    Ok(TimeStamp::compose(physical, logical))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(count: u32, physical: i64, logical: i64) -> pdpb::TsoResponse {
        let timestamp = Some(pdpb::Timestamp { physical, logical, suffix_bits: 0 });
        pdpb::TsoResponse { header: None, count, timestamp }
    }

    #[test]
    fn the_last_of_a_batch_is_believed_only_if_the_batch_fits_below_it() {
        assert_eq!(last_of(&answer(3, 1000, 2), 3), Ok(TimeStamp::compose(1000, 2)));
        for wrong in [
            answer(2, 1000, 2),
            answer(3, 1000, 1),
            answer(3, 1000, 1 << 18),
            answer(3, -1, 2),
            answer(3, 1 << 46, 2),
            pdpb::TsoResponse { count: 3, ..Default::default() },
        ] {
            assert!(last_of(&wrong, 3).is_err(), "{wrong:?}");
        }
    }
}
