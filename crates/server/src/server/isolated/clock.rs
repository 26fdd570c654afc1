//! A clock that suspends the threads of a paused node.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use runtime::{Clock, real::RealClock};
use types::sync::{Condvar, Mutex};

/// The real clock, except that reading it blocks during a pause.
///
/// The raftstore reads the clock in every loop iteration, so a paused store neither ticks nor
/// campaigns. Time keeps passing, so a resumed node finds that its leases have expired, as a
/// process does after `SIGCONT`.
#[derive(Debug)]
pub(super) struct PausableClock {
    clock: RealClock,
    is_paused: AtomicBool,
    /// Orders a resumption with the threads that are about to wait for it.
    lock: Mutex<()>,
    resumed: Condvar,
}

impl PausableClock {
    pub(super) fn new() -> PausableClock {
        let (is_paused, lock, resumed) = Default::default();
        PausableClock { clock: RealClock::new(), is_paused, lock, resumed }
    }

    pub(super) fn pause(&self) {
        self.is_paused.store(true, Ordering::Release);
    }

    pub(super) fn resume(&self) {
        let _lock = self.lock.lock();
        self.is_paused.store(false, Ordering::Release);
        self.resumed.notify_all();
    }

    fn wait_while_paused(&self) {
        if self.is_paused.load(Ordering::Acquire) {
            let lock = self.lock.lock();
            drop(self.resumed.wait_while(lock, |()| self.is_paused.load(Ordering::Acquire)));
        }
    }
}

impl Clock for PausableClock {
    fn monotonic(&self) -> Duration {
        self.wait_while_paused();
        self.clock.monotonic()
    }

    fn wall(&self) -> Duration {
        self.wait_while_paused();
        self.clock.wall()
    }
}
