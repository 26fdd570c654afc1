//! How well a store is, in its own opinion: clients that can choose between replicas read at others while one is slow.
//!
//! What makes a store slow is its disk. So the score follows the part of the Raft log's syncs that took long, or did not come
//! to an end while writes waited. One bad second does not make a slow store, and three do.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use proto::kvrpcpb::HealthFeedback;
use storage::{Statistics, Storage};
use types::Histogram;

/// How often clients are told without asking, and how much time there is between two looks at the disk.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// The first bucket of microseconds that is slow: from half a second on.
const SLOW: usize = 20;

/// Well, and as slow as can be.
const SCORES: (u64, u64) = (1, 100);

/// What a store says of itself. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Feedback(Arc<Said>);

#[derive(Debug)]
struct Said {
    /// The number of the last message.
    last: AtomicU64,
    disk: Mutex<Disk>,
}

/// What was seen of the disk.
#[derive(Debug)]
struct Disk {
    at: Duration,
    syncs: Histogram<24>,
    score: u64,
}

impl Feedback {
    /// Of a store that was started so many seconds after 1970. Its messages are numbered from there on, so that those of an
    /// earlier start come before them.
    pub(crate) fn new(started_s: u64) -> Feedback {
        let disk = Disk { at: Duration::ZERO, syncs: Histogram::default(), score: SCORES.0 };
        let last = AtomicU64::new(started_s.saturating_mul(1000));
        Feedback(Arc::new(Said { last, disk: Mutex::new(disk) }))
    }

    /// How `storage` is.
    pub(crate) fn of(&self, storage: &Storage, now: Duration) -> HealthFeedback {
        let score = {
            let mut disk = self.0.disk.lock().unwrap_or_else(PoisonError::into_inner);
            if disk.at + INTERVAL <= now {
                disk.look(now, &storage.statistics());
            }
            disk.score
        };
        HealthFeedback {
            store_id: storage.ident().store_id.0,
            feedback_seq_no: self.0.last.fetch_add(1, Ordering::Relaxed) + 1,
            slow_score: i32::try_from(score).unwrap_or(i32::MAX),
        }
    }
}

impl Disk {
    fn look(&mut self, now: Duration, seen: &Statistics) {
        let before = std::mem::replace(&mut self.syncs, seen.sync_micros);
        let since = |from: usize| {
            let counts = self.syncs.buckets[from..].iter().zip(&before.buckets[from..]);
            counts.map(|(now, before)| now.saturating_sub(*before)).sum::<u64>()
        };
        let (all, slow) = (since(0), since(SLOW));
        let (well, slowest) = SCORES;
        let score = match all {
            0 if 0 < seen.waiting => slowest,
            0 => well,
            all => well + (slowest - well) * slow / all,
        };
        self.score = u64::midpoint(self.score, score);
        self.at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The scores of a store whose syncs take so many milliseconds, second by second. `None`: there is none, and writes wait.
    fn scores(syncs: &[&[Option<u64>]]) -> Vec<u64> {
        let mut disk = Disk { at: Duration::ZERO, syncs: Histogram::default(), score: SCORES.0 };
        let mut seen = Statistics::default();
        let seconds = syncs.iter().map(|second| {
            seen.waiting = second.iter().filter(|sync| sync.is_none()).count() as u64;
            second.iter().flatten().for_each(|ms| seen.sync_micros.add(ms * 1000));
            disk.look(disk.at + INTERVAL, &seen);
            disk.score
        });
        seconds.collect()
    }

    #[test]
    fn a_store_is_slow_while_its_disk_is() {
        assert_eq!(scores(&[&[], &[Some(2), Some(100)], &[]]), [1, 1, 1]);
        let (slow, stuck) = (scores(&[&[Some(900)][..]; 4]), scores(&[&[None][..]; 4]));
        assert_eq!((&slow, slow[0] < 80, 80 < slow[2]), (&stuck, true, true), "{slow:?}");
        let mut seconds: Vec<&[Option<u64>]> = vec![&[Some(900)]; 9];
        seconds.extend([&[] as &[_]; 9]);
        assert_eq!(scores(&seconds)[17], 1, "and well again soon after");
        assert!(scores(&[&[Some(900), Some(1), Some(1), Some(1)][..]; 9])[8] < 30);
    }
}
