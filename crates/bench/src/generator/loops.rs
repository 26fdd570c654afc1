//! Starts the closed or the open loop, as a plan requires.

use std::rc::Rc;

use tokio::task::JoinHandle;

use super::{
    closed_loop,
    open_loop::{self, Schedule},
    target::{BatchConnection, Connection},
    window::{Pace, Plan, Shared},
};

/// Starts the loop on connections that carry one request at a time.
pub(crate) fn calls<C: Connection>(
    connections: &[C],
    plan: &Plan,
    shared: &Rc<Shared>,
) -> Vec<JoinHandle<()>> {
    match plan.pace {
        Pace::Closed { in_flight } => closed_loop::calls(connections, in_flight, shared),
        Pace::Open { rate, arrivals, outstanding_max, seed } => {
            let schedule = Schedule::new(arrivals, rate, seed, shared.began());
            open_loop::calls(connections, schedule, outstanding_max, shared)
        }
    }
}

/// Starts the loop on streams whose messages carry up to `size` requests.
pub(crate) fn batches<B: BatchConnection>(
    streams: &[B],
    size: usize,
    plan: &Plan,
    shared: &Rc<Shared>,
) -> Vec<JoinHandle<()>> {
    match plan.pace {
        Pace::Closed { in_flight } => closed_loop::batches(streams, in_flight, size, shared),
        Pace::Open { rate, arrivals, outstanding_max, seed } => {
            let schedule = Schedule::new(arrivals, rate, seed, shared.began());
            open_loop::batches(streams, size, schedule, outstanding_max, shared)
        }
    }
}
