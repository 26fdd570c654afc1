//! One window of measurement: start the load, let it settle, measure, stop, wait for what is in flight.
//!
//! The window's moments are fixed beforehand. Processor time of both sides is read at the two edges, so costs and
//! counts belong to the same stretch of time. What is in flight at the end gets a grace time; what is still not
//! answered then is given up and counted as failed.

use std::{rc::Rc, time::Duration};

use tokio::task::JoinHandle;

use super::{
    clock, interrupt, metrics,
    process::{self, Costs, MachineTicks},
    progress::Progress,
    record::{Loop, Recorder, Recording},
    target::Target,
    window::{Pace, Plan, Shared},
    workload::Generator,
};
use crate::error::Error;

/// How long requests that are in flight at the end may take.
const GRACE: Duration = Duration::from_secs(10);

/// How often progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Turns of the scheduler that cancelled requests get to vanish.
const CANCEL_TURNS: usize = 10_000;

/// What a window showed, costs included.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    /// What happened to the requests.
    pub(crate) recording: Recording,
    /// What the servers spent; `None` if their processes are not known.
    pub(crate) server: Option<Costs>,
    /// What this process spent.
    pub(crate) client: Option<Costs>,
    /// Syncs of the servers per successful write; `None` if they do not say, or nothing was written.
    pub(crate) syncs_per_put: Option<f64>,
    /// How often transactions began anew; `None`: there are none.
    pub(crate) conflicts: Option<u64>,
    /// Processor time that other virtual machines took, in percent.
    pub(crate) steal_percent: Option<f64>,
    /// Whether a person ended the window early.
    pub(crate) interrupted: bool,
}

/// Puts the load of `plan` on `target` and measures.
///
/// # Errors
/// The measurement was interrupted before it began.
pub(crate) async fn measure(
    target: &dyn Target,
    generator: Generator,
    plan: &Plan,
    progress: &Progress,
) -> Result<Measurement, Error> {
    let servers = target.servers();
    let syncs_before = metrics::syncs(servers).await;

    let kind = match plan.pace {
        Pace::Closed { .. } => Loop::Closed,
        Pace::Open { .. } => Loop::Open,
    };
    let began = clock::now();
    let start = began + plan.ramp;
    let end = start + plan.length;
    let shared = Shared::new(Recorder::new(kind, start, end), generator, began);
    let workers = target.spawn(plan, &shared);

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
    let server_before = process::costs(&servers.pids);
    let client_before = process::costs(&[std::process::id()]);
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
            plan.length,
            recorder.ops(),
            recorder.errors(),
        );
    }
    let server_after = process::costs(&servers.pids);
    let conflicts_after = target.conflicts();
    let client_after = process::costs(&[std::process::id()]);
    let machine_after = MachineTicks::read();
    if interrupted {
        shared.record(|recorder| recorder.cut(clock::now()));
    }
    stop(&shared, workers, GRACE).await;

    let syncs_after = metrics::syncs(servers).await;
    let recording = match Rc::try_unwrap(shared) {
        Ok(shared) => shared.recorder.into_inner().finish(),
        // Something still holds a cancelled request: take what was recorded, leave an empty recorder behind.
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
        server: Costs::between(server_before, server_after),
        client: Costs::between(client_before, client_after),
        syncs_per_put,
        conflicts: Option::zip(conflicts_before, conflicts_after)
            .map(|(before, after)| after.saturating_sub(before)),
        steal_percent: MachineTicks::steal_percent(machine_before, machine_after),
        interrupted,
    })
}

/// Ends the load: no request begins any more, those in flight get `grace` or until a signal comes, the rest is
/// cancelled.
async fn stop(shared: &Rc<Shared>, workers: Vec<JoinHandle<()>>, grace: Duration) {
    shared.stopped.set(true);
    let impatient = async {
        tokio::select! {
            () = tokio::time::sleep(grace) => {}
            () = interrupt::signalled() => {}
        }
    };
    tokio::pin!(impatient);
    let mut patience = true;
    for mut worker in workers {
        if patience {
            tokio::select! {
                _ = &mut worker => continue,
                () = &mut impatient => patience = false,
            }
        }
        worker.abort();
    }
    // Cancelled tasks are dropped by the scheduler, and count their requests as unanswered then.
    for _ in 0..CANCEL_TURNS {
        if Rc::strong_count(shared) == 1 {
            break;
        }
        tokio::task::yield_now().await;
    }
}
