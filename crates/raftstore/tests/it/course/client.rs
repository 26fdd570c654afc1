//! Client operations, each of which is retried until it succeeds.

use raftstore::{
    store::Token,
    testing::{Cluster, Outcome},
};
use types::{Bytes, KeyRange, Modify, Region, RegionError};

use super::WAIT_TIMEOUT;

/// The time in milliseconds after which a client looks up the leader again and retries. The first
/// attempt may still be applied later, which is harmless because the writes are idempotent.
const TIMEOUT: u64 = 500;
/// The time in milliseconds that a client waits after an error before it retries.
const BACKOFF: u64 = 20;

/// A client request.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// Writes or deletes one key.
    Change(Modify),
    /// Reads one key.
    Get(Bytes),
    /// Scans a key range.
    Scan(KeyRange),
}

/// The response to a client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// The write was applied.
    Done,
    /// The value that a get returned.
    Value(Option<Bytes>),
    /// The values that a scan returned, in key order.
    Values(Vec<Bytes>),
}

/// One in-flight attempt of an operation.
#[derive(Debug)]
struct InFlight {
    token: Token,
    sent_at: u64,
    region: Region,
}

/// A client request and its retry state.
#[derive(Debug)]
pub(crate) struct Operation {
    request: Request,
    started_at: u64,
    in_flight: Option<InFlight>,
    /// The earliest time of the next attempt.
    retry_at: u64,
    /// The key used to route the next attempt. A scan resumes at this key.
    next: Bytes,
    values: Vec<Bytes>,
    last_error: Option<RegionError>,
}

impl Operation {
    /// Creates an operation that starts at the time `now`.
    pub(crate) fn new(request: Request, now: u64) -> Operation {
        let next = match &request {
            Request::Change(Modify::Put { key, .. } | Modify::Delete { key, .. })
            | Request::Get(key) => key.clone(),
            Request::Change(Modify::DeleteRange { range, .. }) | Request::Scan(range) => {
                range.start.clone()
            }
        };
        Operation {
            request,
            started_at: now,
            in_flight: None,
            retry_at: 0,
            next,
            values: Vec::new(),
            last_error: None,
        }
    }

    /// Advances the operation, and returns the response once it has succeeded.
    ///
    /// # Panics
    /// Panics if the operation takes longer than [`WAIT_TIMEOUT`].
    pub(crate) fn step(&mut self, cluster: &mut Cluster) -> Option<Response> {
        let now = cluster.now();
        assert!(
            now <= self.started_at + WAIT_TIMEOUT,
            "request {:?} timed out, last error: {:?}\n{}",
            self.request,
            self.last_error,
            cluster.describe()
        );

        // Handle the outcome of the current attempt.
        if let Some(InFlight { token, sent_at, region }) = &self.in_flight {
            match cluster.outcomes.get(token).cloned() {
                None if now < sent_at + TIMEOUT => return None,
                None => {}
                Some(Outcome::Error(error)) => {
                    self.last_error = Some(error);
                    self.retry_at = now + BACKOFF;
                }
                Some(Outcome::Written(_)) => return Some(Response::Done),
                Some(Outcome::Read(value)) => return Some(Response::Value(value)),
                Some(Outcome::Scanned(pairs)) => {
                    self.values.extend(pairs.into_iter().map(|(_, value)| value));
                    self.next = region.range.end.clone();
                    if self.next.is_empty() || self.end() <= &self.next {
                        return Some(Response::Values(std::mem::take(&mut self.values)));
                    }
                }
                Some(outcome) => {
                    panic!("unexpected outcome {outcome:?} for request {:?}", self.request)
                }
            }
            self.in_flight = None;
        }

        // Start the next attempt, or continue a scan in the next region.
        if now < self.retry_at {
            return None;
        }
        let (leader, region) = cluster.leader_of(&self.next)?;
        let token = match &self.request {
            Request::Change(change) => cluster.write(leader, &region, change),
            Request::Get(key) => {
                let key = std::str::from_utf8(key).unwrap();
                cluster.get(leader, &region, key, false)
            }
            Request::Scan(_) => {
                let range = KeyRange::new(self.next.clone(), self.end().clone());
                cluster.scan(leader, &region, range)
            }
        };
        self.in_flight = Some(InFlight { token, sent_at: now, region });
        None
    }

    /// Restarts the operation's timeout. This is called while network faults are active, because a
    /// partitioned or lossy group may make no progress until the faults end.
    pub(crate) fn reset_timeout(&mut self, now: u64) {
        self.started_at = now;
    }

    fn end(&self) -> &Bytes {
        match &self.request {
            Request::Scan(range) => &range.end,
            Request::Change(_) | Request::Get(_) => &self.next,
        }
    }
}
