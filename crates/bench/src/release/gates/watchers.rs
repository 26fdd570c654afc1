//! Measures 10,000 HTTP watchers of different prefixes on one scheduler, and checks their events.

use std::{io, time::Duration};

use client::Client;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::TcpStream,
    time::{sleep, timeout},
};

use super::{
    args::GatesArgs,
    gate::{Gate, Threshold},
    stages::Measured,
};
use crate::{
    error::Error,
    generator::{clock, interrupt::unless_signalled, process},
};

const WATCHERS: u64 = 10_000;

/// The watchers that never read. They watch all keys, which exceed their socket buffers.
const STALLED: u64 = 10;

const ROUNDS: usize = 5;
const VALUE_BYTES: usize = 200;
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

type Events = Lines<BufReader<TcpStream>>;

pub(super) async fn run(args: &GatesArgs) -> Measured {
    unless_signalled(measure(args)).await
}

async fn measure(args: &GatesArgs) -> Measured {
    runtime::platform::raise_open_file_limit();
    let settings = ["storage.key-mode=txn", "http.data-api=true", "replication.max-replicas=1"];
    let cluster = args.cluster(1, &settings).await?;
    let client = Client::connect(cluster.endpoints(), client::Options::default()).await?;
    let [address] = cluster.endpoints();
    let pids = Vec::from_iter(process::listener_pid(&address));

    let count = WATCHERS.div_ceil(args.scale_down);
    let prefixes = (0..count).map(|n| format!("w/{n}/")).chain((0..STALLED).map(|_| String::new()));
    let opening = Vec::from_iter(prefixes.map(|prefix| open(&address, prefix)));
    let mut watchers: Vec<Events> = stream::iter(opening).buffered(64).try_collect().await?;
    let _stalled = watchers.split_off(count as usize);

    let before = process::usage(&pids);
    sleep(args.seconds).await;
    let idle_cpu = before.zip(process::usage(&pids)).map(|(before, after)| after.cpu - before.cpu);

    let mut waits = Vec::new();
    let slowest = tokio::select! {
        slowest = write_rounds(&client, &mut watchers) => slowest?,
        Err(error) = fetch_timestamps(&client, &mut waits) => return Err(error),
    };
    waits.sort_unstable();

    let ms = |duration: &Duration| duration.as_secs_f64() * 1e3;
    let gate = |what: &str, threshold, value: Option<f64>| {
        Gate::new(
            "",
            format!("{count} HTTP watchers: {what}"),
            threshold,
            value.unwrap_or(f64::NAN),
        )
    };
    let peak_mib = process::peak_bytes(&pids).map(|bytes| (bytes >> 20) as f64);
    Ok(vec![
        gate("scheduler's peak memory in MiB", Threshold::AtMost(768.0), peak_mib)
            .named("watchers.peak_mib"),
        gate(
            "scheduler's idle cores",
            Threshold::None,
            idle_cpu.map(|cpu| cpu.div_duration_f64(args.seconds)),
        ),
        gate("commit to last watcher in ms", Threshold::None, Some(ms(&slowest)))
            .named("watchers.last_ms"),
        gate("timestamp p99 in ms", Threshold::None, waits.get(waits.len() * 99 / 100).map(ms)),
    ])
}

/// Commits a key for every watcher in each round. Returns the longest time to deliver a round.
async fn write_rounds(client: &Client, watchers: &mut [Events]) -> Result<Duration, Error> {
    let mut slowest = Duration::ZERO;
    for round in 0..ROUNDS {
        let mut txn = client.txn().begin().await?;
        for n in 0..watchers.len() {
            txn.put(format!("w/{n}/{round}"), "v".repeat(VALUE_BYTES)).await?;
        }
        txn.commit().await?;

        let committed_at = clock::now();
        for (n, events) in watchers.iter_mut().enumerate() {
            let data = find(events, "data: {\"key\":").await?;
            if !data.contains(&format!("\"w/{n}/{round}\"")) {
                return Err(Error::Audit(format!("watcher {n} got {data} in round {round}")));
            }
        }
        slowest = slowest.max(clock::now() - committed_at);
    }
    Ok(slowest)
}

async fn fetch_timestamps(client: &Client, waits: &mut Vec<Duration>) -> Result<(), Error> {
    loop {
        let started_at = clock::now();
        client.timestamp().await?;
        waits.push(clock::now() - started_at);
        sleep(Duration::from_millis(5)).await;
    }
}

/// Opens a watch. HTTP/1.0 has no chunked encoding, so the body is the plain stream.
async fn open(address: &str, prefix: String) -> Result<Events, Error> {
    let request = format!("GET /api/v1/watch?prefix={prefix} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    let mut stream = TcpStream::connect(address).await.map_err(failed)?;
    stream.write_all(request.as_bytes()).await.map_err(failed)?;

    let mut events = BufReader::with_capacity(1024, stream).lines();
    find(&mut events, "event: checkpoint").await?;
    Ok(events)
}

/// Returns the next line that begins with `start`.
async fn find(events: &mut Events, start: &str) -> Result<String, Error> {
    let search = async {
        let mut last = String::new();
        while let Some(line) = events.next_line().await? {
            if line.starts_with(start) {
                return Ok(line);
            }
            last = line;
        }
        Err(io::Error::other(format!("the stream has ended with {last:?}")))
    };
    timeout(EVENT_TIMEOUT, search).await.map_err(|elapsed| failed(elapsed.into()))?.map_err(failed)
}

fn failed(source: io::Error) -> Error {
    Error::Os { what: "watch over HTTP", source }
}
