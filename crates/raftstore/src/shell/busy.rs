//! Measures the share of time in which the poll thread has work. Admission control uses it to tell
//! overload from slow disks and distant replicas.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use runtime::task::CpuTimes;

#[derive(Debug, Default)]
pub(super) struct BusyMeter {
    /// The moving average of the busy share.
    pub(super) percent: Arc<AtomicU64>,
    last_tick: Duration,
    /// The time in loop iterations since the last tick.
    worked: Duration,
    /// The thread's total time on a CPU or in the run queue, if the last tick has read it.
    runnable: Option<Duration>,
}

impl BusyMeter {
    pub(super) fn on_iteration(&mut self, duration: Duration) {
        self.worked += duration;
    }

    /// Publishes the share. Only the kernel knows how long a woken thread has waited for a CPU, so
    /// its `cpu` times count if they are available.
    pub(super) fn tick(&mut self, now: Duration, cpu: Option<CpuTimes>) {
        let elapsed = now - std::mem::replace(&mut self.last_tick, now);
        let mut busy = std::mem::take(&mut self.worked);

        let runnable = cpu.map(|cpu| cpu.running + cpu.waiting);
        if let (Some(before), Some(after)) = (self.runnable, runnable) {
            busy = after.saturating_sub(before);
        }
        self.runnable = runnable;

        let percent = (100.0 * busy.div_duration_f64(elapsed).min(1.0)) as u64;
        let average = self.percent.load(Ordering::Relaxed).midpoint(percent);
        self.percent.store(average, Ordering::Relaxed);
    }
}
