//! Reads the applied entries after a feed's position. The log can be truncated at any time.

use types::{changes::Position, marks::mutant};

use super::{DESTROY_MARKER, PageReader};
use crate::{command::Command, entry, shell::to_engine_error, value};

/// The size of the entries that a poll holds in memory. It also bounds the time for which a read
/// holds the log's lock.
const CHUNK_BYTES: usize = 128 << 10;

/// The reason why a poll stopped reading the log.
pub(super) enum Stop {
    /// The poll has read all entries of its snapshot.
    AtEnd,
    /// The poll has reached a limit after this entry.
    Full(Position),
    /// The log does not name all changes.
    NeedsScan,
}

/// What a visitor of the log does after a command.
pub(super) enum Visit {
    Continue,
    Full,
    NeedsScan,
}

impl PageReader<'_> {
    /// Returns the poll's position, if the log leads from there to the snapshot.
    pub(super) fn valid_position(&self) -> Option<Position> {
        let applied = self.applied;
        let position = self.poll.position.filter(|position| {
            (position.region_id, position.version) == (applied.region_id, applied.version)
                && (position.index..=applied.index).contains(&position.applied_index)
        })?;

        match self.term_at(position.index).and(self.term_at(position.applied_index)) {
            // The terms differ if unsafe recovery has discarded entries that the consumer has seen.
            Some(term) => (term == position.applied_term).then_some(position),
            None if mutant!("feed_ignores_truncation") => Some(applied),
            None => None,
        }
    }

    /// Returns the term of an applied entry, or `None` if the log was truncated beyond it.
    fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.applied.index {
            return Some(self.applied.applied_term);
        }
        self.log.term(self.applied.region_id.0, index).ok()
    }

    /// Calls `visit` with the index and command of each write after `position`.
    pub(super) fn visit_log(
        &mut self,
        mut position: Position,
        mut visit: impl FnMut(&Self, u64, Command) -> txn::Result<Visit>,
    ) -> txn::Result<Stop> {
        while position.index < self.applied.index {
            let Some(entries) = self.entries_after(position.index)? else {
                return Ok(Stop::NeedsScan);
            };

            for entry in entries {
                position = Position { index: entry.index, ..self.applied };
                self.budget.used.log_bytes += entry.data.len() as u64;

                let Some(command) = raftstore::logged_command(&entry) else { continue };
                let command = entry::decode(&command).map_err(|error| {
                    value::undecodable(format!("Raft entry {}: {error}", entry.index))
                })?;
                if command == DESTROY_MARKER {
                    return Ok(Stop::NeedsScan);
                }

                let is_full = match visit(self, entry.index, command)? {
                    Visit::Continue => self.budget.is_exhausted(),
                    Visit::Full => true,
                    Visit::NeedsScan => return Ok(Stop::NeedsScan),
                };
                if is_full && position.index < self.applied.index {
                    return Ok(Stop::Full(position));
                }
            }
        }
        Ok(Stop::AtEnd)
    }

    /// Returns the next entries, or `None` if they have been truncated.
    fn entries_after(&self, index: u64) -> engine::Result<Option<Vec<raft_log::LogEntry>>> {
        let Position { region_id, index: last, .. } = self.applied;
        match self.log.entries(region_id.0, index + 1, last + 1, CHUNK_BYTES) {
            Ok(entries) => Ok(Some(entries)),
            Err(raft_log::Error::Compacted { .. } | raft_log::Error::Unavailable { .. }) => {
                Ok(None)
            }
            Err(error) => Err(to_engine_error(&error.into())),
        }
    }
}
