//! Reads the applied entries after a feed's position. The log can be truncated at any time.

use types::{
    changes::{LogEnd, Position},
    marks::mutant,
};

use super::{DESTROY_MARKER, PageReader};
use crate::command::Command;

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
    /// Returns `position`, if the log leads from there to the snapshot.
    pub(super) fn valid(&self, position: Option<Position>) -> Option<Position> {
        let applied = self.applied;
        let position = position.filter(|position| {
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

    /// Calls `visit` with the index and command of each write to the range after `position`.
    pub(super) fn visit_log(
        &mut self,
        mut position: Position,
        mut visit: impl FnMut(&Self, u64, Command) -> txn::Result<Visit>,
    ) -> txn::Result<Stop> {
        let Position { region_id, version, index, applied_term: term, .. } = self.applied;
        let end = LogEnd { region_id, version, term, index };
        while position.index < end.index {
            let Some(chunk) = self.cache.read(self.log, position.index, end)? else {
                return Ok(Stop::NeedsScan);
            };

            for entry in chunk.between(position.index, end.index) {
                position = Position { index: entry.index, ..self.applied };
                self.budget.used.log_bytes += entry.bytes as u64;

                let Some(command) = &entry.command else { continue };
                if *command == DESTROY_MARKER {
                    return Ok(Stop::NeedsScan);
                }

                let mut next = Visit::Continue;
                if entry.touches(self.stored, None) {
                    next = visit(self, entry.index, command.clone())?;
                }
                let is_full = match next {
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
}
