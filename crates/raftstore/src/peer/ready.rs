//! Handles Raft's Readies (persist, send, apply) and the applier's results.

use raft::{Message, MessageBody, Ready, Snapshot, SnapshotStatus};
use raft_log::{LogBatch, Ticket};
use types::{
    KeyRange, Peer as Member, PeerId, Region, RegionError, TimeStamp, codec::DecodeError,
    marks::sometimes,
};

use super::Peer;
use crate::{
    apply::{Applied, EntryResult, Outcome, Task},
    error::{Error, Result},
    events::Output,
    log_storage::to_log,
    message::{self, StoreMessage},
    request::{Response, Token},
    snapshot::Descriptor,
};

/// A Ready that is not durable yet.
#[derive(Debug)]
pub(super) struct UnpersistedReady {
    number: u64,
    ticket: Ticket,
    messages: Vec<Message>,
    /// The snapshot to install. The Ready resets the log to the snapshot's index, and the
    /// installation starts once that reset is durable.
    snapshot: Option<Box<Descriptor>>,
}

/// A Ready whose log writes have been added to a batch, before that batch is appended to the log.
#[derive(Debug)]
pub(crate) struct Persisting {
    ready: UnpersistedReady,
    /// The IDs of the peers to which a snapshot was not sent because of the concurrency limit.
    unsent: Vec<u64>,
    /// Whether the Ready needs an fsync. If not, the Ready counts as durable as soon as all earlier
    /// Readies are durable.
    pub(crate) must_sync: bool,
    /// The size of the entries that the Ready appends to the log.
    pub(crate) appended_bytes: u64,
    /// The last index and the size of the entries that the Ready has passed to the applier.
    pub(crate) delivered: Option<(u64, usize)>,
}

impl Persisting {
    /// Returns true if the Ready writes nothing and has nothing left to send.
    pub(crate) fn is_complete(&self) -> bool {
        !self.must_sync && self.ready.messages.is_empty() && self.unsent.is_empty()
    }

    /// Returns the region of the snapshot that the Ready starts to install, if any.
    pub(crate) fn snapshot_region(&self) -> Option<&Region> {
        self.ready.snapshot.as_ref().map(|snapshot| &snapshot.region)
    }
}

impl Peer {
    /// Takes one Ready from Raft, adds its log writes to `batch`, and emits the outputs that do not
    /// depend on persistence. A snapshot is sent only if `may_send` returns true for its recipient.
    ///
    /// The caller must append the batch and call [`Peer::appended`] before it uses the Raft node
    /// again, unless the Ready is complete.
    pub(crate) fn take_ready<A>(
        &mut self,
        batch: &mut LogBatch,
        out: &mut Vec<Output<A>>,
        mut may_send: impl FnMut(PeerId) -> bool,
    ) -> Result<Option<Persisting>> {
        if !self.node.has_ready() {
            return Ok(None);
        }

        let region = self.region_id();
        let Ready {
            number,
            hard_state,
            entries,
            snapshot,
            keeps_entries,
            must_sync,
            messages,
            messages_after_persist,
            committed,
            reads,
            reads_rejected: rejected_reads,
            role: _,
        } = self.node.ready();

        self.reads.record_changes(snapshot.as_ref(), &entries);

        // Add the log writes to the batch. A snapshot resets the log, so it goes first.
        let snapshot = match snapshot {
            Some(snapshot) => Some(self.start_install(&snapshot, keeps_entries, batch)?),
            None => None,
        };
        if let Some(hard_state) = hard_state {
            batch.put_state(region.0, hard_state.encode());
        }
        let appended_bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
        if !entries.is_empty() {
            batch.append(region.0, entries.into_iter().map(to_log).collect());
        }

        // Send, apply and read without waiting for the fsync.
        let mut unsent = Vec::new();
        for message in messages {
            let is_snapshot = matches!(message.body, MessageBody::Snapshot(_));
            if is_snapshot && !may_send(PeerId(message.to)) {
                unsent.push(message.to);
            } else {
                self.send(message, out);
            }
        }
        let delivered = committed
            .last()
            .map(|last| (last.index, committed.iter().map(raft::Entry::cost).sum()));
        if !committed.is_empty() {
            let task = Task::Entries { region_id: region, peer_id: self.id, entries: committed };
            out.push(Output::Apply(task));
        }
        if !self.reads.is_empty() {
            self.on_read_states(reads, rejected_reads, out);
        }

        // The rest waits until the batch is durable. `appended` fills in the ticket.
        let ready = UnpersistedReady {
            number,
            ticket: Ticket(0),
            messages: messages_after_persist,
            snapshot,
        };
        Ok(Some(Persisting { ready, unsent, must_sync, appended_bytes, delivered }))
    }

    /// Starts the log at a received snapshot in `batch`, and marks the peer as installing it.
    fn start_install(
        &mut self,
        snapshot: &Snapshot,
        keeps_entries: bool,
        batch: &mut LogBatch,
    ) -> Result<Box<Descriptor>> {
        let region = self.region_id();
        let descriptor =
            Descriptor::decode(&snapshot.data).map_err(|error| Error::corrupt(region, error))?;
        if descriptor.applied.index != snapshot.meta.index {
            return Err(Error::corrupt(region, DecodeError::Invalid("snapshot index")));
        }

        if keeps_entries {
            batch.compact_to(region.0, snapshot.meta.index);
        } else {
            batch.reset(region.0, snapshot.meta.index, snapshot.meta.term);
        }

        let descriptor = Box::new(descriptor);
        self.lifecycle.start_install(descriptor.clone());
        self.installs += 1;
        Ok(descriptor)
    }

    /// Records that a Ready's log writes were appended with `ticket`.
    #[inline]
    pub(crate) fn appended(&mut self, persisting: Persisting, ticket: Ticket) {
        let Persisting { mut ready, unsent, must_sync, .. } = persisting;
        let previous_ticket = self.unpersisted.back().map_or(Ticket(0), |ready| ready.ticket);
        ready.ticket = if must_sync { ticket } else { previous_ticket };
        self.unpersisted.push_back(ready);
        for to in unsent {
            self.node.report_snapshot(to, SnapshotStatus::Failed);
        }
    }

    /// Completes the Readies that are durable up to `ticket`, and sends their messages. Returns
    /// whether any Ready was completed.
    pub(crate) fn synced<A>(&mut self, ticket: Ticket, out: &mut Vec<Output<A>>) -> bool {
        let mut has_completed = false;
        while let Some(ready) = self.unpersisted.pop_front_if(|ready| ready.ticket <= ticket) {
            has_completed = true;
            self.node.persisted(ready.number);
            for message in ready.messages {
                self.send(message, out);
            }
            if let Some(descriptor) = ready.snapshot
                && self.lifecycle.installing() == Some(&descriptor)
            {
                out.push(Output::Install { peer_id: self.id, descriptor: *descriptor });
            }
        }
        has_completed
    }

    /// Returns whether any Ready is waiting for an fsync.
    pub(crate) fn has_unpersisted_ready(&self) -> bool {
        !self.unpersisted.is_empty()
    }

    /// Responds to the proposals for the applied entries, and advances Raft's applied index. The
    /// store must handle `applied.effects` before calling this.
    pub(crate) fn on_applied<A>(&mut self, applied: Applied<A>, out: &mut Vec<Output<A>>) {
        let Applied { state, results, .. } = applied;
        self.applied = state;
        if state.index == self.node.last_index() {
            self.unapplied_bytes = 0;
        }
        if let Some(ts) = self.resolved.advance(state.index) {
            out.push(Output::Resolved { regions: vec![(self.region_id(), ts)] });
        }

        if self.has_proposals() {
            for entry_result in results {
                self.respond(entry_result, out);
            }
        }

        // Any remaining proposal up to this index was either overwritten by another entry or
        // covered by a snapshot. An overwritten proposal has definitely failed. The outcome of a
        // proposal covered by a snapshot is unknown.
        while let Some((index, term, token)) = self.pop_proposal(state.index) {
            let error = if self.node.log_term(index).is_some_and(|log_term| log_term != term) {
                self.not_leader()
            } else {
                sometimes!("store: write is undetermined because a snapshot covered its entry");
                let reason = "a snapshot replaced the proposal's log entry".into();
                RegionError::Undetermined { reason }
            };
            out.push(Output::Reply { token, result: Err(error) });
        }

        self.node.applied(state.index);
        if !self.reads.is_empty() {
            self.retry_deferred_reads(out);
            self.serve_reads(out);
        }
    }

    /// Removes and returns the first pending proposal at or below `index`.
    #[inline]
    fn pop_proposal(&mut self, index: u64) -> Option<(u64, u64, Token)> {
        let entry = self.proposals.first_entry().filter(|entry| entry.key().0 <= index)?;
        let ((index, term), token) = entry.remove_entry();
        Some((index, term, token))
    }

    fn respond<A>(&mut self, entry_result: EntryResult<A>, out: &mut Vec<Output<A>>) {
        let EntryResult { index, term, outcome } = entry_result;
        let mut outcome = Some(outcome);
        while let Some((proposed_index, proposed_term, token)) = self.pop_proposal(index) {
            let is_match = (proposed_index, proposed_term) == (index, term);
            let result = match outcome.take_if(|_| is_match) {
                // A different entry was committed at this index, so the proposal failed.
                None => Err(self.not_leader()),
                Some(outcome) => self.result_of(outcome),
            };
            out.push(Output::Reply { token, result });
        }
    }

    /// Converts the outcome of an applied entry to the result for its proposer.
    fn result_of<A>(&self, outcome: Outcome<A>) -> Result<Response<A>, RegionError> {
        match outcome {
            Outcome::Written(response) => Ok(Response::Written(response)),
            Outcome::Changed(regions) => Ok(Response::Changed(regions)),
            Outcome::EpochNotMatch => Err(self.epoch_not_match()),
            Outcome::Merging => Err(self.merge_in_progress()),
            Outcome::Rejected(reason) => Err(self.invalid(reason)),
        }
    }

    fn send<A>(&self, message: Message, out: &mut Vec<Output<A>>) {
        // Drop a message to a peer whose store is unknown. The next message from that peer will
        // identify its store.
        let Some(to) = self.find(message.to) else { return };
        let body = match message.body {
            MessageBody::ReadIndex { .. } if self.reads.max_ts() != TimeStamp::ZERO => {
                message::MessageBody::ReadAt { message, ts: self.reads.max_ts() }
            }
            _ => {
                let may_create = may_create_peer(&message.body);
                let range = if may_create { self.region.range.clone() } else { KeyRange::all() };
                message::MessageBody::Raft { message, range }
            }
        };
        out.push(self.message_to(to, body));
    }

    /// Builds an output that sends `body` from this peer to the peer `to`.
    #[inline]
    pub(crate) fn message_to<A>(&self, to: Member, body: message::MessageBody) -> Output<A> {
        let region_id = self.region_id();
        let from = self.member();
        let epoch = self.region.epoch;
        Output::Send(StoreMessage { region_id, from, to, epoch, promise_ticks: 0, body })
    }
}

/// Returns whether a Raft message can be the first message that a new peer receives. An append with
/// entries cannot be first, because a leader sends entries only to a peer that has responded.
pub(crate) fn may_create_peer(body: &MessageBody) -> bool {
    match body {
        MessageBody::Append { entries, .. } => entries.is_empty(),
        MessageBody::Vote { .. } | MessageBody::PreVote { .. } => true,
        _ => is_from_leader(body),
    }
}

/// Returns whether a Raft message is of a type that only a leader sends.
pub(crate) fn is_from_leader(body: &MessageBody) -> bool {
    matches!(
        body,
        MessageBody::Append { .. } | MessageBody::Heartbeat { .. } | MessageBody::Snapshot(_)
    )
}
