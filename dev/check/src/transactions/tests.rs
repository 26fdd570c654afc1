//! Tests for the transaction checker, using small histories that are valid or contain one anomaly.

use super::*;

const A: Key = 0;
const B: Key = 1;

/// Builds a test history. A counter supplies the start, commit and read timestamps.
#[derive(Default)]
struct Builder {
    history: Transactions,
    now: u64,
    last: BTreeMap<Key, Writer>,
}

impl Builder {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Begins a transaction that reads `keys` and sends a commit that overwrites them.
    fn send(&mut self, keys: &[Key]) -> Writer {
        let start_ts = self.tick();
        let writer = self.history.begin(start_ts);
        let changes: Vec<(Key, Writer)> =
            keys.iter().map(|key| (*key, self.last_writer(*key))).collect();
        for (key, replaced) in &changes {
            self.history.read(start_ts, *key, *replaced);
        }
        self.history.sent(writer, &changes);
        writer
    }

    fn last_writer(&self, key: Key) -> Writer {
        self.last.get(&key).copied().unwrap_or(NO_WRITER)
    }

    /// Applies transaction `writer`'s writes to `keys`.
    fn apply(&mut self, writer: Writer, keys: &[Key]) {
        self.last.extend(keys.iter().map(|key| (*key, writer)));
    }

    /// Runs a transaction that overwrites `keys`, and acknowledges its commit.
    fn commit(&mut self, keys: &[Key]) -> Writer {
        let writer = self.send(keys);
        self.apply(writer, keys);
        let commit_ts = self.tick();
        self.history.committed(writer, commit_ts);
        writer
    }

    /// Reads `keys` at a new timestamp.
    fn read(&mut self, keys: &[Key]) {
        let ts = self.tick();
        for key in keys {
            self.history.read(ts, *key, self.last_writer(*key));
        }
    }

    fn check(mut self) -> CheckResult {
        let ts = self.tick();
        self.history.check(ts, &self.last)
    }
}

#[track_caller]
fn assert_violated(found: &[Violation], property: &str) {
    assert!(found.iter().any(|violation| violation.property == property), "{found:?}");
}

#[test]
fn accepts_valid_history_with_indeterminate_transactions() {
    let mut builder = Builder::default();
    builder.read(&[A, B]);
    builder.commit(&[A, B]);
    builder.commit(&[A]);
    // None of the next three commits is acknowledged. The first takes effect, the second is rolled
    // back, and the third never takes effect.
    let happened = builder.send(&[A, B]);
    builder.tick();
    builder.apply(happened, &[A, B]);
    let aborted = builder.send(&[A]);
    builder.history.aborted(aborted);
    builder.send(&[B]);
    builder.read(&[A, B]);
    builder.commit(&[B]);
    builder.read(&[A]);
    assert_eq!(builder.check(), CheckResult::default());
}

#[test]
fn detects_lost_commit() {
    let mut builder = Builder::default();
    builder.commit(&[A, B]);
    let before = builder.last.clone();
    builder.commit(&[A]);
    builder.last = before;
    let lines: Vec<String> = builder.history.lines().collect();
    assert_eq!(
        lines[1],
        "transaction 2 (start_ts 3, Committed(4)): key 0 overwrites the version of transaction 1"
    );
    let result = builder.check();
    assert_eq!(result.lost.len(), 1, "{result:?}");
}

#[test]
fn detects_lost_update() {
    let mut builder = Builder::default();
    builder.commit(&[A]);
    let one = builder.send(&[A]);
    let other = builder.send(&[A]);
    for writer in [one, other] {
        builder.apply(writer, &[A]);
        let commit_ts = builder.tick();
        builder.history.committed(writer, commit_ts);
    }
    let result = builder.check();
    assert_eq!(result.lost.len(), 1, "{result:?}");
    assert!(result.lost[0].details.starts_with("transaction 2 committed"), "{result:?}");
}

#[test]
fn detects_loss_of_observed_indeterminate_write() {
    let mut builder = Builder::default();
    builder.commit(&[A]);
    let before = builder.last.clone();
    let open = builder.send(&[A]);
    builder.tick();
    builder.apply(open, &[A]);
    builder.read(&[A]);
    builder.last = before;
    assert_eq!(builder.check().lost.len(), 1);
}

#[test]
fn detects_partial_commit() {
    let mut builder = Builder::default();
    builder.commit(&[A, B]);
    let half = builder.send(&[A, B]);
    builder.tick();
    builder.apply(half, &[A]);
    let result = builder.check();
    assert_eq!(result.lost, []);
    assert_violated(&result.anomalies, "transactions are atomic");
}

#[test]
fn detects_visible_rolled_back_transaction() {
    let mut builder = Builder::default();
    let writer = builder.send(&[A]);
    builder.history.aborted(writer);
    builder.apply(writer, &[A]);
    assert_violated(&builder.check().anomalies, "rolled-back transactions never take effect");
}

#[test]
fn detects_stale_and_future_reads() {
    for is_stale in [true, false] {
        let mut builder = Builder::default();
        let old = builder.commit(&[A]);
        let early = builder.tick();
        let new = builder.commit(&[A]);
        let late = builder.tick();
        if is_stale {
            builder.history.read(late, A, old)
        } else {
            builder.history.read(early, A, new)
        }
        let result = builder.check();
        assert_eq!(result.lost, []);
        assert_violated(&result.anomalies, "reads see a consistent snapshot");
    }
}

#[test]
fn detects_read_that_misses_first_commit() {
    let mut builder = Builder::default();
    builder.commit(&[A]);
    let late = builder.tick();
    builder.history.read(late, A, NO_WRITER);
    assert_violated(&builder.check().anomalies, "reads see a consistent snapshot");
}

#[test]
fn detects_read_skew_on_indeterminate_transaction() {
    let mut builder = Builder::default();
    let old = builder.commit(&[A, B]);
    let open = builder.send(&[A, B]);
    builder.tick();
    builder.apply(open, &[A, B]);
    let ts = builder.tick();
    builder.history.read(ts, A, open);
    builder.history.read(ts, B, old);
    assert_violated(&builder.check().anomalies, "reads see a consistent snapshot");
}

#[test]
fn detects_dependency_cycles() {
    let mut builder = Builder::default();
    builder.commit(&[A, B]);
    // Each transaction overwrites the other's write on a different key.
    let one = builder.history.begin(10);
    let other = builder.history.begin(10);
    builder.history.sent(one, &[(A, 1), (B, other)]);
    builder.history.sent(other, &[(A, one), (B, 1)]);
    builder.now = 20;
    builder.last = BTreeMap::from([(A, other), (B, one)]);
    assert_violated(&builder.check().anomalies, "transaction dependencies are acyclic");

    let mut builder = Builder::default();
    let writer = builder.history.begin(1);
    builder.history.sent(writer, &[(A, writer)]);
    builder.last = BTreeMap::from([(A, writer)]);
    assert_violated(&builder.check().anomalies, "transaction dependencies are acyclic");
}

#[test]
fn detects_timestamp_below_acknowledged_commit() {
    let mut builder = Builder::default();
    builder.commit(&[A]);
    let newest = builder.history.newest_commit();
    builder.history.timestamp(newest, newest);
    assert_eq!(builder.history.anomalies, []);
    builder.history.timestamp(newest, newest - 1);
    assert_violated(
        &builder.check().anomalies,
        "new timestamps are not below acknowledged commits",
    );
}

#[test]
fn detects_read_of_unwritten_value() {
    let mut builder = Builder::default();
    builder.commit(&[A]);
    builder.history.read(9, A, 7);
    builder.history.read(9, B, 1);
    assert_eq!(builder.check().anomalies.len(), 2);
}
