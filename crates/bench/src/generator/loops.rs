//! Starts the closed or open loop that a [`Plan`] selects.

use std::rc::Rc;

use tokio::task::JoinHandle;

use super::{
    closed_loop,
    open_loop::{self, Schedule},
    target::{BatchConnection, Connection},
    window::{Pace, Plan, WindowState},
};

/// Starts the load loop on unary connections.
pub(crate) fn spawn_unary<C: Connection>(
    connections: &[C],
    plan: &Plan,
    shared: &Rc<WindowState>,
) -> Vec<JoinHandle<()>> {
    match plan.pace {
        Pace::Closed { in_flight } => closed_loop::spawn_unary(connections, in_flight, shared),
        Pace::Open { rate, arrivals, outstanding_max, seed } => {
            let schedule = Schedule::new(arrivals, rate, seed, shared.started());
            open_loop::spawn_unary(connections, schedule, outstanding_max, shared)
        }
    }
}

/// Starts the load loop on batch streams, with up to `size` requests per message.
pub(crate) fn spawn_batched<B: BatchConnection>(
    streams: &[B],
    size: usize,
    plan: &Plan,
    shared: &Rc<WindowState>,
) -> Vec<JoinHandle<()>> {
    match plan.pace {
        Pace::Closed { in_flight } => closed_loop::spawn_batched(streams, in_flight, size, shared),
        Pace::Open { rate, arrivals, outstanding_max, seed } => {
            let schedule = Schedule::new(arrivals, rate, seed, shared.started());
            open_loop::spawn_batched(streams, size, schedule, outstanding_max, shared)
        }
    }
}
