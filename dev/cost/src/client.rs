//! Sends the requests that client-go would send, with async commit and one-phase commit.
//!
//! Operations never conflict and routes never change, so any error is a bug.

use std::{collections::BTreeMap, time::Duration};

use prost::Message;
use proto::{
    kvrpcpb::*,
    tikvpb::{
        BatchCommandsRequest, BatchCommandsResponse,
        batch_commands_request::{Request, request::Cmd},
        batch_commands_response::response::Cmd as Reply,
    },
    tipb::SelectResponse,
};
use types::{Bytes, TimeStamp};

use crate::{
    Result,
    cluster::{Cluster, START_TIME, STORES},
    meter, table,
};

/// The size of gRPC's prefix of a message.
const PREFIX_BYTES: usize = 5;

/// A run fails if it gets no response for this many rounds.
const SILENT_ROUNDS_MAX: usize = 10_000;

/// A step of an operation, with one request for each of its regions.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Phase {
    Read,
    Prewrite,
    Commit,
    RawPut,
    Select(table::Query),
}

/// A transaction, a raw write or a query.
#[derive(Default)]
pub(crate) struct Operation {
    /// The keys and values, by the number of their region.
    pairs: BTreeMap<usize, Vec<(Bytes, Bytes)>>,
    /// The phases that have not started.
    phases: &'static [Phase],
    pending_requests: usize,
    start_ts: u64,
    commit_ts: u64,
}

/// How fast operations start.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) round: Duration,
    pub(crate) starts_per_round: usize,
    pub(crate) in_flight_max: usize,
}

pub(crate) struct Client {
    last_ts: u64,
    /// The running operations by start timestamp, which is also the ID of their requests.
    running: BTreeMap<u64, Operation>,
}

impl Client {
    pub(crate) fn new() -> Client {
        let last_ts = TimeStamp::compose(START_TIME.as_millis() as u64, 0).0;
        Client { last_ts, running: BTreeMap::new() }
    }

    /// Runs all `operations`. The meter does not count the client's own work.
    pub(crate) async fn run(
        &mut self,
        cluster: &mut Cluster,
        pace: Pace,
        mut operations: impl ExactSizeIterator<Item = Operation>,
    ) -> Result<()> {
        let mut silent_rounds = 0;
        while operations.len() + self.running.len() > 0 {
            silent_rounds = if cluster.responses.is_empty() { silent_rounds + 1 } else { 0 };
            assert!(silent_rounds < SILENT_ROUNDS_MAX, "the stores do not respond");

            meter::exclude(&mut || {
                self.receive(cluster);
                let count = pace.starts_per_round.min(pace.in_flight_max - self.running.len());
                for operation in operations.by_ref().take(count) {
                    self.last_ts += 2;
                    self.running
                        .insert(self.last_ts, Operation { start_ts: self.last_ts, ..operation });
                }
                self.send(cluster);
            });
            cluster.round(pace.round).await?;
        }
        Ok(())
    }

    fn receive(&mut self, cluster: &mut Cluster) {
        for frame in cluster.responses.drain(..) {
            let batch = BatchCommandsResponse::decode(frame.slice(PREFIX_BYTES..));
            let batch = batch.expect("the response should be valid");
            for (id, response) in batch.request_ids.into_iter().zip(batch.responses) {
                let operation = self.running.get_mut(&id).expect("the ID should be known");
                operation.on_reply(response.cmd.expect("the command should be known"));
            }
        }
        self.running.retain(|_, it| it.pending_requests > 0 || !it.phases.is_empty());
    }

    fn send(&mut self, cluster: &Cluster) {
        let mut batches: [BatchCommandsRequest; STORES] = Default::default();
        for operation in self.running.values_mut().filter(|it| it.pending_requests == 0) {
            let phase = *operation.phases.split_off_first().expect("a phase should remain");
            operation.pending_requests = operation.pairs.len();
            for (&region, pairs) in &operation.pairs {
                let (store, context) = cluster.route(region);
                let cmd = Some(operation.request(phase, Some(context), pairs));
                batches[store].requests.push(Request { cmd });
                batches[store].request_ids.push(operation.start_ts);
            }
        }

        for (store, batch) in batches.iter().enumerate().filter(|(_, it)| !it.requests.is_empty()) {
            cluster.send(store, batch.encode_to_vec().into());
        }
    }
}

impl Operation {
    /// Creates an operation on pairs, each of which follows the number of its region.
    pub(crate) fn new(
        phases: &'static [Phase],
        pairs: impl IntoIterator<Item = (usize, (Bytes, Bytes))>,
    ) -> Operation {
        let mut operation = Operation { phases, ..Operation::default() };
        for (region, pair) in pairs {
            operation.pairs.entry(region).or_default().push(pair);
        }
        operation
    }

    fn request(&self, phase: Phase, context: Option<Context>, pairs: &[(Bytes, Bytes)]) -> Cmd {
        let version = self.start_ts;
        let keys = pairs.iter().map(|(key, _)| key.clone()).collect();
        match phase {
            Phase::Read => {
                Cmd::BatchGet(BatchGetRequest { context, keys, version, ..Default::default() })
            }
            Phase::Prewrite => Cmd::Prewrite(PrewriteRequest { context, ..self.prewrite(pairs) }),
            Phase::Commit => Cmd::Commit(CommitRequest {
                context,
                keys,
                start_version: version,
                commit_version: self.commit_ts,
                ..Default::default()
            }),
            Phase::RawPut => {
                let (key, value) = pairs[0].clone();
                Cmd::RawPut(RawPutRequest { context, key, value, ..Default::default() })
            }
            Phase::Select(query) => Cmd::Coprocessor(query.request(context, version)),
        }
    }

    fn prewrite(&self, pairs: &[(Bytes, Bytes)]) -> PrewriteRequest {
        let mut all_keys = self.pairs.values().flatten().map(|(key, _)| key.clone());
        let primary_lock = all_keys.next().expect("a transaction should have a key");
        let mutation = |(key, value)| Mutation { key, value, ..Default::default() };
        PrewriteRequest {
            mutations: pairs.iter().cloned().map(mutation).collect(),
            secondaries: if pairs[0].0 == primary_lock { all_keys.collect() } else { Vec::new() },
            primary_lock,
            start_version: self.start_ts,
            lock_ttl: 3000,
            txn_size: pairs.len() as u64,
            min_commit_ts: self.start_ts + 1,
            use_async_commit: true,
            try_one_pc: self.pairs.len() == 1,
            ..Default::default()
        }
    }

    fn on_reply(&mut self, reply: Reply) {
        self.pending_requests -= 1;
        let has_succeeded = match &reply {
            Reply::BatchGet(it) => {
                !it.pairs.is_empty() && it.pairs.iter().all(|pair| !pair.value.is_empty())
            }
            Reply::Prewrite(it) if it.one_pc_commit_ts > 0 => {
                self.phases = &[];
                true
            }
            Reply::Prewrite(it) => {
                self.commit_ts = self.commit_ts.max(it.min_commit_ts);
                it.min_commit_ts > 0
            }
            Reply::Commit(it) => it.commit_version > 0,
            Reply::RawPut(it) => it.region_error.is_none() && it.error.is_empty(),
            Reply::Coprocessor(it) => SelectResponse::decode(it.data.clone())
                .is_ok_and(|rows| rows.error.is_none() && !rows.chunks.is_empty()),
            _ => false,
        };
        assert!(has_succeeded, "a request failed: {reply:?}");
    }
}
