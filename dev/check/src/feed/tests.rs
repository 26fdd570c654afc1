//! Plants each violation that the feed checker must find.

use super::*;

const KEY: &[u8] = b"k";

/// Returns a history with commits at 5, 20 and 30, and a consumer with a checkpoint at 10.
fn start() -> (History, Replay) {
    let mut history = History::default();
    for ts in [5, 20, 30] {
        history.key(KEY).commit(ts.into(), ts.into(), Some(Put::new(&[ts]))).unwrap();
    }
    let mut replay = Replay::new([KEY.to_vec()], 10, Base::Known);
    replay.checkpoint(&mut history, 10).unwrap();
    (history, replay)
}

/// Delivers these commits and a checkpoint.
fn deliver(commits: &[u8]) -> Verdict {
    let (mut history, mut replay) = start();
    for &ts in commits {
        replay.change(&mut history, KEY, ts.into(), ts.into(), Some(Put::new(&[ts])))?;
    }
    replay.checkpoint(&mut history, 30)
}

fn property(verdict: Verdict) -> &'static str {
    verdict.unwrap_err().property
}

#[test]
fn events_must_equal_the_commits() {
    deliver(&[20, 30]).unwrap();
    assert_eq!(property(deliver(&[30])), "a feed delivers every version");
    assert_eq!(property(deliver(&[20, 25])), "a feed delivers only committed writes");
    for commits in [[20, 20], [30, 20], [5, 20]] {
        assert_eq!(property(deliver(&commits)), "a feed delivers versions once and in order");
    }

    let (mut history, mut replay) = start();
    let outside = replay.change(&mut history, b"other", 20, 20, None);
    assert_eq!(property(outside), "a feed stays in its ranges");
}

#[test]
fn put_is_deleted_at_its_deadline_unless_it_is_replaced_first() {
    let put = |deadline| Some(Put { deadline: Some(deadline), ..Put::new(b"v") });
    let deliver = |events: &[(u64, Value)]| {
        let mut history = History::default();
        for (ts, deadline) in [(5, 20), (15, 25), (30, 30)] {
            history.key(KEY).commit(ts, ts, put(deadline)).unwrap();
        }
        let mut replay = Replay::new([KEY.to_vec()], 10, Base::Known);
        for (ts, value) in events {
            replay.change(&mut history, KEY, *ts, *ts, value.clone())?;
        }
        replay.checkpoint(&mut history, 40)
    };

    deliver(&[(15, put(25)), (25, None), (30, None)]).unwrap();
    assert_eq!(property(deliver(&[(15, put(25)), (30, None)])), "a feed delivers every expiry");
    for wrong in [(15, Some(Put::new(b"v"))), (20, None), (26, None), (30, put(30))] {
        assert_eq!(property(deliver(&[wrong])), "a feed delivers only committed writes");
    }
}

#[test]
fn nothing_changes_below_a_checkpoint() {
    let (mut history, mut replay) = start();
    assert_eq!(property(history.key(KEY).commit(10, 10, None)), "a checkpoint is final");
    assert_eq!(property(replay.checkpoint(&mut history, 9)), "a checkpoint is final");
    assert_eq!(property(replay.reset(&mut history, 10, |_| true)), "a checkpoint is final");
}

#[test]
fn gc_excuses_neither_a_gap_nor_a_reset() {
    let (mut history, mut replay) = start();
    history.key(KEY).collect(20);
    assert_eq!(property(replay.checkpoint(&mut history, 20)), "a feed delivers every version");
    let reset = replay.reset(&mut history, 11, |_| true);
    assert_eq!(property(reset), "only rewritten history resets a feed");
}

#[test]
fn acknowledged_erasure_needs_a_reset() {
    let (mut history, mut replay) = start();
    history.key(KEY).erase(5);
    history.key(KEY).acknowledge(1, 12);
    replay.checkpoint(&mut history, 12).unwrap();
    assert_eq!(property(replay.checkpoint(&mut history, 13)), "a replay equals a snapshot");

    replay.reset(&mut history, 13, |_| true).unwrap();
    replay.checkpoint(&mut history, 13).unwrap();
    let repeated = replay.reset(&mut history, 14, |_| true);
    assert_eq!(property(repeated), "only rewritten history resets a feed");
}

#[test]
fn ingest_appears_at_its_own_timestamp() {
    let (mut history, mut replay) = start();
    history.key(KEY).commit(7, 15, None).unwrap();
    replay.checkpoint(&mut history, 14).unwrap();
    assert_eq!(property(replay.checkpoint(&mut history, 15)), "a feed delivers every version");

    replay.change(&mut history, KEY, 15, 15, None).unwrap();
    replay.checkpoint(&mut history, 15).unwrap();
}

#[test]
fn raw_feed_may_skip_values_but_not_the_last_acknowledged_one() {
    let mut history = History::default();
    for value in 1..=4 {
        history.key(KEY).overwrite(Some(Put::new(&[value])));
    }
    history.key(KEY).acknowledge(3, 10);

    for value in 1..=4 {
        let mut replay = Replay::new([KEY.to_vec()], 0, Base::Sent);
        replay.change(&mut history, KEY, 0, 0, Some(Put::new(&[value]))).unwrap();
        assert_eq!(replay.checkpoint(&mut history, 11).is_ok(), value >= 3);
    }
}
