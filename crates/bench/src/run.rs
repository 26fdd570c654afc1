//! Runs a workload on the user's cluster, alone or alternately with a baseline, and cleans up.

use crate::{
    args::{Baseline, CompareArgs, LoadArgs},
    cleanup::Footprint,
    compare::{Comparison, Side, compare},
    error::Error,
    interrupt::unless_signalled,
    measure::measure,
    open::{open, open_gets},
    report::{Report, RunParams, print},
    workload::Workload,
};

/// Benchmarks one workload, prints the report and cleans up.
pub(crate) async fn run_single(
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    load.check_for(workload)?;
    let run = Box::pin(measure_and_report(workload, load, endpoints, json));
    Footprint::new(workload, load, endpoints).await?.clean_up_after(run).await
}

async fn measure_and_report(
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    let target = unless_signalled(open(workload, load, endpoints)).await?;
    let measurement = measure(&target, workload, load, workload.name()).await?;

    // Print the report even if the audit fails.
    let mut report = Report::new(RunParams::new(workload, load, &*target), &measurement);
    let audit_result = unless_signalled(target.finish_run(&measurement.recording)).await;
    report.audit = audit_result.as_ref().ok().cloned().flatten();
    print(&report, json)?;
    match audit_result? {
        Some(audit) if !audit.is_consistent() => Err(Error::Audit(audit.to_string())),
        _ => Ok(()),
    }
}

/// Runs `bench compare`, prints the report and cleans up.
pub(crate) async fn run_compare(
    args: &CompareArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    args.load.check_for(args.workload)?;
    let run = Box::pin(async { print(&run_comparison(args, endpoints).await?, json) });
    let ours = Footprint::new(args.workload, &args.load, endpoints).await?;
    if args.with != Baseline::RawPut {
        return ours.clean_up_after(run).await;
    }

    let baseline = Footprint::new(Workload::RawPut, &args.load, endpoints).await?;
    ours.clean_up_after(baseline.keys_only().clean_up_after(run)).await
}

/// Runs the comparison for `bench compare` and returns the report.
pub(crate) async fn run_comparison(
    args: &CompareArgs,
    endpoints: &[String],
) -> Result<Comparison, Error> {
    let CompareArgs { workload, with, rounds, ref load } = *args;
    let target = unless_signalled(open(workload, load, endpoints)).await?;
    let ours = Side { name: workload.name(), target, workload };

    let (baseline, target) = match with {
        Baseline::RawPut => (Workload::RawPut, open(Workload::RawPut, load, endpoints).await?),
        Baseline::TxnRead => (Workload::TxnRead, open_gets(workload, load, endpoints).await?),
    };
    let theirs = Side { name: baseline.name(), target, workload: baseline };

    compare(&ours, &theirs, load, rounds).await
}
