//! Local Raft log GC: truncates the logs of regions that keep old segments from being freed.
//!
//! All regions share one log, whose segments are freed oldest first. The CompactLog command
//! (`admin/compact_log.rs`) limits each region's log, but not their sum. This component therefore
//! scans for regions with entries in old segments. It truncates their logs on this store only, so
//! it proposes nothing and wakes no peer.
//!
//! While the store is busy, the open segment and the newest sealed segment are not old. Once the
//! store is idle, all sealed segments are old.
//!
//! Truncating applied entries is safe once the engine has made them durable (`truncations.rs`).
//! However, a member that still needs those entries would then need a snapshot. The truncation
//! index therefore depends on what the peer knows about the other members:
//!
//! - A leader truncates up to the slowest member's match index.
//! - A hibernated follower truncates all its entries unless another member's store is down, because
//!   a region hibernates only when every reachable member has the whole log.
//! - An awake follower does not know the other members' progress, and may become their leader. It
//!   truncates only when the log is large or the store is idle, and only up to its last old entry.
//!   It does not truncate while this store sees that another member's store is down or catching up,
//!   as during a rolling restart.
//!
//! The store's own disk comes first. Whatever other members need, a peer truncates the entries that
//! are older than half of the store-wide limit. It truncates more if the log still approaches the
//! limit, or if the disk is low on space.

use std::collections::BTreeMap;

use raft_log::RaftLog;
use types::{
    Bytes, StoreId,
    marks::{mutant, sometimes},
};

use super::truncations::Truncations;
use crate::{
    config::StoreConfig,
    peer::Peer,
    store::{Context, DiskSpace, Output, RegionMap, liveness::hibernate::Hibernator},
};

/// The number of newest segments that a busy store leaves alone.
pub(crate) const BUSY_SEGMENTS: usize = 2;

/// The smallest store-wide limit, in segments. A healthy store under load needs about half of it.
const LIMIT_SEGMENTS_MIN: u64 = 8;

/// The maximum number of regions that a scan visits per tick.
const REGIONS_PER_TICK: usize = 256;

/// The number of ticks between the end of a scan and the start of the next one.
const SCAN_PAUSE_TICKS: u64 = 5;

/// Decides which logs to truncate locally, and detects when the store is idle.
#[derive(Debug, Default)]
pub(crate) struct LogGc {
    is_idle: bool,
    /// The tick at which the current idle detection window started.
    window_start: u64,
    /// The log's `appended_bytes` counter at `window_start`.
    window_bytes: u64,
    /// The start key of the last region that the current scan visited.
    scan_cursor: Option<Bytes>,
    /// The earliest tick at which the next scan may start.
    next_scan: u64,
    /// The stores that were recently down or catching up, each with the tick of the last such
    /// observation.
    lagging: BTreeMap<StoreId, u64>,
}

impl LogGc {
    /// Records the stores on which a follower of `leader` is down or still needs old entries.
    pub(crate) fn observe_followers(
        &mut self,
        config: &StoreConfig,
        log: &RaftLog,
        now: u64,
        leader: &Peer,
    ) {
        for member in leader.node.peers().filter(|member| member.id != leader.id.0) {
            let is_down = member.ticks_since_contact >= u64::from(config.core.election_ticks);
            let is_behind = member.matched < leader.applied.index
                && log.is_old_entry(leader.region_id().0, member.matched + 1, self.keep());
            if (is_down || is_behind)
                && let Some(member) = leader.find(member.id)
            {
                self.lagging.insert(member.store_id, now);
            }
        }
    }

    /// Updates the idle state, and scans the next batch of regions if the log has old entries.
    pub(crate) fn tick<A>(
        &mut self,
        cx: &mut Context<A>,
        regions: &RegionMap,
        hibernator: &Hibernator,
        disk_space: DiskSpace,
        truncations: &mut Truncations,
    ) {
        self.detect_idle(cx, disk_space);
        self.update_lagging(cx, hibernator);
        let keep_max = segments_to_keep_max(cx, disk_space);
        let is_paused = cx.ticks < self.next_scan && !is_urgent(cx);
        let keep = self.keep().min(keep_max).max(cx.log_hold.segments);
        if is_paused || !cx.log.has_old_entries(keep) {
            return;
        }

        // Resume the scan. Only a full batch leaves a cursor for the next tick.
        let after = self.scan_cursor.take();
        let batch = regions.after(after.as_deref());
        for (count, (start, region_id)) in (1..=REGIONS_PER_TICK).zip(batch) {
            if count == REGIONS_PER_TICK {
                self.scan_cursor = Some(start.clone());
            }
            // A queued truncation probably covers the old entries. Another one would only wait for
            // a further engine flush.
            if !truncations.contains(region_id)
                && let Some(peer) = cx.peers.get(&region_id)
                && let Some(index) = self.truncation_index(&cx.log, peer, keep_max)
            {
                truncations.push(cx, region_id, peer.id, index);
            }
        }

        if self.scan_cursor.is_none() {
            self.next_scan = cx.ticks + SCAN_PAUSE_TICKS;
        }
    }

    /// Returns the number of newest segments whose entries are not old.
    fn keep(&self) -> usize {
        if self.is_idle { 1 } else { BUSY_SEGMENTS }
    }

    /// Marks the store as busy as soon as a window exceeds `log_idle_bytes`, and as idle when a
    /// window of `log_idle_ticks` ends below that limit. A store that is low on space counts as
    /// idle at once, so that it frees its spare segments.
    fn detect_idle<A>(&mut self, cx: &mut Context<A>, disk_space: DiskSpace) {
        let is_low = disk_space < DiskSpace::Sufficient;
        let appended = cx.log.statistics().appended_bytes;
        let is_idle = is_low || appended - self.window_bytes <= cx.config.log_idle_bytes;
        if is_idle && !is_low && cx.ticks < self.window_start + cx.config.log_idle_ticks {
            return;
        }

        self.window_start = cx.ticks;
        self.window_bytes = appended;
        if is_idle != self.is_idle {
            self.is_idle = is_idle;
            cx.log.set_idle(is_idle);
            if is_idle {
                cx.out.push(Output::MaintainLog);
            }
        }
    }

    fn update_lagging<A>(&mut self, cx: &Context<A>, hibernator: &Hibernator) {
        let config = &cx.config;
        let now = cx.ticks;
        let partners = hibernator.partner_stores();
        let unreachable = partners.filter(|store| !cx.links.is_reachable(config, now, *store));
        self.lagging.extend(unreachable.map(|store| (store, now)));

        // A store that has caught up with this store's leaders may still lag behind other leaders,
        // so an observation outlasts the next check.
        let ttl = u64::from(config.log_gc_ticks) + config.log_idle_ticks;
        self.lagging.retain(|_, observed_at| now <= *observed_at + ttl);
    }

    /// Returns the index up to which the peer's log should be truncated, if at all.
    fn truncation_index(&self, log: &RaftLog, peer: &Peer, keep_max: usize) -> Option<u64> {
        // The log of a peer that is installing a snapshot already starts after its applied index.
        if !peer.lifecycle.is_active() {
            return None;
        }

        let forced_index = log.last_old_index(peer.region_id().0, keep_max);
        let index = self.unneeded_index(log, peer).max(forced_index)?.min(peer.applied.index);
        (index >= peer.node.first_index()).then_some(index)
    }

    /// Returns the index up to which no other member needs the log, if the peer has old entries.
    fn unneeded_index(&self, log: &RaftLog, peer: &Peer) -> Option<u64> {
        if log.old_entries(peer.region_id().0, self.keep()) == 0 {
            return None;
        }
        if !peer.is_leader() {
            return self.follower_index(log, peer);
        }

        sometimes!("store: leader has old log entries");
        // This also retains the entries after any snapshot that is being generated or sent,
        // because the recipient's match index is below the snapshot's index.
        peer.node.peers().map(|member| member.matched).min()
    }

    fn follower_index(&self, log: &RaftLog, peer: &Peer) -> Option<u64> {
        let has_lagging_member =
            peer.region.peers.iter().any(|member| self.lagging.contains_key(&member.store_id));
        // A peer without a leader may be about to win an election.
        if has_lagging_member || peer.node.role().leader == 0 {
            sometimes!("store: follower retains old log entries for other members");
            return None;
        }

        if peer.hibernation.is_hibernated() {
            sometimes!("store: hibernated peer has old log entries");
            return Some(peer.applied.index);
        }

        // Stay well below `purge_bytes`, at which the log starts to rewrite live entries.
        let options = log.options();
        let large = (options.purge_bytes / 2 / u64::from(options.segment_bytes)) as usize;
        let keep = if self.is_idle { self.keep() } else { large.max(BUSY_SEGMENTS) };
        let index = log.last_old_index(peer.region_id().0, keep)?;
        sometimes!("store: follower has old log entries");
        Some(index)
    }
}

/// Returns the store-wide limit on the log's live data, in bytes.
pub(crate) fn log_limit<A>(cx: &Context<A>) -> u64 {
    if mutant!("log_limit_is_ignored") {
        return u64::MAX;
    }
    cx.config.log_bytes_max.max(LIMIT_SEGMENTS_MIN * u64::from(cx.log.options().segment_bytes))
}

/// Returns the size above which a log with this limit must shrink at once.
pub(crate) fn urgent_size(limit: u64) -> u64 {
    limit / 4 * 3
}

pub(super) fn is_urgent<A>(cx: &Context<A>) -> bool {
    cx.log.statistics().live_bytes > urgent_size(log_limit(cx))
}

/// Returns the number of newest segments in which peers may retain entries for other members.
fn segments_to_keep_max<A>(cx: &Context<A>, disk_space: DiskSpace) -> usize {
    let segment_bytes = u64::from(cx.log.options().segment_bytes);
    let half = usize::try_from(log_limit(cx) / 2 / segment_bytes).unwrap_or(usize::MAX);

    // Large batches get oversized segments, so even a few segments can exceed the limit.
    if is_urgent(cx) && !cx.log.has_old_entries(half) {
        return usize::from(cx.log.has_old_entries(1));
    }
    if disk_space < DiskSpace::Sufficient { BUSY_SEGMENTS } else { half }
}
