//! The leader's side of snapshots. A peer holds a generated snapshot only until its next Ready.

use super::Peer;
use crate::{events::Output, snapshot::Descriptor};

impl Peer {
    /// Returns whether the peer can generate and send a snapshot. A removed leader cannot, because
    /// its region state is a tombstone.
    pub(crate) fn can_send_snapshot(&self) -> bool {
        self.is_leader() && self.lifecycle.is_active()
    }

    /// Passes a generated snapshot to Raft. Returns false if the region or its leader has changed
    /// while the job was running.
    pub(crate) fn finish_snapshot(&mut self, generated: &Descriptor) -> bool {
        let current_epoch = self.region.epoch;
        let epoch = generated.region.epoch;
        let is_usable = epoch.conf_ver >= current_epoch.conf_ver
            && epoch.version >= current_epoch.version
            && self.can_send_snapshot();

        if is_usable {
            self.node.storage().set_snapshot(generated.to_raft());
            self.node.report_snapshot_generated();
        }
        is_usable
    }

    /// Releases the generated snapshot, if the peer has one.
    pub(crate) fn drop_snapshot<A>(&self, out: &mut Vec<Output<A>>) {
        if let Some(applied) = self.node.storage().drop_snapshot() {
            out.push(Output::DeleteGeneratedSnapshot { region_id: self.region_id(), applied });
        }
    }
}
