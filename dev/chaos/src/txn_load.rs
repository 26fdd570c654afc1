//! The transactional workload: bank transfers, counter increments, and snapshot reads of all keys.
//!
//! Every write is a read-modify-write, so lost commits and lost updates can be detected. The total
//! balance is constant, so partially applied transactions can be detected. Transactions are
//! optimistic or pessimistic, and use 1PC, async commit or 2PC. Some transactions roll back. Some
//! clients crash and leave locks for other clients to resolve. MVCC GC runs throughout.
//!
//! A new cluster keeps pessimistic locks in memory, so faults also make transactions lose locks.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use check::transactions::{Key, NO_WRITER, Writer};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{
    kv::{CallResult, Failure},
    load::{Profile, Tally},
    txn_history::{ACCOUNTS, INITIAL_BALANCE, KEYS, TxnRecorder, TxnValue, key},
    txns::{CommitMode, Locking, ReadMethod, Txn, Txns},
};

/// The number of hot accounts.
const HOT_ACCOUNTS: Key = 4;

/// The maximum number of keys in a transfer.
const TRANSFER_KEYS_MAX: usize = 5;

/// The number of keys per transaction during initialisation.
const FILL_BATCH: usize = 8;

/// The timeout after which a client abandons its transaction. It is longer than any injected pause
/// or partition.
const TXN_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum delay between the start of a commit and a simulated client crash.
const CRASH_DELAY_MAX: Duration = Duration::from_millis(20);

/// The interval between GC safe point updates. Each update starts with a snapshot read that
/// resolves leftover locks.
const GC_INTERVAL: Duration = Duration::from_secs(5);

/// How far the GC safe point lags behind the current time. The lag exceeds the lifetime of a
/// transaction plus the longest delay of its last request.
const GC_LIFETIME: Duration = Duration::from_secs(60);

/// A running transactional workload.
#[derive(Debug)]
pub struct TxnLoad {
    stop: watch::Sender<bool>,
    tasks: JoinSet<Tally>,
}

impl TxnLoad {
    /// Starts `tasks_per_client` tasks for each client. The keys must have been initialised with
    /// [`fill`]. `seed` determines the operations but not their interleaving.
    pub fn start<T: Txns>(
        clients: &[T],
        tasks_per_client: u16,
        recorder: &TxnRecorder,
        profile: Profile,
        seed: u64,
    ) -> TxnLoad {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        let mut seeds = fastrand::Rng::with_seed(seed);
        for client in clients {
            for _ in 0..tasks_per_client {
                let txns = client.clone();
                let recorder = recorder.clone();
                let rng = seeds.fork();
                let task = Task { txns, recorder, profile, rng, stopped: stopped.clone() };
                tasks.spawn(task.run());
            }
        }
        if let Some(client) = clients.first() {
            tasks.spawn(advance_safe_point(client.clone(), recorder.clone(), stopped));
        }
        TxnLoad { stop, tasks }
    }

    /// Stops the workload and waits for in-flight transactions. Returns the failures that occurred
    /// before this call.
    pub async fn stop(mut self) -> Tally {
        self.stop.send_replace(true);
        let mut tally = Tally::default();
        while let Some(done) = self.tasks.join_next().await {
            tally.add(done.expect("workload task panicked"));
        }
        tally
    }
}

/// Writes the initial value of every key that does not exist yet.
///
/// # Errors
/// Returns an error if a transaction fails. The function can safely be retried.
pub async fn fill<T: Txns>(txns: &T, recorder: &TxnRecorder) -> CallResult<()> {
    let numbers: Vec<Key> = (0..KEYS).collect();
    for numbers in numbers.chunks(FILL_BATCH) {
        let newest = recorder.newest_commit();
        let mut txn = txns.begin(Locking::Optimistic, CommitMode::default()).await?;
        let writer = recorder.begin(newest, txn.start_ts());

        let mut changes = Vec::new();
        for number in numbers.iter().copied() {
            if txn.get(key(number)).await?.is_none() {
                changes.push((number, NO_WRITER));
                let amount = if number < ACCOUNTS { INITIAL_BALANCE } else { 0 };
                txn.put(key(number), TxnValue { writer, amount }.bytes(number)).await?;
            }
        }

        if !changes.is_empty() {
            commit(txn, recorder, writer, &changes).await?;
        }
    }
    Ok(())
}

/// Reads all keys at a fresh timestamp. Returns the timestamp and the last writer of each key.
///
/// # Errors
/// Returns an error if the read fails or a value is corrupt.
pub async fn read_snapshot<T: Txns>(
    txns: &T,
    recorder: &TxnRecorder,
    method: ReadMethod,
) -> CallResult<(u64, BTreeMap<Key, Writer>)> {
    let newest = recorder.newest_commit();
    let keys: Vec<_> = (0..KEYS).map(key).collect();
    let (ts, found) = txns.read_snapshot(&keys, method).await?;
    recorder.timestamp(newest, ts);
    let corrupt = || Failure::Unknown("corrupt value".into());
    Ok((ts, recorder.snapshot(ts, &found).ok_or_else(corrupt)?))
}

/// Commits a transaction that writes the key `number`. An account is paid by its neighbour.
pub(crate) async fn update<T: Txns>(
    txns: &T,
    recorder: &TxnRecorder,
    number: Key,
) -> CallResult<()> {
    let mut by = vec![(number, 1)];
    if number < ACCOUNTS {
        by.push(((number + 1) % ACCOUNTS, -1));
    }
    change(txns, recorder, &by, Locking::Pessimistic, CommitMode::Async, End::Commit).await
}

/// Commits a transaction and records the outcome.
async fn commit<T: Txn>(
    txn: T,
    recorder: &TxnRecorder,
    writer: Writer,
    changes: &[(Key, Writer)],
) -> CallResult<()> {
    recorder.sent(writer, changes);
    match txn.commit().await {
        Ok(Some(commit_ts)) => recorder.committed(writer, commit_ts),
        Ok(None) => recorder.report(format!(
            "transaction {writer} has writes, but its commit reported it as read-only"
        )),
        Err(failure) => {
            recorder.failed(writer, &failure);
            return Err(failure);
        }
    }
    Ok(())
}

/// Advances the GC safe point periodically.
///
/// GC may remove the commit and rollback records that are needed to resolve a transaction's locks,
/// so old locks must be resolved first. A snapshot read of all keys resolves the locks below its
/// timestamp. The safe point is therefore only advanced to the timestamp of an earlier snapshot
/// read.
async fn advance_safe_point<T: Txns>(
    txns: T,
    recorder: TxnRecorder,
    mut stopped: watch::Receiver<bool>,
) -> Tally {
    let mut tally = Tally::default();
    let mut snapshots: VecDeque<(Instant, u64)> = VecDeque::new();
    while !*stopped.borrow() {
        match read_snapshot(&txns, &recorder, ReadMethod::Batch).await {
            Ok((ts, _)) => snapshots.push_back((Instant::now(), ts)),
            Err(failure) => tally.record(Err(failure), &stopped),
        }

        let mut safe_point = None;
        while let Some((_, ts)) = snapshots.pop_front_if(|(when, _)| when.elapsed() > GC_LIFETIME) {
            safe_point = Some(ts);
        }
        if let Some(ts) = safe_point {
            // A failed update is not retried, because the next update uses a later safe point.
            tally.record(txns.advance_safe_point(ts).await, &stopped);
        }

        let _ = timeout(GC_INTERVAL, stopped.wait_for(|stopped| *stopped)).await;
    }
    tally
}

struct Task<T> {
    txns: T,
    recorder: TxnRecorder,
    profile: Profile,
    rng: fastrand::Rng,
    stopped: watch::Receiver<bool>,
}

/// How a transaction ends after it has buffered its writes.
enum End {
    Commit,
    Rollback,
    /// The client crashes after this delay, measured from the start of the commit.
    Crash(Duration),
}

impl<T: Txns> Task<T> {
    async fn run(mut self) -> Tally {
        let mut tally = Tally::default();
        while !*self.stopped.borrow() {
            let result = match self.rng.u32(0..100) {
                0..50 => self.transfer().await,
                50..75 => self.increment().await,
                _ => {
                    let method = [ReadMethod::Gets, ReadMethod::Batch, ReadMethod::Scan]
                        [self.rng.usize(0..3)];
                    read_snapshot(&self.txns, &self.recorder, method).await.map(|_| ())
                }
            };
            let has_failed = result.is_err();
            tally.record(result, &self.stopped);
            self.profile.pause(&mut self.rng, &mut self.stopped, has_failed).await;
        }
        tally
    }

    /// Transfers money from one account to one or more other accounts. Sometimes one of the
    /// accounts is only locked, not written.
    async fn transfer(&mut self) -> CallResult<()> {
        let count = if self.rng.u32(0..4) < 3 { 2 } else { self.rng.usize(3..=TRANSFER_KEYS_MAX) };
        let mut accounts: Vec<Key> = Vec::new();
        while accounts.len() < count {
            // The hot accounts are evenly spaced, so that they fall into different regions.
            let account = match self.rng.u32(0..4) {
                0 => self.rng.u32(0..HOT_ACCOUNTS) * (ACCOUNTS / HOT_ACCOUNTS),
                _ => self.rng.u32(0..ACCOUNTS),
            };
            if !accounts.contains(&account) {
                accounts.push(account);
            }
        }

        let mut changes: Vec<(Key, i64)> = accounts.iter().map(|account| (*account, 1)).collect();
        if count > 2 && self.rng.bool() {
            changes[1].1 = 0;
        }
        changes[0].1 = -changes[1..].iter().map(|(_, by)| by).sum::<i64>();
        self.change(&changes).await
    }

    /// Increments a random counter.
    async fn increment(&mut self) -> CallResult<()> {
        let counter = self.rng.u32(ACCOUNTS..KEYS);
        self.change(&[(counter, 1)]).await
    }

    async fn change(&mut self, by: &[(Key, i64)]) -> CallResult<()> {
        let locking = [Locking::Optimistic, Locking::Pessimistic][self.rng.usize(0..2)];
        let modes = [CommitMode::OnePhase, CommitMode::Async, CommitMode::TwoPhase];
        let mode = modes[self.rng.usize(0..modes.len())];
        let end = match (locking, self.rng.u32(0..4000)) {
            (_, 0..100) => End::Rollback,
            // Keep crashes rare, because leftover locks block other transactions for seconds.
            // Pessimistic locks block the longest, so crash pessimistic transactions least often.
            (Locking::Pessimistic, 100) | (Locking::Optimistic, 100..112) => {
                End::Crash(CRASH_DELAY_MAX.mul_f64(self.rng.f64()))
            }
            _ => End::Commit,
        };
        let changing = change(&self.txns, &self.recorder, by, locking, mode, end);
        // A timeout drops the transaction, which has the same effect as a client crash.
        let timed_out =
            |_| Err(Failure::Unknown(format!("transaction timed out after {TXN_TIMEOUT:?}")));
        timeout(TXN_TIMEOUT, changing).await.unwrap_or_else(timed_out)
    }
}

/// Runs a transaction that adds a delta to each key. A key with a delta of 0 is locked but not
/// written.
async fn change<T: Txns>(
    txns: &T,
    recorder: &TxnRecorder,
    by: &[(Key, i64)],
    locking: Locking,
    mode: CommitMode,
    end: End,
) -> CallResult<()> {
    let newest = recorder.newest_commit();
    let mut txn = txns.begin(locking, mode).await?;
    let writer = recorder.begin(newest, txn.start_ts());
    let changes = match prepare(&mut txn, recorder, writer, by, locking).await {
        Ok(changes) => changes,
        Err(failure) => {
            txn.rollback();
            return Err(failure);
        }
    };

    match end {
        End::Commit => commit(txn, recorder, writer, &changes).await,
        End::Rollback => {
            recorder.sent(writer, &changes);
            txn.rollback();
            recorder.aborted(writer);
            Ok(())
        }
        End::Crash(after) => {
            // Dropping the commit part of the way through simulates a client crash.
            let _ = timeout(after, commit(txn, recorder, writer, &changes)).await;
            Ok(())
        }
    }
}

/// Reads the keys and buffers their new values. Returns each written key, with the transaction that
/// wrote the version being overwritten.
async fn prepare<T: Txn>(
    txn: &mut T,
    recorder: &TxnRecorder,
    writer: Writer,
    by: &[(Key, i64)],
    locking: Locking,
) -> CallResult<Vec<(Key, Writer)>> {
    let mut changes = Vec::new();
    for (number, by) in by.iter().copied() {
        let found = match locking {
            Locking::Optimistic if by != 0 => txn.get(key(number)).await?,
            _ => txn.get_for_update(key(number)).await?,
        };
        let current = match locking {
            Locking::Optimistic => recorder.read(txn.start_ts(), number, found.as_deref()),
            // A locking read returns the latest value, so there is no snapshot timestamp to record.
            Locking::Pessimistic => recorder.decode_value(number, found.as_deref()),
        };
        let current = current.ok_or_else(|| Failure::Unknown("corrupt value".into()))?;

        if by != 0 {
            changes.push((number, current.writer));
            let value = TxnValue { writer, amount: current.amount + by }.bytes(number);
            txn.put(key(number), value).await?;
        }
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use check::transactions::CheckResult;

    use super::*;
    use crate::{
        monitor::Monitor,
        txns::fake::{FakeTxns, Fault},
    };

    /// Runs the workload against a fake with `fault`, reads a final snapshot, and runs the checker.
    async fn run_and_check(fault: Fault) -> (TxnRecorder, CheckResult) {
        let txns = FakeTxns::new(fault);
        let monitor = Monitor::default();
        let recorder = TxnRecorder::new(monitor.clone());
        while fill(&txns, &recorder).await.is_err() {}
        let load =
            TxnLoad::start(&[txns.clone(), txns.clone()], 4, &recorder, Profile::NO_DELAY, 7);
        let is_done = |counts: crate::txn_history::TxnCounts| {
            counts.transactions + counts.transactions_unknown > 3_000 && counts.snapshots > 500
        };

        let finished = async {
            while !is_done(recorder.counts()) {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(120), finished).await.expect("the load should finish");
        load.stop().await;
        let last = read_snapshot(&txns, &recorder, ReadMethod::Batch).await.unwrap();
        let result = recorder.check(Some(&last));
        assert_eq!(monitor.violations(), []);
        (recorder, result)
    }

    #[tokio::test]
    async fn correct_transactions_pass() {
        let (recorder, result) = run_and_check(Fault::None).await;
        assert_eq!(result, CheckResult::default());
        assert!(recorder.counts().transactions_aborted > 100, "{:?}", recorder.counts());
    }

    #[tokio::test]
    async fn indeterminate_commits_are_not_violations() {
        let (recorder, result) = run_and_check(Fault::IndeterminateCommits).await;
        assert_eq!(result, CheckResult::default());
        assert_eq!(recorder.counts().transactions, 0);
    }

    #[tokio::test]
    async fn detects_lost_commits() {
        let (_, result) = run_and_check(Fault::DropsCommits).await;
        assert!(!result.lost.is_empty());
    }

    #[tokio::test]
    async fn detects_lost_updates() {
        let (_, result) = run_and_check(Fault::IgnoresConflicts).await;
        assert!(!result.lost.is_empty());
    }

    #[tokio::test]
    async fn detects_partial_commits() {
        let (_, result) = run_and_check(Fault::PartialCommits).await;
        let is_sum = |property: &str| property == "the total balance is constant";
        assert!(result.anomalies.iter().any(|found| is_sum(found.property)));
        assert!(!result.lost.is_empty());
    }

    #[tokio::test]
    async fn detects_rejected_commits_that_applied() {
        let (_, result) = run_and_check(Fault::AppliesRejectedCommits).await;
        let is_rollback = |property: &str| property == "rolled-back transactions never take effect";
        assert!(result.anomalies.iter().any(|found| is_rollback(found.property)));
    }

    #[tokio::test]
    async fn detects_non_snapshot_reads() {
        let (_, result) = run_and_check(Fault::ReadsLatest).await;
        assert!(!result.anomalies.is_empty());
    }
}
