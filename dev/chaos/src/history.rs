//! Records the history of raw operations and checks it.
//!
//! Each operation is recorded at invocation ([`Recorder::invoke`]) and at completion. An operation
//! without a response is indeterminate: it may take effect at any later time, or never. At the end
//! of the run, two checkers from the `check` crate run on each key's history. The first checks
//! linearizability, and the second checks for lost writes.
//!
//! Event times are unique, and count nanoseconds since the start of the run. The invocation time is
//! taken before the request is sent, and the completion time after the response arrives. All times
//! are assigned under one lock, so their order is consistent with real time.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use bytes::Bytes;
use check::history::{Action, Content, History, Observation, Operation};
use tokio::time::Instant;
use types::sync::{Mutex, MutexGuard};

use crate::{
    kv::Failure,
    monitor::{Monitor, Violation},
    values::{decode, value_of},
};

/// The maximum number of failing keys whose full history is dumped.
const DUMPED_KEYS_MAX: usize = 3;

/// A handle to an invoked operation, used to record its completion.
#[derive(Debug)]
#[must_use = "the operation's outcome must be recorded"]
pub struct Invocation {
    key: Bytes,
    number: usize,
    power: Power,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Pending,
    Completed { end: u64, observed: Observation },
    Rejected,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    /// The workload task or direct reader that invoked the operation.
    task_id: u16,
    action: Action,
    begin: u64,
    state: State,
}

#[derive(Debug, Default)]
struct Records {
    last_time: u64,
    last_value: u64,
    keys: BTreeMap<Bytes, Vec<Record>>,
    counts: Counts,
    power: Power,
    /// The accumulated results of all checkpoints.
    result: RawCheckResult,
}

/// The power state of the only store's disk, in one-store mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Power {
    /// The disk is working normally.
    #[default]
    On,
    /// The power cut is in progress. An fsync may falsely report success in this state, so
    /// responses are ignored.
    Failing,
    /// The power cut is complete, and every new fsync fails.
    Off,
}

/// Operation counts for a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counts {
    /// The number of invoked operations.
    pub operations: u64,
    /// The number of acknowledged writes.
    pub acknowledged_writes: u64,
    /// The number of successful reads.
    pub reads: u64,
    /// The number of indeterminate operations.
    pub unknown: u64,
    /// The number of operations that definitely failed.
    pub refused: u64,
}

/// The results of the lost-write and linearizability checkers.
#[derive(Clone, Debug, Default)]
pub struct RawCheckResult {
    /// The number of keys that lost an acknowledged write.
    pub lost: u64,
    /// The number of keys whose history is not linearizable.
    pub nonlinearizable: u64,
    /// A description of each violation.
    pub violations: Vec<String>,
    /// The histories of the first few failing keys, one operation per line.
    pub dump: String,
}

/// Records raw operations. Clones share the same history.
#[derive(Clone, Debug)]
pub struct Recorder {
    records: Arc<Mutex<Records>>,
    begin: Instant,
    /// Receives violations that can be detected immediately, such as corrupt values.
    monitor: Monitor,
}

impl Recorder {
    /// Creates an empty history that starts now. Corrupt values are reported to `monitor`.
    pub fn new(monitor: Monitor) -> Recorder {
        Recorder { records: Arc::default(), begin: Instant::now(), monitor }
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    fn next_time(&self, records: &mut Records) -> u64 {
        let now = u64::try_from(self.begin.elapsed().as_nanos()).unwrap_or(u64::MAX);
        records.last_time = now.max(records.last_time + 1);
        records.last_time
    }

    /// Returns a unique sequence number for the value of a write.
    pub fn new_value(&self) -> u64 {
        let mut records = self.records();
        records.last_value += 1;
        records.last_value
    }

    /// Records that the task `task_id` is about to invoke `action` on `key`.
    pub fn invoke(&self, task_id: u16, key: &Bytes, action: Action) -> Invocation {
        let mut records = self.records();
        let begin = self.next_time(&mut records);
        records.counts.operations += 1;
        records.counts.unknown += 1;
        let ops = records.keys.entry(key.clone()).or_default();
        let number = ops.len();
        ops.push(Record { task_id, action, begin, state: State::Pending });
        Invocation { key: key.clone(), number, power: records.power }
    }

    /// Records a successful completion. `observed` is what the response revealed about the key's
    /// previous content.
    pub fn completed(&self, invocation: Invocation, observed: Observation) {
        let mut records = self.records();

        // Once a power cut has begun, the operation stays indeterminate.
        if records.power != Power::On {
            let has_written = match records.keys[&invocation.key][invocation.number].action {
                Action::Read => false,
                Action::Put(_) | Action::Delete => true,
                Action::Swap { expected, .. } => observed == Observation::Equals(expected),
            };
            if has_written && invocation.power == Power::Off {
                let key = invocation.key;
                self.report(format!(
                    "a write to {key:?} was sent after the power cut, but was acknowledged"
                ));
            }
            return;
        }

        let end = self.next_time(&mut records);
        records.counts.unknown -= 1;
        let ops =
            records.keys.get_mut(&invocation.key).expect("invoked key should be in the history");
        let record = &mut ops[invocation.number];
        record.state = State::Completed { end, observed };
        match record.action {
            Action::Read => records.counts.reads += 1,
            _ => records.counts.acknowledged_writes += 1,
        }
    }

    /// Records a completed read and returns the decoded content. Returns `None` if the value is
    /// corrupt.
    pub fn read(&self, invocation: Invocation, found: Option<&[u8]>) -> Option<Content> {
        let content = self.decode_value(&invocation.key, found)?;
        self.completed(invocation, Observation::Equals(content));
        Some(content)
    }

    /// Records a failure. The operation stays indeterminate unless the failure is definite.
    pub fn failed(&self, invocation: Invocation, failure: &Failure) {
        if failure.is_definite() {
            let mut records = self.records();
            records.counts.unknown -= 1;
            records.counts.refused += 1;
            let ops = records
                .keys
                .get_mut(&invocation.key)
                .expect("invoked key should be in the history");
            ops[invocation.number].state = State::Rejected;
        }
    }

    /// Decodes a value that was read. If no write could have produced the value, reports a
    /// violation and returns `None`.
    pub fn decode_value(&self, key: &Bytes, found: Option<&[u8]>) -> Option<Content> {
        decode(key, found).map_err(|violation| self.monitor.report(violation)).ok()
    }

    /// Returns the bytes to write to `key` for the sequence number `value`.
    pub fn bytes(key: &Bytes, value: u64) -> Bytes {
        value_of(key, value)
    }

    /// Reports a violation to the monitor.
    pub fn report(&self, message: String) {
        self.monitor.report(Violation::Other(message));
    }

    /// Returns the current operation counts.
    pub fn counts(&self) -> Counts {
        self.records().counts
    }

    /// Returns the keys in the history, sorted.
    pub fn keys(&self) -> Vec<Bytes> {
        self.records().keys.keys().cloned().collect()
    }

    /// Records the progress of a power cut.
    pub fn set_power(&self, power: Power) {
        self.records().power = power;
    }

    /// Returns true if `key` has an indeterminate write.
    pub fn has_pending_write(&self, key: &Bytes) -> bool {
        let is_pending = |r: &Record| matches!(r.state, State::Pending) && r.action != Action::Read;
        self.records().keys.get(key).is_some_and(|records| records.iter().any(is_pending))
    }

    /// Checks the history so far, then starts a new history whose initial state is `last`. `last`
    /// holds the contents that were read back after a crash of the only store.
    ///
    /// Pending writes are discarded, so a write that the crash dropped is a violation if it appears
    /// later. No operation may be in flight during this call.
    pub fn checkpoint(&self, last: &BTreeMap<Bytes, Content>) {
        let result = self.check(last);
        let mut records = self.records();
        records.result = result;
        let begin = self.next_time(&mut records);
        let end = self.next_time(&mut records);
        let state = State::Completed { end, observed: Observation::Nothing };
        for (key, ops) in &mut records.keys {
            let value = last.get(key).copied().flatten();
            let put =
                value.map(|value| Record { task_id: 0, action: Action::Put(value), begin, state });
            *ops = Vec::from_iter(put);
        }
    }

    /// Runs the checkers on every key. `last` holds the final read of each key.
    pub fn check(&self, last: &BTreeMap<Bytes, Content>) -> RawCheckResult {
        let records = self.records();
        let mut result = records.result.clone();
        let mut dumped_keys = if result.dump.is_empty() { 0 } else { DUMPED_KEYS_MAX };

        for (key, ops) in &records.keys {
            let name = String::from_utf8_lossy(key);
            let history = history(ops);
            let mut is_valid = true;
            if let Some(last) = last.get(key)
                && let Err(violation) = history.check_lost(*last)
            {
                result.lost += 1;
                result.violations.push(format!("{name}: {violation}"));
                is_valid = false;
            }
            if let Err(violation) = history.check() {
                result.nonlinearizable += 1;
                result.violations.push(format!("{name}: {violation}"));
                is_valid = false;
            }

            if !is_valid && dumped_keys < DUMPED_KEYS_MAX {
                dumped_keys += 1;
                dump_history(&mut result.dump, &name, ops);
            }
        }
        result
    }
}

fn history(records: &[Record]) -> History {
    let mut history = History::default();
    for record in records {
        let operation: Operation = history.begin(record.action, record.begin);
        match record.state {
            State::Pending => {}
            State::Completed { end, observed } => history.completed(operation, end, observed),
            State::Rejected => history.rejected(operation),
        }
    }
    history
}

fn dump_history(text: &mut String, key: &str, records: &[Record]) {
    for Record { task_id, action, begin, state } in records {
        let outcome = match state {
            State::Pending => "unknown".to_owned(),
            State::Completed { end, observed } => format!("ok at {end}: {observed:?}"),
            State::Rejected => "fail".to_owned(),
        };
        let _ = writeln!(text, "{key} task {task_id} at {begin}: {action:?} -> {outcome}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Bytes = Bytes::from_static(b"k");

    fn recorder() -> Recorder {
        Recorder::new(Monitor::default())
    }

    fn put(recorder: &Recorder) -> u64 {
        let value = recorder.new_value();
        let invocation = recorder.invoke(0, &KEY, Action::Put(value));
        recorder.completed(invocation, Observation::Nothing);
        value
    }

    fn read(recorder: &Recorder, value: u64) {
        let invocation = recorder.invoke(1, &KEY, Action::Read);
        recorder.read(invocation, Some(&value_of(&KEY, value)));
    }

    #[test]
    fn valid_history_passes() {
        let recorder = recorder();
        let value = put(&recorder);
        read(&recorder, value);
        let result = recorder.check(&BTreeMap::from([(KEY, Some(value))]));
        assert_eq!((result.lost, result.nonlinearizable), (0, 0), "{result:?}");
        let counts = recorder.counts();
        assert_eq!((counts.operations, counts.acknowledged_writes, counts.reads), (2, 1, 1));
    }

    #[test]
    fn detects_stale_read() {
        let recorder = recorder();
        let old = put(&recorder);
        let new = put(&recorder);
        read(&recorder, old);
        let result = recorder.check(&BTreeMap::from([(KEY, Some(new))]));
        assert_eq!((result.lost, result.nonlinearizable), (0, 1), "{result:?}");
        assert_eq!(result.dump.lines().count(), 3, "{}", result.dump);
    }

    #[test]
    fn detects_lost_write() {
        let recorder = recorder();
        let old = put(&recorder);
        put(&recorder);
        let result = recorder.check(&BTreeMap::from([(KEY, Some(old))]));
        assert_eq!((result.lost, result.nonlinearizable), (1, 0), "{result:?}");
    }

    #[test]
    fn indeterminate_write_may_apply_but_rejected_write_must_not() {
        let recorder = recorder();
        let first = put(&recorder);
        let open = recorder.new_value();
        let invocation = recorder.invoke(0, &KEY, Action::Put(open));
        recorder.failed(invocation, &Failure::Unknown("no response".into()));
        read(&recorder, first);
        read(&recorder, open);
        assert_eq!(recorder.check(&BTreeMap::new()).nonlinearizable, 0);

        let refused = recorder.new_value();
        let invocation = recorder.invoke(0, &KEY, Action::Put(refused));
        recorder.failed(invocation, &Failure::Rejected("unavailable".into()));
        read(&recorder, refused);
        assert_eq!(recorder.check(&BTreeMap::new()).nonlinearizable, 1);
        assert_eq!((recorder.counts().unknown, recorder.counts().refused), (1, 1));
    }

    #[test]
    fn overwritten_lost_write_is_reported_once() {
        let recorder = recorder();
        let old = put(&recorder);
        put(&recorder);
        for _ in 0..2 {
            recorder.checkpoint(&BTreeMap::from([(KEY, Some(old))]));
        }
        let new = put(&recorder);
        assert_eq!(recorder.check(&BTreeMap::from([(KEY, Some(new))])).lost, 1);
    }

    #[test]
    fn write_dropped_by_crash_must_not_reappear() {
        let recorder = recorder();
        let first = put(&recorder);
        let pending = recorder.new_value();
        let _pending = recorder.invoke(0, &KEY, Action::Put(pending));
        assert!(recorder.has_pending_write(&KEY));
        recorder.checkpoint(&BTreeMap::from([(KEY, Some(first))]));
        read(&recorder, first);
        assert!(recorder.check(&BTreeMap::new()).violations.is_empty());
        read(&recorder, pending);
        assert_eq!(recorder.check(&BTreeMap::new()).nonlinearizable, 1);
    }

    #[test]
    fn ack_is_ignored_during_power_cut_and_violation_after() {
        let recorder = recorder();
        let first = put(&recorder);
        recorder.set_power(Power::Failing);
        put(&recorder);
        assert_eq!(recorder.check(&BTreeMap::from([(KEY, Some(first))])).lost, 0);
        assert_eq!(recorder.monitor.violations(), []);
        recorder.set_power(Power::Off);
        put(&recorder);
        assert_eq!(
            (recorder.monitor.violations().len(), recorder.counts().acknowledged_writes),
            (1, 1)
        );
    }

    #[test]
    fn corrupt_value_is_a_violation() {
        let monitor = Monitor::default();
        let recorder = Recorder::new(monitor.clone());
        let invocation = recorder.invoke(0, &KEY, Action::Read);
        assert_eq!(recorder.read(invocation, Some(b"rubbish")), None);
        assert_eq!(monitor.violations().len(), 1);
    }
}
