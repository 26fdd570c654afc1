//! Health feedback, which reports the store's slow score to clients. Clients that use replica reads
//! avoid stores with a high score.
//!
//! The score measures disk latency, and grows with the fraction of slow Raft log fsyncs. A second
//! in which writes were waiting but no fsync completed gets the maximum score. The score is a
//! moving average: one slow second does not mark the store as slow, but three consecutive slow
//! seconds do.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use proto::kvrpcpb::HealthFeedback;
use storage::{Statistics, Storage};
use types::{Histogram, sync::Mutex};

/// The interval at which feedback is pushed to clients, and the minimum interval between score
/// updates.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// The first bucket of the fsync latency histogram that counts as slow. The bucket's lower bound is
/// about [`types::health::HARMFUL_FSYNC`].
const FIRST_SLOW_BUCKET: usize =
    types::health::HARMFUL_FSYNC.as_micros().next_power_of_two().ilog2() as usize + 1;

/// The lowest score (healthy) and the highest score (slowest).
const SCORES: (u64, u64) = (1, 100);

/// Produces a store's health feedback. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Feedback(Arc<FeedbackState>);

#[derive(Debug)]
struct FeedbackState {
    /// The sequence number of the last feedback message.
    last_seq_no: AtomicU64,
    disk: Mutex<Disk>,
}

/// The disk statistics and slow score as of the last update.
#[derive(Debug)]
struct Disk {
    updated_at: Duration,
    syncs: Histogram<24>,
    score: u64,
}

impl Feedback {
    /// Creates the feedback state for a store that started at Unix time `started_s`. Sequence
    /// numbers are derived from the start time, so they keep increasing across restarts.
    pub(crate) fn new(started_s: u64) -> Feedback {
        let disk =
            Disk { updated_at: Duration::ZERO, syncs: Histogram::default(), score: SCORES.0 };
        let last = AtomicU64::new(started_s.saturating_mul(1000));
        Feedback(Arc::new(FeedbackState { last_seq_no: last, disk: Mutex::new(disk) }))
    }

    /// Returns the next feedback message for `storage`. Updates the score first if [`INTERVAL`] has
    /// passed since the last update.
    pub(crate) fn report(&self, storage: &Storage, now: Duration) -> HealthFeedback {
        let score = {
            let mut disk = self.0.disk.lock();
            if disk.updated_at + INTERVAL <= now {
                disk.update(now, &storage.statistics());
            }
            disk.score
        };
        HealthFeedback {
            store_id: storage.ident().store_id.0,
            feedback_seq_no: self.0.last_seq_no.fetch_add(1, Ordering::Relaxed) + 1,
            slow_score: i32::try_from(score).unwrap_or(i32::MAX),
        }
    }
}

impl Disk {
    fn update(&mut self, now: Duration, stats: &Statistics) {
        let before = std::mem::replace(&mut self.syncs, stats.sync_micros);
        let count_from = |from: usize| {
            let counts = self.syncs.buckets[from..].iter().zip(&before.buckets[from..]);
            counts.map(|(now, before)| now.saturating_sub(*before)).sum::<u64>()
        };
        let total = count_from(0);
        let slow = count_from(FIRST_SLOW_BUCKET);

        let (healthy, slowest) = SCORES;
        let score = match total {
            0 if stats.waiting > 0 => slowest,
            0 => healthy,
            total => healthy + (slowest - healthy) * slow / total,
        };
        self.score = u64::midpoint(self.score, score);
        self.updated_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second per element of `syncs`, and returns the score after each second. An
    /// element lists that second's fsync latencies in milliseconds. `None` stands for a write that
    /// is waiting on a stalled fsync.
    fn scores(syncs: &[&[Option<u64>]]) -> Vec<u64> {
        let mut disk =
            Disk { updated_at: Duration::ZERO, syncs: Histogram::default(), score: SCORES.0 };
        let mut stats = Statistics::default();
        let seconds = syncs.iter().map(|second| {
            stats.waiting = second.iter().filter(|sync| sync.is_none()).count() as u64;
            for ms in second.iter().flatten() {
                stats.sync_micros.add(ms * 1000);
            }
            disk.update(disk.updated_at + INTERVAL, &stats);
            disk.score
        });
        seconds.collect()
    }

    #[test]
    fn slow_score_follows_fsync_latency() {
        assert_eq!(scores(&[&[], &[Some(2), Some(100)], &[]]), [1, 1, 1]);
        let slow = scores(&[&[Some(900)][..]; 4]);
        let stuck = scores(&[&[None][..]; 4]);
        assert_eq!((&slow, slow[0] < 80, slow[2] > 80), (&stuck, true, true), "{slow:?}");
        let mut seconds: Vec<&[Option<u64>]> = vec![&[Some(900)]; 9];
        seconds.extend([&[] as &[_]; 9]);
        assert_eq!(
            scores(&seconds)[17],
            1,
            "the score should return to 1 once fsyncs are no longer slow"
        );
        assert!(scores(&[&[Some(900), Some(1), Some(1), Some(1)][..]; 9])[8] < 30);
    }
}
