//! Routes the reports from clients and nodes to the individual checkers.

use std::collections::BTreeMap;

use raft::{ConfState, Storage};

use super::{
    command::{Command, INITIAL_POSITION, entry_fingerprint},
    events::Report,
    log::DiskLog,
};
use crate::{
    checker::{
        Verdict, Violation, acknowledged::Acknowledged, applied::Applied, committed::Committed,
        leaders::Leaders, order::IndexOrder, registers::Registers, votes::Votes,
    },
    counts::count,
};

/// All checkers for one Raft group.
#[derive(Debug, Default)]
pub(crate) struct Checkers {
    leaders: Leaders,
    votes: Votes,
    committed: Committed,
    /// The value written at each committed index, starting after the group's initial index.
    writes_at: Vec<Option<u64>>,
    applied: Applied,
    index_orders: BTreeMap<u64, IndexOrder>,
    acknowledged: Acknowledged,
    registers: Registers,
    /// The latest configuration that any peer has applied, and its log index.
    members: (u64, ConfState),
}

impl Checkers {
    /// Creates the checkers for a group with the given initial configuration.
    pub(crate) fn new(members: ConfState) -> Checkers {
        let committed = Committed::after(INITIAL_POSITION.0);
        Checkers { members: (INITIAL_POSITION.0, members), committed, ..Checkers::default() }
    }

    /// Records the start of a client write.
    pub(crate) fn write_started(&mut self, command: Command) {
        self.registers.write_started(command.key, command.value);
    }

    /// Records the start of a client read.
    pub(crate) fn read_started(&mut self, id: u64, key: u64) {
        self.registers.read_started(key, id);
    }

    /// Returns the latest configuration that any peer has applied, and its log index.
    pub(crate) fn members(&self) -> (u64, &ConfState) {
        (self.members.0, &self.members.1)
    }

    /// Returns the highest index that any peer has committed.
    pub(crate) fn last_committed(&self) -> u64 {
        self.committed.last()
    }

    /// Returns the state fingerprint after applying `index`.
    pub(crate) fn state(&self, index: u64) -> Option<u64> {
        self.applied.state(index)
    }

    /// Returns the number of terms that had a leader.
    pub(crate) fn elections(&self) -> u64 {
        self.leaders.elections()
    }

    /// Returns the number of completed register operations.
    pub(crate) fn responses(&self) -> u64 {
        self.registers.responses()
    }

    /// Returns the durable commit index of `peer`. The peer recovers at least this index after any
    /// restart.
    pub(crate) fn durable_commit(&self, peer: u64) -> u64 {
        self.index_orders.get(&peer).map_or(0, |order| order.durable().committed)
    }

    /// Checks a report from a node. `log` is the node's log just after the event that produced the
    /// report.
    ///
    /// # Errors
    /// Returns a violation if the report breaks a property.
    pub(crate) fn observe(&mut self, report: Report, log: Option<&DiskLog>) -> Verdict {
        match report {
            Report::Started { peer, indexes, fingerprint } => {
                self.index_orders.entry(peer).or_default().record_start(peer, indexes)?;
                self.applied.record_start(peer, indexes.applied, fingerprint)?;
            }
            Report::Voted { peer, term, candidate } => {
                self.votes.record_vote(peer, term, candidate)?
            }
            Report::BecameLeader { peer, term } => {
                self.leaders.record_leader(peer, term)?;
                if let Some(log) = log {
                    let before = log.first_index() - 1;
                    self.committed
                        .check_leader(peer, term, before, |index| log.term(index).ok())?;
                }
            }
            Report::BecameFollower | Report::BecameCandidate | Report::ConfirmedLeader { .. } => {}
            Report::Committed { peer, reported_term, entry } => {
                let known = self.committed.last();
                let fingerprint = entry_fingerprint(&entry);
                self.committed.commit(peer, reported_term, entry.index, entry.term, fingerprint)?;
                if known < self.committed.last() {
                    let value = Command::from_entry(&entry).map(|command| command.value);
                    self.writes_at.push(value);
                    if let Some(value) = value {
                        self.registers.committed(value, entry.index)?;
                    }
                }
            }
            Report::Applied { peer, index, fingerprint } => {
                self.applied.record_apply(peer, index, fingerprint)?;
            }
            Report::Restored { peer, index, fingerprint } => {
                self.applied.record_start(peer, index, fingerprint)?;
            }
            Report::Indexes { peer, indexes } => {
                self.index_orders.entry(peer).or_default().observe(peer, indexes)?;
            }
            Report::Durable { peer, indexes } => {
                self.index_orders.entry(peer).or_default().set_durable(indexes);
            }
            Report::Members { index, conf } => {
                if self.members.0 < index {
                    self.members = (index, conf);
                }
            }
            Report::ContractViolation { peer, error } => {
                return Err(Violation::new(
                    "Raft core honours its contract",
                    format!("{peer}: {error}"),
                ));
            }
            Report::Written { value, index } => {
                count("writes_acknowledged");
                self.acknowledged.record_acknowledged(value, index)?;
                self.registers.write_acknowledged(value);
            }
            Report::Lost { value, index } => {
                count("writes_reported_lost");
                self.acknowledged.record_lost(value, index)?;
                self.registers.write_failed(value);
            }
            Report::Rejected { value } => {
                count("requests_rejected");
                self.registers.write_failed(value);
            }
            Report::Read { id, value } => {
                count("reads_completed");
                self.registers.read(id, value)?;
            }
            Report::ReadRejected { id } => {
                count("requests_rejected");
                self.registers.read_failed(id);
            }
        }
        Ok(())
    }

    /// Runs the checks that need the final log.
    ///
    /// # Errors
    /// Returns a violation if the committed log contradicts a response to a client.
    pub(crate) fn finish(&self) -> Verdict {
        self.acknowledged.check(self.committed.last(), |index| {
            let at = usize::try_from(index.checked_sub(INITIAL_POSITION.0 + 1)?).ok()?;
            self.writes_at.get(at).copied().flatten()
        })
    }
}
