//! Reads the applied entries after a feed's position. The log can be truncated at any time.

use raft_log::LogEntry;
use types::{
    changes::{LogEnd, Position},
    marks::{mutant, sometimes},
};

use super::{DESTROY_MARKER, PageReader, cache::Chunk, lineage::Path};
use crate::command::Command;

/// The reason why a poll stopped reading the log.
pub(super) enum Stop {
    /// The poll has read all entries of its snapshot.
    AtEnd,
    /// The poll has reached a limit after the entry with this index.
    Full(u64),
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
    /// Returns the entries that lead from `position` to the snapshot, if the store may have them.
    pub(super) fn path_from(&self, position: Position) -> Option<Path> {
        let applied = self.applied;
        if position.index > position.applied_index {
            return None;
        }
        if !self.is_current(position) {
            return self.lineage.path(position, self.stored, applied);
        }
        if position.applied_index > applied.index {
            return None;
        }

        let index = match self.term_at(position.index).and(self.term_at(position.applied_index)) {
            // The terms differ if unsafe recovery has discarded entries that the consumer has seen.
            Some(term) if term == position.applied_term => position.index,
            None if mutant!("feed_ignores_truncation") => applied.index,
            _ => return None,
        };
        Some(Path { ancestors: Vec::new(), index })
    }

    /// Returns whether `position` is in the snapshot's region and epoch version.
    pub(super) fn is_current(&self, position: Position) -> bool {
        (position.region_id, position.version) == (self.applied.region_id, self.applied.version)
    }

    /// Returns the term of an applied entry, or `None` if the log was truncated beyond it.
    fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.applied.index {
            return Some(self.applied.applied_term);
        }
        self.log.term(self.applied.region_id.0, index).ok()
    }

    /// Calls `visit` with the index and command of each write to the range on `path`. The entries
    /// of other regions count as being at `path.index`, and a page cannot end among them.
    pub(super) fn visit_log(
        &mut self,
        path: &Path,
        mut visit: impl FnMut(&Self, u64, Command) -> txn::Result<Visit>,
    ) -> txn::Result<Stop> {
        for (ancestor, index) in path.ancestors.iter().filter(|_| !mutant!("feed_skips_ancestors"))
        {
            sometimes!("feed: a poll reads the log of an earlier region");
            let mut visit = |reader: &Self, _, command| match visit(reader, path.index, command)? {
                Visit::Continue | Visit::Full => Ok(Visit::Continue),
                Visit::NeedsScan => Ok(Visit::NeedsScan),
            };
            let stop = self.visit_entries(*index, ancestor.end, &ancestor.tail, &mut visit)?;
            if !matches!(stop, Stop::AtEnd) {
                return Ok(Stop::NeedsScan);
            }
        }

        let Position { region_id, version, index, applied_term: term, .. } = self.applied;
        self.visit_entries(path.index, LogEnd { region_id, version, term, index }, &[], &mut visit)
    }

    /// Visits the entries of one region after `index`. `tail` is a copy of its last entries.
    fn visit_entries(
        &mut self,
        mut index: u64,
        end: LogEnd,
        tail: &[LogEntry],
        visit: &mut impl FnMut(&Self, u64, Command) -> txn::Result<Visit>,
    ) -> txn::Result<Stop> {
        while index < end.index {
            let chunk = match tail.binary_search_by_key(&(index + 1), |entry| entry.index) {
                Ok(first) => Some(Chunk::decode(&tail[first..])?),
                Err(_) => self.cache.read(self.log, index, end)?,
            };
            let Some(chunk) = chunk else { return Ok(Stop::NeedsScan) };

            for entry in chunk.between(index, end.index) {
                index = entry.index;
                self.budget.used.log_bytes += entry.bytes as u64;

                let Some(command) = &entry.command else { continue };
                if *command == DESTROY_MARKER {
                    return Ok(Stop::NeedsScan);
                }

                let mut next = Visit::Continue;
                if entry.touches(self.stored, None) {
                    next = visit(self, index, command.clone())?;
                }
                let is_full = match next {
                    Visit::Continue => self.budget.is_exhausted(),
                    Visit::Full => true,
                    Visit::NeedsScan => return Ok(Stop::NeedsScan),
                };
                if is_full && index < end.index {
                    return Ok(Stop::Full(index));
                }
            }
        }
        Ok(Stop::AtEnd)
    }
}
