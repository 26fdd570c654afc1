//! Tests for the transaction checker, using small histories that are valid or contain one anomaly.

use super::*;

const A: Key = 0;
const B: Key = 1;

/// Builds a test history. A counter supplies the start, commit and read timestamps.
#[derive(Default)]
struct Tale {
    all: Transactions,
    now: u64,
    last: BTreeMap<Key, Writer>,
}

impl Tale {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Begins a transaction that reads `keys` and sends a commit that overwrites them.
    fn sent(&mut self, keys: &[Key]) -> Writer {
        let start_ts = self.tick();
        let writer = self.all.begin(start_ts);
        let changes: Vec<(Key, Writer)> = keys.iter().map(|key| (*key, self.holds(*key))).collect();
        for (key, replaced) in &changes {
            self.all.read(start_ts, *key, *replaced);
        }
        self.all.sent(writer, &changes);
        writer
    }

    fn holds(&self, key: Key) -> Writer {
        self.last.get(&key).copied().unwrap_or(NOBODY)
    }

    /// Makes the writes of `writer` to `keys` take effect.
    fn happens(&mut self, writer: Writer, keys: &[Key]) {
        self.last.extend(keys.iter().map(|key| (*key, writer)));
    }

    /// Runs a transaction that overwrites `keys` and whose commit is acknowledged.
    fn changes(&mut self, keys: &[Key]) -> Writer {
        let writer = self.sent(keys);
        self.happens(writer, keys);
        let commit_ts = self.tick();
        self.all.committed(writer, commit_ts);
        writer
    }

    /// Reads `keys` at a new timestamp.
    fn looks(&mut self, keys: &[Key]) {
        let ts = self.tick();
        for key in keys {
            self.all.read(ts, *key, self.holds(*key));
        }
    }

    fn judge(mut self) -> Judgement {
        let ts = self.tick();
        self.all.judge(ts, &self.last)
    }
}

#[track_caller]
fn finds(found: &[Violation], property: &str) {
    assert!(found.iter().any(|violation| violation.property == property), "{found:?}");
}

#[test]
fn an_honest_history_passes_whatever_was_not_answered() {
    let mut tale = Tale::default();
    tale.looks(&[A, B]);
    tale.changes(&[A, B]);
    tale.changes(&[A]);
    // None of the next three commits is acknowledged. The first takes effect, the second is rolled
    // back, and the third never takes effect.
    let happened = tale.sent(&[A, B]);
    tale.tick();
    tale.happens(happened, &[A, B]);
    let aborted = tale.sent(&[A]);
    tale.all.aborted(aborted);
    tale.sent(&[B]);
    tale.looks(&[A, B]);
    tale.changes(&[B]);
    tale.looks(&[A]);
    assert_eq!(tale.judge(), Judgement::default());
}

#[test]
fn a_commit_that_is_gone_is_lost() {
    let mut tale = Tale::default();
    tale.changes(&[A, B]);
    let before = tale.last.clone();
    tale.changes(&[A]);
    tale.last = before;
    let lines: Vec<String> = tale.all.lines().collect();
    assert_eq!(lines[1], "transaction 2 (start_ts 3, Committed(4)): key 0 replacing writer 1");
    let judgement = tale.judge();
    assert_eq!(judgement.lost.len(), 1, "{judgement:?}");
}

#[test]
fn of_two_that_replaced_the_same_one_is_lost() {
    let mut tale = Tale::default();
    tale.changes(&[A]);
    let (one, other) = (tale.sent(&[A]), tale.sent(&[A]));
    for writer in [one, other] {
        tale.happens(writer, &[A]);
        let commit_ts = tale.tick();
        tale.all.committed(writer, commit_ts);
    }
    let judgement = tale.judge();
    assert_eq!(judgement.lost.len(), 1, "{judgement:?}");
    assert!(judgement.lost[0].details.starts_with("transaction 2 committed"), "{judgement:?}");
}

#[test]
fn what_was_seen_and_is_gone_was_lost_though_nobody_answered() {
    let mut tale = Tale::default();
    tale.changes(&[A]);
    let before = tale.last.clone();
    let open = tale.sent(&[A]);
    tale.tick();
    tale.happens(open, &[A]);
    tale.looks(&[A]);
    tale.last = before;
    assert_eq!(tale.judge().lost.len(), 1);
}

#[test]
fn half_a_transaction_is_an_anomaly() {
    let mut tale = Tale::default();
    tale.changes(&[A, B]);
    let half = tale.sent(&[A, B]);
    tale.tick();
    tale.happens(half, &[A]);
    let judgement = tale.judge();
    assert_eq!(judgement.lost, []);
    finds(&judgement.anomalies, "transactions are atomic");
}

#[test]
fn a_rolled_back_transaction_that_happens_is_an_anomaly() {
    let mut tale = Tale::default();
    let writer = tale.sent(&[A]);
    tale.all.aborted(writer);
    tale.happens(writer, &[A]);
    finds(&tale.judge().anomalies, "rolled-back transactions never take effect");
}

#[test]
fn a_read_that_misses_a_commit_or_sees_a_later_one_is_an_anomaly() {
    for is_stale in [true, false] {
        let mut tale = Tale::default();
        let old = tale.changes(&[A]);
        let early = tale.tick();
        let new = tale.changes(&[A]);
        let late = tale.tick();
        match is_stale {
            true => tale.all.read(late, A, old),
            false => tale.all.read(early, A, new),
        }
        let judgement = tale.judge();
        assert_eq!(judgement.lost, []);
        finds(&judgement.anomalies, "reads see a consistent snapshot");
    }
}

#[test]
fn a_read_that_misses_the_first_commit_is_an_anomaly() {
    let mut tale = Tale::default();
    tale.changes(&[A]);
    let late = tale.tick();
    tale.all.read(late, A, NOBODY);
    finds(&tale.judge().anomalies, "reads see a consistent snapshot");
}

#[test]
fn a_read_that_sees_half_of_a_commit_is_an_anomaly_though_nobody_answered() {
    let mut tale = Tale::default();
    let old = tale.changes(&[A, B]);
    let open = tale.sent(&[A, B]);
    tale.tick();
    tale.happens(open, &[A, B]);
    let ts = tale.tick();
    tale.all.read(ts, A, open);
    tale.all.read(ts, B, old);
    finds(&tale.judge().anomalies, "reads see a consistent snapshot");
}

#[test]
fn transactions_without_an_order_are_an_anomaly() {
    let mut tale = Tale::default();
    tale.changes(&[A, B]);
    // Each transaction overwrites the other's write on a different key.
    let (one, other) = (tale.all.begin(10), tale.all.begin(10));
    tale.all.sent(one, &[(A, 1), (B, other)]);
    tale.all.sent(other, &[(A, one), (B, 1)]);
    tale.now = 20;
    tale.last = BTreeMap::from([(A, other), (B, one)]);
    finds(&tale.judge().anomalies, "transaction dependencies are acyclic");

    let mut tale = Tale::default();
    let writer = tale.all.begin(1);
    tale.all.sent(writer, &[(A, writer)]);
    tale.last = BTreeMap::from([(A, writer)]);
    finds(&tale.judge().anomalies, "transaction dependencies are acyclic");
}

#[test]
fn a_timestamp_below_an_earlier_commit_is_an_anomaly() {
    let mut tale = Tale::default();
    tale.changes(&[A]);
    let newest = tale.all.newest_commit();
    tale.all.timestamp(newest, newest);
    assert_eq!(tale.all.anomalies, []);
    tale.all.timestamp(newest, newest - 1);
    finds(&tale.judge().anomalies, "new timestamps are not below acknowledged commits");
}

#[test]
fn a_value_that_nobody_wrote_is_an_anomaly() {
    let mut tale = Tale::default();
    tale.changes(&[A]);
    tale.all.read(9, A, 7);
    tale.all.read(9, B, 1);
    assert_eq!(tale.judge().anomalies.len(), 2);
}
