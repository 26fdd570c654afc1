//! `tinykv bench`: opens the target, loads the keys, measures, prints.

use std::{
    io::{ErrorKind, Write},
    rc::Rc,
    time::Duration,
};

use serde::Serialize;
use tokio::runtime::{Builder, LocalOptions};
use types::ApiMode;

use crate::{
    aggregates,
    args::{BenchArgs, BenchCommand, CompareArgs, LoadArgs, PeerName, RunArgs, TargetName},
    compaction,
    compare::{self, Comparison, Peer},
    contention, disk, echo_server,
    error::Error,
    gates, idle,
    interrupt::unless_signalled,
    keys::Dataset,
    neighbors,
    progress::Progress,
    regions, replica,
    report::{Report, Setting},
    target::{
        Target, echo,
        etcd::{EtcdTarget, Reads},
        reach::Reached,
        snapshot::{Ask, SnapshotReads},
        tikv::{TikvOptions, TikvTarget},
    },
    timestamps,
    txn_args::Api,
    window::measure,
    workload::{Generator, Workload},
};

/// Runs a benchmark and prints its report to standard output: JSON if `json`, else a table. `endpoints` are the
/// schedulers of the cluster that is measured (host:port).
///
/// Blocks until the benchmark ends. Ctrl-C ends a measurement early and reports what there is.
///
/// # Errors
/// The benchmark could not run (see [`Error`]). Failed requests are no error; they are in the report.
pub fn run(args: BenchArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    if let BenchCommand::EchoServer(args) = &args.command {
        return echo_server::run(args);
    }
    let machine = |source| Error::Machine { what: "an event loop", source };
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .map_err(machine)?;
    let result = runtime.block_on(async {
        match args.command {
            BenchCommand::RawGet(args) => single(Workload::RawGet, args, endpoints, json).await,
            BenchCommand::RawPut(args) => single(Workload::RawPut, args, endpoints, json).await,
            BenchCommand::RawMixed(args) => single(Workload::RawMixed, args, endpoints, json).await,
            BenchCommand::RawScan(args) => single(Workload::RawScan, args, endpoints, json).await,
            BenchCommand::TxnRead(args) => single(Workload::TxnRead, args, endpoints, json).await,
            BenchCommand::SqlPoint(args) => single(Workload::SqlPoint, args, endpoints, json).await,
            BenchCommand::SqlIndex(args) => single(Workload::SqlIndex, args, endpoints, json).await,
            BenchCommand::SqlAggregates(args) => aggregates::run(args, endpoints, json).await,
            BenchCommand::TxnWrite(args) => single(Workload::TxnWrite, args, endpoints, json).await,
            BenchCommand::TxnMixed(args) => single(Workload::TxnMixed, args, endpoints, json).await,
            BenchCommand::Tpcb(args) => single(Workload::Tpcb, args, endpoints, json).await,
            BenchCommand::YcsbA(args) => single(Workload::YcsbA, args, endpoints, json).await,
            BenchCommand::YcsbB(args) => single(Workload::YcsbB, args, endpoints, json).await,
            BenchCommand::YcsbC(args) => single(Workload::YcsbC, args, endpoints, json).await,
            BenchCommand::YcsbD(args) => single(Workload::YcsbD, args, endpoints, json).await,
            BenchCommand::YcsbE(args) => single(Workload::YcsbE, args, endpoints, json).await,
            BenchCommand::YcsbF(args) => single(Workload::YcsbF, args, endpoints, json).await,
            BenchCommand::Contention(args) => contention::run(args, endpoints, json).await,
            BenchCommand::Compare(args) => two(args, endpoints, json).await,
            BenchCommand::Regions(args) => regions::run(args, endpoints, json).await,
            BenchCommand::Idle(args) => idle::run(args, endpoints, json).await,
            BenchCommand::Compaction(args) => compaction::run(args, endpoints, json).await,
            BenchCommand::Replica(args) => replica::run(args, endpoints, json).await,
            BenchCommand::Neighbors(args) => neighbors::run(args, endpoints, json).await,
            BenchCommand::Timestamps(args) => timestamps::run(args, endpoints, json).await,
            BenchCommand::Disk(args) => disk::run(args, json).await,
            BenchCommand::Gates(args) => gates::run(args, json).await,
            BenchCommand::EchoServer(_) => Ok(()), // above
            BenchCommand::Competition(_) => Err(Error::Usage(
                "the competition has a cluster of its own, which this crate can't start".to_owned(),
            )),
        }
    });
    // Connections of a server that is gone need no farewell.
    runtime.shutdown_timeout(Duration::ZERO);
    result
}

/// Measures one target.
async fn single(
    workload: Workload,
    args: RunArgs,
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

/// Compares the cluster with a peer.
async fn two(args: CompareArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    print(&compared(&args, endpoints).await?, json)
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

/// The cluster for gets of the keys of `workload`, as transactions have left them by now.
pub(crate) async fn open_gets(
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<TikvTarget, Error> {
    let cluster = Reached::connect(endpoints, workload, load).await?;
    cluster.api_of(Workload::TxnRead, load)?;
    cluster.open_reads(endpoints, workload, load, Ask::Get).await
}

/// The cluster for raw puts beside transactions.
async fn open_raw_puts(load: &LoadArgs, endpoints: &[String]) -> Result<Box<dyn Target>, Error> {
    let cluster = Reached::connect(endpoints, Workload::RawPut, load).await?;
    cluster.api_of(Workload::RawPut, load)?;
    let load = LoadArgs { api: cluster.api_mode(), ..load.clone() };
    Ok(Box::new(open_cluster(&load, endpoints).await?.with_name(RAW_PUT)))
}

/// Opens a target and writes the keys to it if the workload reads them.
pub(crate) async fn open(
    name: TargetName,
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<Box<dyn Target>, Error> {
    let mut load = load.clone();
    if name == TargetName::Tinykv && workload.api() != Some(Api::Raw) {
        let cluster = Reached::connect(endpoints, workload, &load).await?;
        if cluster.api_of(workload, &load)? == Api::Txn {
            return cluster.open(endpoints, workload, &load).await;
        }
        load.api = cluster.api_mode();
    }
    let load = &load;
    let dataset = || Dataset::new(b"", load.keys, load.value_size);
    let target: Box<dyn Target> = match name {
        TargetName::Tinykv => Box::new(open_cluster(load, endpoints).await?),
        TargetName::Echo => {
            let reads = (workload == Workload::TxnRead).then(SnapshotReads::of_nothing);
            let (connections, batch) = (load.connections(), load.batch);
            Box::new(echo::open(dataset(), connections, batch, load.echo_workers, reads)?)
        }
        TargetName::Etcd => {
            let (members, data_dir) = (usize::from(load.members), load.data_dir.as_deref());
            let reads = if load.stale_reads { Reads::Stale } else { Reads::Linearizable };
            let (dataset, connections) = (Rc::new(dataset()), load.connections());
            Box::new(EtcdTarget::open(members, data_dir, dataset, connections, reads).await?)
        }
    };
    // The echo server has every key from the start, which the sample shows.
    if workload.reads() && !load.no_load {
        target.load(load.seed).await?;
    }
    Ok(target)
}

/// Opens the cluster whose schedulers are at `endpoints`, for raw requests.
pub(crate) async fn open_cluster(
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<TikvTarget, Error> {
    let prefix: &[u8] = match load.api {
        // The raw keys of keyspace 0.
        ApiMode::V2 => b"r\0\0\0",
        _ => b"",
    };
    let options = TikvOptions {
        endpoints: endpoints.to_vec(),
        security: load.security.clone(),
        api: load.api,
        connections: load.connections(),
        batch: load.batch,
        server_pids: load.server_pid.clone(),
        status: load.status.clone(),
    };
    let dataset = Dataset::new(prefix, load.keys, load.value_size);
    TikvTarget::open(options, Rc::new(dataset)).await
}

/// What a run on `target` was asked for.
fn setting(workload: Workload, load: &LoadArgs, target: &dyn Target) -> Setting {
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

pub(crate) fn print(
    report: &(impl Serialize + std::fmt::Display),
    json: bool,
) -> Result<(), Error> {
    let text = match json {
        true => serde_json::to_string_pretty(report)
            .expect("a report has string keys and finite numbers"),
        false => report.to_string(),
    };
    match writeln!(std::io::stdout(), "{text}") {
        // Whoever reads has seen enough (`| head`).
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        Err(source) => Err(Error::Machine { what: "to print", source }),
        Ok(()) => Ok(()),
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod txn_tests;
