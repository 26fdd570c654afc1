//! What clients write, and the state machine that carries it out.

use raftstore::{Machine, apply::Changes};
use storage::Entries;
use types::{
    Bytes, Cf, Modify, TimeStamp,
    codec::{Reader, Writer},
};

use super::txn::SharedHistory;

const PUT: u8 = 0;
const DELETE: u8 = 1;
const SWAP: u8 = 2;
const TXN: u8 = 3;

/// A change of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Writes this value.
    Put(u64),
    /// Removes what is there.
    Delete,
    /// Writes `new` if `expected` is there.
    Swap { expected: Option<u64>, new: u64 },
}

impl Command {
    pub(super) fn encode(self, key: &Bytes) -> Bytes {
        let mut writer = Writer::new();
        match self {
            Command::Put(value) => writer.u8(PUT).bytes(key).u64(value),
            Command::Delete => writer.u8(DELETE).bytes(key),
            Command::Swap { expected, new } => {
                writer.u8(SWAP).bytes(key).u64(expected.unwrap_or(0)).u64(new)
            }
        };
        writer.finish().into()
    }
}

/// An entry of `storage`, among those of clients without transactions.
pub(super) fn of_txn(entry: &Bytes) -> Bytes {
    [&[TXN], &entry[..]].concat().into()
}

/// The state machine of every replica.
#[derive(Debug)]
pub(super) struct Kv {
    /// Bytes of each value beside its number.
    pub(super) padding: usize,
    /// What entries of transactions mean.
    pub(super) entries: Entries,
    pub(super) history: SharedHistory,
}

impl Machine for Kv {
    /// What was there before; 0: nothing.
    type Answer = u64;

    fn installing(&mut self, safe_point: TimeStamp) {
        self.entries.installing(safe_point);
    }

    fn apply(&mut self, command: &Bytes, changes: &mut Changes<'_>) -> Result<u64, engine::Error> {
        if command.first() == Some(&TXN) {
            self.entries.apply(&command.slice(1..), changes)?;
            self.history.applies(changes.pushed());
            return Ok(0);
        }
        let parse = |reader: &mut Reader<'_>| {
            let (kind, key) = (reader.u8()?, reader.owned()?);
            let (expected, new) = match kind {
                PUT => (None, Some(reader.u64()?)),
                DELETE => (None, None),
                _ => (Some(reader.u64()?), Some(reader.u64()?)),
            };
            Ok::<_, types::codec::DecodeError>((key, expected, new))
        };
        let (key, expected, new) =
            parse(&mut Reader::new(command)).expect("commands arrive as they were sent");
        let cf = Cf::Default;
        let before = changes.get(cf, &key)?.map_or(0, |bytes| value_of(&bytes));
        if expected.is_none_or(|expected| expected == before) {
            changes.push(match new {
                Some(value) => Modify::Put { cf, key, value: stored(value, self.padding) },
                None => Modify::Delete { cf, key },
            });
        }
        Ok(before)
    }
}

/// A value as it is stored: its number, and bytes that follow from it.
fn stored(value: u64, padding: usize) -> Bytes {
    let mut bytes = value.to_be_bytes().to_vec();
    bytes.resize(8 + padding, value as u8);
    bytes.into()
}

/// The number of a stored value.
pub(super) fn value_of(bytes: &[u8]) -> u64 {
    let (number, padding) = bytes.split_first_chunk().expect("a stored value has a number");
    let value = u64::from_be_bytes(*number);
    assert!(padding.iter().all(|byte| *byte == value as u8), "a stored value is whole");
    value
}
