//! Client operations, each of which is retried until it succeeds.

use raftstore::{
    store::Token,
    testing::{Cluster, Fate},
};
use types::{Bytes, KeyRange, Modify, Region, RegionError};

use super::PATIENCE;

/// The time in milliseconds after which a client looks up the leader again and retries. The first
/// attempt may still be applied later, which is harmless because the writes are idempotent.
const TIMEOUT: u64 = 500;
/// The time in milliseconds that a client waits after an error before it retries.
const PAUSE: u64 = 20;

/// A client request.
#[derive(Clone, Debug)]
pub(crate) enum Want {
    /// Writes or deletes one key.
    Change(Modify),
    /// Reads one key.
    Get(Bytes),
    /// Scans a key range.
    Scan(KeyRange),
}

/// The response to a client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The write was applied.
    Done,
    /// The value that a get returned.
    Value(Option<Bytes>),
    /// The values that a scan returned, in key order.
    Values(Vec<Bytes>),
}

/// One in-flight attempt of an operation.
#[derive(Debug)]
struct Asked {
    token: Token,
    since: u64,
    region: Region,
}

/// A client request and its retry state.
#[derive(Debug)]
pub(crate) struct Operation {
    want: Want,
    begun: u64,
    asked: Option<Asked>,
    /// The earliest time of the next attempt.
    rests_until: u64,
    /// The key used to route the next attempt. A scan resumes at this key.
    next: Bytes,
    values: Vec<Bytes>,
    last_error: Option<RegionError>,
}

impl Operation {
    /// Creates an operation that starts at the time `now`.
    pub(crate) fn new(want: Want, now: u64) -> Operation {
        let next = match &want {
            Want::Change(Modify::Put { key, .. } | Modify::Delete { key, .. }) | Want::Get(key) => {
                key.clone()
            }
            Want::Change(Modify::DeleteRange { range, .. }) | Want::Scan(range) => {
                range.start.clone()
            }
        };
        Operation {
            want,
            begun: now,
            asked: None,
            rests_until: 0,
            next,
            values: Vec::new(),
            last_error: None,
        }
    }

    /// Advances the operation, and returns the response once it has succeeded.
    ///
    /// # Panics
    /// Panics if the operation takes longer than [`WAIT_TIMEOUT`].
    pub(crate) fn step(&mut self, cluster: &mut Cluster) -> Option<Answer> {
        let now = cluster.now();
        assert!(
            now <= self.begun + PATIENCE,
            "request {:?} timed out, last error: {:?}\n{}",
            self.want,
            self.last_error,
            cluster.describe()
        );
        if let Some(Asked { token, since, region }) = &self.asked {
            match cluster.fates.get(token).cloned() {
                None if now < since + TIMEOUT => return None,
                None => {}
                Some(Fate::Error(error)) => {
                    self.last_error = Some(error);
                    self.rests_until = now + PAUSE;
                }
                Some(Fate::Written(_)) => return Some(Answer::Done),
                Some(Fate::Read(value)) => return Some(Answer::Value(value)),
                Some(Fate::Scanned(pairs)) => {
                    self.values.extend(pairs.into_iter().map(|(_, value)| value));
                    self.next = region.range.end.clone();
                    if self.next.is_empty() || self.end() <= &self.next {
                        return Some(Answer::Values(std::mem::take(&mut self.values)));
                    }
                }
                Some(fate) => panic!("unexpected outcome {fate:?} for request {:?}", self.want),
            }
            self.asked = None;
        }
        if now < self.rests_until {
            return None;
        }
        let (leader, region) = cluster.leader_of(&self.next)?;
        let token = match &self.want {
            Want::Change(change) => cluster.write(leader, &region, change),
            Want::Get(key) => {
                let key = std::str::from_utf8(key).unwrap();
                cluster.get(leader, &region, key, false)
            }
            Want::Scan(_) => {
                let range = KeyRange::new(self.next.clone(), self.end().clone());
                cluster.scan(leader, &region, range)
            }
        };
        self.asked = Some(Asked { token, since: now, region });
        None
    }

    /// Restarts the operation's timeout. This is called while network faults are active, because a
    /// partitioned or lossy group may make no progress until they end.
    pub(crate) fn be_patient(&mut self, now: u64) {
        self.begun = now;
    }

    fn end(&self) -> &Bytes {
        match &self.want {
            Want::Scan(range) => &range.end,
            Want::Change(_) | Want::Get(_) => &self.next,
        }
    }
}
