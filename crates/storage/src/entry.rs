//! The encoding of a command in a Raft log entry: `version u8 | kind u8 | fields`. See
//! docs/internals/formats.md for the full format.
//!
//! Integers are big-endian and byte strings are length-prefixed (`types::codec`). All replicas
//! decode the same bytes. An unknown version or kind stops the store, since skipping the command
//! would make the replica diverge.

use types::{
    Bytes, Cf, KeyRange, Modify, TimeStamp,
    codec::{DecodeError, Reader, Writer},
    safe_points::{KeyspaceSafePoints, SafePoints},
};

use crate::command::{Command, CompareAndSwap};

const VERSION: u8 = 1;

const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_RANGE: u8 = 2;
const CHANGES: u8 = 3;
const COMPARE_AND_SWAP: u8 = 4;
const REMOVE_EXPIRED: u8 = 5;
const GC: u8 = 6;
const GC_WITH_KEYSPACES: u8 = 7;
const CHECK: u8 = 8;
const DESTROYED: u8 = 9;

const UNKNOWN_KIND: DecodeError = DecodeError::NewerKind("a command");

/// Encodes a command.
pub(crate) fn encode(command: &Command) -> Bytes {
    let mut writer = Writer::with_capacity(encoded_len(command));
    writer.u8(VERSION);

    match command {
        Command::Change(change) => put_change(&mut writer, change),
        Command::Changes(changes) => {
            writer.u8(CHANGES).u32(count(changes.len()));
            for change in changes {
                put_change(&mut writer, change);
            }
        }
        Command::Gc { safe_points: SafePoints { cluster, keyspaces }, changes } => {
            if keyspaces.is_empty() {
                writer.u8(GC).u64(cluster.0);
            } else {
                keyspaces.encode_into(writer.u8(GC_WITH_KEYSPACES).u64(cluster.0));
            }
            writer.u32(count(changes.len()));
            for change in changes {
                put_change(&mut writer, change);
            }
        }
        Command::CompareAndSwap(CompareAndSwap { cf, key, expected, new, now_ms }) => {
            writer.u8(COMPARE_AND_SWAP).u8(cf.to_byte()).bytes(key).u64(*now_ms);
            put_option(&mut writer, expected.as_ref());
            put_option(&mut writer, new.as_ref());
        }
        Command::Check { id } => {
            writer.u8(CHECK).u64(*id);
        }
        Command::Destroyed(range) => {
            writer.u8(DESTROYED).bytes(&range.start).bytes(&range.end);
        }
        Command::RemoveExpired { now_ms, keys } => {
            writer.u8(REMOVE_EXPIRED).u64(*now_ms).u32(count(keys.len()));
            for (cf, key) in keys {
                writer.u8(cf.to_byte()).bytes(key);
            }
        }
    }

    writer.finish().into()
}

/// Returns the length of [`encode`]'s output. The length is exact for all commands except
/// compare-and-swap, where it is an estimate.
fn encoded_len(command: &Command) -> usize {
    let change_len = |change: &Modify| match change {
        Modify::Delete { .. } => 6 + change.size(),
        Modify::Put { .. } | Modify::DeleteRange { .. } => 10 + change.size(),
    };

    1 + match command {
        Command::Change(change) => change_len(change),
        Command::Changes(changes) => 5 + changes.iter().map(change_len).sum::<usize>(),
        Command::Gc { safe_points, changes } => {
            let keyspaces = match safe_points.keyspaces.iter().len() {
                0 => 0,
                count => 4 + 12 * count,
            };
            13 + keyspaces + changes.iter().map(change_len).sum::<usize>()
        }
        Command::Check { .. } | Command::Destroyed(_) => 9 + command.size(),
        Command::CompareAndSwap(_) => 24 + command.size(),
        Command::RemoveExpired { keys, .. } => 13 + 5 * keys.len() + command.size(),
    }
}

/// Returns true if the encoded command deletes a key range.
pub(crate) fn is_range_deletion(bytes: &[u8]) -> bool {
    bytes.starts_with(&[VERSION, DELETE_RANGE])
}

/// Decodes a command written by [`encode`]. Keys and values are zero-copy slices of `bytes`.
pub(crate) fn decode(bytes: &Bytes) -> Result<Command, DecodeError> {
    let mut reader = Reader::new(bytes);
    let version = reader.u8()?;
    if version != VERSION {
        return Err(DecodeError::Newer { found: version.into(), known: VERSION.into() });
    }

    let command = match reader.u8()? {
        CHANGES => Command::Changes(get_changes(bytes, &mut reader)?),
        GC => Command::Gc {
            safe_points: TimeStamp(reader.u64()?).into(),
            changes: get_changes(bytes, &mut reader)?,
        },
        GC_WITH_KEYSPACES => Command::Gc {
            safe_points: SafePoints {
                cluster: TimeStamp(reader.u64()?),
                keyspaces: KeyspaceSafePoints::decode(&mut reader)?,
            },
            changes: get_changes(bytes, &mut reader)?,
        },
        COMPARE_AND_SWAP => Command::CompareAndSwap(CompareAndSwap {
            cf: get_cf(&mut reader)?,
            key: get_slice(bytes, &mut reader)?,
            now_ms: reader.u64()?,
            expected: get_option(bytes, &mut reader)?,
            new: get_option(bytes, &mut reader)?,
        }),
        REMOVE_EXPIRED => {
            let now_ms = reader.u64()?;
            let mut keys = Vec::new();
            for _ in 0..reader.u32()? {
                keys.push((get_cf(&mut reader)?, get_slice(bytes, &mut reader)?));
            }
            Command::RemoveExpired { now_ms, keys }
        }
        CHECK => Command::Check { id: reader.u64()? },
        DESTROYED => Command::Destroyed(KeyRange {
            start: get_slice(bytes, &mut reader)?,
            end: get_slice(bytes, &mut reader)?,
        }),
        kind => Command::Change(get_change(kind, bytes, &mut reader)?),
    };

    reader.finish().map(|()| command)
}

/// If `bytes` is a [`Command::Changes`], passes each change to `visit` and returns true. Every replica
/// decodes every transactional write, and needs no list of its changes.
pub(crate) fn visit_changes(
    bytes: &Bytes,
    mut visit: impl FnMut(Modify),
) -> Result<bool, DecodeError> {
    let Some(rest) = bytes.strip_prefix(&[VERSION, CHANGES]) else { return Ok(false) };
    let mut reader = Reader::new(rest);
    for _ in 0..reader.u32()? {
        visit(get_change(reader.u8()?, bytes, &mut reader)?);
    }
    reader.finish().map(|()| true)
}

fn put_change(writer: &mut Writer, change: &Modify) {
    match change {
        Modify::Put { cf, key, value } => {
            writer.u8(PUT).u8(cf.to_byte()).bytes(key).bytes(value);
        }
        Modify::Delete { cf, key } => {
            writer.u8(DELETE).u8(cf.to_byte()).bytes(key);
        }
        Modify::DeleteRange { cf, range } => {
            writer.u8(DELETE_RANGE).u8(cf.to_byte()).bytes(&range.start).bytes(&range.end);
        }
    }
}

fn get_changes(bytes: &Bytes, reader: &mut Reader<'_>) -> Result<Vec<Modify>, DecodeError> {
    let count = reader.u32()?;
    // Cap the allocation, because `count` may be corrupt. Each change takes at least 6 bytes for
    // its kind, column family and key length.
    let mut changes = Vec::with_capacity((count as usize).min(reader.remaining() / 6));
    for _ in 0..count {
        let kind = reader.u8()?;
        changes.push(get_change(kind, bytes, reader)?);
    }
    Ok(changes)
}

#[inline(always)]
fn get_change(kind: u8, bytes: &Bytes, reader: &mut Reader<'_>) -> Result<Modify, DecodeError> {
    // Check the kind first, since an unknown kind may have different fields.
    if kind > DELETE_RANGE {
        return Err(UNKNOWN_KIND);
    }

    let cf = get_cf(reader)?;
    let key = get_slice(bytes, reader)?;
    match kind {
        PUT => Ok(Modify::Put { cf, key, value: get_slice(bytes, reader)? }),
        DELETE => Ok(Modify::Delete { cf, key }),
        DELETE_RANGE => {
            let range = KeyRange { start: key, end: get_slice(bytes, reader)? };
            Ok(Modify::DeleteRange { cf, range })
        }
        _ => Err(UNKNOWN_KIND),
    }
}

fn get_cf(reader: &mut Reader<'_>) -> Result<Cf, DecodeError> {
    Cf::from_byte(reader.u8()?).ok_or(DecodeError::Invalid("column family"))
}

fn get_slice(bytes: &Bytes, reader: &mut Reader<'_>) -> Result<Bytes, DecodeError> {
    reader.bytes().map(|slice| bytes.slice_ref(slice))
}

fn put_option(writer: &mut Writer, value: Option<&Bytes>) {
    match value {
        Some(value) => writer.u8(1).bytes(value),
        None => writer.u8(0),
    };
}

fn get_option(bytes: &Bytes, reader: &mut Reader<'_>) -> Result<Option<Bytes>, DecodeError> {
    match reader.u8()? {
        0 => Ok(None),
        1 => get_slice(bytes, reader).map(Some),
        _ => Err(DecodeError::Invalid("optional value tag")),
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).expect("entry item count should fit in a u32")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn unknown_command_is_reported_as_newer_not_corrupt() {
        for entry in
            [&[VERSION, DESTROYED + 1][..], &[VERSION + 1, 0], &[VERSION, CHANGES, 0, 0, 0, 1, 9]]
        {
            let error = decode(&Bytes::copy_from_slice(entry)).unwrap_err();
            assert!(error.is_newer(), "{entry:?}: {error}");
        }
    }

    #[test]
    fn commands_round_trip() {
        let put = Modify::Put { cf: Cf::Write, key: bytes("k"), value: bytes("") };
        let delete = Modify::Delete { cf: Cf::Lock, key: bytes("k") };
        let range = Modify::DeleteRange { cf: Cf::Default, range: KeyRange::new("a", "") };
        let cas = CompareAndSwap {
            cf: Cf::Default,
            key: bytes("k"),
            expected: Some(bytes("")),
            new: None,
            now_ms: 7,
        };
        let expired = vec![(Cf::Default, bytes("k")), (Cf::Write, bytes("l"))];

        for command in [
            Command::Change(put.clone()),
            Command::Gc { safe_points: TimeStamp(9).into(), changes: vec![delete.clone()] },
            Command::Gc { safe_points: with_keyspace(), changes: vec![delete.clone()] },
            Command::Changes(vec![put, delete, range]),
            Command::Changes(Vec::new()),
            Command::Check { id: 7 },
            Command::Destroyed(KeyRange::new("a", "")),
            Command::CompareAndSwap(cas),
            Command::RemoveExpired { now_ms: 1 << 40, keys: expired },
        ] {
            let encoded = encode(&command);
            let is_conditional = matches!(command, Command::CompareAndSwap(_));
            assert!(is_conditional || encoded.len() == encoded_len(&command), "{command:?}");
            assert_eq!(decode(&encoded), Ok(command));

            for len in 0..encoded.len() {
                assert!(
                    decode(&encoded.slice(..len)).is_err(),
                    "entry truncated to {len} bytes should not decode"
                );
            }
        }
    }

    #[test]
    fn put_matches_golden_bytes() {
        let put = Modify::Put { cf: Cf::Default, key: bytes("k"), value: bytes("vw") };
        let golden = [1, 0, 0, 0, 0, 0, 1, b'k', 0, 0, 0, 2, b'v', b'w'];
        assert_eq!(&encode(&Command::Change(put))[..], golden);
        assert_eq!(
            decode(&Bytes::from_static(&[2])),
            Err(DecodeError::Newer { found: 2, known: 1 })
        );
    }

    #[test]
    fn gc_command_matches_golden_bytes() {
        let changes = vec![Modify::Delete { cf: Cf::Write, key: bytes("k") }];
        let golden = [1, 6, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 1, 1, 2, 0, 0, 0, 1, b'k'];
        let gc = Command::Gc { safe_points: TimeStamp(9).into(), changes: changes.clone() };
        assert_eq!(&encode(&gc)[..], golden);

        let keyspaces = [0, 0, 0, 1, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 7];
        let golden = [&[1, 7], &golden[2..10], &keyspaces, &golden[10..]].concat();
        assert_eq!(encode(&Command::Gc { safe_points: with_keyspace(), changes }), golden);
    }

    #[test]
    fn check_matches_golden_bytes() {
        assert_eq!(&encode(&Command::Check { id: 7 })[..], [1, 8, 0, 0, 0, 0, 0, 0, 0, 7]);
        let destroyed = encode(&Command::Destroyed(KeyRange::new("a", "")));
        assert_eq!(&destroyed[..], [1, 9, 0, 0, 0, 1, b'a', 0, 0, 0, 0]);
    }

    fn with_keyspace() -> SafePoints {
        SafePoints { cluster: TimeStamp(9), keyspaces: [(5, TimeStamp(7))].into_iter().collect() }
    }
}
