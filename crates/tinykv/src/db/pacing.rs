//! Keeps the writers of a database within the store's write limit. They bypass admission control,
//! and would otherwise run into the engine's stalls.

use std::time::Duration;

use runtime::{Clock, RateLimiter, real::RealClock};
use storage::Storage;
use types::sync::Mutex;

/// The writers look up the limit once per this many bytes.
const CHUNK_BYTES: u64 = 64 << 10;

/// The unused time that writers may catch up on.
const BURST: Duration = Duration::from_millis(500);

pub(super) struct Pacing {
    clock: RealClock,
    /// The bytes since the last full chunk, and the limiter.
    state: Mutex<(u64, RateLimiter)>,
}

impl Pacing {
    pub(super) fn new() -> Pacing {
        let limiter = RateLimiter::new(0).with_burst(BURST);
        Pacing { clock: RealClock::new(), state: Mutex::new((0, limiter)) }
    }

    /// Blocks until a write of `bytes` bytes may start.
    pub(super) fn wait(&self, storage: &Storage, bytes: u64) {
        let mut state = self.state.lock();
        state.0 += bytes;
        if state.0 < CHUNK_BYTES {
            return;
        }

        // A very low limit may rise at any time, so no chunk waits for over a second.
        let bytes = std::mem::take(&mut state.0);
        let limit = storage.raft().health().write_limit;
        state.1.set_rate(limit.map_or(0, |limit| limit.max(bytes)));
        let delay = state.1.consume(self.clock.monotonic(), bytes);

        // The other writers wait for the lock meanwhile.
        #[expect(clippy::disallowed_methods, reason = "no event ends the delay")]
        std::thread::sleep(delay);
    }
}
