//! Records the history of raw operations and checks it.
//!
//! Each operation is recorded at invocation ([`Recorder::begin`]) and at completion. An operation
//! without a response is indeterminate: it may take effect at any later time, or never. At the end,
//! two checkers from the `check` crate run on each key's history. One checks linearizability, and
//! the other checks for lost writes.
//!
//! Event times are unique, and count nanoseconds since the start of the run. They are assigned
//! under one lock, before the request is sent and after the response arrives. Their order is
//! therefore consistent with real time.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use check::history::{Action, Content, History, Operation, Seen};
use tokio::time::Instant;

use crate::{
    kv::Failure,
    monitor::{Monitor, Violation},
    values::{decode, value_of},
};

/// The maximum number of failing keys whose full history is dumped.
const KEYS_WRITTEN_OUT_MAX: usize = 3;

/// A handle to an invoked operation, used to record its completion.
#[derive(Debug)]
#[must_use = "the operation's outcome must be recorded"]
pub struct Begun {
    key: Bytes,
    number: usize,
    power: Power,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Open,
    Answered { end: u64, seen: Seen },
    Refused,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    /// The workload task or direct reader that invoked the operation.
    who: u16,
    action: Action,
    begin: u64,
    state: State,
}

#[derive(Debug, Default)]
struct Records {
    last_moment: u64,
    last_value: u64,
    keys: BTreeMap<Bytes, Vec<Record>>,
    counts: Counts,
    power: Power,
    /// The accumulated results of all checkpoints.
    judgement: Judgement,
}

/// The state of a single store's disk during a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Power {
    /// The disk is working normally.
    #[default]
    On,
    /// The cut is in progress. An fsync may falsely succeed now, so responses are ignored.
    Failing,
    /// The cut is complete, and every new fsync fails.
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
pub struct Judgement {
    /// The number of keys that lost an acknowledged write.
    pub lost: u64,
    /// The number of keys whose history is not linearizable.
    pub unexplained: u64,
    /// A description of each violation.
    pub violations: Vec<String>,
    /// The histories of the first few failing keys, one operation per line.
    pub written_out: String,
}

/// Records raw operations. Clones share the same history.
#[derive(Clone, Debug)]
pub struct Recorder {
    records: Arc<Mutex<Records>>,
    begin: Instant,
    /// Receives violations that are detected without analysing the history.
    monitor: Monitor,
}

impl Recorder {
    /// Creates an empty history that starts now. Corrupt values are reported to `monitor`.
    pub fn new(monitor: Monitor) -> Recorder {
        Recorder { records: Arc::default(), begin: Instant::now(), monitor }
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().expect("history mutex poisoned")
    }

    fn moment(&self, records: &mut Records) -> u64 {
        let now = u64::try_from(self.begin.elapsed().as_nanos()).unwrap_or(u64::MAX);
        records.last_moment = now.max(records.last_moment + 1);
        records.last_moment
    }

    /// Returns a unique sequence number for the value of a write.
    pub fn new_value(&self) -> u64 {
        let mut records = self.records();
        records.last_value += 1;
        records.last_value
    }

    /// Records that the task `task_id` is about to invoke `action` on `key`.
    pub fn begin(&self, who: u16, key: &Bytes, action: Action) -> Begun {
        let mut records = self.records();
        let begin = self.moment(&mut records);
        records.counts.operations += 1;
        records.counts.unknown += 1;
        let of_key = records.keys.entry(key.clone()).or_default();
        let number = of_key.len();
        of_key.push(Record { who, action, begin, state: State::Open });
        Begun { key: key.clone(), number, power: records.power }
    }

    /// Records a successful completion. `seen` is the previous content of the key, if the response
    /// revealed it.
    pub fn answered(&self, begun: Begun, seen: Seen) {
        let mut records = self.records();
        if records.power != Power::On {
            let has_written = match records.keys[&begun.key][begun.number].action {
                Action::Read => false,
                Action::Put(_) | Action::Delete => true,
                Action::Swap { expected, .. } => seen == Seen::Was(expected),
            };
            if has_written && begun.power == Power::Off {
                let key = begun.key;
                self.report(format!(
                    "a write to {key:?} was sent after the power cut, but was acknowledged"
                ));
            }
            return;
        }
        let end = self.moment(&mut records);
        records.counts.unknown -= 1;
        let of_key = records.keys.get_mut(&begun.key).expect("invoked key should be in the history");
        let record = &mut of_key[begun.number];
        record.state = State::Answered { end, seen };
        match record.action {
            Action::Read => records.counts.reads += 1,
            _ => records.counts.acknowledged_writes += 1,
        }
    }

    /// Records a completed read and returns the decoded content. Returns `None` if the value is
    /// corrupt.
    pub fn read(&self, begun: Begun, found: Option<&[u8]>) -> Option<Content> {
        let held = self.held(&begun.key, found)?;
        self.answered(begun, Seen::Was(held));
        Some(held)
    }

    /// Records a failure. The operation stays indeterminate unless the failure is definite.
    pub fn failed(&self, begun: Begun, failure: &Failure) {
        if failure.is_certain() {
            let mut records = self.records();
            records.counts.unknown -= 1;
            records.counts.refused += 1;
            let of_key = records.keys.get_mut(&begun.key).expect("invoked key should be in the history");
            of_key[begun.number].state = State::Refused;
        }
    }

    /// Decodes a value that was read. Reports a violation and returns `None` if no write could have
    /// produced it.
    pub fn held(&self, key: &Bytes, found: Option<&[u8]>) -> Option<Content> {
        decode(key, found).map_err(|violation| self.monitor.report(violation)).ok()
    }

    /// Returns the bytes to write to `key` for the sequence number `value`.
    pub fn bytes(key: &Bytes, value: u64) -> Bytes {
        value_of(key, value)
    }

    /// Reports a violation to the monitor.
    pub fn report(&self, what: String) {
        self.monitor.report(Violation::Misbehaved(what));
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
        let is_pending = |r: &Record| matches!(r.state, State::Open) && r.action != Action::Read;
        self.records().keys.get(key).is_some_and(|records| records.iter().any(is_pending))
    }

    /// Checks the history so far and restarts it from `last`, the contents read back after a crash of the only store.
    ///
    /// A pending write that the crash dropped must not appear later. No operation may be in flight.
    pub fn checkpoint(&self, last: &BTreeMap<Bytes, Content>) {
        let judgement = self.judge(last);
        let mut records = self.records();
        records.judgement = judgement;
        let (begin, end) = (self.moment(&mut records), self.moment(&mut records));
        let state = State::Answered { end, seen: Seen::Nothing };
        for (key, of_key) in &mut records.keys {
            let value = last.get(key).copied().flatten();
            let put =
                value.map(|value| Record { who: 0, action: Action::Put(value), begin, state });
            *of_key = Vec::from_iter(put);
        }
    }

    /// Runs the checkers on every key. `last` holds the final read of each key.
    pub fn judge(&self, last: &BTreeMap<Bytes, Content>) -> Judgement {
        let records = self.records();
        let mut judgement = records.judgement.clone();
        let mut written_out =
            if judgement.written_out.is_empty() { 0 } else { KEYS_WRITTEN_OUT_MAX };
        for (key, of_key) in &records.keys {
            let name = String::from_utf8_lossy(key);
            let history = history(of_key);
            let mut is_good = true;
            if let Some(last) = last.get(key)
                && let Err(violation) = history.check_lost(*last)
            {
                judgement.lost += 1;
                judgement.violations.push(format!("{name}: {violation}"));
                is_good = false;
            }
            if let Err(violation) = history.check() {
                judgement.unexplained += 1;
                judgement.violations.push(format!("{name}: {violation}"));
                is_good = false;
            }
            if !is_good && written_out < KEYS_WRITTEN_OUT_MAX {
                written_out += 1;
                write_out(&mut judgement.written_out, &name, of_key);
            }
        }
        judgement
    }
}

fn history(records: &[Record]) -> History {
    let mut history = History::default();
    for record in records {
        let operation: Operation = history.begin(record.action, record.begin);
        match record.state {
            State::Open => {}
            State::Answered { end, seen } => history.answered(operation, end, seen),
            State::Refused => history.refused(operation),
        }
    }
    history
}

fn write_out(text: &mut String, key: &str, records: &[Record]) {
    for Record { who, action, begin, state } in records {
        let outcome = match state {
            State::Open => "unknown".to_owned(),
            State::Answered { end, seen } => format!("ok at {end}: {seen:?}"),
            State::Refused => "fail".to_owned(),
        };
        let _ = writeln!(text, "{key} task {who} at {begin}: {action:?} -> {outcome}");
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
        let begun = recorder.begin(0, &KEY, Action::Put(value));
        recorder.answered(begun, Seen::Nothing);
        value
    }

    fn read(recorder: &Recorder, value: u64) {
        let begun = recorder.begin(1, &KEY, Action::Read);
        recorder.read(begun, Some(&value_of(&KEY, value)));
    }

    #[test]
    fn an_honest_history_is_explained() {
        let recorder = recorder();
        let value = put(&recorder);
        read(&recorder, value);
        let judgement = recorder.judge(&BTreeMap::from([(KEY, Some(value))]));
        assert_eq!((judgement.lost, judgement.unexplained), (0, 0), "{judgement:?}");
        let counts = recorder.counts();
        assert_eq!((counts.operations, counts.acknowledged_writes, counts.reads), (2, 1, 1));
    }

    #[test]
    fn a_stale_read_is_found() {
        let recorder = recorder();
        let old = put(&recorder);
        let new = put(&recorder);
        read(&recorder, old);
        let judgement = recorder.judge(&BTreeMap::from([(KEY, Some(new))]));
        assert_eq!((judgement.lost, judgement.unexplained), (0, 1), "{judgement:?}");
        assert_eq!(judgement.written_out.lines().count(), 3, "{}", judgement.written_out);
    }

    #[test]
    fn a_lost_write_is_found() {
        let recorder = recorder();
        let old = put(&recorder);
        put(&recorder);
        let judgement = recorder.judge(&BTreeMap::from([(KEY, Some(old))]));
        assert_eq!((judgement.lost, judgement.unexplained), (1, 0), "{judgement:?}");
    }

    #[test]
    fn what_was_not_answered_stays_open_and_what_was_refused_has_not_happened() {
        let recorder = recorder();
        let first = put(&recorder);
        let open = recorder.new_value();
        let begun = recorder.begin(0, &KEY, Action::Put(open));
        recorder.failed(begun, &Failure::Unknown("no response".into()));
        read(&recorder, first);
        read(&recorder, open);
        assert_eq!(recorder.judge(&BTreeMap::new()).unexplained, 0);

        let refused = recorder.new_value();
        let begun = recorder.begin(0, &KEY, Action::Put(refused));
        recorder.failed(begun, &Failure::Refused("unavailable".into()));
        read(&recorder, refused);
        assert_eq!(recorder.judge(&BTreeMap::new()).unexplained, 1);
        assert_eq!((recorder.counts().unknown, recorder.counts().refused), (1, 1));
    }

    #[test]
    fn a_write_lost_in_a_crash_is_reported_once_even_if_it_is_overwritten_later() {
        let recorder = recorder();
        let old = put(&recorder);
        put(&recorder);
        for _ in 0..2 {
            recorder.checkpoint(&BTreeMap::from([(KEY, Some(old))]));
        }
        let new = put(&recorder);
        assert_eq!(recorder.judge(&BTreeMap::from([(KEY, Some(new))])).lost, 1);
    }

    #[test]
    fn a_pending_write_that_a_crash_dropped_must_not_appear_later() {
        let recorder = recorder();
        let first = put(&recorder);
        let pending = recorder.new_value();
        let _pending = recorder.begin(0, &KEY, Action::Put(pending));
        assert!(recorder.has_pending_write(&KEY));
        recorder.checkpoint(&BTreeMap::from([(KEY, Some(first))]));
        read(&recorder, first);
        assert!(recorder.judge(&BTreeMap::new()).violations.is_empty());
        read(&recorder, pending);
        assert_eq!(recorder.judge(&BTreeMap::new()).unexplained, 1);
    }

    #[test]
    fn an_acknowledgement_is_ignored_during_a_power_cut_and_is_a_violation_after_it() {
        let recorder = recorder();
        let first = put(&recorder);
        recorder.set_power(Power::Failing);
        put(&recorder);
        assert_eq!(recorder.judge(&BTreeMap::from([(KEY, Some(first))])).lost, 0);
        assert_eq!(recorder.monitor.violations(), []);
        recorder.set_power(Power::Off);
        put(&recorder);
        assert_eq!(
            (recorder.monitor.violations().len(), recorder.counts().acknowledged_writes),
            (1, 1)
        );
    }

    #[test]
    fn bytes_that_nobody_wrote_are_a_violation() {
        let monitor = Monitor::default();
        let recorder = Recorder::new(monitor.clone());
        let begun = recorder.begin(0, &KEY, Action::Read);
        assert_eq!(recorder.read(begun, Some(b"rubbish")), None);
        assert_eq!(monitor.violations().len(), 1);
    }
}
