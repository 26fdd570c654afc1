//! The raw workload: concurrent tasks that read and write a small set of keys and record a history.
//!
//! A few hot keys ensure that concurrent operations hit the same key. There are enough other keys
//! to span several regions. Every written value is unique, so the value returned by a read
//! identifies the write that produced it. The tasks are spread over several clients, and each
//! client has its own region cache.

use std::time::Duration;

use bytes::Bytes;
use check::history::{Action, Content, Observation};
use tokio::{sync::watch, task::JoinSet, time::Instant};

use crate::{
    history::Recorder,
    kv::{CallResult, Failure, Kv},
    monitor::Monitor,
};

/// The number of hot keys.
const HOT_KEYS: u32 = 4;

/// The total number of keys.
pub(crate) const KEYS: u32 = 64;

/// The request rate and key distribution of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The maximum think time between two operations.
    think_max: Duration,
    /// The additional delay after a failed operation.
    after_failure: Duration,
    /// The interval between ID and timestamp requests.
    scheduler_interval: Duration,
    /// The delay between a probe client's requests.
    pub(crate) probe_interval: Duration,
    /// The interval between direct reads to each store.
    pub(crate) read_interval: Duration,
    /// The interval between direct requests to each scheduler member.
    pub(crate) poll_interval: Duration,
    /// The delay between the writes of large values, in a run with lasting faults.
    pub(crate) bulk_interval: Duration,
    /// Picks the key of an operation.
    pick_key: fn(&mut fastrand::Rng) -> Bytes,
}

impl Profile {
    /// A moderate load of a few hundred operations per second. The rate is high enough to produce
    /// concurrent operations, and low enough to leave CPU time for the cluster's processes.
    pub const MODERATE: Profile = Profile {
        think_max: Duration::from_millis(24),
        after_failure: Duration::from_millis(10),
        scheduler_interval: Duration::from_millis(20),
        probe_interval: Duration::from_millis(10),
        read_interval: Duration::from_millis(25),
        poll_interval: Duration::from_millis(50),
        bulk_interval: Duration::from_millis(25),
        pick_key,
    };

    /// A load without think time over a larger key set, for one-store mode. Writes are always in
    /// flight, so every fault interrupts a write.
    pub const SATURATING: Profile = Profile {
        think_max: Duration::ZERO,
        after_failure: Duration::from_millis(5),
        scheduler_interval: Duration::from_millis(1),
        pick_key: |rng| if rng.u32(0..8) == 0 { hot_key(rng) } else { key(rng.u32(0..6 * KEYS)) },
        ..Profile::MODERATE
    };

    /// A load without any delays, for tests against in-memory fakes.
    pub const NO_DELAY: Profile =
        Profile { think_max: Duration::ZERO, after_failure: Duration::ZERO, ..Profile::MODERATE };

    /// Returns this profile with `percent` of its maximum request rate.
    #[must_use]
    pub fn scaled(self, percent: u32) -> Profile {
        let scale = |delay: Duration| delay * 100 / percent;
        Profile {
            think_max: scale(self.think_max),
            scheduler_interval: scale(self.scheduler_interval),
            probe_interval: scale(self.probe_interval),
            read_interval: scale(self.read_interval),
            poll_interval: scale(self.poll_interval),
            bulk_interval: scale(self.bulk_interval),
            ..self
        }
    }

    /// Sleeps for the think time after an operation. Returns early if the workload is stopped.
    pub(crate) async fn pause(
        &self,
        rng: &mut fastrand::Rng,
        stopped: &mut watch::Receiver<bool>,
        has_failed: bool,
    ) {
        let mut pause = self.think_max.mul_f64(rng.f64());
        if has_failed {
            pause += self.after_failure;
        }
        if pause.is_zero() {
            tokio::task::yield_now().await;
            return;
        }
        let _ = until_stopped(stopped, async {
            tokio::time::sleep(pause).await;
            Ok(())
        })
        .await;
    }
}

/// The failures that a workload's tasks encountered.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The number of indeterminate calls.
    pub indeterminate: u64,
    /// The number of rejected calls, excluding transaction conflicts.
    pub rejected: u64,
    /// The first few distinct error messages, for the report.
    pub errors: Vec<String>,
    /// The latency of the slowest raw request, including the client's retries.
    pub latency_max: Duration,
}

/// The maximum number of distinct error messages in a tally.
const ERRORS_MAX: usize = 3;

impl Tally {
    /// Adds the counts and error messages of `other` to this tally.
    pub fn add(&mut self, other: Tally) {
        self.indeterminate += other.indeterminate;
        self.rejected += other.rejected;
        self.latency_max = self.latency_max.max(other.latency_max);
        for error in other.errors {
            self.add_error(error);
        }
    }

    /// Counts a failed call, unless the workload has been stopped.
    pub(crate) fn record(&mut self, result: CallResult<()>, stopped: &watch::Receiver<bool>) {
        let (count, reason) = match result {
            _ if *stopped.borrow() => return,
            Ok(()) | Err(Failure::Conflict(_)) => return,
            Err(Failure::Rejected(reason)) => (&mut self.rejected, reason),
            Err(Failure::Unknown(reason)) => (&mut self.indeterminate, reason),
        };
        *count += 1;
        self.add_error(reason);
    }

    fn add_error(&mut self, error: String) {
        if self.errors.len() < ERRORS_MAX && !self.errors.contains(&error) {
            self.errors.push(error);
        }
    }
}

/// Awaits `call`. If the workload is stopped first, the call is abandoned as indeterminate.
async fn until_stopped<T>(
    stopped: &mut watch::Receiver<bool>,
    call: impl Future<Output = CallResult<T>>,
) -> CallResult<T> {
    tokio::select! {
        biased;
        result = call => result,
        _ = stopped.wait_for(|stopped| *stopped) => Err(Failure::Unknown("the workload was stopped".into())),
    }
}

/// Requests timestamps and IDs until the workload stops.
async fn poll_scheduler(
    kv: impl Kv,
    monitor: Monitor,
    interval: Duration,
    mut stopped: watch::Receiver<bool>,
) -> Tally {
    let mut tally = Tally::default();
    while !*stopped.borrow() {
        let timestamp = until_stopped(&mut stopped, monitor.timestamp(kv.timestamp())).await;
        let id = until_stopped(&mut stopped, monitor.id(kv.id())).await;
        for response in [timestamp, id] {
            tally.record(response.map(drop), &stopped);
        }
        let _ = tokio::time::timeout(interval, stopped.wait_for(|stopped| *stopped)).await;
    }
    tally
}

/// Returns the key with the given number. Keys sort by number.
pub fn key(number: u32) -> Bytes {
    format!("chaos/k/{:03}", number).into()
}

/// Picks a hot key with probability 0.5, and otherwise a uniformly random key.
pub fn pick_key(rng: &mut fastrand::Rng) -> Bytes {
    // The hot keys are evenly spaced, so that they fall into different regions.
    if rng.bool() { hot_key(rng) } else { key(rng.u32(0..KEYS)) }
}

/// Picks a random hot key.
pub fn hot_key(rng: &mut fastrand::Rng) -> Bytes {
    key(rng.u32(0..HOT_KEYS) * (KEYS / HOT_KEYS))
}

/// A running raw workload.
#[derive(Debug)]
pub struct RawLoad {
    stop: watch::Sender<bool>,
    tasks: JoinSet<Tally>,
}

impl RawLoad {
    /// Starts `tasks_per_client` tasks for each client. `seed` determines the operations but not
    /// their interleaving.
    pub fn start<K: Kv>(
        clients: &[K],
        tasks_per_client: u16,
        recorder: &Recorder,
        monitor: &Monitor,
        profile: Profile,
        seed: u64,
    ) -> RawLoad {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        let mut seeds = fastrand::Rng::with_seed(seed);
        let mut task_id = 0;

        for client in clients {
            for _ in 0..tasks_per_client {
                let task = Task {
                    kv: client.clone(),
                    task_id,
                    profile,
                    recorder: recorder.clone(),
                    rng: seeds.fork(),
                    stopped: stopped.clone(),
                    latency_max: Duration::ZERO,
                };
                task_id += 1;
                tasks.spawn(task.run());
            }
        }

        if let Some(client) = clients.first() {
            tasks.spawn(poll_scheduler(
                client.clone(),
                monitor.clone(),
                profile.scheduler_interval,
                stopped,
            ));
        }
        RawLoad { stop, tasks }
    }

    /// Stops the workload and returns the failures that occurred before this call. In-flight
    /// operations are abandoned as indeterminate.
    pub async fn stop(mut self) -> Tally {
        self.stop.send_replace(true);
        let mut tally = Tally::default();
        while let Some(done) = self.tasks.join_next().await {
            tally.add(done.expect("workload task panicked"));
        }
        tally
    }
}

struct Task<K> {
    kv: K,
    task_id: u16,
    profile: Profile,
    recorder: Recorder,
    rng: fastrand::Rng,
    stopped: watch::Receiver<bool>,
    latency_max: Duration,
}

impl<K: Kv> Task<K> {
    async fn run(mut self) -> Tally {
        let mut tally = Tally::default();
        while !*self.stopped.borrow() {
            let key = (self.profile.pick_key)(&mut self.rng);
            let result = match self.rng.u32(0..100) {
                0..35 => self.put(key).await,
                35..45 => self.delete(key).await,
                45..60 => self.swap(key).await,
                _ => self.read(key).await.map(|_| ()),
            };
            let has_failed = result.is_err();
            tally.record(result, &self.stopped);
            self.profile.pause(&mut self.rng, &mut self.stopped, has_failed).await;
        }
        Tally { latency_max: self.latency_max, ..tally }
    }

    /// Sends one request and records its latency.
    async fn call<T, F>(&mut self, request: impl FnOnce(K) -> F) -> CallResult<T>
    where
        F: Future<Output = CallResult<T>>,
    {
        let begin = Instant::now();
        let result = until_stopped(&mut self.stopped, request(self.kv.clone())).await;
        self.latency_max = self.latency_max.max(begin.elapsed());
        result
    }

    async fn read(&mut self, key: Bytes) -> CallResult<Option<Content>> {
        let invocation = self.recorder.invoke(self.task_id, &key, Action::Read);
        match self.call(|kv| async move { kv.get(key).await }).await {
            Ok(found) => Ok(self.recorder.read(invocation, found.as_deref())),
            Err(failure) => {
                self.recorder.failed(invocation, &failure);
                Err(failure)
            }
        }
    }

    async fn put(&mut self, key: Bytes) -> CallResult<()> {
        let value = self.recorder.new_value();
        let bytes = Recorder::bytes(&key, value);
        let invocation = self.recorder.invoke(self.task_id, &key, Action::Put(value));
        let result = self.call(|kv| async move { kv.put(key, bytes).await }).await;
        match &result {
            Ok(()) => self.recorder.completed(invocation, Observation::Nothing),
            Err(failure) => self.recorder.failed(invocation, failure),
        }
        result
    }

    async fn delete(&mut self, key: Bytes) -> CallResult<()> {
        let invocation = self.recorder.invoke(self.task_id, &key, Action::Delete);
        let result = self.call(|kv| async move { kv.delete(key).await }).await;
        match &result {
            Ok(()) => self.recorder.completed(invocation, Observation::Nothing),
            Err(failure) => self.recorder.failed(invocation, failure),
        }
        result
    }

    /// Reads the key, then does a compare-and-swap from the value that was read to a new value.
    async fn swap(&mut self, key: Bytes) -> CallResult<()> {
        let Some(expected) = self.read(key.clone()).await? else {
            return Err(Failure::Unknown("corrupt value".into()));
        };

        let new = self.recorder.new_value();
        let previous = expected.map(|value| Recorder::bytes(&key, value));
        let bytes = Recorder::bytes(&key, new);
        let invocation = self.recorder.invoke(self.task_id, &key, Action::Swap { expected, new });
        let target = key.clone();
        let swap = |kv: K| async move { kv.compare_and_swap(target, previous, bytes).await };

        match self.call(swap).await {
            Ok(swapped) => {
                let Some(content) = self.recorder.decode_value(&key, swapped.previous.as_deref())
                else {
                    return Ok(());
                };
                if swapped.succeeded != (content == expected) {
                    self.recorder.report(format!(
                        "compare-and-swap from {expected:?} to {new} returned success={}, but the \
                         previous value was {content:?}",
                        swapped.succeeded
                    ));
                }
                self.recorder.completed(invocation, Observation::Equals(content));
                Ok(())
            }
            Err(failure) => {
                self.recorder.failed(invocation, &failure);
                Err(failure)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        history::RawCheckResult,
        kv::fake::{Fake, Fault},
        monitor::Violation,
        verify::{Pending, read_back},
    };

    /// Runs 6,000 operations against a fake with `fault`, reads all keys back, and runs the
    /// checkers.
    async fn run_and_check(fault: Fault) -> (Recorder, Monitor, RawCheckResult) {
        let kv = Fake::new(fault);
        let monitor = Monitor::default();
        let recorder = Recorder::new(monitor.clone());
        let load =
            RawLoad::start(&[kv.clone(), kv.clone()], 4, &recorder, &monitor, Profile::NO_DELAY, 7);

        let finished = async {
            while recorder.counts().operations < 6_000 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), finished)
            .await
            .expect("the load should finish");
        load.stop().await;
        // Scans are compared with gets only for keys that have no pending writes.
        let pending =
            if fault == Fault::OmitsScanKeys { Pending::Final } else { Pending::MayApply };
        let last = read_back(&kv, &recorder, pending).await.unwrap();
        let verdict = recorder.check(&last);
        (recorder, monitor, verdict)
    }

    #[tokio::test]
    async fn correct_store_passes() {
        let (recorder, monitor, verdict) = run_and_check(Fault::None).await;
        assert_eq!((verdict.lost, verdict.nonlinearizable), (0, 0), "{verdict:?}");
        assert_eq!(monitor.violations(), []);
        assert!(recorder.counts().acknowledged_writes > 1_000, "{:?}", recorder.counts());
    }

    #[tokio::test]
    async fn detects_dropped_puts() {
        let (_, _, verdict) = run_and_check(Fault::DropsPuts).await;
        assert!(verdict.nonlinearizable > 0, "{verdict:?}");
        assert!(verdict.lost > 0, "{verdict:?}");
    }

    #[tokio::test]
    async fn detects_dropped_deletes() {
        let (_, _, verdict) = run_and_check(Fault::DropsDeletes).await;
        assert!(verdict.nonlinearizable > 0, "{verdict:?}");
    }

    #[tokio::test]
    async fn detects_scan_that_omits_keys() {
        let (_, monitor, _) = run_and_check(Fault::OmitsScanKeys).await;
        assert!(
            monitor.violations().iter().any(|v| v.to_string().contains("scan and get disagree"))
        );
    }

    #[tokio::test]
    async fn detects_duplicate_ids_and_timestamps() {
        let repeated_id: fn(&Violation) -> bool = |v| matches!(v, Violation::DuplicateId { .. });
        let repeated_timestamp: fn(&Violation) -> bool =
            |v| matches!(v, Violation::TimestampRegression { .. });
        for (fault, is_expected) in
            [(Fault::RepeatsIds, repeated_id), (Fault::RepeatsTimestamps, repeated_timestamp)]
        {
            let monitor = Monitor::default();
            let recorder = Recorder::new(monitor.clone());
            let load =
                RawLoad::start(&[Fake::new(fault)], 0, &recorder, &monitor, Profile::NO_DELAY, 7);

            let found = async {
                while !monitor.violations().iter().any(is_expected) {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), found).await.unwrap();
            load.stop().await;
        }
    }

    #[tokio::test]
    async fn detects_stale_reads() {
        let (_, _, verdict) = run_and_check(Fault::ReadsStale).await;
        assert!(verdict.nonlinearizable > 0, "{verdict:?}");
    }

    #[tokio::test]
    async fn detects_unconditional_compare_and_swap() {
        let (_, _, verdict) = run_and_check(Fault::SwapsBlindly).await;
        assert!(verdict.nonlinearizable > 0, "{verdict:?}");
    }

    #[tokio::test]
    async fn indeterminate_writes_are_not_violations() {
        let (recorder, _, verdict) = run_and_check(Fault::IndeterminateWrites).await;
        assert_eq!((verdict.lost, verdict.nonlinearizable), (0, 0), "{verdict:?}");
        assert!(recorder.counts().unknown > 500, "{:?}", recorder.counts());
    }
}
