//! Measures how much large writes to some regions delay small writes to another region.

use std::time::Duration;

use client::Client;
use futures_util::future::try_join_all;
use types::{Bytes, limits};

use super::{
    args::GatesArgs,
    gate::{Gate, Threshold},
    stages::STORES,
};
use crate::{
    error::Error,
    generator::{
        args::LoadArgs, clock, interrupt::unless_signalled, open::open_cluster, workload::Workload,
    },
    release::disturbance::{on_own_thread, while_disturbed},
};

/// The number of clients that write maximum-size values, each to its own region.
const WRITERS: usize = 8;

pub(super) async fn run(args: &GatesArgs) -> Result<Vec<Gate>, Error> {
    let cluster = unless_signalled(args.cluster(STORES, &[])).await?;
    let endpoints = cluster.endpoints().to_vec();

    // These keys follow the keys of the small puts.
    let keys: Vec<Bytes> = (0..WRITERS).map(|n| format!("tinykv-large:{n}").into()).collect();
    let client = Client::connect(&endpoints, client::Options::default()).await?;
    client.raw().put(keys[0].clone(), "pins the key mode").await?;
    client.split_regions(&keys).await?;

    let load = LoadArgs { seconds: 3 * args.seconds, ..args.load("--rate 200") };
    let target = open_cluster(&load, &endpoints).await?;
    let length = load.warmup + load.seconds;
    let writers = on_own_thread(async move || write(&endpoints, &keys, length).await);
    let (puts, mb_per_s) = while_disturbed(&target, Workload::RawPut, &load, writers).await?;

    let latency = |percentile: &str, threshold, disturbed_us: u64, quiet_us: u64| {
        let what = format!("puts beside maximum-size puts: {percentile} relative to baseline");
        let disturbed = disturbed_us as f64 / 1e3;
        let quiet = quiet_us as f64 / 1e3;
        Gate::new("", what, threshold, disturbed / quiet)
            .with_note(format!("{disturbed:.1} ms vs {quiet:.1} ms baseline"))
    };
    Ok(vec![
        latency("p50", Threshold::None, puts.disturbed.p50_us, puts.quiet.p50_us),
        latency("p99", Threshold::AtMost(5.0), puts.disturbed.p99_us, puts.quiet.p99_us),
        Gate::new("", "maximum-size puts: MB/s", Threshold::None, mb_per_s),
    ])
}

/// Keeps overwriting each key for `length`. Returns the throughput in MB/s.
async fn write(endpoints: &[String], keys: &[Bytes], length: Duration) -> Result<f64, Error> {
    let raw = Client::connect(endpoints, client::Options::default()).await?.raw();
    let raw = raw.with_ambiguous_writes(client::AmbiguousWrites::Retry);
    let value: Bytes = (0..limits::VALUE_BYTES_MAX).map(|_| fastrand::u8(..)).collect();

    let start = clock::now();
    let overwrite = async |key: &Bytes| {
        let mut bytes = 0;
        while clock::now() < start + length {
            raw.put(key.clone(), value.clone()).await?;
            bytes += value.len();
        }
        Ok::<usize, Error>(bytes)
    };

    let bytes: usize = try_join_all(keys.iter().map(&overwrite)).await?.into_iter().sum();
    Ok(bytes as f64 / 1e6 / (clock::now() - start).as_secs_f64())
}
