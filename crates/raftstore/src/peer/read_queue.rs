//! ReadIndex reads. A read waits for Raft to confirm a read index, and then for the peer to apply
//! that index.

use std::collections::BTreeMap;

use raft::{ReadError, ReadState};
use types::{RegionError, TimeStamp, limits, marks::mutant};

use super::Peer;
use crate::{
    events::Output,
    request::{Admission, Rejection, Token},
};

/// A pending read.
#[derive(Debug)]
struct Read {
    token: Token,
    /// The region epoch version in the request.
    version: u64,
    /// The term in which the read index was confirmed, or 0 until then.
    term: u64,
}

/// The pending reads of a peer, by stage.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// Reads that arrived before this leader committed an entry in its term. Raft cannot accept
    /// them yet.
    deferred: Vec<Read>,
    /// Reads that wait for a read index, by their Raft context.
    requested: BTreeMap<u64, Read>,
    /// Reads that wait for their read index to be applied.
    confirmed: Vec<(u64, Read)>,
    /// The highest timestamp of a transactional read at this peer.
    max_ts: TimeStamp,
}

impl ReadQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.deferred.is_empty() && self.requested.is_empty() && self.confirmed.is_empty()
    }

    pub(super) fn max_ts(&self) -> TimeStamp {
        self.max_ts
    }

    pub(super) fn fail_all<A>(&mut self, error: &RegionError, out: &mut Vec<Output<A>>) {
        let reads =
            std::mem::take(&mut self.requested).into_values().chain(self.deferred.drain(..));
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

        match self.node.read_index(token.0) {
            Ok(()) => {
                self.reads.requested.insert(token.0, Read { token, version, term: 0 });
                Ok(())
            }
            Err(ReadError::NoLeader) => Err(self.not_leader().into()),
            // The leader was just elected. Defer the read instead of returning `ServerIsBusy`.
            // Clients treat that error as overload, and some clients do not retry it.
            Err(ReadError::NotReady) if self.reads.deferred.len() < limits::EARLY_READS_MAX => {
                self.reads.deferred.push(Read { token, version, term: 0 });
                Ok(())
            }
            Err(ReadError::NotReady) => {
                Err(self.busy("the leader has not committed an entry in its term yet").into())
            }
            Err(ReadError::Busy) => Err(self.busy("too many pending reads").into()),
        }
    }

    /// Requests a read index for a transaction that reads at `ts`, on any replica. A follower sends
    /// the timestamp to the leader with its ReadIndex request.
    pub(crate) fn read_at(&mut self, version: u64, token: Token, ts: TimeStamp) -> Admission {
        self.reads.max_ts = self.reads.max_ts.max(ts);
        self.read(version, token, true)
    }

    /// Retries the reads that arrived before the leader committed an entry in its term.
    pub(super) fn retry_deferred_reads<A>(&mut self, out: &mut Vec<Output<A>>) {
        for read in std::mem::take(&mut self.reads.deferred) {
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
        if self.lifecycle.installing().is_some() {
            return;
        }
        if self.is_sealed {
            let error = self.merge_in_progress();
            return self.reads.fail_all(&error, out);
        }

        let applied = self.applied.index;
        let waiting = std::mem::take(&mut self.reads.confirmed);
        for (index, read) in waiting {
            if applied < index && !mutant!("read_before_applied") {
                self.reads.confirmed.push((index, read));
                continue;
            }
            let Read { token, version, term } = read;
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

        // Only a leader can serve the deferred reads.
        if !self.is_leader() {
            for read in std::mem::take(&mut self.reads.deferred) {
                out.push(Output::Reply { token: read.token, result: Err(self.not_leader()) });
            }
        }

        self.serve_reads(out);
    }
}
