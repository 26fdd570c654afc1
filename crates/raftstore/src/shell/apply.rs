//! The thread that applies committed entries.
//!
//! The poll thread applies short work itself when nothing was handed over that is not done yet, so that work is always
//! done in the order in which it was given.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use runtime::Clock;
use types::{Histogram, PeerId};

use super::inbox::{Inbox, Mail};
use crate::{
    apply::{Applied, Applier, Machine, Task},
    error::Result,
    snapshot::{Descriptor, Snapshots},
    store::Input,
};

/// Entries of one piece of work that the poll thread does itself, and bytes of them; a small entry costs a few microseconds.
const INLINE_ENTRIES: usize = 64;
const INLINE_BYTES: usize = 64 << 10;

/// Something to apply.
#[derive(Debug)]
pub(super) enum Work {
    Task(Task),
    /// A snapshot that was received; its file is opened by who applies it.
    Install {
        peer_id: PeerId,
        descriptor: Descriptor,
    },
}

impl Work {
    /// What it costs, in entries and their bytes; `None`: as long as it takes.
    fn cost(&self) -> Option<(usize, usize)> {
        match self {
            Work::Task(Task::Entries { entries, .. }) => {
                Some((entries.len(), entries.iter().map(|entry| entry.data.len()).sum()))
            }
            Work::Task(Task::Register { .. } | Task::ForceLeader { .. }) => Some((0, 0)),
            Work::Task(
                Task::Install { .. }
                | Task::Destroy { .. }
                | Task::CreateEmpty { .. }
                | Task::Sweep { .. },
            )
            | Work::Install { .. } => None,
        }
    }
}

/// Whether the poll thread may do this itself.
pub(super) fn is_short(work: &[Work]) -> bool {
    let sum =
        |(entries, bytes), (more_entries, more_bytes)| (entries + more_entries, bytes + more_bytes);
    let cost = work.iter().try_fold((0, 0), |cost, work| Some(sum(cost, work.cost()?)));
    cost.is_some_and(|(entries, bytes)| entries <= INLINE_ENTRIES && bytes <= INLINE_BYTES)
}

#[derive(Debug, Default)]
struct Asked {
    work: Vec<Work>,
    end: bool,
}

/// The applier, and what waits for it.
#[derive(Debug)]
pub(super) struct ApplyWorker<M: Machine> {
    applier: Mutex<Applier<M>>,
    snapshots: Snapshots,
    asked: Mutex<Asked>,
    bell: Condvar,
    clock: Arc<dyn Clock>,
    took: Arc<Mutex<Histogram<24>>>,
}

impl<M: Machine> ApplyWorker<M> {
    pub(super) fn new(
        applier: Applier<M>,
        snapshots: Snapshots,
        clock: Arc<dyn Clock>,
    ) -> ApplyWorker<M> {
        let (asked, bell, took) = (Mutex::default(), Condvar::new(), Arc::default());
        ApplyWorker { applier: Mutex::new(applier), snapshots, asked, bell, clock, took }
    }

    /// Pieces of work by the microseconds that they took, as they grow.
    pub(super) fn took(&self) -> Arc<Mutex<Histogram<24>>> {
        Arc::clone(&self.took)
    }

    /// Does it on the caller's thread, which knows that nothing is being done by the other.
    pub(super) fn apply(&self, work: Vec<Work>) -> Result<Vec<Applied<M::Answer>>> {
        let task = |work| match work {
            Work::Task(task) => Ok(task),
            Work::Install { peer_id, descriptor } => {
                let source = self.snapshots.source(&descriptor)?;
                let Descriptor { region, applied, .. } = descriptor;
                Ok(Task::Install { peer_id, region, applied, source })
            }
        };
        let began = self.clock.monotonic();
        let tasks = work.into_iter().map(task).collect::<Result<Vec<Task>>>()?;
        let applied = self.applier.lock().unwrap_or_else(PoisonError::into_inner).apply(tasks);
        let took = self.clock.monotonic().saturating_sub(began);
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.took.lock().unwrap_or_else(PoisonError::into_inner).add(micros);
        applied
    }

    /// Has the thread do it. It says [`Input::Applied`] once for everything that it takes at once.
    pub(super) fn ask(&self, work: Vec<Work>) {
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.work.extend(work);
        drop(asked);
        self.bell.notify_one();
    }

    pub(super) fn end(&self) {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).end = true;
        self.bell.notify_one();
    }

    /// The body of the thread.
    pub(super) fn run<W>(&self, inbox: &Arc<Inbox<M::Answer, W>>) {
        loop {
            let work = {
                let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
                while asked.work.is_empty() && !asked.end {
                    asked = self.bell.wait(asked).unwrap_or_else(PoisonError::into_inner);
                }
                if asked.end {
                    return;
                }
                std::mem::take(&mut asked.work)
            };
            let pieces = work.len();
            match self.apply(work) {
                Ok(applied) => {
                    inbox.done(Mail::Applied { applied: Input::Applied(applied), pieces })
                }
                Err(error) => {
                    inbox.fail(error);
                    return;
                }
            }
        }
    }
}
