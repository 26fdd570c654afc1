//! The closed loop keeps a fixed number of requests in flight and starts a new request whenever
//! another completes. It measures maximum throughput and cost per request.
//!
//! Closed-loop latencies suffer from coordinated omission: no new requests start during a stall, so
//! few samples reflect the stall. Use the open loop ([`crate::open_loop`]) to measure
//! the latency that users would see at a given request rate.
//!
//! Invariant: the number of requests in flight never exceeds the configured concurrency. The two
//! are equal as long as the target responds.

use std::{rc::Rc, time::Duration};

use tokio::task::{JoinHandle, spawn_local};

use crate::{clock, error::OpError, target::Target, window::WindowState};

/// The delay after an RPC or region error. It keeps the loop from spinning on an unreachable
/// target.
const BACKOFF: Duration = Duration::from_millis(10);

/// Spawns `in_flight` client tasks.
pub(crate) fn spawn(
    target: &Rc<dyn Target>,
    in_flight: usize,
    shared: &Rc<WindowState>,
) -> Vec<JoinHandle<()>> {
    (0..in_flight).map(|_| spawn_local(call_loop(target.clone(), shared.clone()))).collect()
}

async fn call_loop(target: Rc<dyn Target>, shared: Rc<WindowState>) {
    // Use each request's end time as the next one's start time, to read the clock only once per
    // request.
    let mut started = clock::now();
    while !shared.is_stopped() {
        let op = shared.next_op();
        let ticket = shared.start_request(started, op.is_put());
        let result = target.call(op).await;
        let unreachable = result.as_ref().is_err_and(OpError::is_unreachable);
        started = ticket.end(result);
        if unreachable {
            tokio::time::sleep(BACKOFF).await;
            started = clock::now();
        }
    }
}
