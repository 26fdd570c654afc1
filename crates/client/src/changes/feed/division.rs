//! Divides a transactional cursor whose region has split, so that each part can go on from the log.
//!
//! The store computes the digests of the keys that have left the first region, and its log proves
//! that their history is intact. The first region gets the rest of the cursor's digest. A division
//! emits no events and is not saved. If it fails, the whole cursor is scanned.

use std::time::Duration;

use types::{
    Bytes, RegionId,
    changes::{Audit, Digest, Page},
    marks::sometimes,
};

use super::{Feed, Slot, State};
use crate::changes::cursor::Contents;

#[derive(Clone, Debug)]
pub(super) struct Division {
    /// The first key whose digest is not known yet.
    pub(super) next_key: Bytes,
    /// The start key and the digest of the keys in each further region.
    parts: Vec<(RegionId, Bytes, Digest)>,
}

impl Slot {
    /// Starts a division at the end of the first region. Returns false if the cursor needs a scan.
    pub(super) fn start_division(&mut self, boundary: Bytes) -> bool {
        let position = self.cursor.digest().and(self.cursor.position);
        if self.is_indivisible || position.is_none_or(|it| self.cursor.since < it.floor) {
            return false;
        }

        self.division = Some(Box::new(Division { next_key: boundary, parts: Vec::new() }));
        self.needs_scan = true;
        true
    }
}

impl Feed {
    /// Adds a page to the division of a removed slot, and inserts the resulting slots.
    pub(super) fn on_division_page(&mut self, mut slot: Slot, page: Page, now: Duration) {
        let mut division = slot.division.take().expect("the slot should have a division");
        slot.state = State::Due(now);
        slot.backoff = None;
        slot.pushed = None;

        let (Audit::Intact, Some(scanned)) = (page.audit, page.scanned) else {
            return self.slots.insert(Slot { is_indivisible: true, ..slot });
        };
        match division.parts.last_mut() {
            Some((region_id, _, digest)) if *region_id == page.position.region_id => {
                *digest = *digest + scanned;
            }
            _ => division.parts.push((page.position.region_id, division.next_key.clone(), scanned)),
        }
        if let Some(next_key) = page.next_key {
            division.next_key = next_key;
            return self.slots.insert(Slot { division: Some(division), ..slot });
        }

        sometimes!("feed: a cursor is divided after a split");
        let mut rest = slot.cursor.digest().expect("a divided cursor should have a digest");
        slot.needs_scan = false;
        for (_, start, digest) in division.parts.into_iter().rev() {
            let mut part = slot.clone();
            part.cursor.range.start = start.clone();
            part.cursor.contents = Contents::Known(digest);
            self.slots.insert(part);

            slot.cursor.range.end = start;
            rest = rest - digest;
        }
        slot.cursor.contents = Contents::Known(rest);
        self.slots.insert(slot);
    }
}
