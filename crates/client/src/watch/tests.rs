//! Tests the sequencer against a model of the feed, and the format of resume tokens.

use std::{collections::BTreeSet, iter};

use proptest::prelude::*;

use super::{
    erasures::{Erasures, Records},
    sequencer::{Action, Sequencer},
    *,
};
use crate::changes::{Change, Cursor, Event};

/// Committed versions as (key, commit timestamp), in the order of a scan.
type History = BTreeSet<(u16, u64)>;

/// The buffer space that one change takes.
const CHANGE_BYTES: usize = Change::OVERHEAD_BYTES + 2;

fn after(ts: u64) -> WatchOptions {
    WatchOptions { start: WatchStart::After(TimeStamp(ts).into()), ..WatchOptions::prefix("") }
}

fn change(key: u16, ts: u64) -> Event {
    let mut change = Change::new(Bytes::copy_from_slice(&key.to_be_bytes()), None);
    change.ts = TimeStamp(ts);
    change.commit_ts = TimeStamp(ts);
    Event::Change(change)
}

fn reset(ts: u64) -> Event {
    Event::Reset { range: KeyRange::all(), ts: TimeStamp(ts) }
}

fn checkpoint(ts: u64) -> Event {
    Event::Checkpoint { ts: TimeStamp(ts), digest: None }
}

/// Passes events up to a rewind, like a driver without a disk, and returns the delivered events.
fn pass(
    sequencer: &mut Sequencer,
    key_mode: KeyMode,
    events: impl IntoIterator<Item = Event>,
) -> Vec<WatchEvent> {
    for event in events {
        if sequencer.on_event(key_mode, event) == Action::Rewind {
            break;
        }
        if sequencer.is_full() {
            let run = sequencer.take_run();
            sequencer.shorten(run[run.len() / 2].ts);
            break;
        }
    }
    iter::from_fn(|| sequencer.pop()).collect()
}

/// Watches `history` up to `end_ts` with a buffer for `capacity` changes, and checks the events.
/// Returns the number of passes over the history.
fn check_catch_up(history: &History, end_ts: u64, capacity: usize) -> usize {
    let options = WatchOptions { once: true, buffer_bytes: capacity * CHANGE_BYTES, ..after(0) };
    let mut sequencer = Sequencer::new(&options, TimeStamp(end_ts));
    let mut delivered = Vec::new();
    let mut passes = 0;

    while !sequencer.has_ended() {
        passes += 1;
        assert!(passes < 10_000, "the watch makes no progress");
        let WatchStart::After(last) = sequencer.position() else { unreachable!() };
        let until = sequencer.until_max().0.min(end_ts);
        let window = history.iter().filter(|(_, ts)| last.ts.0 < *ts && *ts <= until);
        let window = window.map(|&(key, ts)| change(key, ts)).chain([checkpoint(until)]);

        let events = pass(&mut sequencer, KeyMode::Txn, window);
        assert!(events.len() <= capacity + 1 || until == last.ts.0 + 1);
        for event in events {
            match event {
                WatchEvent::Delete { key, commit_ts, .. } => {
                    delivered.push((u16::from_be_bytes([key[0], key[1]]), commit_ts.unwrap().0));
                }
                WatchEvent::Checkpoint(token) => {
                    let covered = history.iter().filter(|(_, ts)| *ts <= token.ts.0);
                    assert_eq!(delivered.len(), covered.count());
                }
                other => panic!("unexpected event {other:?}"),
            }
        }
    }

    let mut expected = Vec::from_iter(history.iter().copied());
    expected.sort_by_key(|&(_, ts)| ts);
    assert_eq!(delivered, expected);
    passes
}

proptest! {
    #[test]
    fn each_version_arrives_once_and_in_order_with_any_buffer(
        history in prop::collection::btree_set((0..20_u16, 1..=40_u64), 0..150),
        capacity in 0..30_usize,
    ) {
        check_catch_up(&history, 40, capacity);
    }
}

#[test]
fn transaction_larger_than_the_buffer_takes_a_few_passes() {
    let history = (0..1000).map(|key| (key, 1 << 40)).collect();
    assert_eq!(check_catch_up(&history, 1 << 41, 10), 5);
}

#[test]
fn backlog_takes_at_most_three_passes_per_buffer() {
    let history = (1..=5000).map(|n: u64| ((n * 7919 % 1009) as u16, n << 18)).collect();
    let passes = check_catch_up(&history, 5000 << 18, 100);
    assert!(passes <= 150, "{passes}");
}

#[test]
fn reset_voids_buffered_changes_and_bypasses_the_buffer() {
    let mut sequencer = Sequencer::new(&after(10), TimeStamp(20));
    assert_eq!(pass(&mut sequencer, KeyMode::Txn, [change(1, 15), reset(11)]), []);
    assert_eq!(sequencer.until_max(), TimeStamp(11));

    let events = pass(&mut sequencer, KeyMode::Txn, [reset(11), change(2, 11)]);
    assert!(matches!(events[..], [WatchEvent::Reset(_), WatchEvent::Delete { .. }]));
    assert_eq!(pass(&mut sequencer, KeyMode::Txn, [checkpoint(11)]), []);
    assert_eq!(sequencer.until_max(), TimeStamp::MAX);
    assert_eq!(sequencer.token().ts, TimeStamp(10));

    // The checkpoint of a reset appears only before another reset.
    sequencer.reset(KeyRange::all(), TimeStamp(12));
    let at = |ts| WatchEvent::Checkpoint(TimeStamp(ts).into());
    let events = pass(&mut sequencer, KeyMode::Txn, [checkpoint(12), checkpoint(20)]);
    assert_eq!(events, [at(11), WatchEvent::Reset(KeyRange::all()), at(20)]);
}

#[test]
fn each_deletion_resets_its_regions_once_it_has_ended() {
    let regions = [("a", "b"), ("b", "c"), ("c", "")].map(|(start, end)| KeyRange::new(start, end));
    let mut cursors = regions.clone().map(|range| Cursor::after_reset(range, TimeStamp(1)));
    let mut check = |erasures: &mut Erasures, end_ts, until| {
        let deletions = vec![(KeyRange::new("a1", "b5"), TimeStamp(end_ts))];
        erasures.check(
            Records { deletions, intact_since: TimeStamp::ZERO },
            &mut cursors,
            TimeStamp(until),
        )
    };

    let mut erasures = Erasures::default();
    erasures.on_reset(KeyRange::new("a2", "a3"));
    assert!(check(&mut erasures, 99, 10).is_empty() && erasures.needs_check());
    assert_eq!(check(&mut erasures, 15, 20), regions[1..2]);

    erasures.on_reset(regions[1].clone());
    assert!(check(&mut erasures, 15, 20).is_empty() && !erasures.needs_check());
    assert_eq!(check(&mut erasures, 25, 30), [KeyRange::new("a", "c")]);
}

#[test]
fn token_before_the_records_or_a_deletion_needs_a_reset() {
    let token = |ts| ResumeToken::new(TimeStamp(ts), Some(Digest(1)));
    let mut records = Records { deletions: Vec::new(), intact_since: TimeStamp(5) };
    assert!(records.invalidate(token(4)) && !records.invalidate(token(5)));

    records.deletions.push((KeyRange::all(), TimeStamp(6)));
    assert!(records.invalidate(token(5)));
}

#[test]
fn first_window_excludes_later_commits() {
    let now = Sequencer::new(&WatchOptions::prefix(""), TimeStamp(20));
    assert_eq!(now.until_max(), TimeStamp(21));

    let options = WatchOptions { start: WatchStart::Snapshot, ..WatchOptions::prefix("") };
    let mut snapshot = Sequencer::new(&options, TimeStamp(20));
    assert_eq!(pass(&mut snapshot, KeyMode::Txn, [reset(25), change(1, 25)]).len(), 2);
    assert_eq!(snapshot.until_max(), TimeStamp(25));
}

#[test]
fn idle_watch_has_one_checkpoint_per_second() {
    let mut sequencer = Sequencer::new(&after(0), TimeStamp(1));
    let polls = (1..=30).map(|n| checkpoint(TimeStamp::compose(100 * n, 0).0));
    assert_eq!(pass(&mut sequencer, KeyMode::Txn, polls).len(), 3);
}

#[test]
fn empty_cluster_resets_only_a_consumer_that_may_hold_keys() {
    let mut sequencer = Sequencer::new(&after(10), TimeStamp(20));
    sequencer.on_empty_cluster(TimeStamp(20));

    let events = pass(&mut sequencer, KeyMode::Raw, [reset(0), change(1, 0), reset(0)]);
    let is_reset = events.iter().map(|event| matches!(event, WatchEvent::Reset(_)));
    assert_eq!(Vec::from_iter(is_reset), [true, false, false, true]);
}

#[test]
fn tokens_round_trip_and_malformed_ones_are_rejected() {
    for text in ["7", "7-000000000000000000000000000000ff"] {
        let token: ResumeToken = text.parse().unwrap();
        assert_eq!(token.timestamp(), TimeStamp(7));
        assert_eq!(token.to_string(), text);
    }
    for text in ["", "-1", "7-", "7-ff", "now", "18446744073709551616"] {
        assert!(text.parse::<ResumeToken>().is_err(), "{text}");
    }
}
