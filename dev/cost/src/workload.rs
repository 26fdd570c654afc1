//! The workloads, and the steps of a measurement.

use std::{fmt, time::Duration};

use clap::ValueEnum;
use runtime::Rng;
use types::{Bytes, key};

use crate::{
    Result,
    client::{Client, Operation, Pace, Phase},
    cluster::Cluster,
    meter::{self, Counts},
    table::{self, Query},
};

const KEYS_PER_REGION: usize = 20;
const VALUE_BYTES: usize = 256;

/// A query's table has this many rows for each region of the other workloads.
const ROWS_PER_REGION: usize = 100;

const WRITE: &[Phase] = &[Phase::Prewrite, Phase::Commit];

/// One client, whose messages and fsyncs each take a round.
const ALONE: Pace =
    Pace { round: Duration::from_micros(100), starts_per_round: 1, in_flight_max: 1 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    /// Write 10 keys in a transaction
    WriteTen,
    /// Read and write 2 keys in a transaction
    Transfer,
    /// The same, with one client
    TransferAlone,
    /// Read 10 keys in a transaction
    ReadTen,
    /// Write 1 key in a transaction
    WriteOne,
    /// Write 1 raw key
    RawPut,
    /// Count the rows of a table
    Count,
    /// Sum the rows that match a filter, as in TPC-H query 6
    Filter,
    /// Sum the rows of each group, as in TPC-H query 1
    Group,
}

impl Workload {
    /// Returns the number of measured operations, or of thousands of rows.
    pub(crate) fn units(self, regions: usize) -> usize {
        if self.is_query() { regions * ROWS_PER_REGION / 1000 } else { regions }
    }

    /// Runs the workload on a new cluster, and returns its counts per unit.
    pub(crate) fn measure(self, regions: usize, is_instrumented: bool) -> Result<Counts> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build()?;
        runtime.block_on(tokio::task::unconstrained(self.run(regions, is_instrumented)))
    }

    async fn run(self, regions: usize, is_instrumented: bool) -> Result<Counts> {
        let dir = tempfile::tempdir()?;
        let cluster = &mut Cluster::start(dir.path(), self.split_keys(regions)).await?;
        let mut client = Client::new();
        let mut rng = Rng::new(1);
        self.load(cluster, &mut client, regions, &mut rng).await?;

        // Taking the keys in turn from a permutation avoids conflicts.
        let keys = if self.is_query() { 1 } else { regions * KEYS_PER_REGION };
        let mut numbers: Vec<usize> = (0..keys).collect();
        numbers.sort_by_cached_key(|_| rng.u64());
        let mut pairs = numbers.into_iter().cycle().map(|number| pair(number, &mut rng));
        let (phases, width, pace) = self.shape();
        let mut operation = |_| Operation::new(phases, pairs.by_ref().take(width));

        // Wake the regions, and let the buffers grow.
        let warm_up = if self.is_query() { 1 } else { 10 * regions / width };
        client.run(cluster, pace, (0..warm_up).map(&mut operation)).await?;
        cluster.flush()?;
        if is_instrumented {
            meter::instrument()?;
        }

        let count = if self.is_query() { 1 } else { regions };
        let start = cluster.counts();
        meter::mark_start();
        client.run(cluster, pace, (0..count).map(operation)).await?;
        cluster.flush()?;
        meter::mark_end();
        Ok(cluster.counts().mean_since(start, self.units(regions)))
    }

    /// Returns an operation's phases and number of keys, and the pace. With many clients, an fsync
    /// covers 30 to 60 entries, as it does in a real cluster with 64 clients.
    fn shape(self) -> (&'static [Phase], usize, Pace) {
        let transfer = &[Phase::Read, Phase::Prewrite, Phase::Commit];
        let round = Duration::from_millis(2);
        let many = |starts_per_round| Pace { round, starts_per_round, in_flight_max: usize::MAX };
        match self {
            Workload::WriteTen => (WRITE, 10, many(3)),
            Workload::Transfer => (transfer, 2, many(10)),
            Workload::TransferAlone => (transfer, 2, ALONE),
            Workload::ReadTen => (&[Phase::Read], 10, many(10)),
            Workload::WriteOne => (WRITE, 1, many(30)),
            Workload::RawPut => (&[Phase::RawPut], 1, many(30)),
            Workload::Count => (&[Phase::Select(Query::Count)], 1, ALONE),
            Workload::Filter => (&[Phase::Select(Query::Filter)], 1, ALONE),
            Workload::Group => (&[Phase::Select(Query::Group)], 1, ALONE),
        }
    }

    fn is_query(self) -> bool {
        matches!(self.shape().0, [Phase::Select(_)])
    }

    fn split_keys(self, regions: usize) -> Vec<Bytes> {
        let keys = (1..regions).map(|region| user_key(region * KEYS_PER_REGION));
        match self {
            Workload::RawPut => keys.collect(),
            _ if self.is_query() => Vec::new(),
            _ => keys.map(|it| key::encode(&it)).collect(),
        }
    }

    /// Writes the data that the workload reads, and flushes it.
    async fn load(
        self,
        cluster: &mut Cluster,
        client: &mut Client,
        regions: usize,
        rng: &mut Rng,
    ) -> Result<()> {
        if self == Workload::RawPut {
            return Ok(());
        }

        let operation = |nth: usize| {
            let numbers = |count: usize| nth * count..(nth + 1) * count;
            if self.is_query() {
                return Operation::new(
                    WRITE,
                    numbers(ROWS_PER_REGION).map(|id| (0, table::row(id, rng))),
                );
            }
            Operation::new(WRITE, numbers(KEYS_PER_REGION).map(|number| pair(number, rng)))
        };
        let pace = Pace { in_flight_max: 16, ..ALONE };
        client.run(cluster, pace, (0..regions).map(operation)).await?;
        cluster.idle().await?;
        cluster.flush()
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no workload is skipped").get_name())
    }
}

fn user_key(number: usize) -> Bytes {
    format!("user{number:036}").into()
}

/// Returns the region of a key, the key, and a random value.
fn pair(number: usize, rng: &mut Rng) -> (usize, (Bytes, Bytes)) {
    let mut value = vec![0; VALUE_BYTES];
    rng.fill(&mut value);
    (number / KEYS_PER_REGION, (user_key(number), value.into()))
}
