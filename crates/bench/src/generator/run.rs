//! Runs a workload against a single target, or alternately against the cluster and a baseline.

use std::time::Duration;

use super::{
    args::{BaselineName, CompareArgs, LoadArgs, RunArgs, TargetName},
    cleanup::Footprint,
    compare::{self, BaselineInfo, Comparison},
    interrupt::unless_signalled,
    measure::measure,
    open::{open, open_cluster, open_gets},
    progress::Progress,
    report::{Report, RunParams, print},
    target::{Target, cluster::ClusterHandle},
    txn_args::Api,
    workload::{Generator, Workload},
};
use crate::error::Error;

/// Benchmarks a single target and prints the report.
pub(crate) async fn run_single(
    workload: Workload,
    args: &RunArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    args.load.check_for(workload)?;
    check_supported(args.target, workload, workload.api().or(args.load.txns.over))?;
    if args.target == TargetName::Etcd && args.load.batch.is_some() {
        return Err(Error::Usage("etcd does not support BatchCommands; omit --batch".to_owned()));
    }

    let run = Box::pin(measure_and_report(workload, args, endpoints, json));
    if args.target != TargetName::Tinykv {
        return run.await;
    }
    Footprint::new(workload, &args.load, endpoints).await?.clean_up_after(run).await
}

async fn measure_and_report(
    workload: Workload,
    args: &RunArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    let open = open(args.target, workload, &args.load, endpoints);
    let target = unless_signalled(open).await?;
    let generator = generator(workload, &args.load, &*target);
    let params = params(workload, &args.load, &*target);

    let progress = Progress::new(&format!("{workload} on {}", target.name()));
    let measurement =
        measure(&*target, generator, &args.load.plan(args.load.warmup), &progress).await?;
    drop(progress);

    // Print the report even if the audit fails.
    let mut report = Report::new(params, &measurement);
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
    check_comparison(args)?;
    let run = Box::pin(async { print(&run_comparison(args, endpoints).await?, json) });
    let ours = Footprint::new(args.workload, &args.load, endpoints).await?;
    if args.with != BaselineName::RawPut {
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
    check_comparison(args)?;

    let ours = open(TargetName::Tinykv, args.workload, &args.load, endpoints);
    let ours = unless_signalled(ours).await?;
    if ours.conflicts().is_some() {
        // Check the baseline again. A YCSB workload uses the transactional API if the cluster holds
        // transactional data, and the choice is only known now.
        check_supported(args.with.target(), args.workload, Some(Api::Txn))?;
    }

    // etcd does not support batching, so it gets unary requests at the same concurrency.
    let batch = args.load.batch.filter(|_| args.with.target() != TargetName::Etcd);
    let load = LoadArgs { batch, ..args.load.clone() };
    let theirs = match args.with {
        BaselineName::RawPut => open_raw_puts(&load, endpoints).await?,
        BaselineName::TxnRead => {
            Box::new(open_gets(args.workload, &load, endpoints).await?.with_name(TXN_READ))
        }
        baseline => open(baseline.target(), args.workload, &load, endpoints).await?,
    };

    let plan = args.load.plan(Duration::ZERO);
    let generate = |target: &dyn Target| match target.name() {
        RAW_PUT => generator(Workload::RawPut, &args.load, target),
        TXN_READ => generator(Workload::TxnRead, &args.load, target),
        _ => generator(args.workload, &args.load, target),
    };
    let rounds = compare::run(&*ours, &*theirs, generate, plan, args.rounds).await?;

    let params = params(args.workload, &args.load, &*ours);
    let baseline = BaselineInfo {
        with: theirs.name(),
        with_batch: theirs.batch().unwrap_or(0),
        with_members: (args.with == BaselineName::Etcd).then_some(args.load.members),
    };
    Ok(Comparison::new(params, baseline, rounds))
}

fn check_comparison(args: &CompareArgs) -> Result<(), Error> {
    args.load.check_for(args.workload)?;
    check_supported(args.with.target(), args.workload, args.workload.api().or(args.load.txns.over))
}

/// Rejects workloads that `target` does not support. `api` is the API that the workload uses, if
/// known.
fn check_supported(target: TargetName, workload: Workload, api: Option<Api>) -> Result<(), Error> {
    let unsupported = |why: &str| Err(Error::Usage(format!("cannot run {workload}: {why}")));
    match (target, workload) {
        (TargetName::Echo, Workload::TxnRead) => Ok(()),
        (TargetName::Echo, _) if api == Some(Api::Txn) => {
            unsupported("the echo server does not support transactions")
        }
        (TargetName::Etcd, Workload::Tpcb) => {
            unsupported("this workload is not implemented for etcd")
        }
        (TargetName::Etcd, Workload::SqlPoint | Workload::SqlIndex) => {
            unsupported("etcd does not support coprocessor requests")
        }
        _ => Ok(()),
    }
}

/// The target name for the baseline that sends raw puts to the same cluster.
const RAW_PUT: &str = "raw-put";

/// The target name for the baseline that sends KvGet reads to the same cluster.
const TXN_READ: &str = "txn-read";

/// Opens the cluster as a raw put baseline for a transactional workload.
pub(crate) async fn open_raw_puts(
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<Box<dyn Target>, Error> {
    let cluster = ClusterHandle::connect(endpoints, Workload::RawPut, load).await?;
    cluster.api_of(Workload::RawPut, load)?;
    let load = LoadArgs { api: cluster.api_mode(), ..load.clone() };
    Ok(Box::new(open_cluster(&load, endpoints).await?.with_name(RAW_PUT)))
}

/// Returns the parameters to report for a run against `target`.
pub(crate) fn params(workload: Workload, load: &LoadArgs, target: &dyn Target) -> RunParams {
    let params = RunParams::new(workload, target.name(), target.batch(), load);
    let params = RunParams { value_size: target.dataset().value_bytes(), ..params };
    match target.conflicts() {
        Some(_) => params.with_txns(&load.txns),
        None => params,
    }
}

/// Creates the operation generator for one measurement window.
pub(crate) fn generator(workload: Workload, load: &LoadArgs, target: &dyn Target) -> Generator {
    let choice = load.key_chooser(workload);
    let reads = load.read_percent;
    let scans = load.scan_limit;
    Generator::new(workload, target.dataset(), choice, reads, scans, load.seed)
        .with_txns(&load.txns)
}
