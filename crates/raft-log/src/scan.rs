//! Reads a segment's write groups. Uses the footer if there is a valid one, and scans the file if
//! not.
//!
//! A write group is written only after the previous group has been fsynced. If an invalid group is
//! followed by a valid frame, the invalid group must therefore have been durable, and is reported
//! as corrupt. The same applies if a sync mark follows it, or if the next segment starts with a later
//! group number. If nothing follows it, the invalid group is treated as a torn write.

use disk::{Error, Result, sync_mark};
use types::codec::{DecodeError, Reader};

use crate::{
    format::{
        self, ALIGNMENT, FRAME_BYTES, FooterGroup, Frame, FrameKind, VERSION, put_footer_group,
    },
    segments::SegmentFile,
};

/// The write groups found in a segment.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    /// The offset and digest of each write group, in footer encoding.
    pub(crate) groups: Vec<u8>,
    /// The file offset just past the last valid write group.
    pub(crate) end: u64,
    pub(crate) last: Option<LastGroup>,
    /// The length of a torn write after `end`. Recovery zeroes these bytes so that they can never
    /// be read as a valid group.
    pub(crate) torn_bytes: u64,
}

/// Metadata of a segment's last write group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastGroup {
    pub(crate) number: u64,
    pub(crate) offset: u64,
    /// The oldest live segment at the time the group was written.
    pub(crate) oldest: u64,
}

impl Contents {
    /// Returns an iterator over the write groups, in order.
    pub(crate) fn groups(&self) -> impl Iterator<Item = Result<FooterGroup<'_>, DecodeError>> {
        let mut reader = Reader::new(&self.groups);
        std::iter::from_fn(move || {
            (reader.remaining() > 0).then(|| format::read_footer_group(&mut reader))
        })
    }
}

/// Reads segment `name`. `next` is the name of the following segment, if there is one.
///
/// # Errors
/// Fails on an I/O error, corruption or a newer format version.
pub(crate) fn read(file: &SegmentFile, name: u64, next: Option<u64>) -> Result<Contents> {
    let len = file.len()?;
    if len > u64::from(u32::MAX) {
        return Err(
            file.corruption_error(0, format!("segment size of {len} bytes exceeds the maximum"))
        );
    }

    let footer = footer_frame(file, name, len)?;
    let Some(next) = next else {
        // A footer is written only after the next segment's file name is durable, so the last
        // segment cannot have one.
        if footer.is_some() {
            let detail = "segment is sealed, but the next segment is missing";
            return Err(file.corruption_error(len, detail));
        }
        return Scan::new(file, name, len).run(None);
    };

    // The next segment is named after its first write group, so the last group in this segment must
    // have the number `next - 1`.
    let last = next - 1;
    if let Some(frame) = footer
        && frame.number == last
        && let Some(contents) = read_footer(file, len, &frame)?
    {
        return Ok(contents);
    }
    Scan::new(file, name, len).run(Some(last))
}

/// Returns the footer frame at the end of the file, if there is a valid one.
fn footer_frame(file: &SegmentFile, name: u64, len: u64) -> Result<Option<Frame>> {
    let Some(at) = len.checked_sub(FRAME_BYTES as u64) else { return Ok(None) };
    let mut bytes = [0; FRAME_BYTES];
    file.read(&mut bytes, at)?;
    let Some(frame) = Frame::decode(&bytes) else { return Ok(None) };
    if frame.kind != FrameKind::Footer || frame.segment != name {
        return Ok(None);
    }
    check_version(file, &frame)?;
    let fits = u64::from(frame.offset) + u64::from(frame.digest_len) <= at;
    Ok(fits.then_some(frame))
}

/// Reads the footer body. A checksum mismatch is not an error, because a crash can tear a footer.
/// In that case, returns `None` so that the caller scans the write groups instead.
fn read_footer(file: &SegmentFile, len: u64, frame: &Frame) -> Result<Option<Contents>> {
    let mut groups = vec![0; frame.digest_len as usize];
    file.read(&mut groups, len - FRAME_BYTES as u64 - u64::from(frame.digest_len))?;
    if crc32c::crc32c_append(frame.body_seed(), &groups) != frame.body_crc {
        return Ok(None);
    }
    let mut contents = Contents { groups, end: u64::from(frame.offset), last: None, torn_bytes: 0 };
    let mut last = None;
    for group in contents.groups() {
        last = Some(group.map_err(|error| file.corruption_error(len, error))?.offset);
    }
    contents.last = last.map(|offset| LastGroup {
        number: frame.number,
        offset: u64::from(offset),
        oldest: frame.oldest,
    });
    Ok(Some(contents))
}

fn check_version(file: &SegmentFile, frame: &Frame) -> Result<()> {
    if frame.version > VERSION {
        return Err(Error::NewerFormat {
            path: file.path.clone(),
            found: u32::from(frame.version),
            supported: u32::from(VERSION),
        });
    }
    Ok(())
}

/// The size of the read buffer used to scan a segment.
const WINDOW_BYTES: u64 = 256 << 10;

/// A sequential scan over a segment's write groups.
struct Scan<'a> {
    file: &'a SegmentFile,
    name: u64,
    len: u64,
    window: Vec<u8>,
    window_start: u64,
}

/// The result of reading at an offset where a write group is expected.
enum ScanResult {
    Group(Frame, Vec<u8>),
    /// No valid group was found. Contains the reason and the group length according to the frame.
    /// The length is 0 if there is no valid frame.
    Invalid(&'static str, u64),
}

impl<'a> Scan<'a> {
    fn new(file: &'a SegmentFile, name: u64, len: u64) -> Scan<'a> {
        Scan { file, name, len, window: Vec::new(), window_start: 0 }
    }

    /// Scans all write groups. `last_number` is the expected number of the last group, if known.
    fn run(mut self, last_number: Option<u64>) -> Result<Contents> {
        // Read write groups up to the first invalid one.
        let mut contents = Contents::default();
        let mut number = self.name;
        let (reason, claimed_len) = loop {
            match self.group(contents.end, number)? {
                ScanResult::Group(frame, digest) => {
                    put_footer_group(&mut contents.groups, frame.offset, &digest);
                    let offset = contents.end;
                    let oldest = frame.oldest;
                    contents.last = Some(LastGroup { number, offset, oldest });
                    contents.end += FRAME_BYTES as u64 + frame.body_len();
                    number += 1;
                }
                ScanResult::Invalid(reason, claimed_len) => break (reason, claimed_len),
            }
        };

        // An invalid group can only be a torn write if it is at the end of the last segment.
        match last_number {
            Some(last) if last + 1 == number => {}
            Some(last) => {
                let detail = format!(
                    "{reason}, but this segment should end with durable write group {last}"
                );
                return Err(self.file.corruption_error(contents.end, detail));
            }
            None => {
                if let Some((proof, offset)) =
                    self.find_proof_of_sync(contents.end + claimed_len.max(ALIGNMENT))?
                {
                    let detail = format!("{reason}, but {proof} exists at offset {offset}");
                    return Err(self.file.corruption_error(contents.end, detail));
                }
                contents.torn_bytes = self.torn_bytes(contents.end, claimed_len)?;
            }
        }
        Ok(contents)
    }

    fn group(&mut self, offset: u64, number: u64) -> Result<ScanResult> {
        let Some(frame) = self.frame(offset)? else {
            return Ok(ScanResult::Invalid("no valid write group header", 0));
        };
        let end = offset + FRAME_BYTES as u64 + frame.body_len();
        if frame.number != number {
            let found = frame.number;
            let detail = format!("found write group {found}, expected write group {number}");
            return Err(self.file.corruption_error(offset, detail));
        }
        if end > self.len {
            return Ok(ScanResult::Invalid(
                "write group extends past the end of the file",
                end - offset,
            ));
        }

        // Checksum the body in chunks, because it may be large.
        let mut crc = frame.body_seed();
        let mut digest = Vec::new();
        let digest_start = offset + FRAME_BYTES as u64 + u64::from(frame.blob_len);
        let digest_end = digest_start + u64::from(frame.digest_len);
        let mut at = offset + FRAME_BYTES as u64;
        while at < end {
            let bytes = self.bytes(at, end - at)?;
            crc = crc32c::crc32c_append(crc, bytes);

            // Copy the part of the digest that overlaps this chunk.
            let chunk_offset =
                |file_offset: u64| file_offset.clamp(at, at + bytes.len() as u64) - at;
            let part = chunk_offset(digest_start) as usize..chunk_offset(digest_end) as usize;
            digest.extend_from_slice(&bytes[part]);
            at += bytes.len() as u64;
        }

        if crc != frame.body_crc {
            return Ok(ScanResult::Invalid("write group checksum mismatch", end - offset));
        }
        Ok(ScanResult::Group(frame, digest))
    }

    /// Returns the write group frame at `offset`, if it is valid for this segment and offset.
    fn frame(&mut self, offset: u64) -> Result<Option<Frame>> {
        if self.len < offset + FRAME_BYTES as u64 {
            return Ok(None);
        }
        let name = self.name;
        let bytes = self.bytes(offset, FRAME_BYTES as u64)?;
        let frame = Frame::decode(bytes).filter(|frame| {
            frame.kind == FrameKind::Group
                && frame.segment == name
                && u64::from(frame.offset) == offset
        });
        if let Some(frame) = &frame {
            check_version(self.file, frame)?;
        }
        Ok(frame)
    }

    /// Describes the first valid write group frame or sync mark at or after `from`, with its offset.
    fn find_proof_of_sync(&mut self, from: u64) -> Result<Option<(&'static str, u64)>> {
        let name = self.name;
        let mut at = from;
        while at + ALIGNMENT <= self.len {
            let (words, _) = self.window_from(at)?.as_chunks::<{ ALIGNMENT as usize }>();
            let has_magic = |word: &[u8; 8]| {
                word.starts_with(FrameKind::Group.magic()) || word.starts_with(&sync_mark::MAGIC)
            };
            let Some(position) = words.iter().position(has_magic) else {
                at += words.len() as u64 * ALIGNMENT;
                continue;
            };

            at += position as u64 * ALIGNMENT;
            if sync_mark::is_at(&words[position], name, at) {
                return Ok(Some(("its sync mark", at)));
            }
            if self.frame(at)?.is_some() {
                return Ok(Some(("a later write group", at)));
            }
            at += ALIGNMENT;
        }
        Ok(None)
    }

    /// Returns how many bytes after `end` must be zeroed, so that a later recovery cannot mistake a
    /// torn write for a valid group.
    fn torn_bytes(&mut self, end: u64, claimed_len: u64) -> Result<u64> {
        let bytes = claimed_len.max(FRAME_BYTES as u64).min(self.len - end);
        let mut at = end;
        while at < end + bytes {
            let part = self.bytes(at, end + bytes - at)?;
            if part.iter().any(|byte| *byte != 0) {
                return Ok(bytes);
            }
            at += part.len() as u64;
        }
        Ok(0)
    }

    /// Returns all buffered bytes from `offset` onwards, reading from the file first if less than
    /// one word is buffered. The file must have at least [`ALIGNMENT`] bytes at `offset`.
    fn window_from(&mut self, offset: u64) -> Result<&[u8]> {
        self.bytes(offset, ALIGNMENT)?;
        Ok(&self.window[(offset - self.window_start) as usize..])
    }

    /// Returns `count` bytes at `offset`, capped at [`WINDOW_BYTES`]. The range must be within the
    /// file.
    fn bytes(&mut self, offset: u64, count: u64) -> Result<&[u8]> {
        let count = count.min(WINDOW_BYTES);
        let window_end = self.window_start + self.window.len() as u64;
        if offset < self.window_start || window_end < offset + count {
            self.window.resize(WINDOW_BYTES.min(self.len - offset) as usize, 0);
            self.window_start = offset;
            self.file.read(&mut self.window, offset)?;
        }
        let start = (offset - self.window_start) as usize;
        Ok(&self.window[start..start + count as usize])
    }
}
