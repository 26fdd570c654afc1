//! Measures the scheduler's timestamp (TSO) throughput and latency in three configurations:
//!
//! - Each client has its own stream.
//! - All clients share one stream, like the transactions of a single process.
//! - Each message requests a single timestamp, without batching.

use std::{
    cell::RefCell,
    collections::VecDeque,
    fmt,
    time::{Duration, Instant},
};

use clap::Args;
use client::{Client, dial::Dialer};
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use proto::pdpb::{RequestHeader, TsoRequest, pd_client::PdClient};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    error::Error,
    generator::{
        args::{parse_count, parse_seconds},
        clock,
        interrupt::unless_signalled,
        progress::Progress,
        record::histogram,
        report::{Micros, print},
    },
};

/// The number of streams in the unbatched step, and the number of messages in flight on each.
pub(crate) const STREAMS: usize = 4;
pub(crate) const IN_FLIGHT_PER_STREAM: usize = 16;

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `bench timestamps`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TimestampsArgs {
    /// Comma-separated client counts to measure, in order.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "64,256", value_parser = parse_count)]
    pub(crate) clients: Vec<usize>,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// The TLS configuration for connections to the cluster.
    #[arg(skip)]
    pub(crate) security: client::Security,
}

/// The results for one configuration. Each client has one timestamp request in flight at a time.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Step {
    pub(crate) clients: usize,
    /// The number of TSO streams that the clients share.
    pub(crate) streams: usize,
    /// Whether concurrent requests on a stream are batched into one message.
    pub(crate) together: bool,
    pub(crate) per_second: f64,
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
}

/// The report of `bench timestamps`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct TimestampsReport {
    pub(crate) seconds: f64,
    pub(crate) steps: Vec<Step>,
}

/// Runs `tinykv bench timestamps`.
pub(crate) async fn run(
    args: TimestampsArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    print(&unless_signalled(measure(&args, endpoints)).await?, json)
}

/// Measures each client count twice: with one stream per client, and with one shared stream. Then
/// runs one more step without batching.
///
/// # Errors
/// Returns an error if the scheduler is unreachable or a timestamp request fails.
pub(crate) async fn measure(
    args: &TimestampsArgs,
    endpoints: &[String],
) -> Result<TimestampsReport, Error> {
    let mut steps = Vec::new();
    for &clients in &args.clients {
        for streams in [clients, 1] {
            let _progress = Progress::new(&format!("{clients} clients, streams: {streams}"));
            steps.push(step(args, endpoints, clients, streams).await?);
        }
    }
    steps.push(unbatched_step(args, endpoints).await?);
    Ok(TimestampsReport { seconds: args.seconds.as_secs_f64(), steps })
}

async fn step(
    args: &TimestampsArgs,
    endpoints: &[String],
    clients: usize,
    streams: usize,
) -> Result<Step, Error> {
    let mut connected = Vec::new();
    for _ in 0..streams {
        let options = client::Options::default();
        let client = Client::with_security(endpoints, options, args.security.clone()).await?;
        // Fetch one timestamp to open the stream before measuring.
        client.timestamp().await?;
        connected.push(client);
    }
    let latencies = RefCell::new(histogram());
    let started = clock::now();
    let end = started + args.seconds;
    let callers =
        (0..clients).map(|caller| fetch_timestamps(&connected[caller % streams], end, &latencies));
    try_join_all(callers).await?;
    Ok(Step::new((clients, streams, true), clock::now() - started, &latencies.into_inner()))
}

/// Measures with one timestamp per message, keeping a fixed number of messages in flight.
async fn unbatched_step(args: &TimestampsArgs, endpoints: &[String]) -> Result<Step, Error> {
    let options = client::Options::default();
    let client = Client::with_security(endpoints, options, args.security.clone()).await?;
    let members = client.members().await?;
    let leader = members.iter().find(|member| member.is_leader);
    let url = leader.and_then(|leader| leader.client_urls.first());
    let url = url.ok_or_else(|| Error::Load("the scheduler has no leader".to_owned()))?;
    let dialer = Dialer::to(url, CONNECT_TIMEOUT, &args.security)?;

    let request = TsoRequest {
        header: Some(RequestHeader { cluster_id: client.cluster_id().0, ..Default::default() }),
        count: 1,
        ..TsoRequest::default()
    };

    let latencies = RefCell::new(histogram());
    let started = clock::now();
    let end = started + args.seconds;
    try_join_all((0..STREAMS).map(|_| exchange(&dialer, &request, end, &latencies))).await?;
    let configuration = (STREAMS * IN_FLIGHT_PER_STREAM, STREAMS, false);
    Ok(Step::new(configuration, clock::now() - started, &latencies.into_inner()))
}

/// Sends unbatched requests on one TSO stream until `end`, recording their latencies.
async fn exchange(
    dialer: &Dialer,
    request: &TsoRequest,
    end: Instant,
    latencies: &RefCell<Histogram<u64>>,
) -> Result<(), Error> {
    let failed =
        |error: &dyn fmt::Display| Error::Load(format!("timestamp request failed: {error}"));
    let channel = dialer.connect().await.map_err(|error| failed(&error))?;

    // Fill the pipeline. A failed send needs no handling, because the response stream fails too.
    let (sender, receiver) = mpsc::channel(IN_FLIGHT_PER_STREAM);
    let mut sent = VecDeque::new();
    for _ in 0..IN_FLIGHT_PER_STREAM {
        sent.push_back(clock::now());
        let _ = sender.send(request.clone()).await;
    }
    let responses = PdClient::new(channel).tso(ReceiverStream::new(receiver)).await;
    let mut responses = responses.map_err(|status| failed(&status))?.into_inner();

    // Responses arrive in order. Replace each completed request until the time is up.
    while let Some(started) = sent.pop_front() {
        let response = responses.message().await.map_err(|status| failed(&status))?;
        let response = response.ok_or_else(|| failed(&"scheduler closed the stream"))?;
        if let Some(error) = response.header.and_then(|header| header.error) {
            return Err(failed(&error.message));
        }

        let now = clock::now();
        latencies.borrow_mut().saturating_record((now - started).as_micros() as u64);
        if now < end {
            sent.push_back(now);
            let _ = sender.send(request.clone()).await;
        }
    }
    Ok(())
}

impl Step {
    fn new(
        (clients, streams, together): (usize, usize, bool),
        elapsed: Duration,
        latencies: &Histogram<u64>,
    ) -> Step {
        Step {
            clients,
            streams,
            together,
            per_second: latencies.len() as f64 / elapsed.as_secs_f64(),
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
        }
    }
}

/// Fetches timestamps one at a time until `end`, recording their latencies.
async fn fetch_timestamps(
    client: &Client,
    end: Instant,
    latencies: &RefCell<Histogram<u64>>,
) -> Result<(), client::Error> {
    let mut started = clock::now();
    while started < end {
        client.timestamp().await?;
        let now = clock::now();
        latencies.borrow_mut().saturating_record((now - started).as_micros() as u64);
        started = now;
    }
    Ok(())
}

impl fmt::Display for TimestampsReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "timestamp throughput and latency, {:.1} s per step\n  clients  streams  per second",
            self.seconds
        )?;
        write!(f, "       p50       p99")?;
        for Step { clients, streams, together, per_second, p50_us, p99_us } in &self.steps {
            let p50 = Micros(*p50_us).to_string();
            let p99 = Micros(*p99_us).to_string();
            write!(f, "\n  {clients:>7}  {streams:>7}  {per_second:>10.0} {p50:>9} {p99:>9}")?;
            if !together {
                f.write_str("  unbatched")?;
            }
        }
        Ok(())
    }
}
