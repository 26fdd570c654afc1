//! The write commands of non-transactional clients, and the state machine that applies them.

use engine::Engine;
use raftstore::{StateMachine, apply::Changes};
use storage::EntryApplier;
use types::{
    Bytes, Cf, KeyMode, KeyRange, Modify, Region, TimeStamp,
    codec::{Reader, Writer},
};

use super::{
    machine::WriteResult,
    txn::{FeedRecorder, SharedHistory},
};

/// The first byte of each command. An entry from the `storage` crate starts with its format version,
/// which is lower.
const PUT: u8 = 0x80;
const DELETE: u8 = 0x81;
const SWAP: u8 = 0x82;

/// The version and some kinds of the `storage` crate's entries (docs/internals/formats.md).
const ENTRY_VERSION: u8 = 1;
const ENTRY_PUT: u8 = 0;
const ENTRY_DELETE: u8 = 1;
const ENTRY_CHANGES: u8 = 3;
const ENTRY_SWAP: u8 = 4;
const ENTRY_GC: u8 = 6;

/// A single-key write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Writes the value.
    Put(u64),
    /// Deletes the key.
    Delete,
    /// Writes `new` if the current value is `expected` (compare-and-swap).
    Swap { expected: Option<u64>, new: u64 },
}

impl Command {
    /// Encodes the command, followed by `padding` bytes that the state machine ignores.
    pub(super) fn encode(self, key: &Bytes, padding: usize) -> Bytes {
        let mut writer = Writer::new();
        match self {
            Command::Put(value) => writer.u8(PUT).bytes(key).u64(value),
            Command::Delete => writer.u8(DELETE).bytes(key),
            Command::Swap { expected, new } => {
                writer.u8(SWAP).bytes(key).u64(expected.unwrap_or(0)).u64(new)
            }
        };
        let mut bytes = writer.finish();
        bytes.resize(bytes.len() + padding, 0);
        bytes.into()
    }

    /// Encodes the command as the `storage` crate does, so that a change feed can read the log. A put
    /// takes `padding` more bytes, in a value that it overwrites at once.
    pub(super) fn encode_entry(self, key: &Bytes, value_padding: usize, padding: usize) -> Bytes {
        let cf = Cf::Default.to_byte();
        let stored = |value| encode_value(value, value_padding);
        let mut writer = Writer::new();
        writer.u8(ENTRY_VERSION);

        match self {
            Command::Put(value) => {
                if padding > 0 {
                    writer.u8(ENTRY_CHANGES).u32(2);
                    writer.u8(ENTRY_PUT).u8(cf).bytes(key).bytes(&vec![0; padding]);
                }
                writer.u8(ENTRY_PUT).u8(cf).bytes(key).bytes(&stored(value))
            }
            Command::Delete => writer.u8(ENTRY_DELETE).u8(cf).bytes(key),
            Command::Swap { expected, new } => {
                writer.u8(ENTRY_SWAP).u8(cf).bytes(key).u64(0).u8(expected.is_some().into());
                if let Some(expected) = expected {
                    writer.bytes(&stored(expected));
                }
                writer.u8(1).bytes(&stored(new))
            }
        };
        writer.finish().into()
    }
}

/// Returns true if `entry` collects MVCC garbage.
pub(super) fn is_gc(entry: &[u8]) -> bool {
    entry.starts_with(&[ENTRY_VERSION, ENTRY_GC])
}

/// Returns the key of an entry from [`Command::encode_entry`], or `None` for any other entry.
fn client_key(entry: &Bytes) -> Option<Bytes> {
    let mut reader = Reader::new(entry);
    reader.u8().ok()?;
    let mut kind = reader.u8().ok()?;
    if kind == ENTRY_CHANGES {
        reader.u32().ok()?;
        kind = reader.u8().ok()?;
    }
    if ![ENTRY_PUT, ENTRY_DELETE, ENTRY_SWAP].contains(&kind)
        || reader.u8().ok()? != Cf::Default.to_byte()
    {
        return None;
    }

    // All other keys in this column family end with a timestamp.
    reader.owned().ok().filter(|key| types::key::decode_exact(key).is_some())
}

/// The state machine that every replica runs.
#[derive(Debug)]
pub(super) struct Kv {
    /// The number of filler bytes in each value.
    pub(super) padding: usize,
    /// Applies transactional entries.
    pub(super) entries: EntryApplier,
    pub(super) history: SharedHistory,
    /// The key mode and the recorder of a run with change feeds.
    pub(super) feed: Option<(KeyMode, FeedRecorder)>,
}

impl Kv {
    /// Applies an entry in the format of the `storage` crate.
    fn apply_entry(
        &mut self,
        entry: &Bytes,
        changes: &mut Changes<'_>,
    ) -> Result<WriteResult, engine::Error> {
        let key = client_key(entry);
        let before = key.as_ref().map_or(Ok(None), |key| changes.get(Cf::Default, key))?;
        self.entries.machine().apply(entry, changes)?;

        if key.is_none() {
            self.history.record(changes.pushed());
        }
        if let Some((key_mode, recorder)) = &self.feed {
            recorder.record(*key_mode, changes.position(), entry, changes.pushed());
        }

        // Decoding verifies the value, also on the replicas that do not respond.
        if let Some(bytes) = &before {
            decode_value(bytes);
        }
        Ok(before)
    }
}

impl StateMachine for Kv {
    type Response = WriteResult;

    fn before_install(&mut self, safe_point: TimeStamp) {
        self.entries.machine().before_install(safe_point);
    }

    fn on_split(
        &mut self,
        parent: &KeyRange,
        regions: &[Region],
        changes: &mut Changes<'_>,
    ) -> Result<(), engine::Error> {
        self.entries.machine().on_split(parent, regions, changes)
    }

    fn on_version_end(
        &mut self,
        region: &Region,
        last: raftstore::state::ApplyState,
        successors: &[(&Region, u64)],
    ) {
        self.entries.machine().on_version_end(region, last, successors);
    }

    fn after_replace(
        &mut self,
        engine: &dyn Engine,
        range: &KeyRange,
    ) -> Result<(), engine::Error> {
        self.entries.machine().after_replace(engine, range)
    }

    fn after_write(&mut self, engine: &dyn Engine) -> Result<(), engine::Error> {
        self.entries.machine().after_write(engine)
    }

    fn apply(
        &mut self,
        command: &Bytes,
        changes: &mut Changes<'_>,
    ) -> Result<WriteResult, engine::Error> {
        if command[0] < PUT {
            return self.apply_entry(command, changes);
        }

        let parse = |reader: &mut Reader<'_>| {
            let kind = reader.u8()?;
            let key = reader.owned()?;
            let (expected, new) = match kind {
                PUT => (None, Some(reader.u64()?)),
                DELETE => (None, None),
                _ => (Some(reader.u64()?), Some(reader.u64()?)),
            };
            Ok::<_, types::codec::DecodeError>((key, expected, new))
        };
        let (key, expected, new) = parse(&mut Reader::new(command)).expect("command should decode");

        let cf = Cf::Default;
        let before = changes.get(cf, &key)?;
        let current = before.as_deref().map_or(0, decode_value);
        if expected.is_none_or(|expected| expected == current) {
            changes.push(match new {
                Some(value) => Modify::Put { cf, key, value: encode_value(value, self.padding) },
                None => Modify::Delete { cf, key },
            });
        }
        Ok(before)
    }
}

/// Encodes `value` as 8 big-endian bytes, followed by `padding` copies of its low byte.
fn encode_value(value: u64, padding: usize) -> Bytes {
    let mut bytes = value.to_be_bytes().to_vec();
    bytes.resize(8 + padding, value as u8);
    bytes.into()
}

/// Decodes a stored value and verifies its filler bytes.
pub(super) fn decode_value(bytes: &[u8]) -> u64 {
    let (number, padding) =
        bytes.split_first_chunk().expect("stored value should have at least 8 bytes");
    let value = u64::from_be_bytes(*number);
    assert!(padding.iter().all(|byte| *byte == value as u8), "stored value is corrupt");
    value
}
