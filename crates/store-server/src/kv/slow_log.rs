//! The slow-request log, which divides the time of a request into processing and waits.
//!
//! The log and debug bundles get only IDs and durations. A request's key and client stay in memory,
//! for `tinykv top`.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use proto::internal::SlowRequest;
use rpc::methods::KvMethod;
use runtime::{Clock, LogLimiter, wait::Wait};
use serde_json::{Value, json};
use store_control::admission::Client;
use types::{Bytes, StoreId, sync::Mutex};

use super::{call::Call, profile::truncate};

/// The rate limit of each method. A stalled store logs at most a few kilobytes per second.
const LIMITER: LogLimiter = LogLimiter::new(10, Duration::from_secs(10));

/// The number of records that the store keeps. They take at most 100 KB.
const RECENT_MAX: usize = 200;

/// The name of each wait in a record.
const PHASES: [(Wait, &str); Wait::COUNT] = [
    (Wait::Admission, "admission"),
    (Wait::Latch, "latch"),
    (Wait::Lock, "lock"),
    (Wait::Raft, "raft"),
    (Wait::ReadIndex, "read_index"),
    (Wait::ReadPool, "read_pool"),
    (Wait::Disk, "disk"),
    (Wait::Memory, "memory"),
    (Wait::Scheduler, "scheduler"),
    (Wait::Other, "other"),
];

/// Where the time of one request went.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trace {
    pub(super) method: KvMethod,
    /// The region that the request named, or 0 if it named none.
    pub(super) region: u64,
    pub(super) start: Duration,
    /// The time of each kind of wait. Every request in flight has a copy, so the integers are small.
    waits_us: [u32; Wait::COUNT],
}

#[derive(Clone, Debug)]
struct Record {
    key: Option<Bytes>,
    client: Option<Client>,
    at_ms: u64,
    trace: Trace,
    total_us: u64,
    outcome: &'static str,
}

/// The slow-request log of one store. The log is off until it gets a threshold.
#[derive(Debug)]
pub(super) struct SlowLog {
    store: StoreId,
    clock: Arc<dyn Clock>,
    threshold_us: AtomicU64,
    count: AtomicU64,
    /// One limiter per method, so that frequent lock waits cannot hide a slow scan.
    limiters: Mutex<Vec<LogLimiter>>,
    recent: Mutex<VecDeque<Record>>,
}

impl Trace {
    pub(super) fn new(method: KvMethod, region: u64, start: Duration) -> Trace {
        Trace { method, region, start, waits_us: [0; Wait::COUNT] }
    }

    pub(super) fn add_wait(&mut self, wait: Wait, time: Duration) {
        let sum = &mut self.waits_us[wait as usize];
        *sum = sum.saturating_add(u32::try_from(time.as_micros()).unwrap_or(u32::MAX));
    }

    /// Returns the part of a request's total time in which it did not wait.
    pub(super) fn process_us(&self, total_us: u64) -> u64 {
        total_us.saturating_sub(self.waits_us.into_iter().map(u64::from).sum())
    }

    /// Counts `time` of the past waits as processing, because another thread was working.
    pub(super) fn count_as_work(&mut self, wait: Wait, time: Duration) {
        let sum = &mut self.waits_us[wait as usize];
        *sum = sum.saturating_sub(u32::try_from(time.as_micros()).unwrap_or(u32::MAX));
    }
}

impl SlowLog {
    pub(super) fn new(store: StoreId, clock: Arc<dyn Clock>) -> SlowLog {
        SlowLog {
            store,
            clock,
            threshold_us: AtomicU64::new(u64::MAX),
            count: AtomicU64::new(0),
            limiters: Mutex::new(vec![LIMITER; KvMethod::ALL.len()]),
            recent: Mutex::default(),
        }
    }

    /// Sets the time from which a request is slow. Zero turns the log off.
    pub(super) fn set_threshold(&self, threshold: Duration) {
        let threshold_us = if threshold.is_zero() { u64::MAX } else { micros(threshold) };
        self.threshold_us.store(threshold_us, Relaxed);
    }

    pub(super) fn is_slow(&self, total_us: u64) -> bool {
        total_us >= self.threshold_us.load(Relaxed)
    }

    /// Counts slow `requests` that share one trace, and logs the trace if the rate limit allows.
    #[cold]
    pub(super) fn add(
        &self,
        trace: Trace,
        call: Option<&Call>,
        total_us: u64,
        outcome: &'static str,
        requests: u64,
    ) {
        self.count.fetch_add(requests, Relaxed);
        let admitted = self.limiters.lock()[trace.method as usize].admit(self.clock.monotonic());
        let Some(suppressed) = admitted else { return };

        let key = call.and_then(|call| call.key.as_deref()).map(truncate);
        let client = call.map(|call| call.work.client);
        let record = Record { key, client, at_ms: self.clock.wall_ms(), trace, total_us, outcome };
        record.log(self.store, suppressed);

        let mut recent = self.recent.lock();
        if recent.len() >= RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back(record);
    }

    /// Returns the number of slow requests, including those that the rate limit suppressed.
    pub(super) fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    /// Returns the latest records, oldest first.
    pub(super) fn recent(&self) -> Vec<Value> {
        let recent = self.recent.lock().clone();
        recent.iter().map(Record::json).collect()
    }

    pub(super) fn recent_with_keys(&self) -> Vec<SlowRequest> {
        let now_ms = self.clock.wall_ms();
        let convert = |record: &Record| SlowRequest {
            age_ms: now_ms.saturating_sub(record.at_ms),
            method: format!("{:?}", record.trace.method),
            total_us: record.total_us,
            longest_phase: record.longest_phase().to_owned(),
            key: record.key.clone(),
            client: record.client.map(|client| client.to_string()).unwrap_or_default(),
        };
        self.recent.lock().iter().map(convert).collect()
    }
}

impl Record {
    fn log(&self, store: StoreId, suppressed: u64) {
        tracing::info!(
            store = store.0,
            method = ?self.trace.method,
            region = self.region(),
            outcome = self.outcome,
            total_ms = millis(self.total_us),
            process_ms = self.process_ms(),
            admission_ms = self.wait_ms(Wait::Admission),
            latch_ms = self.wait_ms(Wait::Latch),
            lock_ms = self.wait_ms(Wait::Lock),
            raft_ms = self.wait_ms(Wait::Raft),
            read_index_ms = self.wait_ms(Wait::ReadIndex),
            read_pool_ms = self.wait_ms(Wait::ReadPool),
            disk_ms = self.wait_ms(Wait::Disk),
            memory_ms = self.wait_ms(Wait::Memory),
            scheduler_ms = self.wait_ms(Wait::Scheduler),
            other_ms = self.wait_ms(Wait::Other),
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow request"
        );
    }

    fn json(&self) -> Value {
        let mut json = json!({
            "at_ms": self.at_ms,
            "method": format!("{:?}", self.trace.method),
            "region": self.region(),
            "outcome": self.outcome,
            "total_ms": millis(self.total_us),
            "process_ms": self.process_ms(),
        });
        for (wait, name) in PHASES {
            json[format!("{name}_ms")] = self.wait_ms(wait).into();
        }
        json
    }

    fn longest_phase(&self) -> &'static str {
        let waits = PHASES.map(|(wait, name)| (self.trace.waits_us[wait as usize].into(), name));
        let process = (self.trace.process_us(self.total_us), "process");
        waits.into_iter().fold(process, Ord::max).1
    }

    fn region(&self) -> Option<u64> {
        Some(self.trace.region).filter(|region| *region != 0)
    }

    fn process_ms(&self) -> f64 {
        millis(self.trace.process_us(self.total_us))
    }

    fn wait_ms(&self, wait: Wait) -> Option<f64> {
        let waited_us = self.trace.waits_us[wait as usize];
        (waited_us > 0).then(|| millis(waited_us.into()))
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn millis(micros: u64) -> f64 {
    micros as f64 / 1000.0
}
