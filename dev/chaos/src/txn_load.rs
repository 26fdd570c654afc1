//! Transactions on a cluster: money moves between accounts, counters are raised, and somebody looks at everything.
//!
//! Every change replaces what the transaction has read, so that a lost commit and a lost update show, and the sum of all
//! accounts never changes, so that half a transaction does. Transactions are optimistic or pessimistic, and commit in one phase,
//! asynchronously or in two. Some are taken back, and some clients die with their locks in place: others must end what they
//! left. Old versions are removed all the time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use check::transactions::{Key, NOBODY, Writer};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{
    kv::{Answer, Failure},
    load::{Profile, Tally},
    txn_history::{ACCOUNTS, AMOUNT, Held, KEYS, TxnRecorder, key},
    txns::{CommitMode, Locking, Look, Txn, Txns},
};

/// Accounts that many transactions go to.
const HOT_ACCOUNTS: Key = 4;

/// Keys of one transaction at most, but in the beginning.
const KEYS_AT_ONCE: usize = 5;

/// Keys that are written at once in the beginning.
const FILLED_AT_ONCE: usize = 8;

/// How long a transaction may take before its client dies: longer than any store stands still or is cut off.
const LIFE_MAX: Duration = Duration::from_secs(30);

/// How soon clients die that die while they commit.
const DEATH_MAX: Duration = Duration::from_millis(20);

/// How often everything is looked at to end what lies around, so that a safe point may follow.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The safe point is so far behind: longer than a transaction lives, and than its last request may be held up somewhere.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The running transactions.
#[derive(Debug)]
pub struct TxnLoad {
    stop: watch::Sender<bool>,
    tasks: JoinSet<Tally>,
}

impl TxnLoad {
    /// Starts `tasks_per_client` tasks for each of `clients`. All keys must have been filled. `seed` decides what they do, not
    /// how it interleaves.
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
                let (txns, recorder, rng) = (client.clone(), recorder.clone(), seeds.fork());
                let task = Task { txns, recorder, profile, rng, stopped: stopped.clone() };
                tasks.spawn(task.run());
            }
        }
        if let Some(client) = clients.first() {
            tasks.spawn(let_go(client.clone(), recorder.clone(), stopped));
        }
        TxnLoad { stop, tasks }
    }

    /// Stops it. Transactions under way are ended first. Returns what failed before.
    pub async fn stop(mut self) -> Tally {
        self.stop.send_replace(true);
        let mut tally = Tally::default();
        while let Some(done) = self.tasks.join_next().await {
            tally.add(done.expect("no task of the load panics"));
        }
        tally
    }
}

/// Gives every key its first value, if it has none.
///
/// # Errors
/// Not all have one yet; may be called again.
pub async fn fill<T: Txns>(txns: &T, recorder: &TxnRecorder) -> Answer<()> {
    let numbers: Vec<Key> = (0..KEYS).collect();
    for numbers in numbers.chunks(FILLED_AT_ONCE) {
        let newest = recorder.newest_commit();
        let mut txn = txns.begin(Locking::Optimistic, CommitMode::default()).await?;
        let writer = recorder.begin(newest, txn.start_ts());
        let mut changes = Vec::new();
        for number in numbers.iter().copied() {
            if txn.get(key(number)).await?.is_none() {
                changes.push((number, NOBODY));
                let amount = if number < ACCOUNTS { AMOUNT } else { 0 };
                txn.put(key(number), Held { writer, amount }.bytes(number)).await?;
            }
        }
        if !changes.is_empty() {
            commit(txn, recorder, writer, &changes).await?;
        }
    }
    Ok(())
}

/// Looks at all keys as of now. Returns the timestamp, and what they held then.
///
/// # Errors
/// They could not be read in time.
pub async fn look<T: Txns>(
    txns: &T,
    recorder: &TxnRecorder,
    how: Look,
) -> Answer<(u64, BTreeMap<Key, Writer>)> {
    let newest = recorder.newest_commit();
    let keys: Vec<_> = (0..KEYS).map(key).collect();
    let (ts, found) = txns.look(&keys, how).await?;
    recorder.timestamp(newest, ts);
    let damaged = || Failure::Unknown("a value is damaged".into());
    Ok((ts, recorder.snapshot(ts, &found).ok_or_else(damaged)?))
}

/// Commits, and notes how it ended.
async fn commit<T: Txn>(
    txn: T,
    recorder: &TxnRecorder,
    writer: Writer,
    changes: &[(Key, Writer)],
) -> Answer<()> {
    recorder.sent(writer, changes);
    match txn.commit().await {
        Ok(Some(commit_ts)) => recorder.committed(writer, commit_ts),
        Ok(None) => recorder.report(format!("transaction {writer} had nothing to write, it says")),
        Err(failure) => {
            recorder.failed(writer, &failure);
            return Err(failure);
        }
    }
    Ok(())
}

/// Moves the safe point. Whoever looks at everything ends the locks of all transactions that may have committed before; only
/// then may go what decides them.
async fn let_go<T: Txns>(
    txns: T,
    recorder: TxnRecorder,
    mut stopped: watch::Receiver<bool>,
) -> Tally {
    let mut tally = Tally::default();
    let mut looked: VecDeque<(Instant, u64)> = VecDeque::new();
    while !*stopped.borrow() {
        match look(&txns, &recorder, Look::Batch).await {
            Ok((ts, _)) => looked.push_back((Instant::now(), ts)),
            Err(failure) => tally.take(Err(failure), &stopped),
        }
        let mut safe_point = None;
        while let Some((_, ts)) = looked.pop_front_if(|(when, _)| KEPT_FOR < when.elapsed()) {
            safe_point = Some(ts);
        }
        if let Some(ts) = safe_point {
            // If it fails, the next one goes further.
            tally.take(txns.let_go(ts).await, &stopped);
        }
        let _ = timeout(LOOK_EVERY, stopped.wait_for(|stopped| *stopped)).await;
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

/// What becomes of a transaction that is ready to commit.
enum End {
    Commit,
    TakenBack,
    /// Its client dies so soon after it has begun to commit.
    Death(Duration),
}

impl<T: Txns> Task<T> {
    async fn run(mut self) -> Tally {
        let mut tally = Tally::default();
        while !*self.stopped.borrow() {
            let result = match self.rng.u32(0..100) {
                0..50 => self.transfer().await,
                50..75 => self.step().await,
                _ => {
                    let how = [Look::Gets, Look::Batch, Look::Scan][self.rng.usize(0..3)];
                    look(&self.txns, &self.recorder, how).await.map(|_| ())
                }
            };
            let has_failed = result.is_err();
            tally.take(result, &self.stopped);
            self.profile.pause(&mut self.rng, &mut self.stopped, has_failed).await;
        }
        tally
    }

    /// One account gives to some others. Sometimes one more is only locked.
    async fn transfer(&mut self) -> Answer<()> {
        let count = if self.rng.u32(0..4) < 3 { 2 } else { self.rng.usize(3..=KEYS_AT_ONCE) };
        let mut accounts: Vec<Key> = Vec::new();
        while accounts.len() < count {
            // Hot ones lie in different regions.
            let account = match self.rng.u32(0..4) {
                0 => self.rng.u32(0..HOT_ACCOUNTS) * (ACCOUNTS / HOT_ACCOUNTS),
                _ => self.rng.u32(0..ACCOUNTS),
            };
            if !accounts.contains(&account) {
                accounts.push(account);
            }
        }
        let mut changes: Vec<(Key, i64)> = accounts.iter().map(|account| (*account, 1)).collect();
        if 2 < count && self.rng.bool() {
            changes[1].1 = 0;
        }
        changes[0].1 = -changes[1..].iter().map(|(_, by)| by).sum::<i64>();
        self.change(&changes).await
    }

    /// One counter is raised.
    async fn step(&mut self) -> Answer<()> {
        let counter = self.rng.u32(ACCOUNTS..KEYS);
        self.change(&[(counter, 1)]).await
    }

    async fn change(&mut self, by: &[(Key, i64)]) -> Answer<()> {
        let locking = [Locking::Optimistic, Locking::Pessimistic][self.rng.usize(0..2)];
        let modes = [CommitMode::OnePhase, CommitMode::Async, CommitMode::TwoPhase];
        let mode = modes[self.rng.usize(0..modes.len())];
        let end = match (locking, self.rng.u32(0..4000)) {
            (_, 0..100) => End::TakenBack,
            // Whoever wants a key of theirs waits for seconds; with a pessimistic one, for many.
            (Locking::Pessimistic, 100) | (Locking::Optimistic, 100..112) => {
                End::Death(DEATH_MAX.mul_f64(self.rng.f64()))
            }
            _ => End::Commit,
        };
        let changing = change(&self.txns, &self.recorder, by, locking, mode, end);
        // A client without patience dies as well.
        let late = |_| Err(Failure::Unknown(format!("not done after {LIFE_MAX:?}")));
        timeout(LIFE_MAX, changing).await.unwrap_or_else(late)
    }
}

/// Adds to the amounts of some keys. Those that get nothing are locked and not written.
async fn change<T: Txns>(
    txns: &T,
    recorder: &TxnRecorder,
    by: &[(Key, i64)],
    locking: Locking,
    mode: CommitMode,
    end: End,
) -> Answer<()> {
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
        End::TakenBack => {
            recorder.sent(writer, &changes);
            txn.rollback();
            recorder.aborted(writer);
            Ok(())
        }
        End::Death(after) => {
            let _ = timeout(after, commit(txn, recorder, writer, &changes)).await;
            Ok(())
        }
    }
}

/// Reads and writes the keys. Returns what was replaced.
async fn prepare<T: Txn>(
    txn: &mut T,
    recorder: &TxnRecorder,
    writer: Writer,
    by: &[(Key, i64)],
    locking: Locking,
) -> Answer<Vec<(Key, Writer)>> {
    let mut changes = Vec::new();
    for (number, by) in by.iter().copied() {
        let found = match locking {
            Locking::Optimistic if by != 0 => txn.get(key(number)).await?,
            _ => txn.get_for_update(key(number)).await?,
        };
        let held = match locking {
            Locking::Optimistic => recorder.read(txn.start_ts(), number, found.as_deref()),
            // The newest, and nobody says as of when.
            Locking::Pessimistic => recorder.held(number, found.as_deref()),
        };
        let held = held.ok_or_else(|| Failure::Unknown("a value is damaged".into()))?;
        if by != 0 {
            changes.push((number, held.writer));
            let value = Held { writer, amount: held.amount + by }.bytes(number);
            txn.put(key(number), value).await?;
        }
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use check::transactions::Judgement;

    use super::*;
    use crate::{
        monitor::Monitor,
        txns::fake::{FakeTxns, Fault},
    };

    /// Loads a fake with `fault` until much was done, looks at everything, and asks the judge.
    async fn judge(fault: Fault) -> (TxnRecorder, Judgement) {
        let txns = FakeTxns::new(fault);
        let monitor = Monitor::default();
        let recorder = TxnRecorder::new(monitor.clone());
        while fill(&txns, &recorder).await.is_err() {}
        let load = TxnLoad::start(&[txns.clone(), txns.clone()], 4, &recorder, Profile::NONE, 7);
        let is_done = |counts: crate::txn_history::TxnCounts| {
            3_000 < counts.transactions + counts.transactions_unknown && 500 < counts.snapshots
        };
        while !is_done(recorder.counts()) {
            tokio::task::yield_now().await;
        }
        load.stop().await;
        let last = look(&txns, &recorder, Look::Batch).await.unwrap();
        let judgement = recorder.judge(Some(&last));
        assert_eq!(monitor.violations(), []);
        (recorder, judgement)
    }

    #[tokio::test]
    async fn honest_transactions_pass() {
        let (recorder, judgement) = judge(Fault::None).await;
        assert_eq!(judgement, Judgement::default());
        assert!(100 < recorder.counts().transactions_aborted, "{:?}", recorder.counts());
    }

    #[tokio::test]
    async fn commits_without_answer_are_no_violation() {
        let (recorder, judgement) = judge(Fault::AnswersNothing).await;
        assert_eq!(judgement, Judgement::default());
        assert_eq!(recorder.counts().transactions, 0);
    }

    #[tokio::test]
    async fn a_planted_loss_is_found() {
        let (_, judgement) = judge(Fault::ForgetsCommits).await;
        assert!(!judgement.lost.is_empty());
    }

    #[tokio::test]
    async fn planted_lost_updates_are_found() {
        let (_, judgement) = judge(Fault::IgnoresConflicts).await;
        assert!(!judgement.lost.is_empty());
    }

    #[tokio::test]
    async fn planted_halves_are_found() {
        let (_, judgement) = judge(Fault::HalvesCommits).await;
        let is_sum = |property: &str| property == "money is neither made nor lost";
        assert!(judgement.anomalies.iter().any(|found| is_sum(found.property)));
        assert!(!judgement.lost.is_empty());
    }

    #[tokio::test]
    async fn planted_commits_of_what_was_refused_are_found() {
        let (_, judgement) = judge(Fault::CommitsWhatItRefuses).await;
        let is_it = |property: &str| property == "what was rolled back never happens";
        assert!(judgement.anomalies.iter().any(|found| is_it(found.property)));
    }

    #[tokio::test]
    async fn a_planted_snapshot_that_moves_is_found() {
        let (_, judgement) = judge(Fault::ReadsNow).await;
        assert!(!judgement.anomalies.is_empty());
    }
}
