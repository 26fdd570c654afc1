//! Measures how soon reads succeed after all stores are killed and restarted.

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

/// The number of readers. Each reader reads a different key. The readers start `STAGGER` apart,
/// because a single reader's exponential backoff would make the measurement too coarse.
const READERS: u64 = 16;
const STAGGER: Duration = Duration::from_millis(30);

/// The delay before a reader retries a failed read.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// How long to wait for a successful read.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The times until reads succeeded, measured from the restart of the stores.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecoveryTimes {
    /// The time until the first reader succeeded.
    pub(super) first: Duration,
    /// The time until the last reader succeeded. The readers' keys may be in different regions.
    pub(super) last: Duration,
}

/// Kills all stores at once, restarts them, and reads dataset keys until every reader succeeds.
pub(super) async fn after_kill(
    cluster: &mut Cluster,
    load: &LoadArgs,
) -> Result<RecoveryTimes, Error> {
    // Fetch the routes before the kill, so that only store recovery is measured.
    let target = open_cluster(load, &cluster.endpoints()).await?;
    let dataset = target.dataset();

    cluster.kill_stores()?;
    let restarted = clock::now();
    cluster.start_stores()?;

    let mut readers = JoinSet::new();
    for reader in 0..READERS {
        let key = dataset.key(reader * dataset.count() / READERS);
        let connection = target.connection();
        let delay = STAGGER * reader as u32;
        readers.spawn_local(read(connection, Op::Get { key }, restarted, delay));
    }

    let mut times = Vec::new();
    while let Some(read) = readers.join_next().await {
        let read = read.map_err(|error| Error::Load(error.to_string()))?;
        times.push(read.ok_or_else(|| Error::NotReady {
            program: "the cluster",
            seconds: RECOVERY_TIMEOUT.as_secs(),
            reason: "a read still failed after the stores were killed and restarted".to_owned(),
        })?);
    }

    cluster.wait_until_ready().await?;
    let first = times.iter().min().copied().unwrap_or_default();
    let last = times.iter().max().copied().unwrap_or_default();
    Ok(RecoveryTimes { first, last })
}

/// Sleeps for `delay`, then retries a read until it succeeds. Returns the time since `restarted`,
/// or `None` on timeout.
async fn read(
    mut connection: impl Connection,
    op: Op,
    restarted: Instant,
    delay: Duration,
) -> Option<Duration> {
    tokio::time::sleep(delay).await;
    while clock::now() - restarted < RECOVERY_TIMEOUT {
        if connection.call(op.clone()).await.is_ok() {
            return Some(clock::now() - restarted);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    None
}
