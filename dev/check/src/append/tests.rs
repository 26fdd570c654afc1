//! Tests for the list-append checker. Each test builds a history that has an anomaly, or a valid
//! history that resembles one.

use super::*;

/// A test transaction: its invocation and completion times, its reads and its appends. A completion
/// time of 0 marks it as indeterminate.
struct Line {
    times: (u64, u64),
    reads: &'static [(u64, &'static [u64])],
    appends: &'static [(u64, u64)],
}

fn line(
    times: (u64, u64),
    reads: &'static [(u64, &'static [u64])],
    appends: &'static [(u64, u64)],
) -> Line {
    Line { times, reads, appends }
}

fn history(lines: &[Line]) -> History {
    let mut history = History::default();
    for Line { times: (begin, end), reads, appends } in lines {
        let transaction = history.begin(*begin);
        reads.iter().for_each(|(key, list)| history.read(transaction, *key, list.to_vec()));
        appends.iter().for_each(|(key, element)| history.append(transaction, *key, *element));
        if 0 < *end {
            history.committed(transaction, *end);
        }
    }
    history
}

fn anomaly(lines: &[Line]) -> &'static str {
    history(lines).check().unwrap_err().property.split(':').next().unwrap()
}

#[test]
fn what_happens_one_after_the_other_is_explained() {
    let good = [
        line((1, 2), &[(1, &[])], &[(1, 10)]),
        line((3, 0), &[(1, &[10])], &[(1, 11), (1, 12)]),
        line((5, 6), &[(1, &[10, 11, 12]), (2, &[])], &[(2, 20)]),
        line((7, 8), &[(1, &[10, 11, 12]), (2, &[20])], &[]),
        // An indeterminate transaction that never took effect.
        line((9, 0), &[], &[(2, 21)]),
    ];
    history(&good).check().unwrap();
    assert_eq!(history(&good).len(), 5);
    assert!(History::default().is_empty());
}

#[test]
fn write_skew_is_permitted() {
    let both_see_nothing = [
        line((1, 10), &[(1, &[]), (2, &[])], &[(1, 10)]),
        line((2, 11), &[(1, &[]), (2, &[])], &[(2, 20)]),
        line((12, 13), &[(1, &[10]), (2, &[20])], &[]),
    ];
    history(&both_see_nothing).check().unwrap();
}

#[test]
fn writes_in_two_orders_are_g0() {
    let lines = [
        line((1, 10), &[], &[(1, 10), (2, 20)]),
        line((2, 11), &[], &[(1, 11), (2, 21)]),
        line((3, 12), &[(1, &[10, 11]), (2, &[21, 20])], &[]),
    ];
    assert_eq!(anomaly(&lines), "G0");
}

#[test]
fn what_was_aborted_is_not_read() {
    let mut history = history(&[line((1, 2), &[(1, &[10])], &[])]);
    let aborted = history.begin(3);
    history.append(aborted, 1, 10);
    history.aborted(aborted);
    assert!(history.check().unwrap_err().property.starts_with("G1a"));
}

#[test]
fn half_a_transaction_is_not_read() {
    let lines = [line((1, 10), &[], &[(1, 10), (1, 11)]), line((2, 9), &[(1, &[10])], &[])];
    assert_eq!(anomaly(&lines), "G1b");
}

#[test]
fn transactions_that_read_each_other_are_g1c() {
    let lines =
        [line((1, 10), &[(2, &[20])], &[(1, 10)]), line((2, 11), &[(1, &[10])], &[(2, 20)])];
    assert_eq!(anomaly(&lines), "G1c");
}

#[test]
fn a_reader_who_sees_half_of_a_commit_is_g_single() {
    let lines = [
        line((1, 10), &[], &[(1, 10), (2, 20)]),
        line((2, 11), &[(1, &[10]), (2, &[])], &[]),
        line((12, 13), &[(2, &[20])], &[]),
    ];
    assert_eq!(anomaly(&lines), "G-single");
}

#[test]
fn an_update_that_is_lost_is_found() {
    // Both transactions read an empty list and then appended to it.
    let lines = [
        line((1, 10), &[(1, &[])], &[(1, 10)]),
        line((2, 11), &[(1, &[])], &[(1, 11)]),
        line((12, 13), &[(1, &[10, 11])], &[]),
    ];
    assert_eq!(anomaly(&lines), "G-single");
}

#[test]
fn readers_who_disagree_about_who_was_first_are_a_long_fork() {
    let lines = [
        line((1, 10), &[], &[(1, 10)]),
        line((2, 11), &[], &[(2, 20)]),
        line((3, 12), &[(1, &[10]), (2, &[])], &[]),
        line((4, 13), &[(1, &[]), (2, &[20])], &[]),
        line((14, 15), &[(1, &[10]), (2, &[20])], &[]),
    ];
    assert_eq!(anomaly(&lines), "long fork");
}

#[test]
fn who_begins_after_an_answer_sees_what_it_is_about() {
    let stale = [
        line((1, 2), &[], &[(1, 10)]),
        line((3, 4), &[(1, &[])], &[]),
        line((5, 6), &[(1, &[10])], &[]),
    ];
    assert_eq!(anomaly(&stale), "transactions see commits that completed before they began");
    let at_the_same_time = [
        line((1, 4), &[], &[(1, 10)]),
        line((2, 3), &[(1, &[])], &[]),
        line((5, 6), &[(1, &[10])], &[]),
    ];
    history(&at_the_same_time).check().unwrap();
}

#[test]
fn what_was_acknowledged_and_is_not_there_is_lost() {
    let lines = [line((1, 2), &[], &[(1, 10)]), line((3, 4), &[(1, &[])], &[])];
    assert_eq!(anomaly(&lines), "no acknowledged append is lost");
}

#[test]
fn lists_that_are_no_lists_are_found() {
    let of = |list| anomaly(&[line((1, 2), &[], &[(1, 10), (1, 11)]), line((3, 4), list, &[])]);
    assert_eq!(of(&[(1, &[10, 12])]), "reads return only appended elements");
    assert_eq!(of(&[(1, &[10, 11, 10])]), "lists contain no duplicate elements");
    assert_eq!(of(&[(1, &[10, 11]), (1, &[11, 10])]), "G1b");
    let swapped = [
        line((1, 2), &[], &[(1, 10)]),
        line((3, 4), &[], &[(1, 11)]),
        line((5, 6), &[(1, &[10, 11])], &[]),
        line((7, 8), &[(1, &[11, 10])], &[]),
    ];
    assert_eq!(anomaly(&swapped), "reads of a list are prefixes of one another");
}

/// Generates random histories that satisfy snapshot isolation, which must pass. Then adds a stale
/// read to each history, which must fail.
#[test]
fn histories_of_a_real_order_are_explained_and_their_damage_is_found() {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut below = |bound: u64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state % bound
    };
    for _ in 0..300 {
        let mut lists: Vec<Vec<u64>> = vec![Vec::new(); 3];
        let mut history = History::default();
        // The state after each step, for transactions that read an older snapshot.
        let mut past = vec![lists.clone()];
        for number in 0..40 {
            let at = past.len() - 1 - below(3.min(past.len() as u64)) as usize;
            let moment = 100 * at as u64 + number + 1;
            let transaction = history.begin(moment);
            let keys = [below(3), below(3)];
            for key in keys {
                history.read(transaction, key, past[at][key as usize].clone());
            }
            let key = keys[0] as usize;
            if past[at][key] == lists[key] && below(2) == 0 {
                history.append(transaction, key as u64, number);
                lists[key].push(number);
            }
            past.push(lists.clone());
            history.committed(transaction, 100 * (past.len() as u64 - 1));
        }
        let last = history.begin(1_000_000);
        for (key, list) in lists.iter().enumerate() {
            history.read(last, key as u64, list.clone());
        }
        history.committed(last, 1_000_001);
        history.check().unwrap();
        let Some(key) = (0..3).find(|key| !lists[*key].is_empty()) else { continue };
        lists[key].pop();
        let stale = history.begin(1_000_002);
        history.read(stale, key as u64, lists[key].clone());
        history.committed(stale, 1_000_003);
        history.check().unwrap_err();
    }
}
