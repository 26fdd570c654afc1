//! What transactions did and were told, and the judgement over it.
//!
//! Every value says who wrote it and which amount it stands for, so that reads name the transactions that they saw. The
//! judge is `check::transactions`; here is how values look, the sum over all accounts, and what is counted.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use check::transactions::{Judgement, Key, NOBODY, Transactions, Writer};

use crate::{
    kv::Failure,
    monitor::{Monitor, Violation},
    values::{decode, value_of},
};

/// Between these money moves; their sum never changes.
pub const ACCOUNTS: Key = 32;

/// Keys altogether. Those that are no accounts are counters.
pub const KEYS: Key = 40;

/// What each account has in the beginning.
pub const AMOUNT: i64 = 100;

/// The key with this number. Their order is that of their numbers.
pub fn key(number: Key) -> Bytes {
    format!("chaos/txn/{number:03}").into()
}

/// What a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// Who wrote it; [`NOBODY`] if nothing is there.
    pub writer: Writer,
    /// How much; 0 if nothing is there.
    pub amount: i64,
}

impl Held {
    /// The bytes of the value in the key `number`.
    pub fn bytes(self, number: Key) -> Bytes {
        let amount = self.amount.to_be_bytes();
        let rest = value_of(&[&key(number)[..], &amount].concat(), self.writer);
        [&amount[..], &rest].concat().into()
    }

    /// What these bytes in the key `number` are.
    fn read(number: Key, found: Option<&[u8]>) -> Result<Held, Violation> {
        let Some(bytes) = found else { return Ok(Held { writer: NOBODY, amount: 0 }) };
        let key = key(number);
        let damaged = || Violation::Corrupt { key: key.clone(), len: bytes.len() };
        let (amount, rest) = bytes.split_first_chunk::<8>().ok_or_else(damaged)?;
        let name: Bytes = [&key[..], amount].concat().into();
        match decode(&name, Some(rest)) {
            Ok(Some(writer)) => Ok(Held { writer, amount: i64::from_be_bytes(*amount) }),
            _ => Err(damaged()),
        }
    }
}

/// How much transactions did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct TxnCounts {
    /// Those that changed something and were acknowledged.
    pub transactions: u64,
    /// Those that were certainly not committed: conflicts, deadlocks, and time that ran out.
    pub transactions_aborted: u64,
    /// Those whose client died or heard nothing.
    pub transactions_unknown: u64,
    /// Snapshots of all keys that were read.
    pub snapshots: u64,
}

#[derive(Debug, Default)]
struct State {
    all: Transactions,
    counts: TxnCounts,
}

/// Notes transactions. Clones share what they note.
#[derive(Clone, Debug)]
pub struct TxnRecorder {
    state: Arc<Mutex<State>>,
    /// Takes violations that show at once.
    monitor: Monitor,
}

impl TxnRecorder {
    /// An empty history. What shows at once is reported to `monitor`.
    pub fn new(monitor: Monitor) -> TxnRecorder {
        TxnRecorder { state: Arc::default(), monitor }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no task panics while it holds the history")
    }

    /// What must be seen by whoever asks for a timestamp from now on.
    pub fn newest_commit(&self) -> u64 {
        self.state().all.newest_commit()
    }

    /// `ts` was asked for after [`TxnRecorder::newest_commit`].
    pub fn timestamp(&self, newest_commit: u64, ts: u64) {
        self.state().all.timestamp(newest_commit, ts);
    }

    /// A transaction begins.
    pub fn begin(&self, newest_commit: u64, start_ts: u64) -> Writer {
        let mut state = self.state();
        state.all.timestamp(newest_commit, start_ts);
        state.all.begin(start_ts)
    }

    /// What the key `number` was found to hold, by a read for an update: as of when, is the server's affair. `None`, and a
    /// violation, if nobody wrote such bytes.
    pub fn held(&self, number: Key, found: Option<&[u8]>) -> Option<Held> {
        let held = Held::read(number, found);
        held.map_err(|violation| self.monitor.report(violation)).ok()
    }

    /// What the key `number` held at `ts`.
    pub fn read(&self, ts: u64, number: Key, found: Option<&[u8]>) -> Option<Held> {
        let held = self.held(number, found)?;
        self.state().all.read(ts, number, held.writer);
        Some(held)
    }

    /// What all keys held at `ts`. Returns who had written them last; `None` if something is damaged.
    pub fn snapshot(&self, ts: u64, found: &[Option<Bytes>]) -> Option<BTreeMap<Key, Writer>> {
        let mut writers = BTreeMap::new();
        let mut sum = 0;
        for (number, found) in (0..).zip(found) {
            let held = self.read(ts, number, found.as_deref())?;
            writers.insert(number, held.writer);
            sum += if number < ACCOUNTS { held.amount } else { 0 };
        }
        self.state().counts.snapshots += 1;
        let wanted = i64::from(ACCOUNTS) * AMOUNT;
        if sum != wanted {
            let what = format!("all accounts together had {sum} at {ts}, not {wanted}");
            self.state().all.report("money is neither made nor lost", what);
        }
        Some(writers)
    }

    /// The commit of a transaction is about to be sent.
    pub fn sent(&self, writer: Writer, changes: &[(Key, Writer)]) {
        let mut state = self.state();
        state.counts.transactions_unknown += 1;
        state.all.sent(writer, changes);
    }

    /// It was committed.
    pub fn committed(&self, writer: Writer, commit_ts: u64) {
        let mut state = self.state();
        state.counts.transactions_unknown -= 1;
        state.counts.transactions += 1;
        state.all.committed(writer, commit_ts);
    }

    /// The commit failed. Unless it was refused for certain, it stays open.
    pub fn failed(&self, writer: Writer, failure: &Failure) {
        if failure.is_certain() {
            self.aborted(writer);
        }
    }

    /// It was rolled back.
    pub fn aborted(&self, writer: Writer) {
        let mut state = self.state();
        state.counts.transactions_unknown -= 1;
        state.counts.transactions_aborted += 1;
        state.all.aborted(writer);
    }

    /// Takes note of something that is wrong by itself.
    pub fn report(&self, what: String) {
        self.monitor.report(Violation::Misbehaved(what));
    }

    /// How much was done so far.
    pub fn counts(&self) -> TxnCounts {
        self.state().counts
    }

    /// Asks the judge. `last` is a snapshot after everything: its timestamp, and who had written what it found. Without one,
    /// only what showed at once is known.
    pub fn judge(&self, last: Option<&(u64, BTreeMap<Key, Writer>)>) -> Judgement {
        let mut state = self.state();
        match last {
            Some((ts, last)) => state.all.judge(*ts, last),
            None => Judgement { lost: Vec::new(), anomalies: state.all.reported().to_vec() },
        }
    }

    /// All transactions, a line each.
    pub fn written_out(&self) -> String {
        self.state().all.lines().map(|line| line + "\n").collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_says_who_wrote_how_much_where() {
        let held = Held { writer: 7, amount: -3 };
        let bytes = held.bytes(1);
        assert_eq!(Held::read(1, Some(&bytes)), Ok(held));
        let nothing = Held { writer: NOBODY, amount: 0 };
        assert_eq!(Held::read(1, None), Ok(nothing));
        assert!(Held::read(2, Some(&bytes)).is_err(), "of another key");
        let other = [&4_i64.to_be_bytes()[..], &bytes[8..]].concat();
        assert!(Held::read(1, Some(&other)).is_err(), "of another amount");
        assert!(Held::read(1, Some(&bytes[..7])).is_err(), "torn");
    }

    #[test]
    fn money_that_comes_from_nowhere_is_an_anomaly() {
        let recorder = TxnRecorder::new(Monitor::default());
        let writer = recorder.begin(0, 1);
        let changes: Vec<(Key, Writer)> = (0..KEYS).map(|number| (number, NOBODY)).collect();
        recorder.sent(writer, &changes);
        recorder.committed(writer, 2);
        let found = |amount| -> Vec<Option<Bytes>> {
            (0..KEYS).map(|number| Some(Held { writer, amount }.bytes(number))).collect()
        };
        let last = (3, recorder.snapshot(3, &found(AMOUNT)).unwrap());
        assert_eq!(recorder.judge(Some(&last)), Judgement::default());
        recorder.snapshot(5, &found(AMOUNT + 1)).unwrap();
        assert_eq!(recorder.judge(Some(&last)).anomalies.len(), 1);
        assert_eq!(recorder.judge(None).anomalies.len(), 1);
    }
}
