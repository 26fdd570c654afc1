//! Records the history of the transactional workload and checks it.
//!
//! Each value encodes its writer and an amount, so every read identifies the transaction that wrote
//! the value. `check::transactions` checks snapshot isolation. This module adds the value encoding,
//! the check that the total balance is constant, and transaction counts for the report.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use check::transactions::{CheckResult, Key, NO_WRITER, Transactions, Writer};
use types::sync::{Mutex, MutexGuard};

use crate::{
    kv::Failure,
    monitor::{Monitor, Violation},
    values::{decode, value_of},
};

/// The number of bank accounts. Transfers between them preserve the total balance.
pub const ACCOUNTS: Key = 32;

/// The total number of keys. The keys after the accounts are counters.
pub const KEYS: Key = 40;

/// The initial balance of each account.
pub const INITIAL_BALANCE: i64 = 100;

/// Returns the key with the given number. Keys sort by number.
pub fn key(number: Key) -> Bytes {
    format!("chaos/txn/{number:03}").into()
}

/// The decoded value of an account or counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnValue {
    /// The transaction that wrote the value, or [`NO_WRITER`] if the key is absent.
    pub writer: Writer,
    /// The balance or count, or 0 if the key is absent.
    pub amount: i64,
}

impl TxnValue {
    /// Encodes the value for the key `number`.
    pub fn bytes(self, number: Key) -> Bytes {
        let amount = self.amount.to_be_bytes();
        let rest = value_of(&[&key(number)[..], &amount].concat(), self.writer);
        [&amount[..], &rest].concat().into()
    }

    /// Decodes a value read from the key `number`. Returns a violation if it is corrupt.
    fn read(number: Key, found: Option<&[u8]>) -> Result<TxnValue, Violation> {
        let Some(bytes) = found else { return Ok(TxnValue { writer: NO_WRITER, amount: 0 }) };
        let key = key(number);
        let corrupt = || Violation::Corrupt { key: key.clone(), len: bytes.len() };
        let (amount, rest) = bytes.split_first_chunk::<8>().ok_or_else(corrupt)?;
        let name: Bytes = [&key[..], amount].concat().into();
        match decode(&name, Some(rest)) {
            Ok(Some(writer)) => Ok(TxnValue { writer, amount: i64::from_be_bytes(*amount) }),
            _ => Err(corrupt()),
        }
    }
}

/// Transaction counts for a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct TxnCounts {
    /// The number of acknowledged commits of read-write transactions.
    pub transactions: u64,
    /// The number of transactions that definitely did not commit, for example after a conflict,
    /// deadlock or timeout.
    pub transactions_aborted: u64,
    /// The number of indeterminate commits, where the client crashed or received no response.
    pub transactions_unknown: u64,
    /// The number of snapshot reads of all keys.
    pub snapshots: u64,
}

#[derive(Debug, Default)]
struct State {
    history: Transactions,
    counts: TxnCounts,
}

/// Records transactions. Clones share the same history.
#[derive(Clone, Debug)]
pub struct TxnRecorder {
    state: Arc<Mutex<State>>,
    /// Receives violations that can be detected immediately, such as corrupt values.
    monitor: Monitor,
}

impl TxnRecorder {
    /// Creates an empty history. Corrupt values are reported to `monitor`.
    pub fn new(monitor: Monitor) -> TxnRecorder {
        TxnRecorder { state: Arc::default(), monitor }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the highest acknowledged commit timestamp. A timestamp requested after this call
    /// must not be lower than the returned value.
    pub fn newest_commit(&self) -> u64 {
        self.state().history.newest_commit()
    }

    /// Checks a timestamp from the TSO. `newest_commit` is the result of
    /// [`TxnRecorder::newest_commit`] from before `ts` was requested.
    pub fn timestamp(&self, newest_commit: u64, ts: u64) {
        self.state().history.timestamp(newest_commit, ts);
    }

    /// Records the start of a transaction and returns its ID.
    pub fn begin(&self, newest_commit: u64, start_ts: u64) -> Writer {
        let mut state = self.state();
        state.history.timestamp(newest_commit, start_ts);
        state.history.begin(start_ts)
    }

    /// Decodes a value from the key `number` without recording a snapshot read. Used for locking
    /// reads, whose read timestamp is unknown. Reports a violation and returns `None` if the value
    /// is corrupt.
    pub fn decode_value(&self, number: Key, found: Option<&[u8]>) -> Option<TxnValue> {
        let decoded = TxnValue::read(number, found);
        decoded.map_err(|violation| self.monitor.report(violation)).ok()
    }

    /// Records a snapshot read of the key `number` at `ts`. Returns `None` if the value is corrupt.
    pub fn read(&self, ts: u64, number: Key, found: Option<&[u8]>) -> Option<TxnValue> {
        let value = self.decode_value(number, found)?;
        self.state().history.read(ts, number, value.writer);
        Some(value)
    }

    /// Records a read of all keys at `ts` and checks the total balance. Returns the last writer of
    /// each key, or `None` if a value is corrupt.
    pub fn snapshot(&self, ts: u64, found: &[Option<Bytes>]) -> Option<BTreeMap<Key, Writer>> {
        let mut writers = BTreeMap::new();
        let mut sum = 0;
        for (number, found) in (0..).zip(found) {
            let value = self.read(ts, number, found.as_deref())?;
            writers.insert(number, value.writer);
            sum += if number < ACCOUNTS { value.amount } else { 0 };
        }
        self.state().counts.snapshots += 1;
        let expected = i64::from(ACCOUNTS) * INITIAL_BALANCE;
        if sum != expected {
            let message =
                format!("the total balance at timestamp {ts} is {sum}, expected {expected}");
            self.state().history.report("the total balance is constant", message);
        }
        Some(writers)
    }

    /// Records that a transaction is about to send its commit. `changes` lists each written key,
    /// with the transaction that wrote the version being overwritten.
    pub fn sent(&self, writer: Writer, changes: &[(Key, Writer)]) {
        let mut state = self.state();
        state.counts.transactions_unknown += 1;
        state.history.sent(writer, changes);
    }

    /// Records an acknowledged commit.
    pub fn committed(&self, writer: Writer, commit_ts: u64) {
        let mut state = self.state();
        state.counts.transactions_unknown -= 1;
        state.counts.transactions += 1;
        state.history.committed(writer, commit_ts);
    }

    /// Records a failed commit. The transaction stays indeterminate unless the failure is definite.
    pub fn failed(&self, writer: Writer, failure: &Failure) {
        if failure.is_definite() {
            self.aborted(writer);
        }
    }

    /// Records that a transaction was rolled back.
    pub fn aborted(&self, writer: Writer) {
        let mut state = self.state();
        state.counts.transactions_unknown -= 1;
        state.counts.transactions_aborted += 1;
        state.history.aborted(writer);
    }

    /// Reports a violation to the monitor.
    pub fn report(&self, message: String) {
        self.monitor.report(Violation::Other(message));
    }

    /// Returns the current transaction counts.
    pub fn counts(&self) -> TxnCounts {
        self.state().counts
    }

    /// Runs the snapshot isolation checker. `last` holds the timestamp of the final snapshot and
    /// the last writer of each key in that snapshot. Without a final snapshot, returns only the
    /// anomalies that were already detected.
    pub fn check(&self, last: Option<&(u64, BTreeMap<Key, Writer>)>) -> CheckResult {
        let mut state = self.state();
        match last {
            Some((ts, last)) => state.history.check(*ts, last),
            None => CheckResult { lost: Vec::new(), anomalies: state.history.reported().to_vec() },
        }
    }

    /// Formats the history with one transaction per line.
    pub fn dump(&self) -> String {
        self.state().history.lines().map(|line| line + "\n").collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_encodes_writer_amount_and_key() {
        let value = TxnValue { writer: 7, amount: -3 };
        let bytes = value.bytes(1);
        assert_eq!(TxnValue::read(1, Some(&bytes)), Ok(value));
        let nothing = TxnValue { writer: NO_WRITER, amount: 0 };
        assert_eq!(TxnValue::read(1, None), Ok(nothing));
        assert!(
            TxnValue::read(2, Some(&bytes)).is_err(),
            "a value of another key should be corrupt"
        );
        let other = [&4_i64.to_be_bytes()[..], &bytes[8..]].concat();
        assert!(
            TxnValue::read(1, Some(&other)).is_err(),
            "a value with a changed amount should be corrupt"
        );
        assert!(TxnValue::read(1, Some(&bytes[..7])).is_err(), "a torn value should be corrupt");
    }

    #[test]
    fn changed_total_balance_is_an_anomaly() {
        let recorder = TxnRecorder::new(Monitor::default());
        let writer = recorder.begin(0, 1);
        let changes: Vec<(Key, Writer)> = (0..KEYS).map(|number| (number, NO_WRITER)).collect();
        recorder.sent(writer, &changes);
        recorder.committed(writer, 2);
        let found = |amount| -> Vec<Option<Bytes>> {
            (0..KEYS).map(|number| Some(TxnValue { writer, amount }.bytes(number))).collect()
        };
        let last = (3, recorder.snapshot(3, &found(INITIAL_BALANCE)).unwrap());
        assert_eq!(recorder.check(Some(&last)), CheckResult::default());
        recorder.snapshot(5, &found(INITIAL_BALANCE + 1)).unwrap();
        assert_eq!(recorder.check(Some(&last)).anomalies.len(), 1);
        assert_eq!(recorder.check(None).anomalies.len(), 1);
    }
}
