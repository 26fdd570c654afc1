//! Decides when a store generates and sends snapshots.
//!
//! A generated snapshot pins memory and SSTs in the engine. The store therefore generates one only
//! when it has a free slot to send it, and never caches it. Each receiving store has its own queue
//! and gets a slot of its own, so a slow or hung store does not delay the others.
//!
//! Raft repeats its request after each heartbeat, so a request can be dropped at any time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::SnapshotStatus;
use types::{PeerId, RegionId, StoreId};

use crate::{
    snapshot::Descriptor,
    store::{Context, Output},
};

/// The factor by which the first transfers to many stores may exceed `snapshots_sending_max`.
const SLOTS_FACTOR_MAX: usize = 4;

/// A region, and its peer that needs a snapshot.
type Recipient = (RegionId, PeerId);

/// The outgoing snapshots of a store.
#[derive(Debug, Default)]
pub(crate) struct SnapshotScheduler {
    /// The recipients that wait for a slot, by store. No queue is empty.
    queues: BTreeMap<StoreId, VecDeque<Recipient>>,
    /// The tick of Raft's latest request for each queued recipient.
    requested_at: BTreeMap<Recipient, u64>,
    /// The occupied slots.
    transfers: BTreeMap<Recipient, Transfer>,
    /// The regions with a running generation job.
    generating: BTreeSet<RegionId>,
    backoffs: BTreeMap<Recipient, Backoff>,
    /// The stores to which a transfer has failed in this tick.
    paused: BTreeSet<StoreId>,
}

#[derive(Debug)]
struct Transfer {
    store: StoreId,
    is_sending: bool,
    /// The leader's term, or `None` once the transfer is cancelled.
    term: Option<u64>,
}

/// The delay before the next attempt. It doubles each time, up to two election timeouts.
#[derive(Debug, Default)]
struct Backoff {
    ticks: u64,
    retry_at: u64,
}

impl SnapshotScheduler {
    /// Returns whether Raft may send its snapshot to `to`, and if so records the send.
    pub(crate) fn may_send(&mut self, region_id: RegionId, to: PeerId) -> bool {
        let Some(transfer) = self.transfers.get_mut(&(region_id, to)) else { return false };
        !std::mem::replace(&mut transfer.is_sending, true)
    }

    /// Frees the slots of a stopped peer. A running transfer keeps its slot until it ends.
    pub(crate) fn cancel_sends(&mut self, region_id: RegionId) {
        self.transfers.retain(|(region, _), transfer| *region != region_id || transfer.is_sending);
    }

    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>) {
        self.backoffs.retain(|_, backoff| cx.ticks < backoff.retry_at + cx.config.snapshot_ticks);
        self.paused.clear();
        self.cancel_obsolete(cx);
        self.start_transfers(cx);
    }

    /// Runs after each Ready of a region. Releases the snapshot that the Ready has sent, and queues
    /// Raft's new requests.
    pub(crate) fn generate_if_requested<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get(&region_id) else { return };
        peer.drop_snapshot(&mut cx.out);
        if !self.transfers.is_empty() && !self.generating.contains(&region_id) {
            self.fail_unsent(cx, region_id, 1);
        }

        let requests = peer.node.storage().take_requests();
        if requests.is_empty() {
            return;
        }
        for to in requests.into_iter().filter_map(|id| peer.find(id)) {
            self.enqueue((region_id, to.id), to.store_id, cx.ticks);
        }
        self.start_transfers(cx);
    }

    /// Handles the result of a snapshot job. `generated` is `None` if the job failed.
    pub(crate) fn on_generated<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        generated: Option<Descriptor>,
    ) {
        self.generating.remove(&region_id);
        if let Some(generated) = generated {
            let peer = cx.peers.get_mut(&region_id);
            if !peer.is_some_and(|peer| peer.finish_snapshot(&generated)) {
                let applied = generated.applied;
                cx.out.push(Output::DeleteGeneratedSnapshot { region_id, applied });
            }
            cx.dirty.push(region_id);
        } else {
            self.fail_unsent(cx, region_id, cx.config.snapshot_ticks);
        }
        self.start_transfers(cx);
    }

    /// Tells Raft whether a snapshot reached its recipient.
    pub(crate) fn on_sent<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        to: PeerId,
        arrived: bool,
    ) {
        if let Some(transfer) = self.transfers.remove(&(region_id, to)) {
            // A recipient that soon asks again could not use the snapshot, so a success counts too.
            self.back_off(cx, (region_id, to), 1);
            if !arrived {
                self.paused.insert(transfer.store);
            }
        }

        if let Some(peer) = cx.peers.get_mut(&region_id) {
            let status = if arrived { SnapshotStatus::Finished } else { SnapshotStatus::Failed };
            peer.node.report_snapshot(to.0, status);
            cx.dirty.push(region_id);
        }
        self.start_transfers(cx);
    }

    /// Cancels the transfers from an earlier term, and those to removed peers.
    fn cancel_obsolete<A>(&mut self, cx: &mut Context<A>) {
        for (&(region_id, to), transfer) in &mut self.transfers {
            let sender = cx.peers.get(&region_id).filter(|peer| peer.find(to.0).is_some());
            let term = sender.map(|peer| peer.node.term());
            if transfer.is_sending && transfer.term.take_if(|sent| Some(*sent) != term).is_some() {
                cx.out.push(Output::CancelSnapshot { region_id, to });
            }
        }
    }

    fn enqueue(&mut self, recipient: Recipient, store: StoreId, now: u64) {
        let is_early = self.backoffs.get(&recipient).is_some_and(|backoff| now < backoff.retry_at);
        if is_early || self.transfers.contains_key(&recipient) {
            return;
        }
        if self.requested_at.insert(recipient, now).is_none() {
            self.queues.entry(store).or_default().push_back(recipient);
        }
    }

    /// Gives the free slots to queued recipients, and generates their snapshots.
    fn start_transfers<A>(&mut self, cx: &mut Context<A>) {
        while self.generating.len() < cx.config.snapshots_generating_max
            && let Some((store, recipient)) = self.dequeue(cx.config.snapshots_sending_max)
        {
            let (region_id, _) = recipient;
            let requested_at = self.requested_at.remove(&recipient).unwrap_or_default();
            let is_stale = cx.ticks > requested_at + 2 * u64::from(cx.config.core.election_ticks);
            let Some(peer) = cx.peers.get(&region_id) else { continue };
            if is_stale || !peer.can_send_snapshot() {
                continue;
            }

            // The recipients of one region share a snapshot if they can.
            self.transfers.insert(
                recipient,
                Transfer { store, is_sending: false, term: Some(peer.node.term()) },
            );
            if !peer.node.storage().has_snapshot() && self.generating.insert(region_id) {
                cx.out.push(Output::GenerateSnapshot { region_id });
            }
        }
    }

    /// Takes the next recipient of the store that uses the fewest slots, if it may use another one.
    fn dequeue(&mut self, slots_max: usize) -> Option<(StoreId, Recipient)> {
        let slots_of = |store| self.transfers.values().filter(|it| it.store == store).count();
        let stores = self.queues.keys().filter(|store| !self.paused.contains(store));
        let (slots, store) = stores.map(|store| (slots_of(*store), *store)).min()?;

        let has_slot = match slots {
            0 => self.transfers.len() < slots_max * SLOTS_FACTOR_MAX,
            _ => self.transfers.len() < slots_max && slots < slots_max.div_ceil(2),
        };
        if !has_slot {
            return None;
        }

        let queue = self.queues.get_mut(&store)?;
        let recipient = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&store);
        }
        Some((store, recipient))
    }

    /// Frees the slots of a region's recipients for which no usable snapshot was generated.
    fn fail_unsent<A>(&mut self, cx: &Context<A>, region_id: RegionId, ticks_min: u64) {
        let recipients =
            self.transfers.range((region_id, PeerId(0))..=(region_id, PeerId(u64::MAX)));
        let unsent = recipients.filter(|(_, transfer)| !transfer.is_sending);
        let unsent: Vec<Recipient> = unsent.map(|(recipient, _)| *recipient).collect();
        for recipient in unsent {
            self.transfers.remove(&recipient);
            self.back_off(cx, recipient, ticks_min);
        }
    }

    fn back_off<A>(&mut self, cx: &Context<A>, recipient: Recipient, ticks_min: u64) {
        let backoff = self.backoffs.entry(recipient).or_default();
        let ticks_max = 2 * u64::from(cx.config.core.election_ticks);
        backoff.ticks = (backoff.ticks * 2).min(ticks_max).max(ticks_min);
        backoff.retry_at = cx.ticks + backoff.ticks;
    }
}
