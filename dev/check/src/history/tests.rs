//! Tests for the linearizability checker, mostly on small histories with a known verdict.

use super::{
    search::{effect, is_consistent},
    *,
};

/// Builds a history from `(action, invocation time, completion time, observation)` tuples. A
/// completion time of 0 marks an indeterminate operation.
fn history(lines: &[(Action, u64, u64, Observation)]) -> History {
    let mut history = History::default();
    for &(action, begin, end, observed) in lines {
        let operation = history.begin(action, begin);
        if end > 0 {
            history.completed(operation, end, observed);
        }
    }
    history
}

const NOTHING: Observation = Observation::Nothing;

fn equals(content: Content) -> Observation {
    Observation::Equals(content)
}

fn property(lines: &[(Action, u64, u64, Observation)]) -> &'static str {
    history(lines).check().unwrap_err().property
}

#[test]
fn accepts_sequential_history() {
    let good = [
        (Action::Read, 1, 2, equals(None)),
        (Action::Put(1), 3, 4, equals(None)),
        (Action::Swap { expected: Some(1), new: 2 }, 5, 6, equals(Some(1))),
        (Action::Delete, 7, 8, equals(Some(2))),
        (Action::Read, 9, 10, equals(None)),
    ];
    history(&good).check().unwrap();
}

#[test]
fn detects_lost_write() {
    assert_eq!(
        property(&[(Action::Put(1), 1, 2, NOTHING), (Action::Read, 3, 4, equals(None))]),
        "linearizability"
    );
}

#[test]
fn detects_stale_read() {
    let lines = [
        (Action::Put(1), 1, 2, NOTHING),
        (Action::Put(2), 3, 4, NOTHING),
        (Action::Read, 5, 6, equals(Some(1))),
    ];
    assert_eq!(property(&lines), "linearizability");
}

#[test]
fn detects_read_regression_during_indeterminate_write() {
    let lines = [
        (Action::Put(1), 1, 2, NOTHING),
        (Action::Put(2), 3, 0, NOTHING),
        (Action::Read, 4, 5, equals(Some(2))),
        (Action::Read, 6, 7, equals(Some(1))),
    ];
    assert_eq!(property(&lines), "linearizability");
    history(&lines[..3]).check().unwrap();
}

#[test]
fn indeterminate_delete_applies_late_but_only_once() {
    let late = [
        (Action::Delete, 1, 0, NOTHING),
        (Action::Put(1), 2, 3, NOTHING),
        (Action::Read, 4, 5, equals(Some(1))),
        (Action::Read, 6, 7, equals(None)),
    ];
    history(&late).check().unwrap();
    let mut twice = late.to_vec();
    twice.push((Action::Put(2), 8, 9, NOTHING));
    twice.push((Action::Read, 10, 11, equals(None)));
    assert_eq!(property(&twice), "linearizability");
    twice.insert(0, (Action::Delete, 0, 0, NOTHING));
    history(&twice).check().unwrap();
}

#[test]
fn detects_visible_rejected_write() {
    let mut history = History::default();
    let put = history.begin(Action::Put(1), 1);
    history.rejected(put);
    let read = history.begin(Action::Read, 2);
    history.completed(read, 3, equals(Some(1)));
    let property = history.check().unwrap_err().property;
    assert_eq!(property, "rejected writes never take effect");
}

#[test]
fn detects_unwritten_and_future_values() {
    assert_eq!(property(&[(Action::Read, 1, 2, equals(Some(9)))]), "reads return written values");
    let early = [(Action::Read, 1, 2, equals(Some(1))), (Action::Put(1), 3, 4, NOTHING)];
    assert_eq!(property(&early), "reads return written values");
}

#[test]
fn detects_two_successful_conflicting_swaps() {
    let lines = [
        (Action::Swap { expected: None, new: 1 }, 1, 5, equals(None)),
        (Action::Swap { expected: None, new: 2 }, 2, 6, equals(None)),
    ];
    assert_eq!(property(&lines), "linearizability");
}

#[test]
fn failed_swap_requires_a_mismatching_state() {
    let fails = (Action::Swap { expected: None, new: 2 }, 3, 4, Observation::NotEquals(None));
    history(&[(Action::Put(1), 1, 0, NOTHING), fails]).check().unwrap();
    assert_eq!(property(&[fails]), "linearizability");
}

/// Checks linearizability by brute force, trying every order of the operations.
fn brute_force_check(history: &History) -> bool {
    fn search(remaining: &mut Vec<Entry>, content: Content) -> bool {
        if remaining.iter().all(|entry| matches!(entry.state, State::Indeterminate)) {
            return true;
        }

        let end = |entry: &Entry| match entry.state {
            State::Completed { end, .. } => end,
            _ => u64::MAX,
        };
        let first_end = remaining.iter().map(end).min().unwrap_or(u64::MAX);
        for at in 0..remaining.len() {
            let entry = remaining[at];
            let observed = match entry.state {
                State::Completed { observed, .. } => observed,
                _ => Observation::Nothing,
            };
            let certain = Candidate { action: entry.action, observed, end: 0 };
            if entry.begin > first_end || !is_consistent(certain, content) {
                continue;
            }

            let taken = remaining.remove(at);
            let found = search(remaining, effect(taken.action, content));
            remaining.insert(at, taken);
            if found {
                return true;
            }
        }
        false
    }

    let is_rejected = |entry: &Entry| matches!(entry.state, State::Rejected);
    search(&mut history.entries.iter().copied().filter(|entry| !is_rejected(entry)).collect(), None)
}

/// A small xorshift random number generator, which keeps this crate free of dependencies.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) % bound
    }
}

#[test]
fn matches_brute_force_on_random_histories() {
    let mut rng = Rng(0x1234_5678_9abc_def1);
    let mut verdicts = [0u32, 0];
    for _ in 0..30_000 {
        let count = 2 + rng.below(5);
        let mut times: Vec<u64> = (1..=2 * count).collect();
        for _ in 0..rng.below(8) {
            let at = rng.below(2 * count - 1) as usize;
            times.swap(at, at + 1);
        }

        let mut history = History::default();
        for number in 0..count {
            let pair = &times[2 * number as usize..][..2];
            let begin = pair[0].min(pair[1]);
            let end = pair[0].max(pair[1]);
            let content = |value: u64| Some(value).filter(|value| *value > 0);
            let value = number + 1;
            let action = match rng.below(5) {
                0 | 1 => Action::Read,
                2 => Action::Put(value),
                3 => Action::Delete,
                _ => Action::Swap { expected: content(rng.below(value)), new: value },
            };
            let operation = history.begin(action, begin);
            if rng.below(5) == 0 {
                continue;
            }

            let observed = content(rng.below(count));
            let observed = match (action, rng.below(4)) {
                (Action::Read, _) | (_, 0) => equals(observed),
                (Action::Swap { expected, .. }, 1) => Observation::NotEquals(expected),
                (Action::Swap { expected, .. }, _) => equals(expected),
                _ => Observation::Nothing,
            };
            history.completed(operation, end, observed);
        }

        let verdict = history.check().is_ok();
        assert_eq!(verdict, brute_force_check(&history), "{history:#?}");
        verdicts[usize::from(verdict)] += 1;
    }

    assert!(verdicts.iter().all(|count| *count > 3000), "{verdicts:?}");
}

#[test]
fn checks_long_history_efficiently() {
    let mut history = History::default();
    let mut now = 0;
    let mut last = None;
    for value in 1..20_000 {
        let put = history.begin(Action::Put(value), now + 1);
        if value % 50 == 0 {
            // Leave this write indeterminate and unobserved.
            now += 1;
            continue;
        }

        let read = history.begin(Action::Read, now + 2);
        history.completed(put, now + 3, equals(last));
        history.completed(read, now + 4, equals(Some(value)));
        if value % 500 == 0 {
            history.begin(Action::Delete, now + 5);
        }
        last = Some(value);
        now += 5;
    }

    history.check().unwrap();
}

#[test]
fn checks_many_concurrent_no_ops_efficiently() {
    let mut history = History::default();
    let mut late = Vec::new();
    for number in 0..40 {
        let action = match number % 2 {
            0 => Action::Delete,
            _ => Action::Swap { expected: Some(1), new: 100 + number },
        };
        late.push(history.begin(action, 1 + number));
    }

    for value in 0..10 {
        let put = history.begin(Action::Put(10 + value), 100 + 4 * value);
        let begin = 100 + 4 * value;
        history.completed(put, begin + 1, equals(None));
        let delete = history.begin(Action::Delete, begin + 2);
        history.completed(delete, begin + 3, equals(Some(10 + value)));
    }

    for (number, operation) in (0..).zip(late) {
        history.completed(operation, 200 + number, equals(None));
    }

    history.check().unwrap();
}

/// Checks a history with 25 rounds of a put, a failed swap and two deletes. All 100 operations are
/// invoked before any operation completes.
#[test]
fn checks_many_delayed_responses_efficiently() {
    let mut history = History::default();
    let mut late = Vec::new();
    for round in 0..25 {
        let value = 1 + 2 * round;
        let swap = Action::Swap { expected: None, new: value + 1 };
        for (action, observed) in [
            (Action::Put(value), None),
            (swap, Some(value)),
            (Action::Delete, Some(value)),
            (Action::Delete, None),
        ] {
            late.push((history.begin(action, 1 + late.len() as u64), observed));
        }
    }

    // Complete the operations in roughly their linearization order.
    let count = late.len();
    for at in (0..count - 3).step_by(3) {
        late.swap(at, at + 3);
    }
    for (time, (operation, observed)) in (1000..).zip(late) {
        history.completed(operation, time, equals(observed));
    }

    history.check().unwrap();
}

#[test]
fn check_lost_detects_missing_final_write() {
    let lost = |lines: &[(Action, u64, u64, Observation)], last| history(lines).check_lost(last);
    let swap = Action::Swap { expected: Some(1), new: 2 };
    let put_twice = [(Action::Put(1), 1, 2, NOTHING), (Action::Put(2), 3, 4, NOTHING)];
    lost(&put_twice, Some(2)).unwrap();
    assert_eq!(lost(&put_twice, Some(1)).unwrap_err().property, "no acknowledged write is lost");
    lost(&put_twice, None).unwrap_err();
    let swapped = [(Action::Put(1), 1, 2, NOTHING), (swap, 3, 4, equals(Some(1)))];
    lost(&swapped, Some(1)).unwrap_err();
    let deleted = [(Action::Put(1), 1, 2, NOTHING), (Action::Delete, 3, 4, NOTHING)];
    lost(&deleted, Some(1)).unwrap_err();
    lost(&deleted, None).unwrap();
}

#[test]
fn check_lost_ignores_concurrent_indeterminate_and_failed_writes() {
    let lost = |lines: &[(Action, u64, u64, Observation)], last| history(lines).check_lost(last);
    let overlap = [(Action::Put(1), 1, 4, NOTHING), (Action::Put(2), 3, 6, NOTHING)];
    lost(&overlap, Some(1)).unwrap();
    let open = [(Action::Put(1), 1, 2, NOTHING), (Action::Put(2), 3, 0, NOTHING)];
    lost(&open, Some(1)).unwrap();
    let late = [(Action::Delete, 1, 0, NOTHING), (Action::Put(2), 3, 4, NOTHING)];
    lost(&late, None).unwrap();
    let swap = Action::Swap { expected: Some(7), new: 2 };
    let failed = [(Action::Put(1), 1, 2, NOTHING), (swap, 3, 4, equals(Some(1)))];
    lost(&failed, Some(1)).unwrap();
}
