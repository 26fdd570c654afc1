//! A minimal key/value state machine for tests.

use types::{
    Bytes, Cf, KeyRange, Modify,
    codec::{Reader, Writer},
};

use crate::apply::{Changes, StateMachine};

const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_RANGE: u8 = 2;

/// A state machine that applies puts, deletes and range deletions. Its response is the old value of
/// the first put or deleted key that already existed, if any.
#[derive(Debug)]
pub struct KvMachine;

impl StateMachine for KvMachine {
    type Response = Option<Bytes>;

    fn apply(
        &mut self,
        command: &Bytes,
        changes: &mut Changes<'_>,
    ) -> Result<Option<Bytes>, engine::Error> {
        let mut old_value = None;
        for change in decode(command) {
            if let Modify::Put { cf, key, .. } | Modify::Delete { cf, key } = &change {
                old_value = old_value.or(changes.get(*cf, key)?);
            }
            changes.push(change);
        }
        Ok(old_value)
    }
}

/// Encodes `changes` as a command for [`KvMachine`].
pub fn command(changes: &[Modify]) -> Bytes {
    let mut writer = Writer::new();
    for change in changes {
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
    writer.finish().into()
}

fn decode(command: &Bytes) -> Vec<Modify> {
    let mut reader = Reader::new(command);
    let mut changes = Vec::new();
    while reader.remaining() > 0 {
        let kind = reader.u8().unwrap();
        let cf = Cf::from_byte(reader.u8().unwrap()).unwrap();
        let key = reader.owned().unwrap();
        changes.push(match kind {
            PUT => Modify::Put { cf, key, value: reader.owned().unwrap() },
            DELETE => Modify::Delete { cf, key },
            _ => {
                let range = KeyRange { start: key, end: reader.owned().unwrap() };
                Modify::DeleteRange { cf, range }
            }
        });
    }
    changes
}

/// Returns a put for the default column family.
pub fn put(key: &str, value: &str) -> Modify {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let value = value.as_bytes();
    Modify::Put { cf: Cf::Default, key, value: Bytes::copy_from_slice(value) }
}
