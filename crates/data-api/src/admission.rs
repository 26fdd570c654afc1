//! Bounds the number of requests and the memory of their bodies and responses.
//!
//! Only a request that holds no memory yet waits for memory, so requests cannot deadlock on the
//! quota. Any other request that does not fit is rejected before it has any effect.

mod slots;

use std::{net::IpAddr, time::Duration};

use axum::{body::Body, extract::Request};
use futures_util::StreamExt as _;
use http::StatusCode;
use hyper::body::Body as _;
use rpc::{
    admission::memory_quota::{self, Connection, MemoryQuota},
    net::web_guard::Problem,
};
use tokio::time::{Instant, timeout, timeout_at};
use types::{Bytes, Code, limits};

use self::slots::{Permit, Share, Slots};
use crate::error::{self, Result};

/// The limits that all requests share.
#[derive(Debug)]
pub(crate) struct Admission {
    requests: Slots,
    executing: Slots,
    memory: MemoryQuota,
}

/// An admitted request. Dropping the ticket frees the request's slot and the memory of its body.
#[derive(Debug)]
pub(crate) struct Ticket {
    _slot: Permit,
    executing: Share,
    memory: Reservation,
}

/// A share of the memory quota, which is released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    quota: MemoryQuota,
    bytes: usize,
    charged: memory_quota::Reservation,
}

impl Admission {
    pub(crate) fn new() -> Admission {
        Admission {
            requests: Slots::with_reserve(limits::HTTP_REQUESTS_MAX),
            executing: Slots::with_reserve(limits::HTTP_EXECUTING_MAX),
            memory: MemoryQuota::per_host(limits::HTTP_MEMORY_BYTES_MAX),
        }
    }

    /// Creates limits that admit `count` watches at a time. One proxy may open all of them.
    pub(crate) fn for_watches(count: usize) -> Admission {
        let memory = MemoryQuota::per_host(limits::HTTP_EVENT_MEMORY_BYTES_MAX);
        Admission { requests: Slots::new(count, count), memory, ..Admission::new() }
    }

    /// Admits a request of the current connection.
    pub(crate) fn admit(&self) -> Result<Ticket> {
        let slot = self.requests.share_of(current_host()).try_acquire();
        Ok(Ticket {
            _slot: slot.ok_or_else(|| error::busy("too many requests are in flight"))?,
            executing: self.executing.share_of(current_host()),
            memory: self.reservation(),
        })
    }

    pub(crate) fn free_slots(&self) -> usize {
        self.requests.available()
    }

    /// Returns an empty reservation.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation {
            quota: self.memory.clone(),
            bytes: 0,
            charged: self.memory.empty_reservation(),
        }
    }
}

fn current_host() -> IpAddr {
    Connection::current_client().ip()
}

impl Ticket {
    /// Waits until the request may use the cluster.
    pub(crate) async fn wait_for_turn(&self, deadline: Instant) -> Result<Permit> {
        let permit = timeout_at(deadline, self.executing.acquire()).await.ok().flatten();
        permit.ok_or_else(|| error::busy("timed out while waiting for earlier requests"))
    }

    /// Returns an empty reservation for the request's response.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation {
            quota: self.memory.quota.clone(),
            bytes: 0,
            charged: self.memory.charged.sibling(),
        }
    }

    /// Reads the body of `request`. Waits up to `max_wait` for memory. Fails with `too_large` if
    /// the body exceeds `limit` bytes.
    pub(crate) async fn read_body(
        &mut self,
        request: Request,
        max_wait: Duration,
        limit: usize,
        too_large: fn() -> Problem,
    ) -> Result<Bytes> {
        // The body is held twice: as received, and decoded or in a request to a store.
        let announced = usize::try_from(request.body().size_hint().lower()).ok();
        let length = announced.filter(|length| *length <= limit).ok_or_else(too_large)?;
        self.memory.wait_for(2 * length, max_wait).await?;

        let mut body = Vec::with_capacity(length);
        let mut chunks = request.into_body().into_data_stream();
        while let Some(chunk) =
            timeout(limits::HTTP_BODY_STALL_MAX, chunks.next()).await.map_err(|_| stalled())?
        {
            let chunk =
                chunk.map_err(|error| error::invalid(format!("cannot read the body: {error}")))?;
            let received = body.len() + chunk.len();
            if received > limit {
                return Err(too_large());
            }
            self.memory.grow((2 * received).saturating_sub(self.memory.bytes))?;
            body.extend_from_slice(&chunk);
        }
        Ok(body.into())
    }
}

impl Reservation {
    /// Reserves `bytes` more, or fails immediately.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<()> {
        if !self.charged.grow(charge(self.bytes + bytes)) {
            return Err(out_of_memory());
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Replaces this reservation with one of `bytes`, and waits up to `max_wait` for them.
    pub(crate) async fn wait_for(&mut self, bytes: usize, max_wait: Duration) -> Result<()> {
        self.clear();
        let charged = timeout(max_wait, self.quota.acquire(charge(bytes)));
        self.charged = charged.await.map_err(|_| out_of_memory())?;
        self.bytes = bytes;
        Ok(())
    }

    /// Returns the total size that has been reserved.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the quota, if this reservation is large enough to hold a part of it.
    pub(crate) fn used_quota(&self) -> Option<MemoryQuota> {
        (self.charged.bytes() > 0).then(|| self.quota.clone())
    }

    fn clear(&mut self) {
        self.bytes = 0;
        self.charged = self.charged.sibling();
    }

    /// Returns a response body that holds this reservation until `content` has been sent.
    pub(crate) fn into_body(self, content: Bytes) -> Body {
        struct Reserved {
            content: Bytes,
            _memory: Reservation,
        }

        impl AsRef<[u8]> for Reserved {
            fn as_ref(&self) -> &[u8] {
                &self.content
            }
        }

        Bytes::from_owner(Reserved { content, _memory: self }).into()
    }
}

/// Returns the part of the quota that a reservation of `bytes` takes.
fn charge(bytes: usize) -> usize {
    if bytes > limits::HTTP_MEMORY_BYTES_FREE {
        bytes.min(limits::HTTP_RESERVATION_BYTES_MAX)
    } else {
        0
    }
}

fn out_of_memory() -> Problem {
    error::busy("large requests and responses have used up the memory")
}

fn stalled() -> Problem {
    let detail = format!("the body stalled for {:?}", limits::HTTP_BODY_STALL_MAX);
    Problem::new(StatusCode::REQUEST_TIMEOUT, Code::Timeout, detail)
        .with_cause("The client stopped sending in the middle of the request.")
        .with_remedy("retry, and check that Content-Length matches the body")
}

#[cfg(test)]
mod tests {
    use std::io;

    use axum::response::IntoResponse as _;
    use futures_util::stream;

    use super::*;
    use crate::encoding::value_too_large;

    fn status<T>(result: Result<T>) -> u16 {
        result.map_or_else(|problem| problem.into_response().status().as_u16(), |_| 200)
    }

    /// Takes all the memory that the current host can get.
    fn exhaust(admission: &Admission) -> Vec<Body> {
        let respond = || {
            let mut memory = admission.reservation();
            memory.grow(limits::HTTP_RESERVATION_BYTES_MAX).ok()?;
            Some(memory.into_body("response".into()))
        };
        let responses: Vec<_> = std::iter::from_fn(respond).take(10).collect();
        assert_eq!(responses.len(), 3);
        responses
    }

    #[test]
    fn large_responses_hold_the_quota_but_do_not_starve_small_ones() {
        let admission = Admission::new();
        let mut responses = exhaust(&admission);
        let mut memory = admission.reservation();
        assert_eq!(status(memory.grow(limits::HTTP_MEMORY_BYTES_FREE)), 200);
        assert_eq!(status(memory.grow(1)), 503);
        responses.pop();
        assert_eq!(status(memory.grow(1)), 200);
    }

    #[tokio::test(start_paused = true)]
    async fn excess_requests_wait_and_then_fail() {
        let admission = Admission::new();
        let mut tickets: Vec<_> =
            (0..limits::HTTP_REQUESTS_MAX).map(|_| admission.admit().unwrap()).collect();
        assert_eq!(status(admission.admit()), 503);
        tickets.pop();
        assert_eq!(status(admission.admit()), 200);

        let deadline = Instant::now() + limits::HTTP_TIMEOUT_MAX;
        let mut turns = Vec::new();
        for _ in 0..limits::HTTP_EXECUTING_MAX {
            turns.push(tickets[0].wait_for_turn(deadline).await.unwrap());
        }
        assert_eq!(status(tickets[0].wait_for_turn(deadline).await), 503);
        assert!(Instant::now() >= deadline);

        // Another host still gets a slot, a turn and memory.
        tickets.push(admission.admit().unwrap());
        let _responses = exhaust(&admission);
        let connection = Connection::new(([10, 0, 0, 1], 1).into());
        let other = connection.serve(async { admission.admit().unwrap() }).await.unwrap();
        assert_eq!(status(other.wait_for_turn(deadline).await), 200);
        assert_eq!(status(other.reservation().grow(limits::VALUE_BYTES_MAX)), 200);
    }

    #[tokio::test(start_paused = true)]
    async fn endless_and_stalled_bodies_are_rejected() {
        let mut ticket = Admission::new().admit().unwrap();
        let chunk = Bytes::from(vec![0; 1 << 20]);
        let endless = Body::from_stream(stream::repeat(chunk).map(Ok::<_, io::Error>));
        let read =
            ticket.read_body(Request::new(endless), Duration::ZERO, 3 << 20, value_too_large).await;
        assert_eq!(status(read), 413);
        let stalled = Body::from_stream(stream::pending::<io::Result<Bytes>>());
        let read = ticket.read_body(Request::new(stalled), Duration::ZERO, 1, value_too_large);
        assert_eq!(status(read.await), 408);
    }

    #[tokio::test(start_paused = true)]
    async fn large_body_waits_for_memory() {
        let admission = Admission::new();
        let others = exhaust(&admission);
        let upload = async || {
            let mut ticket = admission.admit()?;
            let request = Request::new(vec![0; 1 << 20].into());
            ticket.read_body(request, limits::HTTP_TIMEOUT_MAX, 1 << 20, value_too_large).await
        };
        assert_eq!(status(upload().await), 503);
        let (read, ()) = tokio::join!(biased; upload(), async { drop(others) });
        assert_eq!(status(read), 200);
    }
}
