//! How many timestamps a second the scheduler gives: to clients that have a stream each, to as many who share one, as the
//! transactions of one program do, and in messages of their own.

use std::{
    cell::RefCell,
    collections::VecDeque,
    fmt,
    time::{Duration, Instant},
};

use clap::Args;
use client::{Client, dial::Way};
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

/// Streams on which each timestamp has a message of its own, and messages that are under way on each of them.
pub(crate) const STREAMS: usize = 4;
pub(crate) const UNDER_WAY: usize = 16;

/// How long a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `bench timestamps`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TimestampsArgs {
    /// Numbers of clients, one after the other.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "64,256", value_parser = parse_count)]
    pub(crate) clients: Vec<usize>,
    /// How long to measure each.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// How the cluster is spoken with.
    #[arg(skip)]
    pub(crate) security: client::Security,
}

/// What so many clients got, each one timestamp after the other.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Step {
    pub(crate) clients: usize,
    /// Streams on which they ask.
    pub(crate) streams: usize,
    /// Whether what comes together on a stream is asked for in one message.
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

/// `tinykv bench timestamps`.
pub(crate) async fn run(
    args: TimestampsArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    print(&unless_signalled(measure(&args, endpoints)).await?, json)
}

/// Measures with each number of clients, on as many streams and on one, and with a message for each timestamp.
///
/// # Errors
/// The scheduler does not answer.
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
    steps.push(one_by_one(args, endpoints).await?);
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
        // Opens the stream.
        client.timestamp().await?;
        connected.push(client);
    }
    let latencies = RefCell::new(histogram());
    let began = clock::now();
    let end = began + args.seconds;
    let callers = (0..clients).map(|caller| ask(&connected[caller % streams], end, &latencies));
    try_join_all(callers).await?;
    Ok(Step::new((clients, streams, true), clock::now() - began, &latencies.into_inner()))
}

/// Has messages under way all the time, each for one timestamp.
async fn one_by_one(args: &TimestampsArgs, endpoints: &[String]) -> Result<Step, Error> {
    let options = client::Options::default();
    let client = Client::with_security(endpoints, options, args.security.clone()).await?;
    let members = client.members().await?;
    let leader = members.iter().find(|member| member.is_leader);
    let url = leader.and_then(|leader| leader.client_urls.first());
    let url = url.ok_or_else(|| Error::Load("the scheduler has no leader".to_owned()))?;
    let way = Way::to(url, CONNECT_TIMEOUT, &args.security)?;
    let request = TsoRequest {
        header: Some(RequestHeader { cluster_id: client.cluster_id().0, ..Default::default() }),
        count: 1,
        ..TsoRequest::default()
    };
    let latencies = RefCell::new(histogram());
    let began = clock::now();
    let end = began + args.seconds;
    try_join_all((0..STREAMS).map(|_| exchange(&way, &request, end, &latencies))).await?;
    let asked = (STREAMS * UNDER_WAY, STREAMS, false);
    Ok(Step::new(asked, clock::now() - began, &latencies.into_inner()))
}

/// The messages of one stream.
async fn exchange(
    way: &Way,
    request: &TsoRequest,
    end: Instant,
    latencies: &RefCell<Histogram<u64>>,
) -> Result<(), Error> {
    let failed = |error: &dyn fmt::Display| Error::Load(format!("timestamps: {error}"));
    let channel = way.connect().await.map_err(|error| failed(&error))?;
    let (ask, asked) = mpsc::channel(UNDER_WAY);
    let mut sent = VecDeque::new();
    for _ in 0..UNDER_WAY {
        sent.push_back(clock::now());
        let _ = ask.send(request.clone()).await;
    }
    let answers = PdClient::new(channel).tso(ReceiverStream::new(asked)).await;
    let mut answers = answers.map_err(|status| failed(&status))?.into_inner();
    while let Some(began) = sent.pop_front() {
        let answer = answers.message().await.map_err(|status| failed(&status))?;
        let answer = answer.ok_or_else(|| failed(&"the stream has ended"))?;
        if let Some(error) = answer.header.and_then(|header| header.error) {
            return Err(failed(&error.message));
        }
        let now = clock::now();
        latencies.borrow_mut().saturating_record((now - began).as_micros() as u64);
        if now < end {
            sent.push_back(now);
            let _ = ask.send(request.clone()).await;
        }
    }
    Ok(())
}

impl Step {
    fn new(
        (clients, streams, together): (usize, usize, bool),
        lasted: Duration,
        latencies: &Histogram<u64>,
    ) -> Step {
        Step {
            clients,
            streams,
            together,
            per_second: latencies.len() as f64 / lasted.as_secs_f64(),
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
        }
    }
}

/// One timestamp after the other.
async fn ask(
    client: &Client,
    end: Instant,
    latencies: &RefCell<Histogram<u64>>,
) -> Result<(), client::Error> {
    let mut began = clock::now();
    while began < end {
        client.timestamp().await?;
        let now = clock::now();
        latencies.borrow_mut().saturating_record((now - began).as_micros() as u64);
        began = now;
    }
    Ok(())
}

impl fmt::Display for TimestampsReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timestamps, {:.1} s each\n  clients  streams  per second", self.seconds)?;
        write!(f, "       p50       p99")?;
        for Step { clients, streams, together, per_second, p50_us, p99_us } in &self.steps {
            let (p50, p99) = (Micros(*p50_us).to_string(), Micros(*p99_us).to_string());
            write!(f, "\n  {clients:>7}  {streams:>7}  {per_second:>10.0} {p50:>9} {p99:>9}")?;
            if !together {
                f.write_str("  one by one")?;
            }
        }
        Ok(())
    }
}
