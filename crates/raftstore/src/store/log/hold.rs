//! Keeps the newest segments of the Raft log while change feeds poll the store.
//!
//! A feed whose entries were truncated must scan its regions. The hold only avoids that work, so it
//! yields to the store-wide log limit and to low disk space. Its size does not depend on the number
//! of consumers or on their progress.

use raft_log::RaftLog;
use types::RegionId;

use super::gc;
use crate::store::{Context, DiskSpace};

/// The store's hold on its Raft log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogHold {
    /// The tick at which the hold expires.
    expires_at: u64,
    /// The number of newest segments that must not be truncated.
    pub(super) segments: usize,
}

impl LogHold {
    /// Starts or extends the hold. It takes effect with the next tick.
    pub(crate) fn renew<A>(cx: &mut Context<A>) {
        cx.log_hold.expires_at = cx.ticks + cx.config.log_hold_ticks;
    }

    pub(crate) fn tick<A>(cx: &mut Context<A>, disk_space: DiskSpace) {
        let is_held = cx.ticks < cx.log_hold.expires_at
            && disk_space == DiskSpace::Sufficient
            && !gc::is_urgent(cx);
        let bytes = if is_held { cx.config.log_hold_bytes } else { 0 };

        let segment_bytes = u64::from(cx.log.options().segment_bytes);
        let segments = bytes.div_ceil(segment_bytes).min(gc::log_limit(cx) / 2 / segment_bytes);
        cx.log_hold.segments = usize::try_from(segments).unwrap_or(usize::MAX);
    }

    /// Lowers a truncation index below the held entries. Returns `None` if all entries are held.
    pub(crate) fn limit(self, log: &RaftLog, region_id: RegionId, index: u64) -> Option<u64> {
        if self.segments == 0 {
            return Some(index);
        }
        log.last_old_index(region_id.0, self.segments).map(|last| last.min(index))
    }
}
