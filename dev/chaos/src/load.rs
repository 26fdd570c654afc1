//! The raw workload: concurrent tasks that read and write a small set of keys and record a history.
//!
//! A few hot keys make operations overlap. The remaining keys are numerous enough to span several
//! regions. Every written value is unique, so a read identifies the write it observed. The tasks
//! are spread over several clients, each with its own region cache.

use std::time::Duration;

use bytes::Bytes;
use check::history::{Action, Content, Seen};
use tokio::{sync::watch, task::JoinSet};

use crate::{
    history::Recorder,
    kv::{Answer, Failure, Kv},
    monitor::Monitor,
};

/// The number of hot keys.
const HOT_KEYS: u32 = 4;

/// The total number of keys.
const KEYS: u32 = 64;

/// The request rate and key distribution of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The maximum think time between two operations.
    think_max: Duration,
    /// The additional delay after a failed operation.
    after_failure: Duration,
    /// The interval between id and timestamp requests.
    scheduler_interval: Duration,
    /// Picks the key of an operation.
    draw_key: fn(&mut fastrand::Rng) -> Bytes,
}

impl Profile {
    /// A few hundred operations per second, which overlap but leave CPU time for a cluster.
    pub const CALM: Profile = Profile {
        think_max: Duration::from_millis(24),
        after_failure: Duration::from_millis(10),
        scheduler_interval: Duration::from_millis(20),
        draw_key,
    };

    /// Full speed over more keys, so that every fault of a single store interrupts a write.
    pub const SATURATING: Profile = Profile {
        think_max: Duration::ZERO,
        after_failure: Duration::from_millis(5),
        scheduler_interval: Duration::from_millis(1),
        draw_key: |rng| if rng.u32(0..8) == 0 { hot_key(rng) } else { key(rng.u32(0..6 * KEYS)) },
    };

    /// No pauses, for in-memory fakes.
    pub const NONE: Profile =
        Profile { think_max: Duration::ZERO, after_failure: Duration::ZERO, ..Profile::CALM };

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
    pub unanswered: u64,
    /// The number of rejected calls, excluding transaction conflicts.
    pub refused: u64,
    /// The first few distinct error messages, for the report.
    pub refusals: Vec<String>,
}

/// The maximum number of distinct error messages in a tally.
const REFUSALS_MAX: usize = 3;

impl Tally {
    /// Merges another workload's tally into this one.
    pub fn add(&mut self, other: Tally) {
        self.unanswered += other.unanswered;
        self.refused += other.refused;
        for refusal in other.refusals {
            self.keep(refusal);
        }
    }

    /// Counts a failed call, unless the workload has been stopped.
    pub(crate) fn take(&mut self, result: Answer<()>, stopped: &watch::Receiver<bool>) {
        let (count, why) = match result {
            _ if *stopped.borrow() => return,
            Ok(()) | Err(Failure::Conflict(_)) => return,
            Err(Failure::Refused(why)) => (&mut self.refused, why),
            Err(Failure::Unknown(why)) => (&mut self.unanswered, why),
        };
        *count += 1;
        self.keep(why);
    }

    fn keep(&mut self, refusal: String) {
        if self.refusals.len() < REFUSALS_MAX && !self.refusals.contains(&refusal) {
            self.refusals.push(refusal);
        }
    }
}

/// Awaits `call`. If the workload is stopped first, the call is abandoned as indeterminate.
async fn until_stopped<T>(
    stopped: &mut watch::Receiver<bool>,
    call: impl Future<Output = Answer<T>>,
) -> Answer<T> {
    tokio::select! {
        biased;
        answer = call => answer,
        _ = stopped.wait_for(|stopped| *stopped) => Err(Failure::Unknown("the workload was stopped".into())),
    }
}

/// Requests timestamps and ids until the workload stops.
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
            tally.take(response.map(drop), &stopped);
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
pub fn draw_key(rng: &mut fastrand::Rng) -> Bytes {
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
        let mut who = 0;
        for client in clients {
            for _ in 0..tasks_per_client {
                let task = Task {
                    kv: client.clone(),
                    who,
                    profile,
                    recorder: recorder.clone(),
                    rng: seeds.fork(),
                    stopped: stopped.clone(),
                };
                who += 1;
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

    /// Stops the workload and returns the failures up to this point. In-flight operations are
    /// abandoned as indeterminate.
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
    who: u16,
    profile: Profile,
    recorder: Recorder,
    rng: fastrand::Rng,
    stopped: watch::Receiver<bool>,
}

impl<K: Kv> Task<K> {
    async fn run(mut self) -> Tally {
        let mut tally = Tally::default();
        while !*self.stopped.borrow() {
            let key = (self.profile.draw_key)(&mut self.rng);
            let result = match self.rng.u32(0..100) {
                0..35 => self.put(key).await,
                35..45 => self.delete(key).await,
                45..60 => self.swap(key).await,
                _ => self.read(key).await.map(|_| ()),
            };
            let has_failed = result.is_err();
            tally.take(result, &self.stopped);
            self.profile.pause(&mut self.rng, &mut self.stopped, has_failed).await;
        }
        tally
    }

    async fn read(&mut self, key: Bytes) -> Answer<Option<Content>> {
        let begun = self.recorder.begin(self.who, &key, Action::Read);
        match until_stopped(&mut self.stopped, self.kv.get(key)).await {
            Ok(found) => Ok(self.recorder.read(begun, found.as_deref())),
            Err(failure) => {
                self.recorder.failed(begun, &failure);
                Err(failure)
            }
        }
    }

    async fn put(&mut self, key: Bytes) -> Answer<()> {
        let value = self.recorder.new_value();
        let bytes = Recorder::bytes(&key, value);
        let begun = self.recorder.begin(self.who, &key, Action::Put(value));
        let answer = until_stopped(&mut self.stopped, self.kv.put(key, bytes)).await;
        match &answer {
            Ok(()) => self.recorder.answered(begun, Seen::Nothing),
            Err(failure) => self.recorder.failed(begun, failure),
        }
        answer
    }

    async fn delete(&mut self, key: Bytes) -> Answer<()> {
        let begun = self.recorder.begin(self.who, &key, Action::Delete);
        let answer = until_stopped(&mut self.stopped, self.kv.delete(key)).await;
        match &answer {
            Ok(()) => self.recorder.answered(begun, Seen::Nothing),
            Err(failure) => self.recorder.failed(begun, failure),
        }
        answer
    }

    /// Reads the key, then does a compare-and-swap from that value to a new one.
    async fn swap(&mut self, key: Bytes) -> Answer<()> {
        let Some(expected) = self.read(key.clone()).await? else {
            return Err(Failure::Unknown("corrupt value".into()));
        };
        let new = self.recorder.new_value();
        let previous = expected.map(|value| Recorder::bytes(&key, value));
        let bytes = Recorder::bytes(&key, new);
        let begun = self.recorder.begin(self.who, &key, Action::Swap { expected, new });
        let swap = self.kv.compare_and_swap(key.clone(), previous, bytes);
        match until_stopped(&mut self.stopped, swap).await {
            Ok(swapped) => {
                let Some(held) = self.recorder.held(&key, swapped.previous.as_deref()) else {
                    return Ok(());
                };
                if swapped.done != (held == expected) {
                    self.recorder.report(format!(
                        "compare-and-swap from {expected:?} to {new} returned success={}, but the previous value was {held:?}",
                        swapped.done
                    ));
                }
                self.recorder.answered(begun, Seen::Was(held));
                Ok(())
            }
            Err(failure) => {
                self.recorder.failed(begun, &failure);
                Err(failure)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        history::Judgement,
        kv::fake::{Fake, Fault},
        monitor::Violation,
        verify::{Pending, read_back},
    };

    /// Runs 6,000 operations against a fake with `fault`, reads all keys back, and runs the
    /// checkers.
    async fn judge(fault: Fault) -> (Recorder, Monitor, Judgement) {
        let kv = Fake::new(fault);
        let monitor = Monitor::default();
        let recorder = Recorder::new(monitor.clone());
        let load =
            RawLoad::start(&[kv.clone(), kv.clone()], 4, &recorder, &monitor, Profile::NONE, 7);
        while recorder.counts().operations < 6_000 {
            tokio::task::yield_now().await;
        }
        load.stop().await;
        // Scans are compared with gets only for keys that have no pending writes.
        let pending = if fault == Fault::ScansBadly { Pending::Final } else { Pending::MayApply };
        let last = read_back(&kv, &recorder, pending).await.unwrap();
        let judgement = recorder.judge(&last);
        (recorder, monitor, judgement)
    }

    #[tokio::test]
    async fn an_honest_cluster_passes() {
        let (recorder, monitor, judgement) = judge(Fault::None).await;
        assert_eq!((judgement.lost, judgement.unexplained), (0, 0), "{judgement:?}");
        assert_eq!(monitor.violations(), []);
        assert!(recorder.counts().acknowledged_writes > 1_000, "{:?}", recorder.counts());
    }

    #[tokio::test]
    async fn a_planted_loss_is_found() {
        let (_, _, judgement) = judge(Fault::DropsPuts).await;
        assert!(0 < judgement.unexplained, "{judgement:?}");
        assert!(0 < judgement.lost, "{judgement:?}");
    }

    #[tokio::test]
    async fn dropped_deletes_are_found() {
        let (_, _, judgement) = judge(Fault::DropsDeletes).await;
        assert!(0 < judgement.unexplained, "{judgement:?}");
    }

    #[tokio::test]
    async fn a_scan_that_omits_keys_is_found() {
        let (_, monitor, _) = judge(Fault::ScansBadly).await;
        assert!(
            monitor.violations().iter().any(|v| v.to_string().contains("scan and get disagree"))
        );
    }

    #[tokio::test]
    async fn repeated_ids_and_timestamps_are_found() {
        let repeated_id: fn(&Violation) -> bool = |v| matches!(v, Violation::IdTwice { .. });
        let stopped_time: fn(&Violation) -> bool = |v| matches!(v, Violation::TimeWentBack { .. });
        for (fault, is_expected) in
            [(Fault::RepeatsIds, repeated_id), (Fault::StopsTime, stopped_time)]
        {
            let monitor = Monitor::default();
            let recorder = Recorder::new(monitor.clone());
            let load =
                RawLoad::start(&[Fake::new(fault)], 0, &recorder, &monitor, Profile::NONE, 7);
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
    async fn a_planted_stale_read_is_found() {
        let (_, _, judgement) = judge(Fault::ReadsStale).await;
        assert!(0 < judgement.unexplained, "{judgement:?}");
    }

    #[tokio::test]
    async fn a_planted_blind_swap_is_found() {
        let (_, _, judgement) = judge(Fault::SwapsBlindly).await;
        assert!(0 < judgement.unexplained, "{judgement:?}");
    }

    #[tokio::test]
    async fn writes_without_answer_are_no_violation() {
        let (recorder, _, judgement) = judge(Fault::AnswersNothing).await;
        assert_eq!((judgement.lost, judgement.unexplained), (0, 0), "{judgement:?}");
        assert!(recorder.counts().unknown > 500, "{:?}", recorder.counts());
    }
}
