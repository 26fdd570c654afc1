//! Tests that a loop of small scans in one transaction handles a linear number of pairs.

use std::cell::Cell;

use super::*;

type Pair = (Bytes, Bytes);

const JOBS: usize = 2000;

thread_local! {
    static PAIRS: Cell<usize> = const { Cell::new(0) };
}

/// Records that an iterator of this thread has read or buffered `pairs` pairs.
pub(in crate::db) fn count_pairs(pairs: usize) {
    PAIRS.set(PAIRS.get() + pairs);
}

fn job(number: usize) -> String {
    format!("queue/{number:06}")
}

/// Deletes `scans` jobs, each chosen by a new iterator, and checks the work.
#[track_caller]
fn take_jobs(txn: &mut Transaction, scans: usize, choose: fn(&mut Iter) -> Option<Result<Pair>>) {
    let before = txn.count(..).unwrap();
    PAIRS.set(0);
    for _ in 0..scans {
        // The iterator is still alive during the write.
        let mut jobs = txn.prefix("queue/").unwrap();
        txn.delete(choose(&mut jobs).unwrap().unwrap().0).unwrap();
    }

    // A quadratic loop would handle a thousand pairs per scan.
    assert!(PAIRS.get() <= 100 * scans, "{} pairs in {scans} scans", PAIRS.get());
    assert_eq!(txn.count(..).unwrap(), before - scans as u64);
}

#[test]
fn scans_do_not_pass_over_the_jobs_that_the_transaction_has_deleted() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, ApiMode::V1);
    let mut batch = db.batch();
    for number in 0..JOBS {
        batch.put(job(number), "").unwrap();
    }
    batch.commit().unwrap();

    take_jobs(&mut db.begin().unwrap(), JOBS, Iter::next);
    take_jobs(&mut db.begin().unwrap(), JOBS, Iter::next_back);
    // The first job stays, so the deleted jobs are not at an end of the range.
    take_jobs(&mut db.begin().unwrap(), JOBS - 1, |jobs| jobs.nth(1));
}

#[test]
fn scans_do_not_copy_the_jobs_that_the_transaction_has_written() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, ApiMode::V1);
    let mut txn = db.begin().unwrap();
    for number in 0..JOBS {
        txn.put(job(number), "").unwrap();
    }
    take_jobs(&mut txn, JOBS, Iter::next);
}
