//! Tests for the list-append checker. Each test builds either a history with an anomaly, or a valid
//! history that looks similar to an anomaly.

use super::*;

/// A test transaction: its invocation and completion times, its reads and its appends. A completion
/// time of 0 marks the transaction as indeterminate.
struct TestTxn {
    times: (u64, u64),
    reads: &'static [(u64, &'static [u64])],
    appends: &'static [(u64, u64)],
}

fn txn(
    times: (u64, u64),
    reads: &'static [(u64, &'static [u64])],
    appends: &'static [(u64, u64)],
) -> TestTxn {
    TestTxn { times, reads, appends }
}

fn history(txns: &[TestTxn]) -> History {
    let mut history = History::default();
    for TestTxn { times: (begin, end), reads, appends } in txns {
        let transaction = history.begin(*begin);
        for (key, list) in *reads {
            history.read(transaction, *key, list.to_vec());
        }
        for (key, element) in *appends {
            history.append(transaction, *key, *element);
        }
        if *end > 0 {
            history.committed(transaction, *end);
        }
    }
    history
}

fn anomaly(txns: &[TestTxn]) -> &'static str {
    history(txns).check().unwrap_err().property.split(':').next().unwrap()
}

#[test]
fn accepts_serial_history() {
    let good = [
        txn((1, 2), &[(1, &[])], &[(1, 10)]),
        txn((3, 0), &[(1, &[10])], &[(1, 11), (1, 12)]),
        txn((5, 6), &[(1, &[10, 11, 12]), (2, &[])], &[(2, 20)]),
        txn((7, 8), &[(1, &[10, 11, 12]), (2, &[20])], &[]),
        // An indeterminate transaction that never took effect.
        txn((9, 0), &[], &[(2, 21)]),
    ];
    history(&good).check().unwrap();
    assert_eq!(history(&good).len(), 5);
    assert!(History::default().is_empty());
}

#[test]
fn accepts_write_skew() {
    let both_see_nothing = [
        txn((1, 10), &[(1, &[]), (2, &[])], &[(1, 10)]),
        txn((2, 11), &[(1, &[]), (2, &[])], &[(2, 20)]),
        txn((12, 13), &[(1, &[10]), (2, &[20])], &[]),
    ];
    history(&both_see_nothing).check().unwrap();
}

#[test]
fn detects_g0_write_cycle() {
    let txns = [
        txn((1, 10), &[], &[(1, 10), (2, 20)]),
        txn((2, 11), &[], &[(1, 11), (2, 21)]),
        txn((3, 12), &[(1, &[10, 11]), (2, &[21, 20])], &[]),
    ];
    assert_eq!(anomaly(&txns), "G0");
}

#[test]
fn detects_g1a_aborted_read() {
    let mut history = history(&[txn((1, 2), &[(1, &[10])], &[])]);
    let aborted = history.begin(3);
    history.append(aborted, 1, 10);
    history.aborted(aborted);
    assert!(history.check().unwrap_err().property.starts_with("G1a"));
}

#[test]
fn detects_g1b_intermediate_read() {
    let txns = [txn((1, 10), &[], &[(1, 10), (1, 11)]), txn((2, 9), &[(1, &[10])], &[])];
    assert_eq!(anomaly(&txns), "G1b");
}

#[test]
fn detects_g1c_cyclic_information_flow() {
    let txns = [txn((1, 10), &[(2, &[20])], &[(1, 10)]), txn((2, 11), &[(1, &[10])], &[(2, 20)])];
    assert_eq!(anomaly(&txns), "G1c");
}

#[test]
fn detects_read_skew_as_g_single() {
    let txns = [
        txn((1, 10), &[], &[(1, 10), (2, 20)]),
        txn((2, 11), &[(1, &[10]), (2, &[])], &[]),
        txn((12, 13), &[(2, &[20])], &[]),
    ];
    assert_eq!(anomaly(&txns), "G-single");
}

#[test]
fn detects_lost_update_as_g_single() {
    // Both transactions read an empty list and then appended to it.
    let txns = [
        txn((1, 10), &[(1, &[])], &[(1, 10)]),
        txn((2, 11), &[(1, &[])], &[(1, 11)]),
        txn((12, 13), &[(1, &[10, 11])], &[]),
    ];
    assert_eq!(anomaly(&txns), "G-single");
}

#[test]
fn detects_long_fork() {
    let txns = [
        txn((1, 10), &[], &[(1, 10)]),
        txn((2, 11), &[], &[(2, 20)]),
        txn((3, 12), &[(1, &[10]), (2, &[])], &[]),
        txn((4, 13), &[(1, &[]), (2, &[20])], &[]),
        txn((14, 15), &[(1, &[10]), (2, &[20])], &[]),
    ];
    assert_eq!(anomaly(&txns), "long fork");
}

#[test]
fn detects_stale_read_after_acknowledged_commit() {
    let stale = [
        txn((1, 2), &[], &[(1, 10)]),
        txn((3, 4), &[(1, &[])], &[]),
        txn((5, 6), &[(1, &[10])], &[]),
    ];
    assert_eq!(anomaly(&stale), "transactions see commits that completed before they began");
    let at_the_same_time = [
        txn((1, 4), &[], &[(1, 10)]),
        txn((2, 3), &[(1, &[])], &[]),
        txn((5, 6), &[(1, &[10])], &[]),
    ];
    history(&at_the_same_time).check().unwrap();
}

#[test]
fn detects_lost_append() {
    let txns = [txn((1, 2), &[], &[(1, 10)]), txn((3, 4), &[(1, &[])], &[])];
    assert_eq!(anomaly(&txns), "no acknowledged append is lost");
}

#[test]
fn detects_invalid_lists() {
    let of = |list| anomaly(&[txn((1, 2), &[], &[(1, 10), (1, 11)]), txn((3, 4), list, &[])]);
    assert_eq!(of(&[(1, &[10, 12])]), "reads return only appended elements");
    assert_eq!(of(&[(1, &[10, 11, 10])]), "lists contain no duplicate elements");
    assert_eq!(of(&[(1, &[10, 11]), (1, &[11, 10])]), "G1b");
    let swapped = [
        txn((1, 2), &[], &[(1, 10)]),
        txn((3, 4), &[], &[(1, 11)]),
        txn((5, 6), &[(1, &[10, 11])], &[]),
        txn((7, 8), &[(1, &[11, 10])], &[]),
    ];
    assert_eq!(anomaly(&swapped), "reads of a list are prefixes of one another");
}

/// Generates random histories that satisfy snapshot isolation, and expects the checker to accept
/// them. Then adds a stale read to each history, and expects the checker to reject it.
#[test]
fn accepts_random_valid_histories_and_detects_stale_read() {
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
        let mut snapshots = vec![lists.clone()];
        for number in 0..40 {
            let at = snapshots.len() - 1 - below(3.min(snapshots.len() as u64)) as usize;
            let begin = 100 * at as u64 + number + 1;
            let transaction = history.begin(begin);
            let keys = [below(3), below(3)];
            for key in keys {
                history.read(transaction, key, snapshots[at][key as usize].clone());
            }

            let key = keys[0] as usize;
            if snapshots[at][key] == lists[key] && below(2) == 0 {
                history.append(transaction, key as u64, number);
                lists[key].push(number);
            }
            snapshots.push(lists.clone());
            history.committed(transaction, 100 * (snapshots.len() as u64 - 1));
        }

        let last = history.begin(1_000_000);
        for (key, list) in lists.iter().enumerate() {
            history.read(last, key as u64, list.clone());
        }
        history.committed(last, 1_000_001);
        history.check().unwrap();

        // A later read that misses the last element is stale.
        let Some(key) = (0..3).find(|key| !lists[*key].is_empty()) else { continue };
        lists[key].pop();
        let stale = history.begin(1_000_002);
        history.read(stale, key as u64, lists[key].clone());
        history.committed(stale, 1_000_003);
        history.check().unwrap_err();
    }
}

#[test]
fn serializability_forbids_write_skew() {
    let history_with_second_read = |list: Vec<u64>| {
        let mut history = History::default();
        let first = history.begin(1);
        let second = history.begin(2);
        history.read(first, 0, Vec::new());
        history.append(first, 1, 10);
        history.read(second, 1, list);
        history.append(second, 0, 20);
        history.committed(first, 3);
        history.committed(second, 4);

        let reader = history.begin(5);
        history.read(reader, 0, vec![20]);
        history.read(reader, 1, vec![10]);
        history.committed(reader, 6);
        history
    };

    let skewed = history_with_second_read(Vec::new());
    assert!(skewed.check().is_ok());
    assert_eq!(skewed.check_serializable().unwrap_err().property, "G2: no write skew");
    assert!(history_with_second_read(vec![10]).check_serializable().is_ok());
}
