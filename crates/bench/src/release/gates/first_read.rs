//! How long clients of a cluster that was killed wait for the first answer.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::{
    error::Error,
    generator::{
        args::LoadArgs,
        clock,
        open::open_cluster,
        target::{Connection, Target},
        workload::Op,
    },
    release::cluster::Cluster,
};

/// Readers, each of another key. They come one after the other, since each waits longer and longer between two tries.
const READERS: u64 = 16;
const STAGGER: Duration = Duration::from_millis(30);

/// How long a reader waits that got no answer at all.
const PAUSE: Duration = Duration::from_millis(10);

/// How long it may take.
const PATIENCE: Duration = Duration::from_secs(120);

/// When reads were answered, counted from the start of the processes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Answered {
    /// The first one.
    pub(super) first: Duration,
    /// The last one: of another region, if there are several.
    pub(super) last: Duration,
}

/// Kills all stores at once, starts them, and reads keys of `load` until they are answered.
pub(super) async fn after_kill(cluster: &mut Cluster, load: &LoadArgs) -> Result<Answered, Error> {
    // Routes are known: it is the stores that are waited for.
    let target = open_cluster(load, &cluster.endpoints()).await?;
    let dataset = target.dataset();
    cluster.kill_stores();
    let began = clock::now();
    cluster.start_stores()?;
    let mut readers = JoinSet::new();
    for reader in 0..READERS {
        let key = dataset.key(reader * dataset.count() / READERS);
        let connection = target.connection();
        let after = STAGGER * reader as u32;
        readers.spawn_local(read(connection, Op::Get { key }, began, after));
    }
    let mut answered = Vec::new();
    while let Some(read) = readers.join_next().await {
        let read = read.map_err(|error| Error::Load(error.to_string()))?;
        answered.push(read.ok_or_else(|| Error::NotReady {
            program: "the cluster",
            seconds: PATIENCE.as_secs(),
            reason: "a read was not answered after a crash".to_owned(),
        })?);
    }
    cluster.until_ready().await?;
    let first = answered.iter().min().copied().unwrap_or_default();
    let last = answered.iter().max().copied().unwrap_or_default();
    Ok(Answered { first, last })
}

/// Reads until there is an answer; returns when that was, or `None`: it took too long.
async fn read(
    mut connection: impl Connection,
    op: Op,
    began: Instant,
    after: Duration,
) -> Option<Duration> {
    tokio::time::sleep(after).await;
    while clock::now() - began < PATIENCE {
        if connection.call(op.clone()).await.is_ok() {
            return Some(clock::now() - began);
        }
        tokio::time::sleep(PAUSE).await;
    }
    None
}
