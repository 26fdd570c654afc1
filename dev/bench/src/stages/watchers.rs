//! Measures 10,000 HTTP watchers of different prefixes on one scheduler, and checks their events.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bench::{clock, process};
use client::Client;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::TcpStream,
    time::{sleep, timeout},
};

use super::{Figures, MIB, Setup, figures};

const WATCHERS: u64 = 10_000;

/// The watchers that never read. They watch all keys, which exceed their socket buffers.
const STALLED: u64 = 10;

const ROUNDS: usize = 5;
const VALUE_BYTES: usize = 200;
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

type Events = Lines<BufReader<TcpStream>>;

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    runtime::platform::raise_open_file_limit();
    let settings = ["storage.key-mode=txn", "http.data-api=true", "replication.max-replicas=1"];
    let cluster = setup.cluster(1, &settings).await?;
    let client = cluster.client().await?;
    let address = cluster.endpoint();

    let count = WATCHERS.div_ceil(setup.scale_down);
    let prefixes = (0..count).map(|n| format!("w/{n}/")).chain((0..STALLED).map(|_| String::new()));
    let opening = Vec::from_iter(prefixes.map(|prefix| open(&address, prefix)));
    let mut watchers: Vec<Events> = stream::iter(opening).buffered(64).try_collect().await?;
    let _stalled = watchers.split_off(count as usize);

    sleep(setup.seconds).await;
    let slowest = write_rounds(&client, &mut watchers).await?;
    let peak_bytes = process::peak_bytes(&cluster.scheduler_pids());
    Ok(figures([
        ("watchers.peak_mib", peak_bytes.map(|bytes| bytes as f64 / MIB)),
        ("watchers.last_ms", Some(slowest.as_secs_f64() * 1e3)),
    ]))
}

/// Commits a key for every watcher in each round. Returns the longest time to deliver a round.
async fn write_rounds(client: &Client, watchers: &mut [Events]) -> anyhow::Result<Duration> {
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
            let key = format!("\"w/{n}/{round}\"");
            ensure!(data.contains(&key), "watcher {n} got {data} in round {round}");
        }
        slowest = slowest.max(clock::now() - committed_at);
    }
    Ok(slowest)
}

/// Opens a watch. HTTP/1.0 has no chunked encoding, so the body is the plain stream.
async fn open(address: &str, prefix: String) -> anyhow::Result<Events> {
    let request = format!("GET /api/v1/watch?prefix={prefix} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;

    let mut events = BufReader::with_capacity(1024, stream).lines();
    find(&mut events, "event: checkpoint").await?;
    Ok(events)
}

/// Returns the next line that begins with `start`.
async fn find(events: &mut Events, start: &str) -> anyhow::Result<String> {
    let search = async {
        let mut last = String::new();
        while let Some(line) = events.next_line().await? {
            if line.starts_with(start) {
                return Ok(line);
            }
            last = line;
        }
        bail!("the watch has ended with {last:?}")
    };
    timeout(EVENT_TIMEOUT, search).await.with_context(|| format!("no line began with {start}"))?
}
