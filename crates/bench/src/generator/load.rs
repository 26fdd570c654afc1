//! Loads the dataset into the target before a workload that reads it.
//!
//! A sample of keys is read first, so that repeated runs against the same store can skip loading.
//! If any sampled key is missing or fails verification, the whole dataset is written in batches.

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::{
    keys::{Dataset, Values},
    progress::Progress,
    target::Connection,
    workload::Op,
};
use crate::error::{Error, OpError};

/// The number of random keys to read when checking whether the dataset is loaded.
const SAMPLE: u64 = 64;

/// The maximum number of pairs per batch.
const BATCH_PAIRS: usize = 256;

/// The maximum value bytes per batch. A larger value is sent in a batch by itself.
const BATCH_BYTES: usize = 1 << 20;

/// The number of batches in flight per connection.
const BATCHES_PER_CONNECTION: usize = 4;

/// Writes the dataset to the target unless it is already loaded.
///
/// # Errors
/// Returns `Load` if a read or write fails.
pub(crate) async fn ensure_loaded<C: Connection>(
    connections: &[C],
    dataset: &Dataset,
    seed: u64,
) -> Result<(), Error> {
    let mut rng = fastrand::Rng::with_seed(seed);
    if is_loaded(connections[0].clone(), dataset, &mut rng).await? {
        return Ok(());
    }
    write_all(connections, dataset, &mut rng).await
}

async fn is_loaded<C: Connection>(
    mut connection: C,
    dataset: &Dataset,
    rng: &mut fastrand::Rng,
) -> Result<bool, Error> {
    let ends = [0, dataset.count() - 1];
    let random: Vec<u64> = (0..SAMPLE).map(|_| rng.u64(..dataset.count())).collect();
    for index in ends.into_iter().chain(random) {
        match connection.call(Op::Get { key: dataset.key(index) }).await {
            Ok(()) => {}
            // The key is missing or holds an incompatible value from another run, so reload
            // everything.
            Err(OpError::Missing | OpError::Mismatch) => return Ok(false),
            Err(error) => return Err(Error::Load(error.to_string())),
        }
    }
    Ok(true)
}

async fn write_all<C: Connection>(
    connections: &[C],
    dataset: &Dataset,
    rng: &mut fastrand::Rng,
) -> Result<(), Error> {
    let mut values = Values::of(dataset, rng);
    let pairs = (0..dataset.count()).map(|index| {
        let key = dataset.key(index);
        let value = values.build(&key, rng);
        (key, value)
    });
    write(connections, pairs, dataset.count(), dataset.value_bytes()).await
}

/// Writes `count` pairs in batches. The pairs must be sorted by key, and `value_bytes` is their
/// approximate value size.
///
/// # Errors
/// Returns `Load` if a write fails.
pub(crate) async fn write<C: Connection>(
    connections: &[C],
    mut pairs: impl Iterator<Item = (Bytes, Bytes)>,
    count: u64,
    value_bytes: usize,
) -> Result<(), Error> {
    let progress = Progress::new("loading keys");
    let written = Rc::new(Cell::new(0));
    let batch_pairs = (BATCH_BYTES / value_bytes).clamp(1, BATCH_PAIRS);
    let mut batches = JoinSet::new();
    let mut idle: Vec<C> = connections
        .iter()
        .flat_map(|connection| vec![connection.clone(); BATCHES_PER_CONNECTION])
        .collect();

    loop {
        // Start a batch on each idle connection, and then wait for one batch to finish.
        while let Some(mut connection) = idle.pop() {
            let batch: Vec<(Bytes, Bytes)> = pairs.by_ref().take(batch_pairs).collect();
            if batch.is_empty() {
                break;
            }

            let written = written.clone();
            batches.spawn_local(async move {
                let count = batch.len() as u64;
                let result = connection.put_many(batch).await;
                written.set(written.get() + count);
                (connection, result)
            });
        }

        let Some(joined) = batches.join_next().await else { return Ok(()) };
        let (connection, result) = joined.map_err(|error| Error::Load(error.to_string()))?;
        result.map_err(|error| Error::Load(error.to_string()))?;
        idle.push(connection);
        progress.count(written.get(), count);
    }
}
