//! Measures how a heavy background event, such as a backup, affects foreground latency. The same
//! load runs in a quiet baseline window and in a window disturbed by the event.
//!
//! The load is an open loop, so a stall adds to the latency of every request that was due during
//! the stall. Unless the caller sets a rate, the load runs at half of the target's maximum
//! throughput.

use std::{rc::Rc, time::Duration};

use bench::{
    args::LoadArgs, measure::measure_window, report::WindowStats, target::Target,
    workload::Workload,
};

/// The minimum length of the window that measures the target's maximum throughput. A short window
/// would overestimate it, because compactions only start after a few seconds of writes.
const CAPACITY_WINDOW_MIN: Duration = Duration::from_secs(4);

/// A quiet window. A caller that measures several events should measure all baselines first,
/// because the target may stay busy long after an event ends.
pub(crate) struct Baseline<'a> {
    target: &'a Rc<dyn Target>,
    workload: Workload,
    load: LoadArgs,
    quiet: WindowStats,
}

/// The latency of the disturbed window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disturbance {
    pub(crate) p99_ms: f64,
    /// The p99 latency relative to the baseline.
    pub(crate) p99_ratio: f64,
}

impl<'a> Baseline<'a> {
    /// Measures the quiet window.
    pub(crate) async fn measure(
        target: &'a Rc<dyn Target>,
        workload: Workload,
        load: &LoadArgs,
    ) -> anyhow::Result<Baseline<'a>> {
        let mut load = load.clone();
        if load.rate.is_none() {
            let closed =
                LoadArgs { seconds: CAPACITY_WINDOW_MIN.max(load.seconds), ..load.clone() };
            let capacity = measure_window(target, workload, &closed, "capacity").await?.ops_per_s;
            anyhow::ensure!(capacity > 0.0, "no request of {workload} succeeded");
            load.rate = Some(capacity / 2.0);
        }

        let quiet = measure_window(target, workload, &load, "baseline").await?;
        Ok(Baseline { target, workload, load, quiet })
    }

    /// Measures the same load while `event` runs. The event starts with the warm-up, and may outlast
    /// the window.
    pub(crate) async fn measure_during<T>(
        self,
        event: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(Disturbance, T)> {
        let Baseline { target, workload, load, quiet } = self;
        let window = measure_window(target, workload, &load, "disturbed");
        let (disturbed, result) = tokio::join!(window, event);
        let disturbed = disturbed?;

        for (name, stats) in [("baseline", &quiet), ("disturbed", &disturbed)] {
            let WindowStats { p50_us, p99_us, errors, .. } = stats;
            eprintln!("{workload}, {name}: p50 {p50_us} us, p99 {p99_us} us, {errors} errors");
        }
        let disturbance = Disturbance {
            p99_ms: disturbed.p99_us as f64 / 1e3,
            p99_ratio: disturbed.p99_us as f64 / quiet.p99_us.max(1) as f64,
        };
        Ok((disturbance, result?))
    }
}
