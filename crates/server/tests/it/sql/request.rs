//! Emulates TinySQL's coprocessor client, which splits requests at region boundaries and retries on
//! region errors and locks.

use prost::Message;
use proto::{
    coprocessor::{self, Response},
    tinykvpb::tiny_kv_client::TinyKvClient,
    tipb::DagRequest,
};
use sql_oracle::outcome::Outcome;
use types::KeyRange;

use super::client::{Region, Sql};

/// The coprocessor request type for DAG plans.
const DAG: i64 = 103;

/// The result for the part of a request that falls within one region.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) ranges: Vec<KeyRange>,
    pub(super) outcome: Outcome,
}

impl Sql {
    /// Runs a plan over `ranges` at timestamp `at`. Returns one result per region, since TinySQL
    /// merges the results itself.
    pub(super) async fn select(
        &mut self,
        at: u64,
        plan: &DagRequest,
        ranges: &[KeyRange],
    ) -> Vec<Part> {
        let responses = self.run(DAG, at, plan.encode_to_vec(), ranges).await;
        let read = |(ranges, response): (Vec<KeyRange>, Response)| {
            let outcome = match &response.other_error[..] {
                "" => Outcome::read(&response.data, plan.output_offsets.len())
                    .expect("response data should decode"),
                error => Outcome::Rejected(error.to_owned()),
            };
            Part { ranges, outcome }
        };
        responses.into_iter().map(read).collect()
    }

    /// Sends a coprocessor request of type `tp` to every region that overlaps `ranges`.
    pub(super) async fn run(
        &mut self,
        tp: i64,
        at: u64,
        data: Vec<u8>,
        ranges: &[KeyRange],
    ) -> Vec<(Vec<KeyRange>, Response)> {
        let mut responses = Vec::new();
        let mut remaining = ranges.to_vec();
        while let Some(first) = remaining.first() {
            let region = self.region(&first.start).await;
            let mut task = Vec::new();
            let mut rest = Vec::new();
            for range in &remaining {
                let inside = range.intersect(&region.range);
                if !inside.is_empty() {
                    task.push(inside.clone());
                }
                if !region.range.end.is_empty() && region.range.end < range.end {
                    let start = range.start.clone().max(region.range.end.clone());
                    rest.push(KeyRange::new(start, range.end.clone()));
                }
            }

            let Some(response) = self.run_at(&region, tp, at, &data, &task).await else { continue };
            if let Some(lock) = &response.locked {
                assert!(response.data.is_empty(), "a response with a lock should carry no data");
                self.resolve(lock).await;
                continue;
            }

            responses.push((task, response));
            remaining = rest;
        }
        responses
    }

    /// Sends one request to one region.
    pub(super) async fn run_at(
        &mut self,
        region: &Region,
        tp: i64,
        start_ts: u64,
        data: &[u8],
        ranges: &[KeyRange],
    ) -> Option<Response> {
        let ranges = ranges.iter().map(|range| coprocessor::KeyRange {
            start: range.start.clone(),
            end: range.end.clone(),
        });
        let request = coprocessor::Request {
            tp,
            data: data.to_vec().into(),
            ranges: ranges.collect(),
            start_ts,
            ..coprocessor::Request::default()
        };
        let send = async |channel, context| {
            // TinySQL accepts responses of any size.
            let mut store = TinyKvClient::new(channel).max_decoding_message_size(usize::MAX);
            store.coprocessor(coprocessor::Request { context, ..request }).await
        };
        self.call_region(region, send).await
    }
}
