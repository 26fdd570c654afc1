//! Measures reads of data that is not in memory, on a simulated disk.
//!
//! The disk is so slow that the CPU hardly matters. Each figure is the number of keys that the store
//! reads within one disk latency. A store with one read in flight would reach about 1.

use std::time::Duration;

use client::{Client, Options, RawClient};
use futures_util::future::try_join_all;

use super::{
    args::GatesArgs,
    gate::{Gate, Threshold},
    stages::Measured,
    storage::put_all,
};
use crate::{
    error::Error,
    generator::{clock, interrupt::unless_signalled, keys::Dataset, progress::Progress},
};

const KEYS: u64 = 200_000;
const VALUE_BYTES: usize = 1_000;
const LATENCY: Duration = Duration::from_millis(10);

/// The name, the label, the clients, the keys per request and the target of each workload.
const WORKLOADS: [(&str, &str, u64, usize, f64); 3] = [
    ("concurrent", "gets, 32 clients", 32, 1, 20.0),
    ("batch", "gets of 50 keys, 1 client", 1, 50, 20.0),
    ("single", "gets, 1 client", 1, 1, 0.7),
];

pub(super) async fn run(args: &GatesArgs) -> Measured {
    let delay = format!("storage.test-read-delay={LATENCY:?}");
    let settings = ["replication.max-replicas=1", "memory.limit=128MiB", &delay];
    unless_signalled(async {
        let cluster = args.cluster(1, &settings).await?;
        let raw = Client::connect(cluster.endpoints(), Options::default()).await?.raw();
        let dataset = Dataset::new(b"", KEYS / args.scale_down, VALUE_BYTES);
        put_all(&raw, &dataset, 0..dataset.count(), Progress::new("loading keys")).await?;

        // A store in use has its indexes and filters in memory.
        let mut rng = fastrand::Rng::with_seed(1);
        read_for(&raw, &dataset, 100, rng.fork(), args.seconds).await?;

        let mut gates = Vec::new();
        for (name, label, clients, batch, target) in WORKLOADS {
            let client = |_| read_for(&raw, &dataset, batch, rng.fork(), args.seconds);
            let keys_per_s: f64 = try_join_all((0..clients).map(client)).await?.iter().sum();

            let label = format!("cold {label}: keys per disk latency");
            let measured = keys_per_s * LATENCY.as_secs_f64();
            let gate = Gate::new("", &label, Threshold::AtLeast(target), measured);
            gates.push(gate.named(&format!("cold_reads.{name}")));
        }
        Ok(gates)
    })
    .await
}

/// Reads and verifies batches of random keys for `length`. Returns the keys per second.
async fn read_for(
    raw: &RawClient,
    dataset: &Dataset,
    batch: usize,
    mut rng: fastrand::Rng,
    length: Duration,
) -> Result<f64, Error> {
    let start = clock::now();
    let mut count = 0;
    while count == 0 || start.elapsed() < length {
        let keys: Vec<_> = (0..batch).map(|_| dataset.key(rng.u64(..dataset.count()))).collect();
        let pairs = raw.batch_get(keys.iter().cloned()).await?;
        for key in keys {
            let pair = pairs.iter().find(|pair| pair.key == key);
            if pair.is_none_or(|pair| dataset.verify(&key, &pair.value).is_err()) {
                return Err(Error::Audit(format!("the value of {key:?} is missing or wrong")));
            }
        }
        count += batch;
    }
    Ok(count as f64 / start.elapsed().as_secs_f64())
}
