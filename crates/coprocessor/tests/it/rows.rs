//! An in-memory source and budget that assert that a request stays within its ranges and checks its
//! budget regularly.

use std::{
    cell::Cell,
    collections::{BTreeMap, btree_map},
    ops::Bound,
};

use coprocessor::{Budget, Direction, Error, Result, Source};
use prost::Message;
use proto::tipb::DagRequest;
use sql_oracle::{outcome::Outcome, table::Entry};
use txn::{KeyError, LockInfo, LockKind};
use types::{Bytes, KeyRange, TimeStamp};

/// Stored key-value pairs. A value of `None` marks a locked key.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Builds the stored pairs from `entries`, and locks the keys in `locked`.
pub(crate) fn pairs(entries: &[Entry], locked: &[Vec<u8>]) -> Pairs {
    let entries = entries.iter().map(|entry| (entry.key.clone(), Some(entry.value.clone())));
    entries.chain(locked.iter().map(|key| (key.clone(), None))).collect()
}

/// A budget that records a request's usage, and aborts the request if it uses more than
/// `bytes_max`.
#[derive(Debug)]
pub(crate) struct Meter {
    pub(crate) bytes_max: usize,
    /// The peak reported memory usage in bytes.
    pub(crate) peak_bytes: Cell<usize>,
    pub(crate) checks: Cell<usize>,
    /// The total number of scanned pairs and point gets. `since_check` counts only those since the
    /// last budget check.
    pub(crate) read: Cell<usize>,
    since_check: Cell<usize>,
    is_aborted: Cell<bool>,
}

/// The maximum number of reads allowed between budget checks.
const BATCH_MAX: usize = 1_100;

impl Meter {
    pub(crate) fn new(bytes_max: usize) -> Meter {
        Meter {
            bytes_max,
            peak_bytes: Cell::default(),
            checks: Cell::default(),
            read: Cell::default(),
            since_check: Cell::default(),
            is_aborted: Cell::default(),
        }
    }

    fn record_read(&self) {
        assert!(!self.is_aborted.get(), "request kept reading after it was aborted");
        self.read.set(self.read.get() + 1);
        self.since_check.set(self.since_check.get() + 1);
        assert!(
            self.since_check.get() <= BATCH_MAX,
            "request read too many rows without checking its budget"
        );
    }
}

impl Budget for &Meter {
    fn check(&mut self, bytes: usize) -> Result<()> {
        self.checks.set(self.checks.get() + 1);
        self.peak_bytes.set(self.peak_bytes.get().max(bytes));
        self.since_check.set(0);
        if bytes > self.bytes_max {
            self.is_aborted.set(true);
            return Err(Error::Aborted(format!("memory limit exceeded: {bytes} bytes")));
        }
        Ok(())
    }
}

struct Rows<'a> {
    pairs: &'a Pairs,
    ranges: &'a [KeyRange],
    meter: &'a Meter,
    reading: btree_map::Range<'a, Vec<u8>, Option<Vec<u8>>>,
    direction: Direction,
    keys_only: bool,
}

impl Rows<'_> {
    /// Records a read and returns the value, or a lock error. Panics if the key is outside the
    /// requested ranges.
    fn value<'a>(&self, key: &[u8], value: &'a Option<Vec<u8>>) -> Result<&'a [u8]> {
        assert!(
            self.ranges.iter().any(|range| range.contains(key)),
            "read key {} outside the requested ranges",
            types::key::display(key)
        );
        self.meter.record_read();

        value.as_deref().ok_or_else(|| {
            let lock = LockInfo {
                key: key.to_vec().into(),
                primary: key.to_vec().into(),
                start_ts: TimeStamp(1),
                ttl: 3_000,
                kind: LockKind::Put,
                txn_size: 1,
                for_update_ts: TimeStamp(0),
                min_commit_ts: TimeStamp(0),
                use_async_commit: false,
                secondaries: Vec::new(),
                unchanged_ms: 0,
            };
            Error::Read(KeyError::Locked(Box::new(lock)).into())
        })
    }
}

impl Source for Rows<'_> {
    fn seek(&mut self, range: &KeyRange, direction: Direction, keys_only: bool) -> Result<()> {
        let end =
            if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        self.reading = self.pairs.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        self.direction = direction;
        self.keys_only = keys_only;
        Ok(())
    }

    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        let next = match self.direction {
            Direction::Forward => self.reading.next(),
            Direction::Reverse => self.reading.next_back(),
        };
        let Some((key, value)) = next else { return Ok(None) };
        let value = self.value(key, value)?;
        Ok(Some((key, if self.keys_only { b"" } else { value })))
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        let Some((key, value)) = self.pairs.get_key_value(key) else {
            self.meter.record_read();
            return Ok(None);
        };
        self.value(key, value).map(|value| Some(Bytes::copy_from_slice(value)))
    }
}

/// Runs an encoded plan against `pairs`.
pub(crate) fn select(
    plan: impl Into<Bytes>,
    ranges: &[KeyRange],
    pairs: &Pairs,
    meter: &Meter,
) -> Result<Vec<u8>> {
    let mut rows = Rows {
        pairs,
        ranges,
        meter,
        reading: pairs.range::<Vec<u8>, _>(..),
        direction: Direction::Forward,
        keys_only: false,
    };
    coprocessor::select(plan.into(), ranges, &mut rows, &mut { meter })
}

/// Runs a plan and classifies the result as an [`Outcome`].
pub(crate) fn outcome(
    plan: &DagRequest,
    ranges: &[KeyRange],
    pairs: &Pairs,
    meter: &Meter,
) -> Result<Outcome, String> {
    match select(plan.encode_to_vec(), ranges, pairs, meter) {
        Ok(response) => Outcome::read(&response, plan.output_offsets.len()),
        Err(Error::Read(txn::Error::Key(KeyError::Locked(_)))) => Ok(Outcome::Locked),
        Err(Error::Value { code, message }) => Ok(Outcome::EvalError { code, message }),
        Err(error @ (Error::Invalid(_) | Error::Unsupported(_))) => {
            Ok(Outcome::Rejected(error.to_string()))
        }
        Err(error) => Err(format!("{error:?}")),
    }
}
