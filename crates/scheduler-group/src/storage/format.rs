//! Encodes and decodes `SNAPSHOT` and `LOG-n`, in the standalone and group formats described in
//! docs/internals/formats.md.

use std::path::Path;

use disk::{Error, Result, sync_mark};
use encryption::{Context, ENCRYPTED, FileKind, KeyId, Keyring};
use raft::{Entry, EntryKind, HardState, NUMBER_MAX, SnapshotMeta};
use scheduler::{LogPosition, Record};
use types::{
    Bytes,
    codec::{self, DecodeError, Reader, Writer},
};

use super::{Batch, Write};

/// The format of a member's files. The discriminant is stored as the version byte of every
/// checksummed frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileFormat {
    /// A log of record batches, all of which are committed.
    Standalone = 1,
    /// A Raft log, which may contain uncommitted entries.
    Group = 2,
}

/// Payload types, stored in the first byte of a payload.
mod kind {
    pub(super) const SNAPSHOT: u8 = 1;
    pub(super) const LOG_HEADER: u8 = 2;
    pub(super) const BATCH: u8 = 3;
    pub(super) const WRITE: u8 = 4;
}

impl FileFormat {
    fn record(self, payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(codec::RECORD_HEADER + payload.len());
        codec::put_record(&mut out, self as u8, payload);
        out
    }

    /// Returns the payload type that is appended to a log in this format.
    fn append_kind(self) -> u8 {
        match self {
            FileFormat::Standalone => kind::BATCH,
            FileFormat::Group => kind::WRITE,
        }
    }
}

/// The size of a frame's type and position. They stay plaintext, so that recovery can search for
/// intact frames.
const FRAME_PREFIX_BYTES: usize = 1 + 8;

/// Encrypts a batch or write of the log file `sequence`, if the keyring is enabled.
pub(super) fn encrypt_frame(keyring: &Keyring, sequence: u64, frame: Vec<u8>) -> Vec<u8> {
    if !keyring.is_enabled() {
        return frame;
    }
    let version = frame[codec::RECORD_HEADER - 1];
    let mut payload = frame[codec::RECORD_HEADER..].to_vec();
    let context = frame_context(sequence, &payload[..FRAME_PREFIX_BYTES]);
    keyring.encrypt_in_place(context, &mut payload, FRAME_PREFIX_BYTES);

    let mut encrypted = Vec::new();
    codec::put_record(&mut encrypted, version | ENCRYPTED, &payload);
    encrypted
}

/// Returns the plaintext payload of an intact frame.
fn decrypt_payload(
    keyring: &Keyring,
    sequence: u64,
    version: u8,
    payload: &[u8],
) -> encryption::Result<Vec<u8>> {
    if version & ENCRYPTED == 0 {
        return keyring.check(KeyId::PLAINTEXT).map(|()| payload.to_vec());
    }
    let (prefix, envelope) =
        payload.split_at_checked(FRAME_PREFIX_BYTES).ok_or(encryption::Error::BadTag)?;
    let rest = keyring.decrypt(frame_context(sequence, prefix), envelope.to_vec())?;
    Ok([prefix, &rest].concat())
}

fn frame_context(sequence: u64, prefix: &[u8]) -> Context {
    let position = prefix.last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    Context::numbered(FileKind::Scheduler, [sequence, position])
}

/// The decoded contents of the `SNAPSHOT` file.
pub(super) struct Snapshot {
    /// The sequence number of the log file that follows the snapshot.
    pub(super) sequence: u64,
    pub(super) records: Vec<Record>,
    pub(super) position: LogPosition,
    /// The snapshot's Raft metadata, if the member is in a group.
    pub(super) meta: Option<SnapshotMeta>,
}

impl Snapshot {
    pub(super) fn file_format(&self) -> FileFormat {
        if self.meta.is_some() { FileFormat::Group } else { FileFormat::Standalone }
    }
}

pub(super) fn encode_log_header(
    file_format: FileFormat,
    sequence: u64,
    position: LogPosition,
) -> Vec<u8> {
    file_format.record(&Writer::new().u8(kind::LOG_HEADER).u64(sequence).u64(position.0).finish())
}

pub(super) fn encode_batch(batch: Batch) -> Vec<u8> {
    let mut payload = Writer::new().u8(kind::BATCH).u64(batch.before.0).finish();
    payload.extend_from_slice(&batch.into_data());
    FileFormat::Standalone.record(&payload)
}

/// Encodes a group member's write. `before` is the number of earlier writes in the log.
pub(super) fn encode_write(before: u64, write: &Write) -> Vec<u8> {
    let Write { hard_state: HardState { term, vote, commit }, entries } = write;
    let mut payload = Writer::new();
    payload.u8(kind::WRITE).u64(before).u64(*term).u64(*vote).u64(*commit);
    payload.u64(entries.first().map_or(0, |entry| entry.index));
    payload.u32(u32::try_from(entries.len()).expect("entry count should fit in a u32"));
    for entry in entries {
        let kind = match entry.kind {
            EntryKind::Normal => 0,
            EntryKind::ConfChange => 1,
        };
        payload.u64(entry.term).u8(kind).bytes(&entry.data);
    }
    FileFormat::Group.record(&payload.finish())
}

pub(super) fn encode_snapshot(
    sequence: u64,
    records: &[Record],
    position: LogPosition,
    meta: Option<&SnapshotMeta>,
) -> Vec<u8> {
    let mut payload = Writer::new();
    payload.u8(kind::SNAPSHOT).u64(sequence);
    if let Some(meta) = meta {
        meta.encode_into(&mut payload);
    }
    put_state(&mut payload, records, position);

    let file_format = if meta.is_some() { FileFormat::Group } else { FileFormat::Standalone };
    file_format.record(&payload.finish())
}

/// Encodes a snapshot for sending to another member.
pub(crate) fn encode_state(records: &[Record], position: LogPosition) -> Bytes {
    let mut out = Writer::new();
    put_state(out.u8(1), records, position);
    out.finish().into()
}

/// Decodes a snapshot encoded by [`encode_state`].
pub(crate) fn decode_state(bytes: &[u8]) -> Result<(Vec<Record>, LogPosition), DecodeError> {
    let mut bytes = Reader::new(bytes);
    match bytes.u8()? {
        1 => {}
        found => return Err(DecodeError::Newer { found: found.into(), known: 1 }),
    }
    let state = get_state(&mut bytes)?;
    bytes.finish()?;
    Ok(state)
}

/// Decodes the records in a Raft entry or batch.
pub(crate) fn decode_records(data: &[u8]) -> Result<Vec<Record>, DecodeError> {
    let mut data = Reader::new(data);
    let count = data.u32()?;
    let records = (0..count).map(|_| get_record(&mut data)).collect::<Result<_, _>>()?;
    data.finish()?;
    Ok(records)
}

pub(super) fn decode_snapshot(bytes: &[u8]) -> Result<Snapshot, DecodeError> {
    let (version, payload, read) = codec::get_record(bytes)?;
    let file_format = match version {
        1 => FileFormat::Standalone,
        2 => FileFormat::Group,
        found => return Err(DecodeError::Newer { found: found.into(), known: 2 }),
    };
    if read < bytes.len() {
        return Err(DecodeError::Invalid("snapshot length (trailing bytes)"));
    }

    let mut payload = Reader::new(payload);
    if payload.u8()? != kind::SNAPSHOT {
        return Err(DecodeError::Invalid("payload type"));
    }
    let sequence = payload.u64()?;
    let meta = match file_format {
        FileFormat::Standalone => None,
        FileFormat::Group => Some(SnapshotMeta::decode(&mut payload)?),
    };

    let (records, position) = get_state(&mut payload)?;
    payload.finish()?;
    Ok(Snapshot { sequence, records, position, meta })
}

fn put_state(out: &mut Writer, records: &[Record], position: LogPosition) {
    out.u64(position.0).u64(records.len() as u64);
    for record in records {
        put_record(out, record);
    }
}

fn get_state(bytes: &mut Reader<'_>) -> Result<(Vec<Record>, LogPosition), DecodeError> {
    let position = LogPosition(bytes.u64()?);
    let count = bytes.u64()?;
    let records = (0..count).map(|_| get_record(bytes)).collect::<Result<_, _>>()?;
    Ok((records, position))
}

/// Appends a length-prefixed record and returns its size without the prefix.
pub(super) fn put_record(out: &mut Writer, record: &Record) -> usize {
    let mut bytes = Writer::new();
    record.encode_into(&mut bytes);
    let bytes = bytes.finish();
    out.bytes(&bytes);
    bytes.len()
}

fn get_record(payload: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let mut bytes = Reader::new(payload.bytes()?);
    let record = Record::decode(&mut bytes)?;
    bytes.finish()?;
    Ok(record)
}

/// The result of replaying a log file.
pub(super) struct Replayed {
    /// The offset of the last intact batch or write. If the log has none, this is the offset of the
    /// header.
    pub(super) last: u64,
    /// The length of the intact part of the log in bytes.
    pub(super) len: u64,
    /// The end of the log for a standalone member, or the snapshot's position for a group member.
    pub(super) position: LogPosition,
    /// The number of writes in a group member's log.
    pub(super) writes: u64,
    pub(super) hard_state: HardState,
    /// The contiguous Raft entries that follow the snapshot.
    pub(super) entries: Vec<Entry>,
}

/// Replays a log file, stopping at a torn tail. For a standalone member, the log's records are
/// appended to `snapshot.records`.
pub(super) fn replay(
    bytes: &[u8],
    path: &Path,
    keyring: &Keyring,
    snapshot: &mut Snapshot,
) -> Result<Replayed> {
    let file_format = snapshot.file_format();
    let header = encode_log_header(file_format, snapshot.sequence, snapshot.position);
    if !bytes.starts_with(&header) {
        return Err(corrupt(path, 0, "the log header does not match SNAPSHOT"));
    }

    let mut replayed = Replayed {
        last: 0,
        len: header.len() as u64,
        position: snapshot.position,
        writes: 0,
        hard_state: HardState::default(),
        entries: Vec::new(),
    };

    while replayed.len < bytes.len() as u64 {
        let offset = replayed.len as usize;
        let rest = &bytes[offset..];
        let before = match file_format {
            FileFormat::Standalone => replayed.position.0,
            FileFormat::Group => replayed.writes,
        };

        // A corrupt frame is a torn write only if no intact frame or sync mark follows it.
        let (version, payload, read) = match codec::get_record(rest) {
            Ok(frame) => frame,
            Err(error) => {
                let is_mark = |distance: &usize| {
                    let at = (offset + distance) as u64;
                    sync_mark::is_at(&rest[*distance..], snapshot.sequence, at)
                };
                let later_frame = find_later_intact_frame(rest, file_format, before);
                let Some(distance) = later_frame.or_else(|| (1..rest.len()).find(is_mark)) else {
                    break;
                };
                let next = offset + distance;
                let detail = format!(
                    "{error}; intact data follows at offset {next}, so this is not a torn write"
                );
                return Err(corrupt(path, offset, &detail));
            }
        };

        // The checksum is valid, so a frame that cannot be decrypted is not a torn write.
        let payload = decrypt_payload(keyring, snapshot.sequence, version, payload)
            .map_err(|error| Error::undecryptable(path, error))?;

        let result = replayed.replay_next(version & !ENCRYPTED, &payload, before, snapshot);
        result.map_err(|error| unreadable(path, offset, &error))?;
        replayed.last = replayed.len;
        replayed.len += read as u64;
    }

    // A member's log is created with its hard state. Without it, the member could vote twice.
    if file_format == FileFormat::Group && replayed.writes == 0 {
        return Err(corrupt(path, header.len(), "the log has lost the member's term and vote"));
    }
    Ok(replayed)
}

/// Returns true if a log holds no more than it is created with: its header, and the first write of a
/// group member.
pub(super) fn is_initial_log(bytes: &[u8]) -> bool {
    let Ok((version, _, header_len)) = codec::get_record(bytes) else { return bytes.is_empty() };
    let mut rest = &bytes[header_len..];
    if version == FileFormat::Group as u8
        && let Ok((_, _, len)) = codec::get_record(rest)
    {
        rest = &rest[len..];
    }
    rest.len() <= sync_mark::BYTES
}

impl Replayed {
    /// Replays the payload of a batch or write.
    fn replay_next(
        &mut self,
        version: u8,
        payload: &[u8],
        before: u64,
        snapshot: &mut Snapshot,
    ) -> Result<(), DecodeError> {
        let file_format = snapshot.file_format();
        let known = file_format as u8;
        let mut payload = Reader::new(payload);
        if version != known {
            return Err(DecodeError::Newer { found: version.into(), known: known.into() });
        }
        if payload.u8()? != file_format.append_kind() {
            return Err(DecodeError::Invalid("payload type"));
        }
        if payload.u64()? != before {
            return Err(DecodeError::Invalid(
                "batch position (not contiguous with the previous batch)",
            ));
        }

        match &snapshot.meta {
            None => {
                let records = decode_records(payload.take(payload.remaining())?)?;
                self.position.0 += records.len() as u64;
                snapshot.records.extend(records);
            }
            Some(meta) => {
                self.replay_write(&mut payload, meta.index)?;
                payload.finish()?;
            }
        }
        Ok(())
    }

    fn replay_write(&mut self, payload: &mut Reader<'_>, base: u64) -> Result<(), DecodeError> {
        let term = payload.u64()?;
        let vote = payload.u64()?;
        let commit = payload.u64()?;
        self.hard_state = HardState { term, vote, commit };
        self.writes += 1;

        // The new entries replace all entries from their first index on.
        let first = payload.u64()?;
        let count = payload.u32()?;
        if count > 0 {
            let next = self.entries.last().map_or(base, |last| last.index) + 1;
            if first <= base || first > next || first > NUMBER_MAX {
                return Err(DecodeError::Invalid(
                    "entry index (not contiguous with the previous entry)",
                ));
            }
            self.entries.truncate((first - base - 1) as usize);
        }

        for index in (first..).take(count as usize) {
            let term = payload.u64()?;
            let kind = match payload.u8()? {
                0 => EntryKind::Normal,
                1 => EntryKind::ConfChange,
                _ => return Err(DecodeError::NewerKind("an entry")),
            };
            self.entries.push(Entry { term, index, kind, data: payload.owned()? });
        }
        Ok(())
    }
}

/// Searches `bytes`, which starts with a corrupt batch or write, for an intact batch or write that
/// was appended later. Returns its offset in `bytes`.
fn find_later_intact_frame(bytes: &[u8], file_format: FileFormat, before: u64) -> Option<usize> {
    let has_later_header = |candidate: &[u8]| -> Result<bool, DecodeError> {
        let mut front = Reader::new(candidate);
        front.take(codec::RECORD_HEADER - 1)?;
        Ok(front.u8()? & !ENCRYPTED == file_format as u8
            && front.u8()? == file_format.append_kind()
            && front.u64()? > before)
    };

    (1..bytes.len()).find(|&distance| {
        // Run the cheap checks first, so that the checksum is computed for very few offsets.
        let candidate = &bytes[distance..];
        has_later_header(candidate) == Ok(true) && codec::get_record(candidate).is_ok()
    })
}

pub(super) fn unreadable(path: &Path, offset: usize, error: &DecodeError) -> Error {
    Error::unreadable(path, format!("at offset {offset}: {error}"), error)
}

fn corrupt(path: &Path, offset: usize, detail: &str) -> Error {
    Error::Corrupt { path: path.to_owned(), detail: format!("at offset {offset}: {detail}") }
}
