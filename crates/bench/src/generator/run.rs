//! Runs a workload against one target, or against a cluster and a peer in turns.

use std::time::Duration;

use super::{
    args::{CompareArgs, LoadArgs, PeerName, RunArgs, TargetName},
    compare::{self, Comparison, Peer},
    interrupt::unless_signalled,
    measure::measure,
    open::{open, open_cluster, open_gets},
    progress::Progress,
    report::{Report, Setting, print},
    target::{Target, reach::Reached},
    txn_args::Api,
    workload::{Generator, Workload},
};
use crate::error::Error;

/// Measures one target.
pub(crate) async fn single(
    workload: Workload,
    args: &RunArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    args.load.check_for(workload)?;
    serves(args.target, workload, workload.api().or(args.load.txns.over))?;
    if args.target == TargetName::Etcd && args.load.batch.is_some() {
        return Err(Error::Usage("etcd has no BatchCommands: leave --batch out".to_owned()));
    }
    let open = open(args.target, workload, &args.load, endpoints);
    let target = unless_signalled(open).await?;
    let generator = generator(workload, &args.load, &*target);
    let setting = setting(workload, &args.load, &*target);
    let progress = Progress::new(&format!("{workload} on {}", target.name()));
    let measurement =
        measure(&*target, generator, &args.load.plan(args.load.warmup), &progress).await?;
    drop(progress);
    let mut report = Report::new(setting, &measurement);
    let concluded = unless_signalled(target.conclude(&measurement.recording)).await;
    report.audit = concluded.as_ref().ok().cloned().flatten();
    print(&report, json)?;
    match concluded? {
        Some(audit) if !audit.agrees() => Err(Error::Audit(audit.to_string())),
        _ => Ok(()),
    }
}

/// What `bench compare` finds.
pub(crate) async fn compared(
    args: &CompareArgs,
    endpoints: &[String],
) -> Result<Comparison, Error> {
    args.load.check_for(args.workload)?;
    serves(args.with.target(), args.workload, args.workload.api().or(args.load.txns.over))?;
    let ours = open(TargetName::Tinykv, args.workload, &args.load, endpoints);
    let ours = unless_signalled(ours).await?;
    if ours.conflicts().is_some() {
        // What YCSB runs over may be the cluster's decision.
        serves(args.with.target(), args.workload, Some(Api::Txn))?;
    }
    // etcd knows no batches: it is asked one by one, with as many in flight.
    let batch = args.load.batch.filter(|_| args.with.target() != TargetName::Etcd);
    let load = LoadArgs { batch, ..args.load.clone() };
    let theirs = match args.with {
        PeerName::RawPut => open_raw_puts(&load, endpoints).await?,
        PeerName::TxnRead => {
            Box::new(open_gets(args.workload, &load, endpoints).await?.with_name(TXN_READ))
        }
        peer => open(peer.target(), args.workload, &load, endpoints).await?,
    };
    let plan = args.load.plan(Duration::ZERO);
    let generate = |target: &dyn Target| match target.name() {
        RAW_PUT => generator(Workload::RawPut, &args.load, target),
        TXN_READ => generator(Workload::TxnRead, &args.load, target),
        _ => generator(args.workload, &args.load, target),
    };
    let rounds = compare::run(&*ours, &*theirs, generate, plan, args.rounds).await?;
    let setting = setting(args.workload, &args.load, &*ours);
    let peer = Peer {
        with: theirs.name(),
        with_batch: theirs.batch().unwrap_or(0),
        with_members: (args.with == PeerName::Etcd).then_some(args.load.members),
    };
    Ok(Comparison::new(setting, peer, rounds))
}

/// Refuses workloads that a target cannot serve. `api` is what they run over, if that is known.
fn serves(target: TargetName, workload: Workload, api: Option<Api>) -> Result<(), Error> {
    let refused = |why: &str| Err(Error::Usage(format!("{why}: it can't run {workload}")));
    match (target, workload) {
        (TargetName::Echo, Workload::TxnRead) => Ok(()),
        (TargetName::Echo, _) if api == Some(Api::Txn) => {
            refused("the echo server has no transactions")
        }
        (TargetName::Etcd, Workload::Tpcb) => refused("etcd is no bank here"),
        (TargetName::Etcd, Workload::SqlPoint | Workload::SqlIndex) => {
            refused("etcd computes no plans")
        }
        _ => Ok(()),
    }
}

/// What a cluster is called whose transactions are compared with its own raw puts.
const RAW_PUT: &str = "raw-put";

/// What it is called when gets of its keys are what something is compared with.
const TXN_READ: &str = "txn-read";

/// The cluster for raw puts beside transactions.
pub(crate) async fn open_raw_puts(
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<Box<dyn Target>, Error> {
    let cluster = Reached::connect(endpoints, Workload::RawPut, load).await?;
    cluster.api_of(Workload::RawPut, load)?;
    let load = LoadArgs { api: cluster.api_mode(), ..load.clone() };
    Ok(Box::new(open_cluster(&load, endpoints).await?.with_name(RAW_PUT)))
}

/// What a run on `target` was asked for.
pub(crate) fn setting(workload: Workload, load: &LoadArgs, target: &dyn Target) -> Setting {
    let setting = Setting::new(workload, target.name(), target.batch(), load);
    let setting = Setting { value_size: target.dataset().value_bytes(), ..setting };
    match target.conflicts() {
        Some(_) => setting.with_txns(&load.txns),
        None => setting,
    }
}

/// The operations of one window.
pub(crate) fn generator(workload: Workload, load: &LoadArgs, target: &dyn Target) -> Generator {
    let choice = load.choice(workload);
    let (reads, scans) = (load.read_percent, load.scan_limit);
    Generator::new(workload, target.dataset(), choice, reads, scans, load.seed)
        .with_txns(&load.txns)
}
