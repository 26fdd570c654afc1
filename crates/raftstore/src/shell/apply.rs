//! The thread that applies committed entries.
//!
//! The poll thread applies small batches inline. To preserve the submission order, it does so only
//! while the apply thread has no outstanding work.

use std::{sync::Arc, time::Duration};

use engine::Engine;
use raft::Entry;
use runtime::Clock;
use types::{
    Histogram, PeerId,
    sync::{Condvar, Mutex},
};

use super::{
    inbox::{Inbox, InboxItem},
    jobs::{Job, JobQueues},
};
use crate::{
    apply::{Applied, Applier, StateMachine, Task},
    command::Payload,
    error::Result,
    snapshot::{Descriptor, Snapshots},
    store::Input,
};

/// The maximum number of entries and bytes that the poll thread applies inline. Applying a small
/// entry takes a few microseconds.
const INLINE_ENTRIES: usize = 128;
const INLINE_BYTES: usize = 64 << 10;

/// An upper bound on the write buffer space that one byte of an entry takes. The engine charges a
/// fixed overhead for each key, which dominates if the keys are short.
const BUFFER_BYTES_PER_BYTE: usize = 8;

/// The maximum time for which committed writes stay unapplied while no request is pending.
const APPLY_DELAY_MAX: Duration = Duration::from_millis(10);

/// A work item for the apply thread.
#[derive(Debug)]
pub(super) enum Work {
    Task(Task),
    /// A received snapshot to install. The applying thread opens the file.
    Install {
        peer_id: PeerId,
        descriptor: Descriptor,
    },
}

impl Work {
    pub(super) fn task(&self) -> Option<&Task> {
        if let Work::Task(task) = self { Some(task) } else { None }
    }

    /// Returns the size of the work item as an entry count and a byte count, or `None` if the item
    /// can take arbitrarily long.
    fn cost<M: StateMachine>(&self) -> Option<(usize, usize)> {
        let is_slow = |entry: &Entry| Payload::command_of(&entry.data).is_some_and(M::is_slow);
        match self {
            Work::Task(Task::Entries { entries, .. }) if entries.iter().any(is_slow) => None,
            Work::Task(Task::Entries { entries, .. }) => {
                Some((entries.len(), entries.iter().map(|entry| entry.data.len()).sum()))
            }
            Work::Task(Task::Register { .. }) => Some((0, 0)),
            Work::Task(
                Task::Install { .. }
                | Task::Finish(_)
                | Task::Prefetched
                | Task::ForceLeader { .. }
                | Task::Destroy { .. }
                | Task::CreateEmpty { .. }
                | Task::Sweep { .. }
                | Task::ShortenPromise { .. }
                | Task::CompactTombstones(_)
                | Task::SaveWitnessedMarks(_)
                | Task::BoundForgottenIds(_),
            )
            | Work::Install { .. } => None,
        }
    }
}

/// Defers the writes that no request waits for, so that a follower acknowledges its new entries
/// first, and applies in larger batches.
#[derive(Debug, Default)]
pub struct ApplyDelay {
    deadline: Option<Duration>,
}

impl ApplyDelay {
    /// Returns the time at which the deferred work is due.
    pub fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Returns whether the caller must now apply its non-empty `work`. `None` stands for a snapshot.
    pub fn is_due<'a>(
        &mut self,
        work: impl Iterator<Item = Option<&'a Task>>,
        pending_requests: usize,
        clock: &dyn Clock,
    ) -> bool {
        if pending_requests == 0 && can_defer(work) {
            let now = clock.monotonic();
            if now < *self.deadline.get_or_insert(now + APPLY_DELAY_MAX) {
                return false;
            }
        }
        self.deadline = None;
        true
    }
}

/// Returns whether `work` consists of so few writes that it may wait for more. Applying them together
/// saves cache misses and engine writes.
fn can_defer<'a>(work: impl Iterator<Item = Option<&'a Task>>) -> bool {
    let mut count = 0;
    let mut bytes = 0;
    for item in work {
        let Some(Task::Entries { entries, .. }) = item else { return false };
        for entry in entries {
            count += 1;
            bytes += entry.data.len();
            if !Payload::is_write(entry) || count > INLINE_ENTRIES / 2 || bytes > INLINE_BYTES / 2 {
                return false;
            }
        }
    }
    true
}

/// Returns whether `work` is small enough for the poll thread, and would not wait for the engine.
pub(super) fn can_apply_inline<M: StateMachine>(work: &[Work], engine: &dyn Engine) -> bool {
    let mut entries = 0;
    let mut bytes = 0;
    for item in work {
        let Some((item_entries, item_bytes)) = item.cost::<M>() else { return false };
        entries += item_entries;
        bytes += item_bytes;
    }
    entries <= INLINE_ENTRIES
        && bytes <= INLINE_BYTES
        && !engine.would_block(bytes * BUFFER_BYTES_PER_BYTE)
}

#[derive(Debug, Default)]
struct WorkQueue {
    work: Vec<Work>,
    stop: bool,
}

/// The applier and its work queue.
#[derive(Debug)]
pub(super) struct ApplyWorker<M: StateMachine> {
    applier: Mutex<Applier<M>>,
    snapshots: Snapshots,
    jobs: JobQueues,
    queue: Mutex<WorkQueue>,
    condvar: Condvar,
    clock: Arc<dyn Clock>,
    durations: Arc<Mutex<Histogram<24>>>,
}

impl<M: StateMachine> ApplyWorker<M> {
    pub(super) fn new(
        applier: Applier<M>,
        snapshots: Snapshots,
        jobs: JobQueues,
        clock: Arc<dyn Clock>,
    ) -> ApplyWorker<M> {
        let queue = Mutex::default();
        let condvar = Condvar::new();
        let durations = Arc::default();
        let applier = Mutex::new(applier);
        ApplyWorker { applier, snapshots, jobs, queue, condvar, clock, durations }
    }

    /// Returns the shared histogram of apply durations, in microseconds.
    pub(super) fn durations(&self) -> Arc<Mutex<Histogram<24>>> {
        Arc::clone(&self.durations)
    }

    /// Applies `work` on the calling thread. The caller must ensure that no other thread is
    /// applying.
    pub(super) fn apply(&self, work: Vec<Work>) -> Result<Vec<Applied<M::Response>>> {
        let task = |work| match work {
            Work::Task(task) => task,
            Work::Install { peer_id, descriptor } => {
                self.snapshots.install_task(peer_id, descriptor)
            }
        };

        let start = self.clock.monotonic();
        let mut applier = self.applier.lock();
        let applied = applier.apply(work.into_iter().map(task))?;
        for job in applier.take_jobs() {
            self.jobs.submit(Job::Range(job));
        }
        if let Some(prefetch) = applier.take_prefetch() {
            self.jobs.submit(Job::Prefetch(prefetch));
        }

        let elapsed = self.clock.monotonic().saturating_sub(start);
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.durations.lock().add(micros);
        Ok(applied)
    }

    /// Queues `work` for the apply thread, which delivers one [`Input::Applied`] for each batch
    /// that it dequeues.
    pub(super) fn submit(&self, work: Vec<Work>) {
        let mut queue = self.queue.lock();
        queue.work.extend(work);
        drop(queue);
        self.condvar.notify_one();
    }

    pub(super) fn stop(&self) {
        self.queue.lock().stop = true;
        self.condvar.notify_one();
    }

    /// Runs the apply thread until it is stopped or fails.
    pub(super) fn run<W>(&self, inbox: &Arc<Inbox<M::Response, W>>) {
        while self.wait_for_work() {
            if let Err(error) = self.step(inbox) {
                return inbox.fail(error);
            }
        }
    }

    /// Applies the queued work, if there is any.
    pub(super) fn step<W>(&self, inbox: &Inbox<M::Response, W>) -> Result<()> {
        let work = std::mem::take(&mut self.queue.lock().work);
        let count = work.len();
        if count > 0 {
            let applied = Input::Applied(self.apply(work)?);
            inbox.push_unbounded(InboxItem::Applied { applied, count });
        }
        Ok(())
    }

    /// Blocks until work is queued. Returns false if the thread must stop.
    fn wait_for_work(&self) -> bool {
        let mut queue = self.queue.lock();
        while queue.work.is_empty() && !queue.stop {
            queue = self.condvar.wait(queue);
        }
        !queue.stop
    }
}
