//! The closed loop keeps a fixed number of requests in flight and starts a new request whenever
//! another completes. It measures maximum throughput and cost per request.
//!
//! Closed-loop latencies suffer from coordinated omission: no new requests start during a stall, so
//! few samples reflect the stall. Use the open loop ([`crate::generator::open_loop`]) to measure
//! the latency that users would see at a given request rate.
//!
//! Invariant: the number of requests in flight never exceeds the configured concurrency. The two
//! are equal as long as the target responds.

use std::{rc::Rc, time::Duration};

use tokio::task::{JoinHandle, spawn_local};

use super::{
    clock,
    target::{BatchConnection, Connection},
    window::WindowState,
};
use crate::error::OpError;

/// The delay after an RPC or region error. It keeps the loop from spinning on an unreachable
/// target.
const BACKOFF: Duration = Duration::from_millis(10);

/// Spawns `in_flight` client tasks, spread evenly over the connections.
pub(crate) fn spawn_unary<C: Connection>(
    connections: &[C],
    in_flight: usize,
    shared: &Rc<WindowState>,
) -> Vec<JoinHandle<()>> {
    (0..in_flight)
        .map(|caller| {
            spawn_local(call_loop(connections[caller % connections.len()].clone(), shared.clone()))
        })
        .collect()
}

async fn call_loop<C: Connection>(mut connection: C, shared: Rc<WindowState>) {
    // Use each request's end time as the next one's start time, to read the clock only once per
    // request.
    let mut started = clock::now();
    while !shared.is_stopped() {
        let op = shared.next_op();
        let ticket = shared.start_request(started, op.is_put());
        let result = connection.call(op).await;
        let unreachable = result.as_ref().is_err_and(OpError::is_unreachable);
        started = ticket.end(result);
        if unreachable {
            tokio::time::sleep(BACKOFF).await;
            started = clock::now();
        }
    }
}

/// Spawns tasks that keep `in_flight` requests in flight, in messages of `batch` requests each. The
/// messages are spread evenly over the connections. `in_flight` must be a multiple of `batch`.
pub(crate) fn spawn_batched<B: BatchConnection>(
    connections: &[B],
    in_flight: usize,
    batch: usize,
    shared: &Rc<WindowState>,
) -> Vec<JoinHandle<()>> {
    let messages = in_flight / batch;
    let used = messages.min(connections.len());
    (0..used)
        .map(|index| {
            let share = messages / used + usize::from(index < messages % used);
            spawn_local(batch_loop(
                connections[index].clone(),
                share * batch,
                batch,
                shared.clone(),
            ))
        })
        .collect()
}

async fn batch_loop<B: BatchConnection>(
    connection: B,
    in_flight: usize,
    batch: usize,
    shared: Rc<WindowState>,
) {
    let guard = AbandonGuard { connection: &connection, shared: &shared };
    let mut free = in_flight;
    let mut ops = Vec::with_capacity(batch);
    let mut completions = Vec::with_capacity(in_flight);
    let mut now = clock::now();

    // Keep the pipeline full until the run stops, and then wait for the remaining responses.
    loop {
        while free >= batch && !shared.is_stopped() {
            ops.extend((0..batch).map(|_| (shared.next_op(), now)));
            shared.start_requests(batch);
            free -= batch;
            connection.start(&mut ops);
        }
        if free == in_flight {
            break;
        }

        connection.completed(&mut completions).await;
        now = clock::now();
        free += completions.len();
        let mut unreachable = false;
        for completion in completions.drain(..) {
            unreachable |= completion.result.as_ref().is_err_and(OpError::is_unreachable);
            shared.completed(now, completion.started, completion.is_put, completion.result);
        }

        if unreachable {
            tokio::time::sleep(BACKOFF).await;
            now = clock::now();
        }
    }
    drop(guard);
}

/// A drop guard that records a connection's in-flight requests as unanswered when the load loop
/// exits or is cancelled.
pub(crate) struct AbandonGuard<'a, B: BatchConnection> {
    /// The connection that carries the requests.
    pub(crate) connection: &'a B,
    /// The window state in which the requests are recorded.
    pub(crate) shared: &'a Rc<WindowState>,
}

impl<B: BatchConnection> Drop for AbandonGuard<'_, B> {
    fn drop(&mut self) {
        let now = clock::now();
        for started in self.connection.abandon() {
            self.shared.unanswered(now, started);
        }
    }
}
