//! The state of a running job: its time slice, its CPU slot and its waits for the disk.

use std::{
    cell::RefCell,
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use types::sync::Mutex;

use super::{Length, Shared, TIME_SLICE};
use crate::{
    blocking::{self, OnDrop},
    task,
};

thread_local! {
    /// The permit of the job that this thread runs.
    static CURRENT: RefCell<Option<Arc<Permit>>> = const { RefCell::new(None) };
}

/// A running job's permission to use a pool thread.
pub struct Permit {
    shared: Arc<Shared>,
    is_cancelled: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Only the job's own thread takes this lock.
    progress: Mutex<Progress>,
}

struct Progress {
    length: Length,
    /// The start of the job, moved forward by the waits during which it held no slot.
    started: Duration,
    /// The job's age when it last allowed preemption, in units of `task::LOW_PRIORITY_SLICE`.
    cpu_slices: u128,
    /// Whether another thread may use the job's slot while the job waits.
    has_spare: bool,
    disk_time: Duration,
    disk_waits: u32,
}

pub(super) fn is_in_job() -> bool {
    CURRENT.with_borrow(Option::is_some)
}

/// Calls `io`, and lets another job use this thread's CPU slot meanwhile. Returns `None` instead if
/// this thread's job must stop. Outside of a pool, it only calls `io`.
pub fn wait_for_disk<T>(io: impl FnOnce() -> T) -> Option<T> {
    let Some(permit) = CURRENT.with_borrow(Clone::clone) else { return Some(io()) };
    blocking::set_cold(true);

    let has_slot = permit.progress.lock().length != Length::Cold;
    if permit.must_stop() || (has_slot && !permit.may_continue()) {
        return None;
    }

    let has_left = has_slot && permit.leave_slot();
    let start = permit.shared.clock.monotonic();
    let _resume = OnDrop(|| {
        let waited = permit.shared.clock.monotonic().saturating_sub(start);
        let mut progress = permit.progress.lock();
        progress.disk_time += waited;
        progress.disk_waits = progress.disk_waits.saturating_add(1);
        if has_left || !has_slot {
            progress.started += waited;
        }

        // The job does not wait for a slot, or each of its reads could wait for a whole long job.
        if has_left {
            let mut state = permit.shared.state.lock();
            state.running[progress.length as usize] += 1;
            permit.shared.check_counts(&state);
        }
    });
    Some(io())
}

impl Permit {
    /// Runs a job that the pool has counted as running, and then frees its slot.
    pub(super) fn scope(shared: &Arc<Shared>, length: Length, job: impl FnOnce(&Arc<Permit>)) {
        let started = shared.clock.monotonic();
        let progress = Progress {
            length,
            started,
            cpu_slices: 0,
            has_spare: false,
            disk_time: Duration::ZERO,
            disk_waits: 0,
        };
        let permit = Arc::new(Permit {
            shared: Arc::clone(shared),
            is_cancelled: OnceLock::new(),
            progress: Mutex::new(progress),
        });

        CURRENT.set(Some(Arc::clone(&permit)));
        blocking::set_cold(length == Length::Cold);
        job(&permit);
        CURRENT.set(None);

        let progress = permit.progress.lock();
        let mut state = shared.state.lock();
        state.leave_slot(progress.length);
        state.statistics.running -= 1;
        state.spares -= usize::from(progress.has_spare);
        shared.check_counts(&state);
    }

    /// Makes the job stop once `is_cancelled` returns true. Only the first call has an effect.
    pub fn cancel_if(&self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) {
        self.is_cancelled.get_or_init(|| Box::new(is_cancelled));
    }

    /// Returns true if the job may keep running. Returns false if it is cancelled, if the pool has
    /// stopped, or if the job has used up its time slice and no more long jobs may run. Each call
    /// reads the clock.
    pub fn may_continue(&self) -> bool {
        if self.must_stop() {
            return false;
        }

        let mut progress = self.progress.lock();
        let age = self.shared.clock.monotonic().saturating_sub(progress.started);

        // Allow preemption at most once per CPU slice, because it takes a system call.
        let slices = age.as_micros() / task::LOW_PRIORITY_SLICE.as_micros();
        if slices > progress.cpu_slices {
            progress.cpu_slices = slices;
            task::allow_preemption();
        }
        if progress.length == Length::Long || age < TIME_SLICE {
            return true;
        }

        let mut state = self.shared.state.lock();
        let is_promoted = progress.length == Length::Unknown
            && state.running[Length::Long as usize] < self.shared.long_max();
        if is_promoted {
            state.leave_slot(Length::Unknown);
            state.running[Length::Long as usize] += 1;
            progress.length = Length::Long;
        }
        is_promoted
    }

    /// Returns how long the job has waited for the disk.
    pub fn disk_time(&self) -> Duration {
        self.progress.lock().disk_time
    }

    /// Returns how often the job has waited for the disk.
    pub fn disk_waits(&self) -> u32 {
        self.progress.lock().disk_waits
    }

    fn must_stop(&self) -> bool {
        self.shared.is_stopped()
            || self.is_cancelled.get().is_some_and(|is_cancelled| is_cancelled())
    }

    /// Frees the job's slot, unless the pool has no spare thread left. The job's waits then use up
    /// its time slice, so it cannot keep the last slot for long.
    fn leave_slot(&self) -> bool {
        let mut progress = self.progress.lock();
        let mut state = self.shared.state.lock();
        if !progress.has_spare && state.spares < self.shared.spares_max {
            state.spares += 1;
            progress.has_spare = true;
        }

        if progress.has_spare {
            state.leave_slot(progress.length);
            self.shared.check_counts(&state);
            self.shared.wake(state);
        }
        progress.has_spare
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit").finish_non_exhaustive()
    }
}
