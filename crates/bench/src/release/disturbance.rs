//! Measures how a heavy background event, such as a compaction, affects foreground latency. The
//! same load runs in a quiet baseline window and in a window disturbed by the event.
//!
//! The load is an open loop, so a stall adds to the latency of every request that was due during
//! the stall. Unless the caller sets a rate, the load runs at half of the target's maximum
//! throughput.

use std::{fmt, future::Future, time::Duration};

use serde::Serialize;
use tokio::{
    runtime::{Builder, LocalOptions},
    sync::oneshot,
};

use crate::{
    error::Error,
    generator::{
        args::LoadArgs,
        interrupt::unless_signalled,
        measure::{Measurement, measure},
        open::open_cluster,
        progress::Progress,
        report::{RunParams, WindowStats},
        run::generator,
        target::{Target, tikv::TikvTarget},
        window::Plan,
        workload::Workload,
    },
};

/// The minimum length of the window that measures the target's maximum throughput. A short window
/// would overestimate it, because compactions only start after a few seconds of writes.
const CAPACITY_WINDOW_MIN: Duration = Duration::from_secs(4);

/// The results of the baseline (`quiet`) window and the disturbed window.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Disturbance {
    #[serde(flatten)]
    pub(crate) params: RunParams,
    /// The p99 latency of the disturbed window, relative to the baseline.
    pub(crate) p99_ratio: f64,
    /// The throughput in the worst second of the disturbed window, as a fraction of the request
    /// rate.
    pub(crate) worst_second: f64,
    pub(crate) quiet: WindowStats,
    pub(crate) disturbed: WindowStats,
}

/// Measures `workload` in a baseline window, and again in a second window while `event` runs. The
/// event starts with the second window and may run longer than that window.
///
/// # Errors
/// Returns any error from `event`, or `Interrupted` if a signal arrives.
pub(crate) async fn while_disturbed<T>(
    target: &dyn Target,
    workload: Workload,
    load: &LoadArgs,
    event: impl Future<Output = Result<T, Error>>,
) -> Result<(Disturbance, T), Error> {
    Baseline::measure(target, workload, load).await?.measure_during(event).await
}

/// A baseline window measured in advance. A caller that measures several events should measure all
/// baselines first, because the target may stay busy long after an event ends.
pub(crate) struct Baseline<'a> {
    target: &'a dyn Target,
    workload: Workload,
    load: LoadArgs,
    rate: f64,
    quiet: WindowStats,
}

impl<'a> Baseline<'a> {
    /// Measures the baseline window.
    pub(crate) async fn measure(
        target: &'a dyn Target,
        workload: Workload,
        load: &LoadArgs,
    ) -> Result<Baseline<'a>, Error> {
        let rate = match load.rate {
            Some(rate) => rate,
            None => capacity(target, workload, load).await? / 2.0,
        };
        let load = LoadArgs { rate: Some(rate), ..load.clone() };
        let quiet = window(target, workload, &load, "baseline").await?;
        Ok(Baseline { target, workload, load, rate, quiet })
    }

    /// Measures the same load while `event` runs.
    pub(crate) async fn measure_during<T>(
        self,
        event: impl Future<Output = Result<T, Error>>,
    ) -> Result<(Disturbance, T), Error> {
        let Baseline { target, workload, load, rate, quiet } = self;
        let (disturbed, result) = tokio::join!(window(target, workload, &load, "disturbed"), event);
        let disturbed = disturbed?;
        let result = result?;
        let params = RunParams::new(workload, target.name(), target.batch(), &load);
        Ok((Disturbance::new(params, rate, quiet, disturbed), result))
    }
}

async fn window(
    target: &dyn Target,
    workload: Workload,
    load: &LoadArgs,
    name: &str,
) -> Result<WindowStats, Error> {
    let generator = generator(workload, load, target);
    stats_unless_interrupted(
        measure(target, generator, &load.plan(load.warmup), &Progress::new(name)).await?,
    )
}

/// Measures the target's maximum throughput, in requests per second, with a closed loop of
/// `load.clients` clients.
pub(crate) async fn capacity(
    target: &dyn Target,
    workload: Workload,
    load: &LoadArgs,
) -> Result<f64, Error> {
    let load = LoadArgs { rate: None, ..load.clone() };
    let plan = Plan { length: CAPACITY_WINDOW_MIN.max(load.seconds), ..load.plan(load.warmup) };
    let generator = generator(workload, &load, target);
    Ok(stats_unless_interrupted(
        measure(target, generator, &plan, &Progress::new("capacity")).await?,
    )?
    .ops_per_s)
}

/// Opens the cluster for raw requests and loads the dataset, unless `--no-load` is set.
pub(crate) async fn open_loaded(
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<TikvTarget, Error> {
    load.check()?;
    let target = async {
        let target = open_cluster(load, endpoints).await?;
        if !load.no_load {
            target.load(load.seed).await?;
        }
        Ok(target)
    };
    unless_signalled(target).await
}

/// Returns a window's results, or `Interrupted` if a signal ended the window early.
pub(crate) fn stats_unless_interrupted(measurement: Measurement) -> Result<WindowStats, Error> {
    if measurement.interrupted {
        Err(Error::Interrupted)
    } else {
        Ok(WindowStats::new(&measurement))
    }
}

impl Disturbance {
    fn new(
        params: RunParams,
        rate: f64,
        quiet: WindowStats,
        disturbed: WindowStats,
    ) -> Disturbance {
        Disturbance {
            params,
            p99_ratio: disturbed.p99_us as f64 / quiet.p99_us.max(1) as f64,
            worst_second: disturbed.worst_interval_ops_per_s.unwrap_or(0.0) / rate,
            quiet,
            disturbed,
        }
    }
}

impl fmt::Display for Disturbance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.params)?;
        for (what, stats) in [("baseline", &self.quiet), ("disturbed", &self.disturbed)] {
            let p50 = stats.p50_us as f64 / 1e3;
            let p99 = stats.p99_us as f64 / 1e3;
            let max = stats.max_us as f64 / 1e3;
            let errors = stats.errors;
            let shed = stats.shed;
            writeln!(
                f,
                "  {what:<12} p50 {p50:.2} ms  p99 {p99:.2} ms  max {max:.1} ms  {errors} errors, \
                 {shed} shed"
            )?;
        }

        write!(
            f,
            "  p99 is {:.2}x the baseline; the worst second reached {:.2} of the request rate",
            self.p99_ratio, self.worst_second
        )
    }
}

/// Runs a disturbing load on its own thread, so that encoding its requests delays no measured
/// request.
pub(super) async fn on_own_thread<T: Send + 'static>(
    load: impl AsyncFnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let os_error = |source| Error::Os { what: "start the thread of the disturbing load", source };
    let (sender, receiver) = oneshot::channel();

    let body = move || {
        let runtime =
            Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
        let result = runtime.map_err(os_error).and_then(|runtime| {
            let result = runtime.block_on(load());
            runtime.shutdown_background();
            result
        });
        // The receiver is gone only if the benchmark was interrupted.
        let _ = sender.send(result);
    };

    runtime::task::spawn("disturbance", body).map_err(os_error)?;
    receiver.await.map_err(|_| Error::Load("the disturbing load panicked".to_owned()))?
}
