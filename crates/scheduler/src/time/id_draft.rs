//! ID allocation that has not been committed yet.
//!
//! The scheduling loop learns how many peer IDs it needs only while it runs, and cannot commit a
//! window then. Reserving IDs beforehand would write to the log in an idle cluster. The loop
//! therefore allocates from a copy, whose windows are committed before any ID is sent.

use super::{
    Time,
    id_alloc::{self, IdAllocator},
    recovery::recovering,
    windows::Windows,
};
use crate::{Error, IdBatch, LogPosition, Record, Response, Result};

/// A copy of the ID allocator, with the records that its allocations need.
#[derive(Debug)]
#[must_use = "the IDs of an uncommitted draft are allocated again"]
pub(crate) struct IdDraft {
    ids: IdAllocator,
    windows: Windows,
    records: Vec<Record>,
    /// The end of the log once `records` are committed.
    position: LogPosition,
    is_recovering: bool,
}

impl IdDraft {
    /// Allocates `count` consecutive, cluster-wide unique IDs.
    pub(crate) fn allocate(&mut self, count: u32) -> Result<Response<IdBatch>> {
        if self.is_recovering {
            return Err(recovering(self.position));
        }

        let mut batch = self.ids.allocate(count);
        if let Err(id_alloc::AllocError::NeedWindow { end }) = batch {
            self.records.push(Record::IdWindow { end });
            self.position.0 += 1;
            self.ids.extend(end);
            self.windows.extend(end, self.position);
            batch = self.ids.allocate(count);
        }

        match batch {
            Ok(batch) => {
                Ok(Response { value: batch, after: self.windows.position_for(batch.last) })
            }
            Err(id_alloc::AllocError::Exhausted) => Err(Error::Exhausted { what: "ids" }),
            Err(id_alloc::AllocError::NeedWindow { .. }) => {
                unreachable!("the id window was just extended")
            }
        }
    }

    /// Takes the records, which must be the next ones in the log.
    pub(crate) fn take_records(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.records)
    }
}

impl Time {
    /// Starts to allocate IDs. `position` is the end of the log.
    pub(crate) fn draft_ids(&self, position: LogPosition) -> IdDraft {
        IdDraft {
            ids: self.ids.clone(),
            windows: self.id_windows.clone(),
            records: Vec::new(),
            position,
            is_recovering: self.is_recovering(),
        }
    }

    /// Marks the IDs of a draft as used. The caller must have committed exactly the draft's
    /// records.
    pub(crate) fn finish_draft(&mut self, draft: IdDraft, position: LogPosition) {
        assert_eq!(draft.position, position, "the draft's IDs wait for the wrong records");
        assert_eq!(draft.ids.window_end(), self.ids.window_end(), "an ID window is not committed");
        assert!(draft.ids.next() >= self.ids.next(), "IDs were allocated outside the draft");
        self.ids = draft.ids;
    }
}

#[cfg(test)]
mod tests {
    use types::limits::ID_WINDOW;

    use super::*;

    #[test]
    fn each_id_waits_for_the_record_of_its_window() {
        let mut time = Time::default();
        let mut draft = time.draft_ids(LogPosition(7));
        let first = draft.allocate(1).unwrap();
        let second = draft.allocate(2 * ID_WINDOW as u32).unwrap();
        assert_eq!([first.after, second.after], [LogPosition(8), LogPosition(9)]);

        for (record, position) in draft.take_records().iter().zip(8..) {
            time.apply(record).unwrap();
            time.on_commit(record, LogPosition(position));
        }
        time.finish_draft(draft, LogPosition(9));
        let third = time.draft_ids(LogPosition(9)).allocate(1).unwrap();
        assert_eq!(third.value.first, second.value.last + 1);
    }
}
