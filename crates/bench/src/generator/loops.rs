//! Starts the closed or open loop that a [`Plan`] selects.

use std::rc::Rc;

use tokio::task::JoinHandle;

use super::{
    closed_loop,
    open_loop::{self, Schedule},
    target::{BatchConnection, Connection},
    window::{Pace, Plan, Shared},
};

/// Starts the load loop on unary connections.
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

/// Starts the load loop on batch streams, with up to `size` requests per message.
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
