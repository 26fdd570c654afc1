//! Hears everything that clients and processes say, and hands it to the checkers.

use std::collections::BTreeMap;

use raft::{ConfState, Storage};

use super::{
    command::{Command, FOUNDED, entry_fingerprint},
    log::DiskLog,
    words::Report,
};
use crate::{
    checker::{
        Verdict, Violation, acknowledged::Acknowledged, applied::Applied, committed::Committed,
        leaders::Leaders, order::Order, registers::Registers, votes::Votes,
    },
    counts::count,
};

/// All checkers of a group, and what they have been told.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    leaders: Leaders,
    votes: Votes,
    committed: Committed,
    /// The write at each committed index, from the first after the founding on.
    writes_at: Vec<Option<u64>>,
    applied: Applied,
    orders: BTreeMap<u64, Order>,
    acknowledged: Acknowledged,
    registers: Registers,
    /// The newest members that anybody has applied, and where in the log.
    members: (u64, ConfState),
}

impl Judge {
    /// The judge of a group that begins with these members.
    pub(crate) fn new(members: ConfState) -> Judge {
        let committed = Committed::after(FOUNDED.0);
        Judge { members: (FOUNDED.0, members), committed, ..Judge::default() }
    }

    /// A client asks for a write.
    pub(crate) fn write_begins(&mut self, command: Command) {
        self.registers.write_begins(command.key, command.value);
    }

    /// A client asks for a read.
    pub(crate) fn read_begins(&mut self, id: u64, key: u64) {
        self.registers.read_begins(key, id);
    }

    /// The newest members that anybody has applied, and where in the log.
    pub(crate) fn members(&self) -> (u64, &ConfState) {
        (self.members.0, &self.members.1)
    }

    /// The last index that anybody knows to be committed.
    pub(crate) fn last_committed(&self) -> u64 {
        self.committed.last()
    }

    /// The fingerprint of the state after `index`.
    pub(crate) fn state(&self, index: u64) -> Option<u64> {
        self.applied.state(index)
    }

    /// Terms that had a leader.
    pub(crate) fn elections(&self) -> u64 {
        self.leaders.elections()
    }

    /// Operations on registers that were answered.
    pub(crate) fn answers(&self) -> u64 {
        self.registers.answers()
    }

    /// A commit that this peer made durable: it knows of it at every start.
    pub(crate) fn durable_commit(&self, peer: u64) -> u64 {
        self.orders.get(&peer).map_or(0, |order| order.durable().committed)
    }

    /// What a process says. `log` is its log right after.
    ///
    /// # Errors
    /// A property does not hold.
    pub(crate) fn hear(&mut self, report: Report, log: Option<&DiskLog>) -> Verdict {
        match report {
            Report::Started { peer, numbers, fingerprint } => {
                self.orders.entry(peer).or_default().starts(peer, numbers)?;
                self.applied.starts(peer, numbers.applied, fingerprint)?;
            }
            Report::Voted { peer, term, candidate } => self.votes.given(peer, term, candidate)?,
            Report::Leads { peer, term } => {
                self.leaders.leads(peer, term)?;
                if let Some(log) = log {
                    let before = log.first_index() - 1;
                    self.committed.leads(peer, term, before, |index| log.term(index).ok())?;
                }
            }
            Report::Follows | Report::Campaigns | Report::Confirms { .. } => {}
            Report::Committed { peer, known_in, entry } => {
                let known = self.committed.last();
                let fingerprint = entry_fingerprint(&entry);
                self.committed.commit(peer, known_in, entry.index, entry.term, fingerprint)?;
                if known < self.committed.last() {
                    let value = Command::of(&entry).map(|command| command.value);
                    self.writes_at.push(value);
                    if let Some(value) = value {
                        self.registers.committed(value, entry.index)?;
                    }
                }
            }
            Report::Applied { peer, index, fingerprint } => {
                self.applied.applies(peer, index, fingerprint)?;
            }
            Report::Restored { peer, index, fingerprint } => {
                self.applied.starts(peer, index, fingerprint)?;
            }
            Report::Numbers { peer, numbers } => {
                self.orders.entry(peer).or_default().is_at(peer, numbers)?;
            }
            Report::Durable { peer, numbers } => {
                self.orders.entry(peer).or_default().is_durable(numbers);
            }
            Report::Members { index, conf } => {
                if self.members.0 < index {
                    self.members = (index, conf);
                }
            }
            Report::Broken { peer, error } => {
                return Err(Violation::new(
                    "the core keeps its contract",
                    format!("{peer}: {error}"),
                ));
            }
            Report::Written { value, index } => {
                count("writes_acknowledged");
                self.acknowledged.kept(value, index)?;
                self.registers.written(value);
            }
            Report::Lost { value, index } => {
                count("writes_lost_for_certain");
                self.acknowledged.lost(value, index)?;
                self.registers.write_failed(value);
            }
            Report::Refused { value } => {
                count("requests_refused");
                self.registers.write_failed(value);
            }
            Report::Read { id, value } => {
                count("reads_answered");
                self.registers.read(id, value)?;
            }
            Report::ReadRefused { id } => {
                count("requests_refused");
                self.registers.read_failed(id);
            }
        }
        Ok(())
    }

    /// What can only be judged in the end.
    ///
    /// # Errors
    /// A property does not hold.
    pub(crate) fn finish(&self) -> Verdict {
        self.acknowledged.check(self.committed.last(), |index| {
            let at = usize::try_from(index.checked_sub(FOUNDED.0 + 1)?).ok()?;
            self.writes_at.get(at).copied().flatten()
        })
    }
}
