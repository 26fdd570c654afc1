//! The leader's side of snapshots: when a peer generates a snapshot, and how long the snapshot
//! stays cached.

use raft::ProgressKind;

use super::Peer;
use crate::{events::Output, snapshot::Descriptor, state::ApplyState};

/// The state of a peer's outgoing snapshot. The snapshot itself is cached in the peer's
/// `LogStorage`.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    is_generating: bool,
    /// The earliest tick at which snapshot generation may be retried after a failure.
    retry_at: u64,
    /// The tick at which a follower last needed the cached snapshot.
    used_at: u64,
}

impl SnapshotSender {
    pub(crate) fn is_generating(&self) -> bool {
        self.is_generating
    }
}

impl Peer {
    /// Returns whether the store must generate a snapshot because Raft has requested one.
    pub(crate) fn start_snapshot(&mut self, now: u64) -> bool {
        let is_requested = self.node.storage().take_requested_index().is_some();
        let sender = &mut self.snapshot_sender;
        // A removed peer cannot generate a snapshot, because its region state is a tombstone. The
        // next leader will generate the snapshot instead.
        let should_start = is_requested
            && !sender.is_generating
            && !self.lifecycle.is_removed()
            && now >= sender.retry_at;
        sender.is_generating |= should_start;
        should_start
    }

    /// Caches a generated snapshot, unless it is already stale. Returns whether Raft can send the
    /// snapshot.
    pub(crate) fn finish_snapshot<A>(
        &mut self,
        generated: Option<Descriptor>,
        now: u64,
        backoff: u64,
        out: &mut Vec<Output<A>>,
    ) -> bool {
        let was_generating = std::mem::take(&mut self.snapshot_sender.is_generating);
        let Some(generated) = generated.as_ref().filter(|_| was_generating) else {
            self.snapshot_sender.retry_at = now + backoff;
            self.delete_snapshot_file(generated.map(|generated| generated.applied), out);
            return false;
        };

        // The region or its leader may have changed while the job was running.
        let current_epoch = self.region.epoch;
        let epoch = generated.region.epoch;
        let is_usable = epoch.conf_ver >= current_epoch.conf_ver
            && epoch.version >= current_epoch.version
            && self.is_leader();

        let storage = self.node.storage();
        let previous = if is_usable {
            storage.cache_snapshot(generated.to_raft())
        } else {
            storage.drop_snapshot()
        };
        // Two snapshots at the same index share a file.
        self.delete_snapshot_file(previous.filter(|previous| *previous != generated.applied), out);

        if is_usable {
            self.snapshot_sender.used_at = now;
            self.node.report_snapshot_generated();
        } else {
            self.delete_snapshot_file(Some(generated.applied), out);
        }
        is_usable
    }

    /// Drops the cached snapshot if no follower has needed it for `ttl` ticks.
    pub(crate) fn expire_snapshot<A>(&mut self, now: u64, ttl: u64, out: &mut Vec<Output<A>>) {
        let is_sending = self.node.peers().any(|member| member.kind == ProgressKind::Snapshot);
        if self.node.storage().take_used() || is_sending {
            self.snapshot_sender.used_at = now;
        }
        if now >= self.snapshot_sender.used_at + ttl {
            self.drop_snapshot(out);
        }
    }

    /// Drops the cached snapshot and its file.
    pub(crate) fn drop_snapshot<A>(&self, out: &mut Vec<Output<A>>) {
        self.delete_snapshot_file(self.node.storage().drop_snapshot(), out);
    }

    fn delete_snapshot_file<A>(&self, position: Option<ApplyState>, out: &mut Vec<Output<A>>) {
        if let Some(applied) = position {
            out.push(Output::DeleteGeneratedSnapshot { region_id: self.region_id(), applied });
        }
    }
}
