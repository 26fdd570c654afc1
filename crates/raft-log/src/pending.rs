//! Pending write groups: batches that have been appended but not yet taken by the writer.
//!
//! An entry's disk location is assigned when the entry is appended, so the index needs no update
//! after the write. This module therefore tracks the end of the active segment and decides when a
//! new segment starts.

use types::Bytes;

use crate::{
    Error, Result,
    format::{self, BLOB_ENTRY_BYTES, FOOTER_GROUP_BYTES, FRAME_BYTES},
    log::Ticket,
    segments::{Ordinal, Segment, Segments},
};

/// The maximum size of one batch. This is well below the 4 GiB that a 32-bit segment offset can
/// address.
pub(crate) const BATCH_BYTES_MAX: u64 = 1 << 30;

/// A set of batches that is persisted with one write and one fsync.
#[derive(Debug)]
pub(crate) struct WriteGroup {
    pub(crate) segment: Ordinal,
    pub(crate) segment_name: u64,
    pub(crate) capacity: u32,
    /// The file offset of the group's frame.
    pub(crate) offset: u32,
    pub(crate) number: u64,
    /// The kind and payload of each entry.
    pub(crate) blob: Vec<(u8, Bytes)>,
    pub(crate) blob_len: u32,
    pub(crate) digest: Vec<u8>,
}

impl WriteGroup {
    /// Returns the file offset that the next entry added to the blob will have.
    pub(crate) fn next_offset(&self) -> u32 {
        self.offset + FRAME_BYTES as u32 + self.blob_len
    }

    /// Adds an entry to the blob.
    pub(crate) fn push(&mut self, kind: u8, data: Bytes) {
        self.blob_len += (data.len() + BLOB_ENTRY_BYTES) as u32;
        self.blob.push((kind, data));
    }

    pub(crate) fn size(&self) -> Size {
        Size { blob: u64::from(self.blob_len), digest: self.digest.len() as u64 }
    }
}

/// The blob and digest sizes of a write group, or of data to be added to a write group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) blob: u64,
    pub(crate) digest: u64,
}

impl Size {
    fn plus(self, other: Size) -> Size {
        Size { blob: self.blob + other.blob, digest: self.digest + other.digest }
    }

    /// Returns the on-disk size of a write group with these contents.
    pub(crate) fn group_bytes(self) -> u64 {
        FRAME_BYTES as u64 + format::padded(self.blob + self.digest)
    }

    /// Returns the size of the group's record in the footer.
    fn footer_bytes(self) -> u64 {
        FOOTER_GROUP_BYTES as u64 + self.digest
    }

    /// Returns the size of a segment that contains only this group and a footer.
    fn segment_bytes(self) -> u64 {
        self.group_bytes() + self.footer_bytes() + FRAME_BYTES as u64
    }
}

/// The append position in the active segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tail {
    pub(crate) segment: Ordinal,
    pub(crate) name: u64,
    pub(crate) capacity: u32,
    /// The file offset of the open write group, or of the next one if none is open.
    pub(crate) offset: u64,
    /// The size of the footer records for all write groups before `offset`.
    pub(crate) footer: u64,
}

/// The pending write groups and the position for the next one.
#[derive(Debug)]
pub(crate) struct Pending {
    segment_bytes: u32,
    /// The append position, or `None` if the next write group must start a segment.
    tail: Option<Tail>,
    /// The sequence number of the next write group.
    next_number: u64,
    groups: Vec<WriteGroup>,
    /// Whether the last of `groups` still accepts more data.
    is_open: bool,
    /// Whether the next write group must start a new segment, even if the active one has space.
    pub(crate) must_rotate: bool,
    /// The ticket of the most recently appended batch.
    pub(crate) ticket: Ticket,
}

impl Pending {
    pub(crate) fn new(segment_bytes: u32, tail: Option<Tail>, next_number: u64) -> Pending {
        Pending {
            segment_bytes,
            tail,
            next_number,
            groups: Vec::new(),
            is_open: false,
            must_rotate: false,
            ticket: Ticket(0),
        }
    }

    /// Checks that a batch of this size is within [`BATCH_BYTES_MAX`].
    pub(crate) fn check(size: Size) -> Result<()> {
        let bytes = size.segment_bytes();
        if bytes > BATCH_BYTES_MAX {
            return Err(Error::TooLarge { what: "batch", bytes, limit: BATCH_BYTES_MAX });
        }
        Ok(())
    }

    /// Returns a write group with space for `size`, starting a new group or segment if necessary.
    /// `size` must have passed [`Pending::check`].
    pub(crate) fn reserve(&mut self, size: Size, segments: &mut Segments) -> &mut WriteGroup {
        if std::mem::take(&mut self.must_rotate) || !self.fits(size) {
            // A crash can leave the last segment without a write group. Give it an empty group,
            // because the new segment would otherwise get the same name and share its file.
            if self.tail.is_some_and(|tail| tail.name == self.next_number) {
                self.reserve(Size::default(), segments);
            }

            self.close();
            let capacity = u64::from(self.segment_bytes).max(size.segment_bytes());
            let capacity = u32::try_from(capacity).expect("segment capacity should fit in u32");
            let name = self.next_number;
            let segment = segments.push(Segment::new(name, capacity));
            self.tail = Some(Tail { segment, name, capacity, offset: 0, footer: 0 });
        }

        if !self.is_open {
            let Tail { segment, name, capacity, offset, .. } =
                self.tail.expect("active segment should exist");
            self.groups.push(WriteGroup {
                segment,
                segment_name: name,
                capacity,
                offset: offset as u32,
                number: self.next_number,
                blob: Vec::new(),
                blob_len: 0,
                digest: Vec::new(),
            });
            self.next_number += 1;
            self.is_open = true;
        }
        self.groups.last_mut().expect("open write group should exist")
    }

    /// Returns whether the active segment can take `size` more bytes and still have space for its
    /// footer.
    fn fits(&self, size: Size) -> bool {
        let Some(tail) = &self.tail else { return false };
        let group = self.open_size().unwrap_or_default().plus(size);
        tail.offset + group.group_bytes() + tail.footer + group.footer_bytes() + FRAME_BYTES as u64
            <= u64::from(tail.capacity)
    }

    fn open_size(&self) -> Option<Size> {
        self.groups.last().filter(|_| self.is_open).map(WriteGroup::size)
    }

    /// Closes the open write group and advances the append position past it.
    fn close(&mut self) {
        if let (Some(size), Some(tail)) = (self.open_size(), &mut self.tail) {
            tail.offset += size.group_bytes();
            tail.footer += size.footer_bytes();
        }
        self.is_open = false;
    }

    /// Returns the next write group's number. If that group starts a new segment, the number is
    /// also the segment's name.
    pub(crate) fn next_name(&self) -> u64 {
        self.next_number
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Takes all pending write groups. They contain all pending batches up to `self.ticket`.
    pub(crate) fn take(&mut self) -> Vec<WriteGroup> {
        self.close();
        std::mem::take(&mut self.groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_group_does_not_reuse_the_name_of_an_empty_segment() {
        let name = 7;
        let capacity = 4096;
        let mut segments = Segments::default();
        let segment = segments.push(Segment::new(name, capacity));
        let tail = Tail { segment, name, capacity, offset: 0, footer: 0 };
        let mut pending = Pending::new(capacity, Some(tail), name);
        pending.reserve(Size { blob: 5000, digest: 0 }, &mut segments);
        let names: Vec<u64> = segments.iter().map(|segment| segment.name).collect();
        assert_eq!(names, [7, 8]);
        let groups = pending.take().into_iter().map(|group| (group.segment_name, group.number));
        assert_eq!(groups.collect::<Vec<_>>(), [(7, 7), (8, 8)]);
    }
}
