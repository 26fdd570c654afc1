//! The Coprocessor RPC. This module gives a query plan access to a region's rows, enforces the
//! request's resource limits and maps errors to the response. The `coprocessor` crate executes the
//! plan.
//!
//! Responses never contain partial results. After a region error, a lock or any other error, the
//! response contains only the error. An evaluation error that has a MySQL error code is returned
//! inside the `SelectResponse`, so that the SQL statement fails with that code.

use std::{pin::pin, sync::Arc};

use coprocessor::{Budget, Direction, Source};
use engine::Snapshot;
use prost::Message as _;
use proto::{
    coprocessor::{Request, Response},
    tipb,
};
use raftstore::traffic::{Query, Served};
use rpc::convert::with_remedy;
use storage::{Error, ReadTarget, pick};
use txn::{Cursor, CursorOptions, KeyError, Read};
use types::{Bytes, Code, KeyRange, Region, key};

use super::{
    KvService,
    errors::ErrorResponse,
    reads::ReadBudget,
    txn::{convert_txn::lock_to_proto, region_of},
};

/// The `Request.tp` values of DAG, analyze and checksum requests.
const SELECT: i64 = 103;
const ANALYZE: i64 = 104;
const CHECKSUM: i64 = 105;

/// A function that executes one type of coprocessor request.
type Compute =
    fn(Bytes, &[KeyRange], &mut dyn Source, &mut dyn Budget) -> Result<Vec<u8>, coprocessor::Error>;

impl KvService {
    /// Executes a coprocessor request on the rows of a region.
    pub(crate) async fn coprocessor(&self, request: Request) -> Response {
        let compute = match request.tp {
            SELECT => coprocessor::select,
            ANALYZE => coprocessor::analyze,
            CHECKSUM => coprocessor::checksum,
            other => {
                let message = format!("unsupported coprocessor request type {other}");
                return failed(with_remedy(&message, Code::Unsupported));
            }
        };
        let ranges = request.ranges.into_iter();
        let ranges = ranges.map(|range| KeyRange { start: range.start, end: range.end }).collect();
        match check_ranges(ranges) {
            Err(error) => Response::failed(&error),
            Ok(ranges) => {
                let computed =
                    self.compute(request.context, request.start_ts, compute, request.data, ranges);
                match self.await_split_reports(pin!(computed)).await {
                    Ok(response) => response,
                    Err(error) => Response::failed(&error),
                }
            }
        }
    }

    async fn compute(
        &self,
        context: Option<proto::kvrpcpb::Context>,
        start_ts: u64,
        compute: Compute,
        plan: Bytes,
        ranges: Vec<KeyRange>,
    ) -> Result<Response, Error> {
        let ranges = Arc::new(ranges);
        let (keyspace, ranges_to_read) = without_keyspace(&ranges)?;
        let target = ReadTarget::Ranges(&ranges);
        let read = move |budget: &ReadBudget<'_>,
                         read: &Read<'_>,
                         snapshot: &dyn Snapshot,
                         region: &Region| {
            let (keys, keyspace) = (storage::user_range(region), keyspace.clone());
            let served = Served { query: Query::Coprocessor, keys: 0, bytes: 0 };
            let mut rows =
                Rows { read, snapshot, region_range: keys, keyspace, cursor: None, served };
            match compute(plan.clone(), &ranges_to_read, &mut rows, &mut RequestBudget(budget)) {
                Ok(data) => {
                    Ok(Ok((budget.take_reservation().resize_and_attach(data.into()), rows.served)))
                }
                // Pass engine and lock errors to the storage layer. It handles them in the same way
                // for all reads.
                Err(coprocessor::Error::Read(error)) => Err(error),
                Err(error) => Ok(Err(error_response(error))),
            }
        };
        let region_id = region_of(context.as_ref());
        // Discard the returned reservation. It is empty, because the closure has already attached
        // the reserved memory to the response data.
        let (computed, _) = self.read_as_of(context, start_ts, target, read).await?;
        Ok(match computed {
            Ok(Ok((data, served))) => {
                let sample = |random| pick(&ranges, random).map(|range| (&range.start, &range.end));
                self.storage().count_txn_read(region_id, served, sample);
                Response { data, ..Response::default() }
            }
            Ok(Err(response)) => response,
            Err(KeyError::Locked(lock)) => {
                Response { locked: Some(lock_to_proto(*lock).into()), ..Response::default() }
            }
            Err(error) => failed(error.to_string()),
        })
    }
}

/// Checks that no range in a request is empty.
fn check_ranges(ranges: Vec<KeyRange>) -> Result<Vec<KeyRange>, Error> {
    match ranges.iter().find(|range| range.end <= range.start) {
        None => Ok(ranges),
        Some(KeyRange { start, end }) => Err(Error::InvalidRequest(format!(
            "key range from {} to {} is empty",
            key::display(start),
            key::display(end)
        ))),
    }
}

/// Strips the API v2 keyspace prefix that all ranges share, because plans are not aware of
/// keyspaces. Returns the prefix and the stripped ranges.
fn without_keyspace(ranges: &Arc<Vec<KeyRange>>) -> Result<(Bytes, Arc<Vec<KeyRange>>), Error> {
    let first = ranges.first().map(|range| range.start.clone()).unwrap_or_default();
    let keyspace = first.slice_ref(storage::txn_keyspace(&first));
    if keyspace.is_empty() {
        return Ok((keyspace, Arc::clone(ranges)));
    }
    let strip_keyspace = |bound: &Bytes| {
        let rest = bound.strip_prefix(&keyspace[..]);
        rest.map(|rest| bound.slice_ref(rest)).ok_or_else(|| {
            Error::InvalidRequest(format!(
                "key {} is outside the keyspace of the request's first range",
                key::display(bound)
            ))
        })
    };
    let inner = |range: &KeyRange| {
        Ok(KeyRange { start: strip_keyspace(&range.start)?, end: strip_keyspace(&range.end)? })
    };
    let ranges = ranges.iter().map(inner).collect::<Result<_, Error>>()?;
    Ok((keyspace, Arc::new(ranges)))
}

fn failed(other_error: String) -> Response {
    Response { other_error, ..Response::default() }
}

/// Builds the response for a request that failed during plan execution.
fn error_response(error: coprocessor::Error) -> Response {
    let code = match error {
        coprocessor::Error::Value { code, message } => {
            let error = Some(tipb::Error { code: Some(code), msg: Some(message) });
            let data = tipb::SelectResponse { error, ..tipb::SelectResponse::default() };
            return Response { data: data.encode_to_vec().into(), ..Response::default() };
        }
        coprocessor::Error::Unsupported(_) => Code::Unsupported,
        coprocessor::Error::Corrupt { .. } => Code::Corrupt,
        coprocessor::Error::Read(_)
        | coprocessor::Error::Invalid(_)
        | coprocessor::Error::Aborted(_) => Code::InvalidRequest,
    };
    failed(with_remedy(&error.to_string(), code))
}

/// A source of rows that reads one region at a given timestamp.
struct Rows<'a> {
    read: &'a Read<'a>,
    snapshot: &'a dyn Snapshot,
    /// The region's range, in user keys.
    region_range: KeyRange,
    /// The keyspace prefix. Keys in the plan do not include this prefix.
    keyspace: Bytes,
    cursor: Option<Cursor<'a>>,
    /// The rows read so far. An aggregation reads far more than it returns.
    served: Served,
}

impl Rows<'_> {
    /// Prepends the keyspace prefix to one of the plan's keys.
    fn with_keyspace(&self, key: &[u8]) -> Bytes {
        [&self.keyspace[..], key].concat().into()
    }
}

impl Source for Rows<'_> {
    fn keyspace(&self) -> &[u8] {
        &self.keyspace
    }

    fn seek(
        &mut self,
        range: &KeyRange,
        direction: Direction,
        keys_only: bool,
    ) -> coprocessor::Result<()> {
        let options =
            CursorOptions { reverse: direction == Direction::Reverse, key_only: keys_only };
        let range = if self.keyspace.is_empty() {
            self.region_range.intersect(range)
        } else {
            self.region_range.intersect(&KeyRange::new(
                self.with_keyspace(&range.start),
                self.with_keyspace(&range.end),
            ))
        };
        self.cursor = Some(self.read.cursor(self.snapshot, &range, options)?);
        Ok(())
    }

    fn next(&mut self) -> coprocessor::Result<Option<(&[u8], &[u8])>> {
        match &mut self.cursor {
            Some(cursor) => {
                let found = cursor.next()?;
                if let Some((key, value)) = found {
                    self.served.keys += 1;
                    self.served.bytes += key.len() + value.len();
                }
                Ok(found.map(|(key, value)| (&key[self.keyspace.len()..], value)))
            }
            None => Ok(None),
        }
    }

    fn get(&mut self, key: &[u8]) -> coprocessor::Result<Option<Bytes>> {
        let key = self.with_keyspace(key);
        if self.region_range.contains(&key) {
            let value = self.read.get(self.snapshot, &key)?;
            self.served.keys += 1;
            self.served.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            Ok(value)
        } else {
            Ok(None)
        }
    }
}

/// Enforces a request's time and memory budget on plan execution.
struct RequestBudget<'a>(&'a ReadBudget<'a>);

impl Budget for RequestBudget<'_> {
    fn check(&mut self, bytes: usize) -> coprocessor::Result<()> {
        Ok(self.0.check(bytes).map_err(txn::Error::Engine)?)
    }
}
