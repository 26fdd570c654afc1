//! Runs one measurement window: starts the load, warms up, measures, stops the load and drains
//! in-flight requests.
//!
//! The window's start and end times are fixed in advance. Server and client CPU time are sampled at
//! the start and at the end, so resource usage and request counts cover the same period. Requests
//! still in flight at the end get a grace period. If they do not complete within it, they are
//! cancelled and counted as failed.

use std::{rc::Rc, time::Duration};

use tokio::task::JoinHandle;

use crate::{
    args::LoadArgs,
    clock, closed_loop,
    error::Error,
    interrupt, metrics,
    open_loop::{self, Schedule},
    process::{self, MachineTicks, ResourceUsage},
    progress::Progress,
    record::{Loop, Recorder, Recording},
    report::WindowStats,
    target::Target,
    window::{Pace, WindowState},
    workload::{Generator, Workload},
};

/// How long to wait for in-flight requests after the window ends.
const GRACE: Duration = Duration::from_secs(10);

/// The interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of times to yield to the runtime while waiting for cancelled tasks to be
/// dropped.
const CANCEL_YIELDS_MAX: usize = 10_000;

/// The results of one window, including resource usage.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    /// Request counts, latencies and errors.
    pub(crate) recording: Recording,
    /// The servers' resource usage, or `None` if their processes are unknown.
    pub(crate) server: Option<ResourceUsage>,
    /// The load generator's own resource usage.
    pub(crate) client: Option<ResourceUsage>,
    /// Server fsyncs per successful write, or `None` if the metric is unavailable or nothing was
    /// written.
    pub(crate) syncs_per_put: Option<f64>,
    /// The number of transaction retries due to conflicts, or `None` if the target runs no
    /// transactions.
    pub(crate) conflicts: Option<u64>,
    /// CPU steal: the percentage of CPU time taken by other virtual machines.
    pub(crate) steal_percent: Option<f64>,
    /// Whether a signal ended the window early.
    pub(crate) interrupted: bool,
}

/// Measures one complete window of `workload`. `label` names the progress bar.
///
/// # Errors
/// Returns `Interrupted` if a signal arrives.
pub async fn measure_window(
    target: &Rc<dyn Target>,
    workload: Workload,
    load: &LoadArgs,
    label: &str,
) -> Result<WindowStats, Error> {
    let measurement = measure(target, workload, load, label).await?;
    if measurement.interrupted {
        return Err(Error::Interrupted);
    }
    Ok(WindowStats::new(&measurement))
}

/// Measures one window of `workload`, which a signal ends early.
///
/// # Errors
/// Returns `Interrupted` if a signal arrives during the warm-up.
pub(crate) async fn measure(
    target: &Rc<dyn Target>,
    workload: Workload,
    load: &LoadArgs,
    label: &str,
) -> Result<Measurement, Error> {
    let progress = Progress::new(label);
    let generator = Generator::for_load(workload, load, target.dataset().clone());
    let servers = target.servers();
    let syncs_before = metrics::syncs(servers).await;

    let kind = match load.pace() {
        Pace::Closed { .. } => Loop::Closed,
        Pace::Open { .. } => Loop::Open,
    };
    let load_start = clock::now();
    let start = load_start + load.warmup;
    let end = start + load.seconds;
    let shared = WindowState::new(Recorder::new(kind, start, end), generator);
    let workers = match load.pace() {
        Pace::Closed { in_flight } => closed_loop::spawn(target, in_flight, &shared),
        Pace::Open { rate, arrivals, outstanding_max, seed } => {
            let schedule = Schedule::new(arrivals, rate, seed, load_start);
            vec![open_loop::spawn(target.clone(), schedule, outstanding_max, shared.clone())]
        }
    };

    let interrupt = interrupt::signalled();
    tokio::pin!(interrupt);
    let mut interrupted = tokio::select! {
        () = tokio::time::sleep_until(start.into()) => false,
        () = &mut interrupt => true,
    };
    if interrupted {
        stop(&shared, workers, Duration::ZERO).await;
        return Err(Error::Interrupted);
    }

    let conflicts_before = target.conflicts();
    let server_before = process::usage(&servers.pids);
    let client_before = process::usage(&[std::process::id()]);
    let machine_before = MachineTicks::read();

    while !interrupted && clock::now() < end {
        let next = (clock::now() + PROGRESS_INTERVAL).min(end);
        tokio::select! {
            () = tokio::time::sleep_until(next.into()) => {}
            () = &mut interrupt => interrupted = true,
        }
        let recorder = shared.recorder.borrow();
        progress.window(
            clock::now().saturating_duration_since(start),
            load.seconds,
            recorder.ops(),
            recorder.errors(),
        );
    }

    // Sample the counters before the workers stop, so that they cover only the window.
    let server_after = process::usage(&servers.pids);
    let conflicts_after = target.conflicts();
    let client_after = process::usage(&[std::process::id()]);
    let machine_after = MachineTicks::read();
    if interrupted {
        shared.record(|recorder| recorder.end_early(clock::now()));
    }
    stop(&shared, workers, GRACE).await;

    let syncs_after = metrics::syncs(servers).await;
    let recording = match Rc::try_unwrap(shared) {
        Ok(shared) => shared.recorder.into_inner().finish(),
        // A cancelled task still holds a reference. Take the recorded data and leave an empty
        // recorder in its place.
        Err(shared) => shared.recorder.replace(Recorder::new(kind, start, start)).finish(),
    };
    let syncs_per_put = match (syncs_before, syncs_after) {
        (Some(before), Some(after)) if recording.puts > 0 => {
            Some((after - before) / recording.puts as f64)
        }
        _ => None,
    };

    Ok(Measurement {
        recording,
        server: ResourceUsage::between(server_before, server_after),
        client: ResourceUsage::between(client_before, client_after),
        syncs_per_put,
        conflicts: Option::zip(conflicts_before, conflicts_after)
            .map(|(before, after)| after.saturating_sub(before)),
        steal_percent: MachineTicks::steal_percent(machine_before, machine_after),
        interrupted,
    })
}

/// Stops the load. No new requests start, and in-flight requests may finish until `grace` elapses
/// or a signal arrives. The remaining requests are then cancelled.
async fn stop(shared: &Rc<WindowState>, workers: Vec<JoinHandle<()>>, grace: Duration) {
    shared.stopped.set(true);
    let grace_expired = async {
        tokio::select! {
            () = tokio::time::sleep(grace) => {}
            () = interrupt::signalled() => {}
        }
    };
    tokio::pin!(grace_expired);

    // Wait for the workers until the grace period ends, and abort the rest.
    let mut within_grace = true;
    for mut worker in workers {
        if within_grace {
            tokio::select! {
                _ = &mut worker => continue,
                () = &mut grace_expired => within_grace = false,
            }
        }
        worker.abort();
    }

    // The runtime drops cancelled tasks asynchronously. Wait until they are dropped, because a
    // task's requests are only recorded as unanswered on drop.
    for _ in 0..CANCEL_YIELDS_MAX {
        if Rc::strong_count(shared) == 1 {
            break;
        }
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests;
