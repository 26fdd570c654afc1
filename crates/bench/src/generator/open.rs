//! Opens the target for a workload and loads its keys.

use std::rc::Rc;

use types::ApiMode;

use super::{
    args::{LoadArgs, TargetName},
    keys::Dataset,
    target::{
        Target,
        cluster::ClusterHandle,
        echo,
        etcd::{EtcdTarget, Reads},
        snapshot::SnapshotReads,
        tikv::{TikvOptions, TikvTarget},
        txn::TxnTarget,
    },
    txn_args::Api,
    workload::{ReadMethod, Workload},
};
use crate::error::Error;

/// Opens a target, and loads the dataset if the workload reads it.
pub(crate) async fn open(
    name: TargetName,
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<Box<dyn Target>, Error> {
    let mut load = load.clone();
    if name == TargetName::Tinykv && workload.api() != Some(Api::Raw) {
        let cluster = ClusterHandle::connect(endpoints, workload, &load).await?;
        if cluster.api_of(workload, &load)? == Api::Txn {
            return open_transactional(&cluster, endpoints, workload, &load).await;
        }
        load.api = cluster.api_mode();
    }

    let load = &load;
    let dataset = || Dataset::new(b"", load.keys, load.value_size);
    let target: Box<dyn Target> = match name {
        TargetName::Tinykv => Box::new(open_cluster(load, endpoints).await?),
        TargetName::Echo => {
            let reads = (workload == Workload::TxnRead).then(SnapshotReads::for_echo);
            let connections = load.connections();
            let batch = load.batch;
            Box::new(echo::open(dataset(), connections, batch, load.echo_workers, reads)?)
        }
        TargetName::Etcd => {
            let members = usize::from(load.members);
            let data_dir = load.data_dir.as_deref();
            let reads = if load.stale_reads { Reads::Stale } else { Reads::Linearizable };
            let dataset = Rc::new(dataset());
            let connections = load.connections();
            Box::new(EtcdTarget::open(members, data_dir, dataset, connections, reads).await?)
        }
    };

    // Nothing is loaded into the echo server. It returns a valid value for every key, so the
    // dataset appears to be loaded already.
    if workload.reads() && !load.no_load {
        target.load(load.seed).await?;
    }
    Ok(target)
}

/// Opens the cluster with schedulers at `endpoints` as a target for raw requests.
pub(crate) async fn open_cluster(
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<TikvTarget, Error> {
    let prefix: &[u8] = match load.api {
        // The API V2 prefix for raw keys in keyspace 0.
        ApiMode::V2 => b"r\0\0\0",
        _ => b"",
    };
    let options = TikvOptions::new(endpoints, load);
    let dataset = Dataset::new(prefix, load.keys, load.value_size);
    TikvTarget::open(options, Rc::new(dataset)).await
}

/// Opens the cluster as a target that reads the dataset of `workload` with KvGet. All reads use one
/// snapshot, which is taken now.
pub(crate) async fn open_gets(
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<TikvTarget, Error> {
    let cluster = ClusterHandle::connect(endpoints, workload, load).await?;
    cluster.api_of(Workload::TxnRead, load)?;
    open_reads(&cluster, endpoints, workload, load, ReadMethod::Get).await
}

/// Opens the cluster for a transactional workload, and loads the dataset if the workload reads it.
async fn open_transactional(
    cluster: &ClusterHandle,
    endpoints: &[String],
    workload: Workload,
    load: &LoadArgs,
) -> Result<Box<dyn Target>, Error> {
    if let Some(read_method) = workload.read_method() {
        return Ok(Box::new(open_reads(cluster, endpoints, workload, load, read_method).await?));
    }
    Ok(Box::new(open_txns(cluster, workload, load).await?))
}

async fn open_txns(
    cluster: &ClusterHandle,
    workload: Workload,
    load: &LoadArgs,
) -> Result<TxnTarget, Error> {
    let target = TxnTarget::open(cluster, workload, load).await?;
    if workload.reads() && !load.no_load {
        target.load(load.seed).await?;
    }
    Ok(target)
}

/// Opens the cluster as a target that reads the dataset of `workload` with `read_method`. All reads
/// use one snapshot, which is taken now.
async fn open_reads(
    cluster: &ClusterHandle,
    endpoints: &[String],
    workload: Workload,
    load: &LoadArgs,
    read_method: ReadMethod,
) -> Result<TikvTarget, Error> {
    let target = open_txns(cluster, workload, load).await?;
    let options = TikvOptions { api: cluster.api_mode(), ..TikvOptions::new(endpoints, load) };
    let snapshot = target.snapshot().await?;
    TikvTarget::open_snapshot(options, target.dataset(), snapshot, read_method).await
}
