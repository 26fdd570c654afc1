//! Simulates a disk that serves any number of reads in parallel, each after a fixed latency. It has
//! no page cache. Tests and benchmarks enable it with `storage.test-read-delay`, without privileges.

use std::{collections::VecDeque, io, ops::Range, sync::Arc, time::Duration};

use runtime::{Clock, File, fs::Cached, real::RealClock};
use types::sync::Mutex;

/// The number of unread prefetches that a file remembers.
const PREFETCHES_MAX: usize = 1024;

/// A read-only file on the simulated disk.
#[derive(Debug)]
pub(super) struct SlowFile {
    file: Arc<dyn File>,
    latency: Duration,
    clock: RealClock,
    /// The unread prefetched ranges, each with the time at which it arrives.
    prefetches: Mutex<VecDeque<(Range<u64>, Duration)>>,
}

impl SlowFile {
    pub(super) fn new(file: Arc<dyn File>, latency: Duration) -> SlowFile {
        SlowFile { file, latency, clock: RealClock::new(), prefetches: Mutex::default() }
    }

    /// Returns how long a read of `start..end` must wait.
    fn delay(&self, start: u64, end: u64) -> Duration {
        let mut prefetches = self.prefetches.lock();
        let covers = |(range, _): &(Range<u64>, _)| range.start <= start && end <= range.end;
        let Some(position) = prefetches.iter().position(covers) else { return self.latency };

        let (range, arrival) = prefetches[position].clone();
        if end == range.end {
            prefetches.remove(position);
        }
        arrival.saturating_sub(self.clock.monotonic())
    }
}

impl File for SlowFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        #[expect(clippy::disallowed_methods, reason = "the sleep simulates a slow disk")]
        std::thread::sleep(self.delay(offset, offset + bytes.len() as u64));
        self.file.read_exact_at(bytes, offset)
    }

    fn read_cached(&self, _: &mut [u8], _: u64) -> Cached {
        Cached::Miss
    }

    fn prefetch(&self, offset: u64, len: u64) {
        let mut prefetches = self.prefetches.lock();
        if prefetches.len() == PREFETCHES_MAX {
            prefetches.pop_front();
        }
        prefetches.push_back((offset..offset + len, self.clock.monotonic() + self.latency));
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}
