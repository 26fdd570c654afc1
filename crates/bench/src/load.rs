//! Loads the dataset into the target before a workload that reads it.
//!
//! A sample of keys is read first, so that repeated runs against the same store can skip loading.
//! If any sampled key is missing, has another size or fails verification, the whole dataset is
//! written in batches.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use crate::{
    error::{Error, OpError},
    keys::{Dataset, Values},
    progress::Progress,
};

/// The number of random keys to read when checking whether the dataset is loaded.
const SAMPLE: u64 = 64;

/// The maximum number of pairs per batch.
const BATCH_PAIRS: usize = 256;

/// The maximum value bytes per batch. A larger value is sent in a batch by itself.
const BATCH_BYTES: usize = 1 << 20;

/// The number of batches in flight.
const BATCHES_IN_FLIGHT: usize = 4;

/// A target that can be filled with keys.
pub trait Loadable {
    /// Returns the value of `key`, if the key exists.
    fn get(&self, key: Bytes) -> impl Future<Output = Result<Option<Bytes>, OpError>>;

    /// Writes pairs, which are sorted by key, in as few requests as possible.
    fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> impl Future<Output = Result<(), OpError>>;
}

/// Writes the dataset to the target unless it is already loaded.
///
/// # Errors
/// Returns `Load` if a read or write fails.
pub async fn ensure_loaded(
    target: &impl Loadable,
    dataset: &Dataset,
    seed: u64,
) -> Result<(), Error> {
    let mut rng = fastrand::Rng::with_seed(seed);
    if is_loaded(target, dataset, &mut rng).await? {
        return Ok(());
    }

    let mut values = Values::of(dataset, &mut rng);
    let pairs = (0..dataset.count()).map(|index| {
        let key = dataset.key(index);
        let value = values.build(&key, &mut rng);
        (key, value)
    });
    write(target, pairs, dataset.count(), dataset.value_bytes()).await
}

async fn is_loaded(
    target: &impl Loadable,
    dataset: &Dataset,
    rng: &mut fastrand::Rng,
) -> Result<bool, Error> {
    let ends = [0, dataset.count() - 1];
    for index in ends.into_iter().chain((0..SAMPLE).map(|_| rng.u64(..dataset.count()))) {
        let key = dataset.key(index);
        let Some(value) = target.get(key.clone()).await.map_err(failed)? else { return Ok(false) };

        // A run with another value size leaves values whose checksums are valid.
        if value.len() != dataset.stored_bytes() || dataset.verify(&key, &value).is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes `count` pairs in batches. The pairs must be sorted by key, and `value_bytes` is their
/// approximate value size.
///
/// # Errors
/// Returns `Load` if a write fails.
pub(crate) async fn write(
    target: &impl Loadable,
    pairs: impl Iterator<Item = (Bytes, Bytes)>,
    count: u64,
    value_bytes: usize,
) -> Result<(), Error> {
    let batch_pairs = (BATCH_BYTES / value_bytes).clamp(1, BATCH_PAIRS);
    let put = async |batch: Vec<(Bytes, Bytes)>| {
        let len = batch.len() as u64;
        target.put_many(batch).await.map(|()| len)
    };
    let batches = stream::iter(pairs).chunks(batch_pairs);
    let mut results = batches.map(&put).buffer_unordered(BATCHES_IN_FLIGHT);

    let progress = Progress::new("loading keys");
    let mut written = 0;
    while let Some(result) = results.next().await {
        written += result.map_err(failed)?;
        progress.count(written, count);
    }
    Ok(())
}

fn failed(error: OpError) -> Error {
    Error::Load(error.to_string())
}
