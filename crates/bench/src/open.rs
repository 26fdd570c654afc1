//! Opens the cluster as the target for a workload, and loads its keys.

use std::rc::Rc;

use crate::{
    args::LoadArgs,
    error::Error,
    load::ensure_loaded,
    sql::TablePart,
    target::{
        Target, cluster::ClusterHandle, raw::RawTarget, snapshot::SnapshotTarget, txn::TxnTarget,
    },
    txn_args::Api,
    workload::Workload,
};

/// Opens the cluster with schedulers at `endpoints`, and loads the dataset if `workload` reads it.
/// The target of a raw workload also serves all other raw workloads.
///
/// # Errors
/// Returns an error if the cluster is unreachable, or does not accept the workload's API.
pub async fn open(
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<Rc<dyn Target>, Error> {
    let cluster = ClusterHandle::connect(endpoints, workload, load).await?;
    match cluster.api_of(workload, load)? {
        Api::Raw => {
            let target = RawTarget::open(&cluster, load).await?;
            if load.loads_keys(workload) {
                ensure_loaded(&target, target.dataset(), load.seed).await?;
            }
            Ok(Rc::new(target))
        }
        Api::Txn if workload.reads_one_snapshot() => {
            open_snapshot(&cluster, workload, load, workload.table_part()).await
        }
        Api::Txn => Ok(Rc::new(open_txns(&cluster, workload, load).await?)),
    }
}

/// Opens the cluster as a target that reads the dataset of `workload` with `KvGet`.
pub(crate) async fn open_gets(
    workload: Workload,
    load: &LoadArgs,
    endpoints: &[String],
) -> Result<Rc<dyn Target>, Error> {
    let cluster = ClusterHandle::connect(endpoints, workload, load).await?;
    cluster.api_of(Workload::TxnRead, load)?;
    open_snapshot(&cluster, workload, load, None).await
}

async fn open_txns(
    cluster: &ClusterHandle,
    workload: Workload,
    load: &LoadArgs,
) -> Result<TxnTarget, Error> {
    let target = TxnTarget::open(cluster, workload, load).await?;
    if load.loads_keys(workload) {
        target.load(load.seed).await?;
    }
    Ok(target)
}

/// Loads the dataset, and then takes the snapshot that all reads use.
async fn open_snapshot(
    cluster: &ClusterHandle,
    workload: Workload,
    load: &LoadArgs,
    queried: Option<TablePart>,
) -> Result<Rc<dyn Target>, Error> {
    let txns = open_txns(cluster, workload, load).await?;
    Ok(Rc::new(SnapshotTarget {
        client: cluster.client().clone(),
        snapshot: txns.snapshot().await?,
        dataset: txns.dataset().clone(),
        servers: cluster.stores(load).await?,
        queried,
    }))
}
