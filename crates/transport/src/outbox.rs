//! The queue of outgoing messages for one store.
//!
//! The queue has three lanes: control messages, small appends and bulk appends. The bulk lane is
//! sent last. Heartbeats, votes and small writes therefore do not queue behind megabytes of entries,
//! and leader leases do not expire under load.
//!
//! A region's appends stay in order, including appends without entries. If an append overtook
//! earlier entries, the follower would reject it and replication would slow down. All appends of a
//! region therefore use the bulk lane while that lane has one of them. Raft tolerates reordering of
//! all other messages.
//!
//! The raftstore thread fills the outbox and must never block. A message is dropped immediately if
//! its lane is full or the store is disconnected. The outbox records the affected peers, and the
//! connection task later reports them as unreachable. The raftstore thread cannot make these
//! reports while sending, because it is also the thread that handles them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
};

use raft::MessageBody;
use raftstore::{StoreMessage, message::MessageBody as StoreBody};
use tokio::sync::Notify;
use types::{PeerId, RegionId, StoreId, limits, sync::Mutex};

use crate::{
    counters::{Counter, Counters},
    link, wire,
};

/// The maximum size of a small append.
const SMALL_APPEND_BYTES_MAX: usize = 64 << 10;

/// The remote peers whose messages were dropped.
pub(crate) type UnreachablePeers = BTreeSet<(RegionId, PeerId)>;

/// The outgoing messages for one store. Shared by the senders and the connection task.
#[derive(Debug)]
pub(crate) struct Outbox {
    store: StoreId,
    /// The maximum size of a lane in bytes. An empty lane accepts a single message of any size.
    bytes_max: usize,
    state: Mutex<State>,
    /// Notified when there are newly dropped messages to report.
    unreachable: Notify,
    /// Notified when the remote store is seen to be alive.
    alive: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// All messages other than appends.
    control: Lane,
    /// Small appends. They always fit in one batch, so a later bulk append never overtakes them.
    small: Lane,
    bulk: Lane,
    /// The number of each region's appends that are in `bulk` or in `sending_bulk`.
    bulk_counts: BTreeMap<RegionId, usize>,
    /// The region of each message in the bulk batch that is being sent.
    sending_bulk: Vec<RegionId>,
    link: Weak<link::Sender>,
    /// Whether new messages are accepted. False while the store is known to be disconnected.
    is_open: bool,
    /// The ID of the current stream. An older stream must not dequeue messages, because it can no
    /// longer deliver them.
    stream: u64,
    /// The waker of the task that is waiting for messages, if any.
    waker: Option<Waker>,
    unreachable: UnreachablePeers,
}

/// The capacity that message buffers retain when they are shrunk, to avoid reallocating.
pub(crate) const RETAINED_CAPACITY: usize = 256;

#[derive(Debug, Default)]
struct Lane {
    messages: VecDeque<StoreMessage>,
    bytes: usize,
}

impl Lane {
    fn fits(&self, weight: usize, bytes_max: usize) -> bool {
        self.messages.len() < limits::TRANSPORT_MESSAGES_WAITING_MAX
            && (self.messages.is_empty() || self.bytes + weight <= bytes_max)
    }

    /// Moves one batch of messages to the end of `batch`.
    fn fill(&mut self, batch: &mut Vec<StoreMessage>) {
        if self.bytes <= limits::TRANSPORT_BATCH_BYTES {
            // A `Vec` moves all messages with one copy.
            let mut messages = Vec::from(std::mem::take(&mut self.messages));
            batch.append(&mut messages);
            self.messages = messages.into();
            self.messages.shrink_to(RETAINED_CAPACITY);
            self.bytes = 0;
            return;
        }

        let mut bytes = 0;
        let mut count = 0;
        for weight in self.messages.iter().map(wire::weight) {
            if bytes > 0 && bytes + weight > limits::TRANSPORT_BATCH_BYTES {
                break;
            }
            bytes += weight;
            count += 1;
        }
        batch.extend(self.messages.drain(..count));
        self.bytes -= bytes;
    }
}

impl State {
    fn is_empty(&self) -> bool {
        [&self.control, &self.small, &self.bulk].iter().all(|lane| lane.messages.is_empty())
    }

    /// Queues a message in its lane. Returns false if the lane is full.
    fn push(&mut self, message: StoreMessage, weight: usize, bytes_max: usize) -> bool {
        let (lane, is_bulk) = if !is_append(&message) {
            (&mut self.control, false)
        } else if weight > SMALL_APPEND_BYTES_MAX
            || self.small.bytes + weight > limits::TRANSPORT_BATCH_BYTES
            || self.bulk_counts.contains_key(&message.region_id)
        {
            (&mut self.bulk, true)
        } else {
            (&mut self.small, false)
        };
        if !lane.fits(weight, bytes_max) {
            record_unreachable(&mut self.unreachable, &message);
            return false;
        }

        if is_bulk {
            *self.bulk_counts.entry(message.region_id).or_default() += 1;
        }
        lane.bytes += weight;
        lane.messages.push_back(message);
        true
    }

    fn take_urgent(&mut self, batch: &mut Vec<StoreMessage>) {
        self.control.fill(batch);
        self.small.fill(batch);
    }

    fn take_bulk(&mut self, batch: &mut Vec<StoreMessage>) {
        let start = batch.len();
        self.bulk.fill(batch);
        self.sending_bulk.extend(batch[start..].iter().map(|message| message.region_id));
    }

    fn finish_bulk(&mut self) {
        for region_id in self.sending_bulk.drain(..) {
            match self.bulk_counts.get_mut(&region_id) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.bulk_counts.remove(&region_id)),
            }
        }
    }
}

impl Outbox {
    pub(crate) fn new(store: StoreId, bytes_max: usize) -> Outbox {
        let unreachable = Notify::new();
        let alive = Notify::new();
        Outbox { store, bytes_max, state: Mutex::default(), unreachable, alive }
    }

    /// Returns the destination store.
    pub(crate) fn store(&self) -> StoreId {
        self.store
    }

    /// Queues `messages`. Drops a message if it is invalid, its lane is full or the outbox is
    /// closed. Never blocks. The caller must then call [`Outbox::wake`].
    pub(crate) fn push(&self, messages: impl Iterator<Item = StoreMessage>, counters: &Counters) {
        let mut disconnected = 0;
        let mut full = 0;
        let mut invalid = 0;

        let mut state = self.state.lock();
        let had_no_unreachable = state.unreachable.is_empty();

        for message in messages {
            let weight = wire::weight(&message);
            if !can_be_sent(&message, weight) {
                invalid += 1;
            } else if !state.is_open {
                disconnected += 1;
                record_unreachable(&mut state.unreachable, &message);
            } else if !state.push(message, weight, self.bytes_max) {
                full += 1;
            }
        }

        let should_notify = had_no_unreachable && !state.unreachable.is_empty();
        drop(state);
        if should_notify {
            self.unreachable.notify_one();
        }

        counters.add(Counter::DroppedFull, full);
        counters.add(Counter::DroppedDisconnected, disconnected);
        if invalid > 0 {
            counters.add(Counter::DroppedInvalid, invalid);
            tracing::error!(store = %self.store, messages = invalid, "internal error: dropped Raft messages that cannot be sent");
        }
    }

    /// Wakes the connection task if any message is queued.
    pub(crate) fn wake(&self) {
        let mut state = self.state.lock();
        let waker = if state.is_empty() { None } else { state.waker.take() };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns the link that sends this outbox's messages, if there is one.
    pub(crate) fn link(&self) -> Option<Arc<link::Sender>> {
        self.state.lock().link.upgrade()
    }

    pub(crate) fn set_link(&self, link: &Arc<link::Sender>) {
        self.state.lock().link = Arc::downgrade(link);
    }

    /// Moves a batch of control messages and all small appends to `batch`.
    pub(crate) fn take_urgent(&self, batch: &mut Vec<StoreMessage>) {
        self.state.lock().take_urgent(batch);
    }

    /// Moves a batch of bulk appends to `batch`. The caller must then take and send the urgent
    /// messages first, and call [`Outbox::finish_bulk`] once nothing can overtake the batch.
    pub(crate) fn take_bulk(&self, batch: &mut Vec<StoreMessage>) {
        self.state.lock().take_bulk(batch);
    }

    pub(crate) fn finish_bulk(&self) {
        self.state.lock().finish_bulk();
    }

    /// Starts accepting messages.
    pub(crate) fn open(&self) {
        self.state.lock().is_open = true;
    }

    /// Drops all queued messages and ends the current stream. New messages are dropped until the
    /// outbox is reopened.
    pub(crate) fn close(&self, counters: &Counters) {
        let mut state = self.state.lock();
        let State { control, small, bulk, unreachable, .. } = &mut *state;
        let mut dropped = 0;
        for lane in [control, small, bulk] {
            for message in std::mem::take(lane).messages {
                record_unreachable(unreachable, &message);
                dropped += 1;
            }
        }

        state.bulk_counts.clear();
        state.sending_bulk.clear();
        state.is_open = false;
        state.stream += 1;
        let waker = state.waker.take();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
        counters.add(Counter::DroppedDisconnected, dropped);
    }

    /// Returns the ID of the current stream. Only this stream may dequeue messages, until the next
    /// [`Outbox::close`].
    pub(crate) fn stream(&self) -> u64 {
        self.state.lock().stream
    }

    /// Waits until a message is queued.
    pub(crate) async fn wait(&self) {
        std::future::poll_fn(|cx| {
            let mut state = self.state.lock();
            if !state.is_empty() {
                return Poll::Ready(());
            }
            state.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Moves the next batch into `batch`, which must be empty. Returns false if the stream has
    /// ended.
    pub(crate) fn poll_batch(
        &self,
        stream: u64,
        batch: &mut Vec<StoreMessage>,
        cx: &mut Context<'_>,
    ) -> Poll<bool> {
        let mut state = self.state.lock();
        if state.stream != stream {
            return Poll::Ready(false);
        }

        state.take_urgent(batch);
        state.take_bulk(batch);
        state.finish_bulk();
        if batch.is_empty() {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(true)
    }

    /// Waits until there are dropped messages to report. May wake spuriously.
    pub(crate) async fn wait_for_unreachable(&self) {
        self.unreachable.notified().await;
    }

    /// Returns the distinct peers whose messages were dropped since the last call.
    pub(crate) fn take_unreachable(&self) -> UnreachablePeers {
        std::mem::take(&mut self.state.lock().unreachable)
    }

    /// Signals that the remote store is alive, which ends any reconnect backoff.
    pub(crate) fn notify_alive(&self) {
        self.alive.notify_waiters();
    }

    /// Waits until the remote store is seen to be alive.
    pub(crate) async fn wait_until_alive(&self) {
        self.alive.notified().await;
    }
}

/// Returns true if a message can be sent in a batch. Snapshots use their own RPC, and no message
/// may exceed the gRPC size limit.
fn can_be_sent(message: &StoreMessage, weight: usize) -> bool {
    let is_snapshot = matches!(
        &message.body,
        StoreBody::Raft { message, .. } if matches!(message.body, MessageBody::Snapshot(_))
    );
    !is_snapshot && weight <= limits::MESSAGE_BYTES_MAX - wire::BATCH_OVERHEAD
}

/// Returns true if the message is a Raft append.
fn is_append(message: &StoreMessage) -> bool {
    matches!(
        &message.body,
        StoreBody::Raft { message, .. } if matches!(message.body, MessageBody::Append { .. })
    )
}

/// Records the destination of a dropped append or heartbeat. The leader then treats that follower
/// as unreachable, and probes its log position before sending more entries.
fn record_unreachable(unreachable: &mut UnreachablePeers, message: &StoreMessage) {
    let StoreBody::Raft { message: raft, .. } = &message.body else { return };
    if matches!(raft.body, MessageBody::Append { .. } | MessageBody::Heartbeat { .. }) {
        unreachable.insert((message.region_id, message.to.id));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt;

    use super::*;
    use crate::tests::messages::{append, commit, heartbeat, vote};

    const OTHER: StoreId = StoreId(2);

    fn outbox() -> (Outbox, Counters) {
        let outbox = Outbox::new(OTHER, limits::TRANSPORT_BYTES_WAITING_MAX);
        outbox.open();
        (outbox, Counters::default())
    }

    fn batch(outbox: &Outbox) -> Vec<StoreMessage> {
        let mut batch = Vec::new();
        let mut cx = Context::from_waker(Waker::noop());
        match outbox.poll_batch(outbox.stream(), &mut batch, &mut cx) {
            Poll::Ready(is_open) => assert!(is_open),
            Poll::Pending => assert!(batch.is_empty()),
        }
        batch
    }

    fn large() -> Bytes {
        Bytes::from(vec![0; limits::TRANSPORT_BATCH_BYTES * 3 / 4])
    }

    #[test]
    fn control_messages_precede_appends_which_stay_ordered() {
        let (outbox, counters) = outbox();
        let sent =
            [append(1, OTHER, large()), commit(1, OTHER), heartbeat(2, OTHER), vote(1, OTHER)];
        outbox.push(sent.iter().cloned(), &counters);
        let [appended, committed, beat, voted] = sent;
        assert_eq!(batch(&outbox), [beat, voted, appended, committed]);
        assert!(batch(&outbox).is_empty());
    }

    #[test]
    fn small_appends_overtake_only_the_bulk_appends_of_other_regions() {
        let (outbox, counters) = outbox();
        let push = |message| outbox.push([message].into_iter(), &counters);
        let take = |take: fn(&Outbox, &mut Vec<StoreMessage>)| {
            let mut batch = Vec::new();
            take(&outbox, &mut batch);
            batch
        };

        push(append(1, OTHER, large()));
        assert_eq!(take(Outbox::take_bulk).len(), 1);
        push(commit(1, OTHER));
        push(commit(2, OTHER));
        assert_eq!(take(Outbox::take_urgent), [commit(2, OTHER)]);

        outbox.finish_bulk();
        assert_eq!(take(Outbox::take_bulk), [commit(1, OTHER)]);
        outbox.finish_bulk();
        push(commit(1, OTHER));
        assert_eq!(take(Outbox::take_urgent), [commit(1, OTHER)]);
    }

    #[test]
    fn batch_respects_size_limit_but_is_never_empty() {
        let (outbox, counters) = outbox();
        let huge = append(1, OTHER, Bytes::from(vec![0; limits::ENTRY_BYTES_MAX]));
        let sent = [huge, append(1, OTHER, large()), append(2, OTHER, large()), commit(1, OTHER)];
        outbox.push(sent.iter().cloned(), &counters);
        let [huge, first, second, last] = sent;
        assert_eq!(batch(&outbox), [huge]);
        assert_eq!(batch(&outbox), [first]);
        assert_eq!(batch(&outbox), [second, last]);
    }

    #[test]
    fn full_append_lane_does_not_drop_heartbeats() {
        let (outbox, counters) = outbox();
        let fit = limits::TRANSPORT_BYTES_WAITING_MAX / (large().len() + 512);
        let sent = (0..fit as u64 + 3).map(|region| append(region, OTHER, large()));
        outbox.push(sent, &counters);
        outbox.push([heartbeat(1000, OTHER)].into_iter(), &counters);
        assert_eq!(counters.get(Counter::DroppedFull), 3);
        let unreachable = outbox.take_unreachable();
        assert_eq!(unreachable.len(), 3);
        assert!(unreachable.iter().all(|(region, _)| fit as u64 <= region.0 && region.0 != 1000));
        assert!(outbox.wait_for_unreachable().now_or_never().is_some());
        assert!(outbox.take_unreachable().is_empty());
        assert_eq!(batch(&outbox)[0].region_id, RegionId(1000));
    }

    #[test]
    fn drops_messages_beyond_count_limit() {
        let (outbox, counters) = outbox();
        let sent = limits::TRANSPORT_MESSAGES_WAITING_MAX + 5;
        outbox.push((0..sent).map(|_| vote(1, OTHER)), &counters);
        assert_eq!(counters.get(Counter::DroppedFull), 5);
        assert!(
            outbox.take_unreachable().is_empty(),
            "a dropped vote should not mark the peer unreachable"
        );
    }

    #[test]
    fn closed_outbox_drops_messages_and_reports_peers_once() {
        let (outbox, counters) = outbox();
        let stream = outbox.stream();
        outbox.push([heartbeat(1, OTHER), commit(1, OTHER), vote(2, OTHER)].into_iter(), &counters);
        outbox.close(&counters);
        outbox.push([heartbeat(1, OTHER), heartbeat(3, OTHER)].into_iter(), &counters);
        assert_eq!(counters.get(Counter::DroppedDisconnected), 5);
        let regions: Vec<u64> =
            outbox.take_unreachable().iter().map(|(region, _)| region.0).collect();
        assert_eq!(regions, [1, 3]);
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(outbox.poll_batch(stream, &mut Vec::new(), &mut cx), Poll::Ready(false));
        outbox.open();
        outbox.push([vote(1, OTHER)].into_iter(), &counters);
        assert!(outbox.wait().now_or_never().is_some());
        assert_eq!(batch(&outbox).len(), 1);
    }
}
