//! Client commands and the replicated state machine. The state is a set of registers plus a hash
//! chain over all applied entries.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::{Entry, EntryKind};
use types::codec::{DecodeError, Reader, Writer};

use crate::hash::{fingerprint, mix};

/// A register write. Its value is unique within a run and also serves as the write's ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    /// The register to write.
    pub(crate) key: u64,
    /// The value to write, which is never 0.
    pub(crate) value: u64,
}

impl Command {
    /// Encodes the command as entry data, with `padding` filler bytes.
    pub(crate) fn encode(&self, padding: usize) -> Bytes {
        let mut writer = Writer::new();
        writer.u64(self.key).u64(self.value).bytes(&vec![self.value as u8; padding]);
        Bytes::from(writer.finish())
    }

    /// Decodes the output of [`encode`](Command::encode).
    ///
    /// # Errors
    /// Returns an error if `bytes` is not a valid command.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
        let mut reader = Reader::new(bytes);
        let command = Command { key: reader.u64()?, value: reader.u64()? };
        reader.bytes()?;
        reader.finish()?;
        Ok(command)
    }

    /// Returns the command in `entry`, or `None` for a no-op or a conf change.
    pub(crate) fn from_entry(entry: &Entry) -> Option<Command> {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return None;
        }
        Some(Command::decode(&entry.data).expect("entry should contain a valid command"))
    }
}

/// Returns a hash of an entry's kind and data.
pub(crate) fn entry_fingerprint(entry: &Entry) -> u64 {
    let kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
    };
    mix(fingerprint(&entry.data) ^ kind)
}

/// The initial log index and term of a group. Because the log starts above index 0, members that
/// are added later must join via a snapshot. Only a snapshot carries the initial configuration.
pub(crate) const INITIAL_POSITION: (u64, u64) = (5, 5);

/// The state of the replicated state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    /// The index of the last applied entry.
    pub(crate) applied: u64,
    /// The term of the last applied entry.
    pub(crate) term: u64,
    /// A hash chain over all applied entries. Two states with the same chain have the same history.
    pub(crate) chain: u64,
    /// The current value of every register that has been written.
    pub(crate) registers: BTreeMap<u64, u64>,
}

impl State {
    /// Returns the initial state of a new group.
    pub(crate) fn initial() -> State {
        State { applied: INITIAL_POSITION.0, term: INITIAL_POSITION.1, ..State::default() }
    }

    /// Applies the next entry.
    pub(crate) fn apply(&mut self, entry: &Entry) {
        assert_eq!(
            entry.index,
            self.applied + 1,
            "entries should be applied in order, exactly once"
        );
        self.applied = entry.index;
        self.term = entry.term;
        self.chain = mix(self.chain ^ entry_fingerprint(entry)) ^ mix(entry.term);
        if let Some(Command { key, value }) = Command::from_entry(entry) {
            self.registers.insert(key, value);
        }
    }

    /// Returns a hash of the entire state.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.registers.iter().fold(mix(self.chain ^ self.applied), |hash, (key, value)| {
            mix(hash ^ mix(*key) ^ value)
        })
    }

    /// Encodes the state for snapshots and checkpoints.
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u64(self.applied).u64(self.term).u64(self.chain);
        writer.u32(u32::try_from(self.registers.len()).expect("register count should fit in u32"));
        for (key, value) in &self.registers {
            writer.u64(*key).u64(*value);
        }
        Bytes::from(writer.finish())
    }

    /// Decodes the output of [`encode`](State::encode).
    ///
    /// # Errors
    /// Returns an error if `bytes` is not a valid state.
    pub(crate) fn decode(bytes: &[u8]) -> Result<State, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut state = State {
            applied: reader.u64()?,
            term: reader.u64()?,
            chain: reader.u64()?,
            registers: BTreeMap::new(),
        };
        for _ in 0..reader.u32()? {
            state.registers.insert(reader.u64()?, reader.u64()?);
        }
        reader.finish()?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, data: Bytes) -> Entry {
        Entry { term: 1, index, kind: EntryKind::Normal, data }
    }

    #[test]
    fn state_round_trips_and_fingerprint_depends_on_order() {
        let one = Command { key: 1, value: 10 }.encode(3);
        let two = Command { key: 2, value: 20 }.encode(0);
        let mut state = State::default();
        state.apply(&entry(1, one.clone()));
        state.apply(&entry(2, two.clone()));
        assert_eq!(State::decode(&state.encode()).unwrap(), state);

        let mut other = State::default();
        other.apply(&entry(1, two));
        other.apply(&entry(2, one));
        assert_eq!(other.registers, state.registers);
        assert_ne!(other.fingerprint(), state.fingerprint());
    }

    #[test]
    fn noop_entry_only_changes_hash_chain() {
        let mut state = State::default();
        state.apply(&entry(1, Bytes::new()));
        assert!(state.registers.is_empty() && state.chain != 0);
    }
}
