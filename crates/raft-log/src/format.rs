//! The on-disk format of segment files. See docs/internals/formats.md for the byte layout.
//!
//! A segment is a sequence of write groups. Each group consists of:
//!
//! - A *frame*, which is a fixed-size header.
//! - The *blob*, which contains the kind and payload of each entry.
//! - The *digest*, which lists the group's operations in order. For each entry, the digest stores
//!   only the size and checksum, not the payload.
//! - Zero padding up to a multiple of eight bytes.
//!
//! A full segment is sealed with a footer that repeats the digests of all the segment's groups. The
//! footer has its own frame, at the very end of the file.
//!
//! A frame contains the segment name and the frame's file offset. The frame checksum and the body
//! checksum both cover these two fields. Stale data in a recycled file therefore cannot be mistaken
//! for a valid frame or body.

use types::codec::{DecodeError, Reader};

/// The encoded size of a frame.
pub(crate) const FRAME_BYTES: usize = 48;

/// Write groups start at multiples of this many bytes.
pub(crate) const ALIGNMENT: u64 = 8;

/// The format version of frames and digests. The log writes this version and cannot read newer
/// ones.
pub(crate) const VERSION: u8 = 1;

/// The footer overhead per write group, in addition to the group's digest.
pub(crate) const FOOTER_GROUP_BYTES: usize = 8;

/// The length of the frame prefix that seeds the body checksum.
const SEED_BYTES: usize = 40;

/// The type of record that a frame describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// The frame is the header of a write group.
    Group,
    /// The frame is the trailer of a footer.
    Footer,
}

impl FrameKind {
    pub(crate) fn magic(self) -> &'static [u8; 3] {
        match self {
            FrameKind::Group => b"TLG",
            FrameKind::Footer => b"TLF",
        }
    }
}

/// The header of a write group, or the trailer of a footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: FrameKind,
    pub(crate) version: u8,
    /// The segment name, which is the number of the segment's first write group.
    pub(crate) segment: u64,
    /// The write group's number. In a footer, the number of the segment's last group.
    pub(crate) number: u64,
    /// The name of the oldest live segment. Earlier segments are obsolete.
    pub(crate) oldest: u64,
    /// In a write group, the file offset of this frame. In a footer, the offset at which the write
    /// groups end.
    pub(crate) offset: u32,
    /// The blob length in bytes. Always 0 in a footer.
    pub(crate) blob_len: u32,
    /// The digest length in bytes. In a footer, the length of the footer body.
    pub(crate) digest_len: u32,
    /// The checksum of the body. [`encode`](Frame::encode) ignores this field and computes the
    /// checksum itself.
    pub(crate) body_crc: u32,
}

impl Frame {
    /// Encodes the frame, including the checksum of `body`.
    pub(crate) fn encode(&self, body: &[u8]) -> [u8; FRAME_BYTES] {
        let mut bytes = [0; FRAME_BYTES];
        bytes[..SEED_BYTES].copy_from_slice(&self.seed());
        let body_crc = crc32c::crc32c_append(self.body_seed(), body);
        bytes[SEED_BYTES..44].copy_from_slice(&body_crc.to_be_bytes());
        let crc = crc32c::crc32c(&bytes[..44]);
        bytes[44..].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Decodes a frame without checking which segment it belongs to. Returns `None` if the input is
    /// too short or has the wrong magic or checksum.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Frame> {
        let mut reader = Reader::new(bytes.get(..FRAME_BYTES)?);
        let magic = reader.take(3).ok()?;
        let kind = [FrameKind::Group, FrameKind::Footer]
            .into_iter()
            .find(|kind| kind.magic().as_slice() == magic)?;

        let crc = crc32c::crc32c(&bytes[..44]);
        if crc.to_be_bytes() != bytes[44..FRAME_BYTES] {
            return None;
        }

        Some(Frame {
            kind,
            version: reader.u8().ok()?,
            segment: reader.u64().ok()?,
            number: reader.u64().ok()?,
            oldest: reader.u64().ok()?,
            offset: reader.u32().ok()?,
            blob_len: reader.u32().ok()?,
            digest_len: reader.u32().ok()?,
            body_crc: reader.u32().ok()?,
        })
    }

    /// Returns the initial CRC value for the body checksum.
    pub(crate) fn body_seed(&self) -> u32 {
        crc32c::crc32c(&self.seed())
    }

    /// Returns the length of a write group's body: blob, digest and padding.
    pub(crate) fn body_len(&self) -> u64 {
        padded(u64::from(self.blob_len) + u64::from(self.digest_len))
    }

    fn seed(&self) -> [u8; SEED_BYTES] {
        let mut bytes = [0; SEED_BYTES];
        bytes[..3].copy_from_slice(self.kind.magic());
        bytes[3] = self.version;
        bytes[4..12].copy_from_slice(&self.segment.to_be_bytes());
        bytes[12..20].copy_from_slice(&self.number.to_be_bytes());
        bytes[20..28].copy_from_slice(&self.oldest.to_be_bytes());
        bytes[28..32].copy_from_slice(&self.offset.to_be_bytes());
        bytes[32..36].copy_from_slice(&self.blob_len.to_be_bytes());
        bytes[36..40].copy_from_slice(&self.digest_len.to_be_bytes());
        bytes
    }
}

/// Rounds `len` up to the write group alignment.
pub(crate) fn padded(len: u64) -> u64 {
    len.next_multiple_of(ALIGNMENT)
}

/// Computes an entry's checksum. The checksum also covers the region, index and term, so that
/// reading the wrong entry is detected.
pub(crate) fn entry_crc(region: u64, index: u64, term: u64, kind: u8, data: &[u8]) -> u32 {
    let mut head = [0; 25];
    head[..8].copy_from_slice(&region.to_be_bytes());
    head[8..16].copy_from_slice(&index.to_be_bytes());
    head[16..24].copy_from_slice(&term.to_be_bytes());
    head[24] = kind;
    runtime::crc32c_append(runtime::crc32c_append(0, &head), data)
}

/// The blob overhead per entry: one byte for its kind.
pub(crate) const BLOB_ENTRY_BYTES: usize = 1;

/// An entry's payload size and checksum, as stored in the digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryDigest {
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

const ENTRIES: u8 = 1;
const REWRITTEN: u8 = 2;
const STATE: u8 = 3;
const BASE: u8 = 4;
const RESET: u8 = 5;
const REMOVE: u8 = 6;

/// The encoded size of an entries operation, excluding the [`ENTRY_DIGEST_BYTES`] per entry.
pub(crate) const ENTRIES_BYTES: usize = 1 + 8 + 8 + 8 + 4;
/// The encoded size of one entry in the digest.
pub(crate) const ENTRY_DIGEST_BYTES: usize = 4 + 4;
/// The encoded size of a state operation, excluding the value.
pub(crate) const STATE_BYTES: usize = 1 + 8 + 4;
/// The encoded size of a base or reset operation.
pub(crate) const BASE_BYTES: usize = 1 + 8 + 8 + 8;
/// The encoded size of a remove operation.
pub(crate) const REMOVE_BYTES: usize = 1 + 8;

/// A decoded digest operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DigestOp<'a> {
    /// Appends entries of one term, replacing all existing entries from index `first` onwards.
    Entries { region: u64, first: u64, term: u64, sizes: EntryDigests<'a> },
    /// Records that existing entries of one term, starting at index `first`, have been copied into
    /// this write group. Does not truncate the log.
    Rewritten { region: u64, first: u64, term: u64, sizes: EntryDigests<'a> },
    /// Sets the region's state.
    State { region: u64, state: &'a [u8] },
    /// Compacts the log up to and including `index`.
    Base { region: u64, index: u64, term: u64 },
    /// Discards all entries and sets the base.
    Reset { region: u64, index: u64, term: u64 },
    /// Removes the region.
    Remove { region: u64 },
}

/// The encoded [`EntryDigest`]s of an entries operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryDigests<'a>(&'a [u8]);

impl EntryDigests<'_> {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = EntryDigest> {
        self.0.as_chunks::<ENTRY_DIGEST_BYTES>().0.iter().map(|&[a, b, c, d, e, f, g, h]| {
            EntryDigest {
                len: u32::from_be_bytes([a, b, c, d]),
                crc: u32::from_be_bytes([e, f, g, h]),
            }
        })
    }
}

/// Encodes an operation that appends or rewrites entries of one term.
pub(crate) fn put_entries(
    out: &mut Vec<u8>,
    origin: Origin,
    region: u64,
    first: u64,
    term: u64,
    entries: impl ExactSizeIterator<Item = EntryDigest>,
) {
    out.push(match origin {
        Origin::New => ENTRIES,
        Origin::Rewritten => REWRITTEN,
    });
    put_u64s(out, [region, first, term]);
    let count = u32::try_from(entries.len()).expect("entry count should fit in u32");
    out.extend_from_slice(&count.to_be_bytes());
    for EntryDigest { len, crc } in entries {
        out.extend_from_slice(&len.to_be_bytes());
        out.extend_from_slice(&crc.to_be_bytes());
    }
}

/// Whether entries are newly appended or rewritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The entries were appended by a caller.
    New,
    /// The entries were copied out of an older segment, so that the old segment can be freed.
    Rewritten,
}

/// Encodes an operation that sets a region's state.
pub(crate) fn put_state(out: &mut Vec<u8>, region: u64, state: &[u8]) {
    out.push(STATE);
    put_u64s(out, [region]);
    let len = u32::try_from(state.len()).expect("state length should fit in u32");
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(state);
}

/// Encodes an operation that sets a region's base and keeps the entries after it.
pub(crate) fn put_base(out: &mut Vec<u8>, region: u64, index: u64, term: u64) {
    out.push(BASE);
    put_u64s(out, [region, index, term]);
}

/// Encodes an operation that sets a region's base and discards all its entries.
pub(crate) fn put_reset(out: &mut Vec<u8>, region: u64, index: u64, term: u64) {
    out.push(RESET);
    put_u64s(out, [region, index, term]);
}

/// Encodes an operation that removes a region.
pub(crate) fn put_remove(out: &mut Vec<u8>, region: u64) {
    out.push(REMOVE);
    put_u64s(out, [region]);
}

fn put_u64s<const N: usize>(out: &mut Vec<u8>, values: [u64; N]) {
    out.extend_from_slice(values.map(u64::to_be_bytes).as_flattened());
}

/// Decodes the next operation of a digest.
pub(crate) fn read_op<'a>(reader: &mut Reader<'a>) -> Result<DigestOp<'a>, DecodeError> {
    let kind = reader.u8()?;
    let region = reader.u64()?;
    Ok(match kind {
        ENTRIES | REWRITTEN => {
            let first = reader.u64()?;
            let term = reader.u64()?;
            let count = reader.u32()?;
            let bytes = (count as usize).checked_mul(ENTRY_DIGEST_BYTES);
            let sizes = EntryDigests(reader.take(bytes.ok_or(DecodeError::Truncated)?)?);
            if kind == ENTRIES {
                DigestOp::Entries { region, first, term, sizes }
            } else {
                DigestOp::Rewritten { region, first, term, sizes }
            }
        }
        STATE => DigestOp::State { region, state: reader.bytes()? },
        BASE => DigestOp::Base { region, index: reader.u64()?, term: reader.u64()? },
        RESET => DigestOp::Reset { region, index: reader.u64()?, term: reader.u64()? },
        REMOVE => DigestOp::Remove { region },
        _ => return Err(DecodeError::Invalid("raft log operation type")),
    })
}

/// A write group's record in a footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FooterGroup<'a> {
    /// The file offset of the group's frame.
    pub(crate) offset: u32,
    pub(crate) digest: &'a [u8],
}

/// Appends a write group's record to a footer body.
pub(crate) fn put_footer_group(out: &mut Vec<u8>, offset: u32, digest: &[u8]) {
    let len = u32::try_from(digest.len()).expect("digest length should fit in u32");
    // The footer buffer stays in memory until the segment is sealed. Grow it by an eighth at a
    // time, because `Vec`'s default doubling would waste too much memory.
    if out.capacity() - out.len() < 8 + digest.len() {
        out.reserve_exact((8 + digest.len()).max(out.len() / 8));
    }
    out.extend_from_slice(&offset.to_be_bytes());
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(digest);
}

/// Decodes the next write group record of a footer body.
pub(crate) fn read_footer_group<'a>(
    reader: &mut Reader<'a>,
) -> Result<FooterGroup<'a>, DecodeError> {
    Ok(FooterGroup { offset: reader.u32()?, digest: reader.bytes()? })
}

const SEGMENT_SUFFIX: &str = ".log";
const SPARE_SUFFIX: &str = ".spare";

/// Returns the file name of the segment whose first write group is `first_number`.
pub(crate) fn segment_file_name(first_number: u64) -> String {
    format!("{first_number:020}{SEGMENT_SUFFIX}")
}

/// Returns the file name of a spare. A spare is a preallocated or recycled file that will become a
/// segment.
pub(crate) fn spare_file_name(number: u64) -> String {
    format!("{number:020}{SPARE_SUFFIX}")
}

/// A parsed Raft log file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileName {
    /// A segment, identified by the number of its first write group.
    Segment(u64),
    /// A spare file, identified by a sequence number.
    Spare(u64),
}

/// Parses a file name. Returns `None` if the file does not belong to the Raft log.
pub(crate) fn parse_file_name(name: &str) -> Option<FileName> {
    let number = |digits: &str| {
        (digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit()))
            .then(|| digits.parse().ok())
            .flatten()
    };
    if let Some(digits) = name.strip_suffix(SEGMENT_SUFFIX) {
        number(digits).map(FileName::Segment)
    } else {
        number(name.strip_suffix(SPARE_SUFFIX)?).map(FileName::Spare)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame() -> Frame {
        Frame {
            kind: FrameKind::Group,
            version: VERSION,
            segment: 5,
            number: 7,
            oldest: 3,
            offset: 4096,
            blob_len: 9,
            digest_len: 3,
            body_crc: 0,
        }
    }

    #[test]
    fn frame_round_trips_and_detects_every_bit_flip() {
        let bytes = frame().encode(b"a body of groups");
        let read = Frame::decode(&bytes).unwrap();
        assert_eq!(Frame { body_crc: 0, ..read }, frame());
        assert_eq!(read.body_crc, crc32c::crc32c_append(read.body_seed(), b"a body of groups"));
        assert_eq!(read.body_len(), 16);
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Frame::decode(&corrupted), None, "flipped bit {bit} was not detected");
        }
        assert_eq!(Frame::decode(&bytes[..47]), None);
    }

    #[test]
    fn body_checksum_depends_on_segment_and_position() {
        let seeds = [
            frame(),
            Frame { segment: 6, ..frame() },
            Frame { offset: 8, ..frame() },
            Frame { number: 8, ..frame() },
            Frame { kind: FrameKind::Footer, ..frame() },
        ]
        .map(|frame| frame.body_seed());
        for (i, seed) in seeds.iter().enumerate() {
            assert!(!seeds[..i].contains(seed), "seeds should be distinct: {seeds:?}");
        }
    }

    #[test]
    fn digest_round_trips_and_detects_truncation() {
        let mut out = Vec::new();
        let sizes = [EntryDigest { len: 1, crc: 2 }, EntryDigest { len: 3, crc: 4 }];
        put_entries(&mut out, Origin::New, 1, 2, 3, sizes.into_iter());
        put_entries(&mut out, Origin::Rewritten, 1, 2, 3, sizes[..1].iter().copied());
        put_state(&mut out, 4, b"state");
        put_base(&mut out, 5, 6, 7);
        put_reset(&mut out, 8, 9, 10);
        put_remove(&mut out, 11);

        let mut reader = Reader::new(&out);
        let mut ops = Vec::new();
        let mut boundaries = vec![0];
        while reader.remaining() > 0 {
            ops.push(read_op(&mut reader).unwrap());
            boundaries.push(out.len() - reader.remaining());
        }

        let DigestOp::Entries { sizes: decoded_sizes, .. } = &ops[0] else {
            panic!("expected an entries operation, got {:?}", ops[0])
        };
        assert_eq!(decoded_sizes.iter().collect::<Vec<_>>(), sizes);
        assert!(matches!(ops[1], DigestOp::Rewritten { region: 1, first: 2, term: 3, .. }));
        assert_eq!(
            ops[2..],
            [
                DigestOp::State { region: 4, state: b"state" },
                DigestOp::Base { region: 5, index: 6, term: 7 },
                DigestOp::Reset { region: 8, index: 9, term: 10 },
                DigestOp::Remove { region: 11 },
            ]
        );

        let lens: Vec<usize> = boundaries.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_eq!(
            lens,
            [
                ENTRIES_BYTES + 2 * ENTRY_DIGEST_BYTES,
                ENTRIES_BYTES + ENTRY_DIGEST_BYTES,
                STATE_BYTES + 5,
                BASE_BYTES,
                BASE_BYTES,
                REMOVE_BYTES
            ]
        );

        for truncated_len in
            (0..out.len()).filter(|truncated_len| !boundaries.contains(truncated_len))
        {
            let mut reader = Reader::new(&out[..truncated_len]);
            let last = loop {
                if let Err(error) = read_op(&mut reader) {
                    break error;
                }
            };
            assert_eq!(last, DecodeError::Truncated, "truncated to {truncated_len} bytes");
        }
        assert!(matches!(read_op(&mut Reader::new(&[9; 9])), Err(DecodeError::Invalid(_))));
    }

    #[test]
    fn file_names_round_trip_and_foreign_names_are_ignored() {
        assert_eq!(segment_file_name(12), "00000000000000000012.log");
        assert_eq!(parse_file_name(&segment_file_name(12)), Some(FileName::Segment(12)));
        assert_eq!(parse_file_name(&spare_file_name(3)), Some(FileName::Spare(3)));
        for name in ["12.log", "LOCK", "0000000000000000001x.log", "00000000000000000012.tmp"] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
