//! Detects when the Raft log grows faster than this store can persist, apply or truncate it.
//!
//! A backlogged store rejects writes, and the other stores' leaders stop sending it entries
//! (`full_followers.rs`). Entries can still arrive, for example if a status is lost. A follower
//! drops them as a last resort, and the leader sends them again later.

use raft::{Entry, MessageBody};
use raft_log::Ticket;
use types::{health::HUNG_WRITE, marks::mutant};

use crate::{
    command::Payload,
    config::whole_ticks,
    store::{Context, DiskSpace, Output, log::gc},
};

/// The number of consecutive ticks with too many unsynced entries that make a backlog. A burst of
/// large writes on a healthy disk is shorter.
const UNSYNCED_TICKS_MAX: u64 = 5;

/// A store without space still accepts writes of this fraction (1/n) of a log segment. A region
/// that needs this store for a quorum can then commit the writes that were in flight.
const ALLOWANCE_DIVISOR: u64 = 16;

/// The state of this store's Raft log, as far as it limits new entries.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    is_log_full: bool,
    /// The number of consecutive ticks with too many unsynced entries.
    unsynced_ticks: u64,
    /// The log's durable ticket at the last tick.
    durable: Ticket,
    /// The number of ticks for which peers have waited for `durable` to advance.
    waited_ticks: u64,
    /// The size of the writes that followers have accepted since the disk became full.
    accepted_bytes: u64,
}

impl Backlog {
    pub(crate) fn is_backlogged(&self) -> bool {
        self.is_log_full || self.unsynced_ticks >= UNSYNCED_TICKS_MAX || self.is_log_hung()
    }

    /// Returns whether an fsync has been pending for a long time. The peers that wait for it then
    /// get no messages or ticks, because their responses would pile up in memory.
    pub(crate) fn is_log_hung(&self) -> bool {
        self.waited_ticks > whole_ticks(HUNG_WRITE)
    }

    /// Samples the log. `awaits_fsync` tells whether any peer has an unpersisted Ready.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>, awaits_fsync: bool) {
        let log = cx.log.statistics();
        if log.is_waiting_for_space {
            cx.out.push(Output::SyncLog);
        }
        if log.is_waiting_for_space || log.stale_key_bytes > 0 {
            cx.out.push(Output::MaintainLog);
        }

        // A full log must shrink by a margin, so that the state does not flap. A log without
        // entries cannot shrink.
        let limit = gc::log_limit(cx);
        let threshold = if self.is_log_full { gc::urgent_size(limit) } else { limit };
        self.is_log_full = log.live_bytes > threshold && cx.log.has_old_entries(0);

        let is_far_behind = log.unsynced_bytes > cx.config.apply_bytes_max as u64;
        self.unsynced_ticks = if is_far_behind { self.unsynced_ticks + 1 } else { 0 };

        let durable = cx.log.durable();
        let is_waiting = awaits_fsync && durable == self.durable;
        self.waited_ticks = if is_waiting { self.waited_ticks + 1 } else { 0 };
        self.durable = durable;
    }

    /// Returns false if a follower must drop a message, because it has no room for the entries.
    pub(crate) fn admit<A>(
        &mut self,
        cx: &Context<A>,
        disk_space: DiskSpace,
        message: &MessageBody,
    ) -> bool {
        let MessageBody::Append { entries, .. } = message else { return true };
        if entries.is_empty() {
            return true;
        }
        if cx.log.unsynced_bytes() / 2 > cx.config.apply_bytes_max as u64 {
            return false;
        }
        if disk_space > DiskSpace::None || mutant!("full_follower_accepts_data") {
            self.accepted_bytes = 0;
            return true;
        }

        let bytes: usize = entries.iter().filter(|it| Payload::is_write(it)).map(Entry::cost).sum();
        let allowance = u64::from(cx.log.options().segment_bytes) / ALLOWANCE_DIVISOR;
        if bytes > 0 && self.accepted_bytes > allowance {
            return false;
        }
        self.accepted_bytes += bytes as u64;
        true
    }
}
