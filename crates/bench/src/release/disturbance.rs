//! What users of a certain rate notice when something large goes on: a quiet window, and one in which it does.
//!
//! The load is an open loop, so that a stall is charged to every request that was due during it. Without a rate of the
//! caller's it is half of what the target can do.

use std::{fmt, future::Future, time::Duration};

use serde::Serialize;

use crate::{
    error::Error,
    generator::{
        args::LoadArgs,
        interrupt::unless_signalled,
        measure::{Measurement, measure},
        open::open_cluster,
        progress::Progress,
        report::{Figures, Setting},
        run::generator,
        target::{Target, tikv::TikvTarget},
        window::Plan,
        workload::Workload,
    },
};

/// How long the target shows what it can do.
const CAPACITY_WINDOW: Duration = Duration::from_secs(4);

/// The two windows.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Disturbance {
    #[serde(flatten)]
    pub(crate) setting: Setting,
    /// 99th percentile, disturbed by quiet.
    pub(crate) p99_ratio: f64,
    /// What was done in the worst second of the disturbed window, of the rate.
    pub(crate) worst_second: f64,
    pub(crate) quiet: Figures,
    pub(crate) disturbed: Figures,
}

/// Measures `workload`, quiet and then while `event` goes on, which begins with the second window and may outlast it.
///
/// # Errors
/// Those of `event`; somebody interrupts.
pub(crate) async fn while_disturbed<T>(
    target: &dyn Target,
    workload: Workload,
    load: &LoadArgs,
    event: impl Future<Output = Result<T, Error>>,
) -> Result<(Disturbance, T), Error> {
    Baseline::measure(target, workload, load).await?.beside(event).await
}

/// The quiet window alone, for callers that have several events: the target may be busy with one long after its end.
pub(crate) struct Baseline<'a> {
    target: &'a dyn Target,
    workload: Workload,
    load: LoadArgs,
    rate: f64,
    quiet: Figures,
}

impl<'a> Baseline<'a> {
    /// Measures the quiet window.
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
        let quiet = window(target, workload, &load, "quiet").await?;
        Ok(Baseline { target, workload, load, rate, quiet })
    }

    /// Measures the same load while `event` goes on.
    pub(crate) async fn beside<T>(
        self,
        event: impl Future<Output = Result<T, Error>>,
    ) -> Result<(Disturbance, T), Error> {
        let Baseline { target, workload, load, rate, quiet } = self;
        let (disturbed, result) = tokio::join!(window(target, workload, &load, "disturbed"), event);
        let (disturbed, result) = (disturbed?, result?);
        let setting = Setting::new(workload, target.name(), target.batch(), &load);
        Ok((Disturbance::new(setting, rate, quiet, disturbed), result))
    }
}

async fn window(
    target: &dyn Target,
    workload: Workload,
    load: &LoadArgs,
    name: &str,
) -> Result<Figures, Error> {
    let generator = generator(workload, load, target);
    finished(measure(target, generator, &load.plan(load.warmup), &Progress::new(name)).await?)
}

/// Requests per second that the target can do for the clients of `load`.
pub(crate) async fn capacity(
    target: &dyn Target,
    workload: Workload,
    load: &LoadArgs,
) -> Result<f64, Error> {
    let load = LoadArgs { rate: None, ..load.clone() };
    let plan = Plan { length: CAPACITY_WINDOW, ..load.plan(load.warmup) };
    let generator = generator(workload, &load, target);
    Ok(finished(measure(target, generator, &plan, &Progress::new("capacity")).await?)?.ops_per_s)
}

/// Opens a cluster and writes the keys to it, unless that is not wanted.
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

/// Half a window is none.
pub(crate) fn finished(measurement: Measurement) -> Result<Figures, Error> {
    if measurement.interrupted { Err(Error::Interrupted) } else { Ok(Figures::new(&measurement)) }
}

impl Disturbance {
    fn new(setting: Setting, rate: f64, quiet: Figures, disturbed: Figures) -> Disturbance {
        Disturbance {
            setting,
            p99_ratio: disturbed.p99_us as f64 / quiet.p99_us.max(1) as f64,
            worst_second: disturbed.worst_interval_ops_per_s.unwrap_or(0.0) / rate,
            quiet,
            disturbed,
        }
    }
}

impl fmt::Display for Disturbance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.setting)?;
        for (what, figures) in [("quiet", &self.quiet), ("disturbed", &self.disturbed)] {
            let (p50, p99) = (figures.p50_us as f64 / 1e3, figures.p99_us as f64 / 1e3);
            let (max, errors) = (figures.max_us as f64 / 1e3, figures.errors);
            let shed = figures.shed;
            writeln!(
                f,
                "  {what:<12} p50 {p50:.2} ms  p99 {p99:.2} ms  max {max:.1} ms  {errors} errors, {shed} shed"
            )?;
        }
        write!(
            f,
            "  p99 is {:.2} times the quiet one; in the worst second {:.2} of the rate was done",
            self.p99_ratio, self.worst_second
        )
    }
}
