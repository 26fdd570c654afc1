//! ReadIndex reads. A read waits for Raft to confirm a read index, and then for the peer to apply
//! that index.
//!
//! A follower or learner that is catching up *redirects* its reads with `NotLeader`. client-go then
//! goes to the leader without a backoff. After `DataIsNotReady` it may try the same replica again,
//! and after `ServerIsBusy` it treats the whole store as slow.

use std::collections::BTreeMap;

use raft::{Entry, ReadError, ReadState, Snapshot};
use types::{RegionError, TimeStamp, limits, marks::mutant};

use super::Peer;
use crate::{
    command::Payload,
    events::Output,
    request::{Admission, Rejection, Token},
};

/// The number of ticks for which a follower's read waits for its read index to be applied, plus
/// allowances for distance and a slow disk. A follower that keeps up needs a few milliseconds.
const APPLY_WAIT_TICKS: u32 = 5;

/// The limit on the allowance for a slow disk. The leader can serve the read without any fsync.
const FSYNC_WAIT_TICKS_MAX: u32 = 15;

/// A pending read.
#[derive(Debug)]
struct Read {
    token: Token,
    /// The region epoch version in the request.
    version: u64,
    /// The term in which the read index was confirmed, or 0 until then.
    term: u64,
    /// Whether Raft cannot accept the read until this leader has committed an entry in its term.
    is_deferred: bool,
    /// The number of ticks that the read has waited for its read index.
    round_trip_ticks: u32,
    /// The number of ticks that the read has waited on a follower since then.
    apply_ticks: u32,
}

/// The pending reads of a peer, by stage.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// Reads that wait for a read index, by their Raft context.
    requested: BTreeMap<u64, Read>,
    /// Reads that wait for their read index to be applied.
    confirmed: Vec<(u64, Read)>,
    /// The highest timestamp of a transactional read at this peer.
    max_ts: TimeStamp,
    /// As of the last Ready, no entry after this index affects reads.
    last_change_index: u64,
    /// Reads up to this index need not wait for the applier. See [`Peer::skip_empty_entries`].
    readable_index: u64,
    /// The highest read index that has timed out. A follower is catching up until it applies it.
    catch_up_index: u64,
}

impl ReadQueue {
    /// Creates the queue of a peer whose log has unknown entries up to `last_index`.
    pub(super) fn new(last_index: u64) -> ReadQueue {
        ReadQueue { last_change_index: last_index, ..ReadQueue::default() }
    }

    /// Records what a Ready adds to the log. Must be called for every Ready.
    #[inline]
    pub(super) fn record_changes(&mut self, snapshot: Option<&Snapshot>, entries: &[Entry]) {
        if let Some(snapshot) = snapshot {
            self.last_change_index = self.last_change_index.max(snapshot.meta.index);
            self.readable_index = 0;
        }
        if let Some(entry) = entries.iter().rfind(|entry| Payload::affects_reads(entry)) {
            self.last_change_index = entry.index;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requested.is_empty() && self.confirmed.is_empty()
    }

    pub(super) fn max_ts(&self) -> TimeStamp {
        self.max_ts
    }

    pub(super) fn fail_all<A>(&mut self, error: &RegionError, out: &mut Vec<Output<A>>) {
        let reads = std::mem::take(&mut self.requested).into_values();
        for read in reads.chain(self.confirmed.drain(..).map(|(_, read)| read)) {
            out.push(Output::Reply { token: read.token, result: Err(error.clone()) });
        }
    }
}

impl Peer {
    /// Requests a read index from Raft. Only the leader accepts the read, unless `replica_read` is
    /// set.
    pub(crate) fn read(&mut self, version: u64, token: Token, replica_read: bool) -> Admission {
        if !replica_read {
            self.check_leader()?;
        }
        if version != self.region.epoch.version {
            return Err(Rejection::StaleEpoch);
        }
        if self.is_catching_up() {
            return Err(self.not_leader().into());
        }

        let is_deferred = match self.node.read_index(token.0) {
            Ok(()) => false,
            Err(ReadError::NoLeader) => return Err(self.not_leader().into()),
            // The leader was just elected. Defer the read instead of returning `ServerIsBusy`.
            // Clients treat that error as overload, and some clients do not retry it.
            Err(ReadError::NotReady) if self.reads.requested.len() < limits::EARLY_READS_MAX => {
                true
            }
            Err(ReadError::NotReady) => {
                let reason = "the leader has not committed an entry in its term yet";
                return Err(self.busy(reason).into());
            }
            Err(ReadError::Busy) => return Err(self.busy("too many pending reads").into()),
        };

        let read =
            Read { token, version, term: 0, is_deferred, round_trip_ticks: 0, apply_ticks: 0 };
        self.reads.requested.insert(token.0, read);
        Ok(())
    }

    /// Requests a read index for a transaction that reads at `ts`, on any replica. A follower sends
    /// the timestamp to the leader with its ReadIndex request.
    pub(crate) fn read_at(&mut self, version: u64, token: Token, ts: TimeStamp) -> Admission {
        self.reads.max_ts = self.reads.max_ts.max(ts);
        self.read(version, token, true)
    }

    /// Serves the reads that wait only for empty entries. Redirects the reads of a follower that
    /// has fallen behind.
    pub(crate) fn tick_reads<A>(&mut self, out: &mut Vec<Output<A>>) {
        self.skip_empty_entries();
        if self.reads.is_empty() {
            return;
        }

        for read in self.reads.requested.values_mut() {
            read.round_trip_ticks += 1;
        }
        if !self.is_leader() {
            let wait_ticks =
                APPLY_WAIT_TICKS + self.node.fsync_allowance().min(FSYNC_WAIT_TICKS_MAX);
            for (index, read) in &mut self.reads.confirmed {
                read.apply_ticks += 1;
                // Flow control may delay the entries by one round trip, and their commit by another.
                if read.apply_ticks > wait_ticks + 2 * read.round_trip_ticks {
                    self.reads.catch_up_index = self.reads.catch_up_index.max(*index);
                }
            }
        }

        self.retry_deferred_reads(out);
        self.serve_reads(out);
    }

    /// Lets reads pass committed entries that do not affect them, such as a new leader's first entry
    /// or a probe. All regions share the applier, so a write stall also holds up those entries.
    ///
    /// This is safe because the region's data and metadata are the same at the applied index and at
    /// the commit index, and committed entries never change. Raft still confirms each read index.
    /// Leases and writes still wait until the leader has applied an entry of its term.
    fn skip_empty_entries(&mut self) {
        let has_applied_changes =
            self.applied.index >= self.reads.last_change_index || mutant!("read_skips_writes");
        let committed = self.node.committed();

        // A pending Ready may hold changes that `last_change_index` does not cover yet.
        if has_applied_changes && committed > self.applied.index && !self.node.has_ready() {
            self.reads.readable_index = committed;
        }
    }

    /// Returns the highest read index that the applied state satisfies.
    fn readable_index(&self) -> u64 {
        self.applied.index.max(self.reads.readable_index)
    }

    fn is_catching_up(&self) -> bool {
        let is_behind = self.lifecycle.installing().is_some()
            || self.node.needs_snapshot()
            || self.readable_index() < self.reads.catch_up_index;
        is_behind && !self.is_leader()
    }

    /// Redirects all pending reads to the leader.
    pub(crate) fn redirect_reads<A>(&mut self, out: &mut Vec<Output<A>>) {
        self.reads.fail_all(&self.not_leader(), out);
    }

    /// Redirects the reads that wait for their read index to be applied.
    pub(super) fn redirect_confirmed_reads<A>(&mut self, out: &mut Vec<Output<A>>) {
        for (_, read) in std::mem::take(&mut self.reads.confirmed) {
            out.push(Output::Reply { token: read.token, result: Err(self.not_leader()) });
        }
    }

    /// Retries the reads that arrived before the leader committed an entry in its term.
    pub(super) fn retry_deferred_reads<A>(&mut self, out: &mut Vec<Output<A>>) {
        let deferred = self.reads.requested.extract_if(.., |_, read| read.is_deferred);
        for (_, read) in Vec::from_iter(deferred) {
            let error = match self.read(read.version, read.token, false) {
                Ok(()) => continue,
                Err(Rejection::Error(error)) => error,
                Err(Rejection::StaleEpoch) => self.epoch_not_match(),
            };
            out.push(Output::Reply { token: read.token, result: Err(error) });
        }
    }

    /// Emits [`Output::Read`] for each read whose read index has been applied. The driver must
    /// still validate each read against the region state in its engine snapshot, because the
    /// applier may be ahead of this peer.
    pub(super) fn serve_reads<A>(&mut self, out: &mut Vec<Output<A>>) {
        if self.is_catching_up() {
            return self.redirect_reads(out);
        }
        if self.lifecycle.installing().is_some() {
            return;
        }
        if self.is_sealed {
            let error = self.merge_in_progress();
            return self.reads.fail_all(&error, out);
        }

        let readable_index = self.readable_index();
        let waiting = std::mem::take(&mut self.reads.confirmed);
        for (index, read) in waiting {
            if index > readable_index && !mutant!("read_before_applied") {
                self.reads.confirmed.push((index, read));
                continue;
            }
            let Read { token, version, term, .. } = read;
            out.push(Output::Read { token, region_id: self.region_id(), version, term });
        }
    }

    /// Handles the read indexes that a Ready confirms or rejects.
    pub(super) fn on_read_states<A>(
        &mut self,
        confirmed: Vec<ReadState>,
        rejected: Vec<u64>,
        out: &mut Vec<Output<A>>,
    ) {
        for state in confirmed {
            if let Some(read) = self.reads.requested.remove(&state.context) {
                self.reads.confirmed.push((state.index, Read { term: state.term, ..read }));
            }
        }

        for context in rejected {
            if let Some(read) = self.reads.requested.remove(&context) {
                out.push(Output::Reply { token: read.token, result: Err(self.not_leader()) });
            }
        }

        // Only a leader can serve the deferred reads, so this retry rejects them.
        if !self.is_leader() {
            self.retry_deferred_reads(out);
        }

        self.serve_reads(out);
    }
}
