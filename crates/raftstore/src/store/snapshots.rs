//! Limits how many snapshots a store generates and sends at a time.
//!
//! Raft requests a snapshot when a follower needs compacted entries. The peer caches the generated
//! snapshot for as long as followers need it (`peer/snapshot_sender.rs`). The file of a received
//! snapshot is deleted once its data is durable in the engine (`AfterSync::DeleteSnapshot`). A
//! store deletes leftover files when it opens.

use std::collections::{BTreeSet, VecDeque};

use raft::SnapshotStatus;
use types::{PeerId, RegionId};

use super::{Context, Output};
use crate::snapshot::Descriptor;

/// The outgoing snapshots of a store.
#[derive(Debug, Default)]
pub(super) struct SnapshotScheduler {
    /// Regions that wait for a snapshot job.
    queue: VecDeque<RegionId>,
    /// The number of running snapshot generation jobs.
    generating: usize,
    /// Snapshots in flight, with their recipients.
    sending: BTreeSet<(RegionId, PeerId)>,
}

impl SnapshotScheduler {
    /// Registers an outgoing snapshot. Returns false if `max` snapshots are already in flight, or
    /// if a snapshot is already in flight to this recipient.
    pub(super) fn may_send(&mut self, region: RegionId, to: PeerId, max: usize) -> bool {
        self.sending.len() < max && self.sending.insert((region, to))
    }

    pub(super) fn cancel_sends(&mut self, region_id: RegionId) {
        self.sending.retain(|(region, _)| *region != region_id);
    }

    /// Queues a snapshot job if the region's Raft node has requested a snapshot.
    pub(super) fn generate_if_requested<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        if cx.peers.get_mut(&region_id).is_some_and(|peer| peer.start_snapshot(cx.ticks)) {
            self.queue.push_back(region_id);
            self.start_jobs(cx);
        }
    }

    fn start_jobs<A>(&mut self, cx: &mut Context<A>) {
        while self.generating < cx.config.snapshots_generating_max
            && let Some(region_id) = self.queue.pop_front()
        {
            if cx.peers.get(&region_id).is_some_and(|peer| peer.snapshot_sender.is_generating()) {
                self.generating += 1;
                cx.out.push(Output::GenerateSnapshot { region_id });
            }
        }
    }

    /// Handles the result of a snapshot job. `generated` is `None` if the job failed.
    pub(super) fn on_generated<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        generated: Option<Descriptor>,
    ) {
        self.generating = self.generating.saturating_sub(1);
        self.start_jobs(cx);

        let Some(peer) = cx.peers.get_mut(&region_id) else {
            if let Some(Descriptor { applied, .. }) = generated {
                cx.out.push(Output::DeleteGeneratedSnapshot { region_id, applied });
            }
            return;
        };
        if peer.finish_snapshot(generated, cx.ticks, cx.config.snapshot_ticks, &mut cx.out) {
            cx.dirty.push(region_id);
        }
    }

    /// Tells Raft whether a snapshot reached its recipient.
    pub(super) fn on_sent<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        to: PeerId,
        arrived: bool,
    ) {
        self.sending.remove(&(region_id, to));
        if let Some(peer) = cx.peers.get_mut(&region_id) {
            let status = if arrived { SnapshotStatus::Finished } else { SnapshotStatus::Failed };
            peer.node.report_snapshot(to.0, status);
            cx.dirty.push(region_id);
        }
    }
}
