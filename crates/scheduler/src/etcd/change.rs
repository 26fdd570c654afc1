//! The log record of the etcd API, and its encoding (docs/internals/formats.md).
//!
//! A record names a deleted range or a revoked lease, and not the affected keys. A record is
//! therefore never much larger than its request.

use std::sync::Arc;

use types::{
    Bytes,
    codec::{DecodeError, Reader, Writer},
};

use super::{Event, KeyValue, Keys, LeaseId, Revision};

/// A change to the keys or leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Applies the writes of a transaction.
    Write {
        /// The next revision.
        revision: Revision,
        /// The writes in order. Each changes at least one key.
        mutations: Vec<Mutation>,
    },
    /// Creates a lease.
    Grant {
        /// The lease ID.
        id: LeaseId,
        /// The TTL in seconds.
        ttl_seconds: i64,
        /// The [`Tenant`](super::Tenant) that granted the lease.
        owner: Option<String>,
    },
    /// Removes a revoked or expired lease. Its keys, if any, are deleted in the next revision.
    Revoke {
        /// The lease ID.
        id: LeaseId,
    },
    /// Drops the events before `revision`.
    Compact {
        /// The oldest revision that stays readable.
        revision: Revision,
    },
    /// Advances to `revision` and drops all events. A snapshot also starts with this record.
    Skip {
        /// The new current revision.
        revision: Revision,
    },
    /// In a snapshot, restores the oldest readable revision.
    RestoreCompacted {
        /// The revision of the last compaction, or -1 if there was none.
        revision: Revision,
    },
    /// In a snapshot, restores a key.
    RestoreKey(Arc<KeyValue>),
    /// In a snapshot, restores the next event of the history.
    RestoreEvent(Event),
}

/// One write of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// The value, or `None` to keep the current value.
        value: Option<Bytes>,
        /// The key's lease from now on.
        lease: LeaseId,
    },
    /// Deletes keys.
    Delete(Keys),
}

impl Change {
    /// Appends the stored form of the change to `out`.
    pub fn encode_into(&self, out: &mut Writer) {
        match self {
            Change::Write { revision, mutations } => {
                let count = u32::try_from(mutations.len()).expect("a txn has few operations");
                put_i64(out.u8(1), *revision).u32(count);
                for mutation in mutations {
                    put_mutation(out, mutation);
                }
            }
            Change::Grant { id, ttl_seconds, owner } => {
                put_i64(put_i64(out.u8(2), *id), *ttl_seconds).u8(u8::from(owner.is_some()));
                if let Some(owner) = owner {
                    out.bytes(owner.as_bytes());
                }
            }
            Change::Revoke { id } => _ = put_i64(out.u8(3), *id),
            Change::Compact { revision } => _ = put_i64(out.u8(4), *revision),
            Change::Skip { revision } => _ = put_i64(out.u8(5), *revision),
            Change::RestoreCompacted { revision } => _ = put_i64(out.u8(6), *revision),
            Change::RestoreKey(kv) => _ = put_kv(out.u8(7), kv),
            Change::RestoreEvent(Event { kv, prev_kv }) => {
                put_kv(out.u8(8), kv).u8(u8::from(prev_kv.is_some()));
                if let Some(prev_kv) = prev_kv {
                    put_kv(out, prev_kv);
                }
            }
        }
    }

    /// Reads a change that [`encode_into`](Change::encode_into) wrote.
    ///
    /// # Errors
    /// Returns an error if the bytes are malformed or have an unknown tag.
    pub fn decode(bytes: &mut Reader<'_>) -> Result<Change, DecodeError> {
        Ok(match bytes.u8()? {
            1 => Change::Write {
                revision: get_i64(bytes)?,
                mutations: (0..bytes.u32()?)
                    .map(|_| get_mutation(bytes))
                    .collect::<Result<_, _>>()?,
            },
            2 => Change::Grant {
                id: get_i64(bytes)?,
                ttl_seconds: get_i64(bytes)?,
                owner: get_flag(bytes)?.then(|| bytes.text()).transpose()?,
            },
            3 => Change::Revoke { id: get_i64(bytes)? },
            4 => Change::Compact { revision: get_i64(bytes)? },
            5 => Change::Skip { revision: get_i64(bytes)? },
            6 => Change::RestoreCompacted { revision: get_i64(bytes)? },
            7 => Change::RestoreKey(get_kv(bytes)?),
            8 => Change::RestoreEvent(Event {
                kv: get_kv(bytes)?,
                prev_kv: get_flag(bytes)?.then(|| get_kv(bytes)).transpose()?,
            }),
            _ => return Err(DecodeError::NewerKind("an etcd record")),
        })
    }
}

fn put_mutation(out: &mut Writer, mutation: &Mutation) {
    match mutation {
        Mutation::Put { key, value: Some(value), lease } => {
            put_i64(out.u8(1).bytes(key).bytes(value), *lease)
        }
        Mutation::Put { key, value: None, lease } => put_i64(out.u8(2).bytes(key), *lease),
        Mutation::Delete(Keys { start, end }) => out.u8(3).bytes(start).bytes(end),
    };
}

fn get_mutation(bytes: &mut Reader<'_>) -> Result<Mutation, DecodeError> {
    Ok(match bytes.u8()? {
        1 => Mutation::Put {
            key: bytes.owned()?,
            value: Some(bytes.owned()?),
            lease: get_i64(bytes)?,
        },
        2 => Mutation::Put { key: bytes.owned()?, value: None, lease: get_i64(bytes)? },
        3 => Mutation::Delete(Keys { start: bytes.owned()?, end: bytes.owned()? }),
        _ => return Err(DecodeError::NewerKind("an etcd mutation")),
    })
}

fn put_kv<'a>(out: &'a mut Writer, kv: &KeyValue) -> &'a mut Writer {
    let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
    numbers.into_iter().fold(out.bytes(&kv.key).bytes(&kv.value), put_i64)
}

fn get_kv(bytes: &mut Reader<'_>) -> Result<Arc<KeyValue>, DecodeError> {
    Ok(Arc::new(KeyValue {
        key: bytes.owned()?,
        value: bytes.owned()?,
        create_revision: get_i64(bytes)?,
        mod_revision: get_i64(bytes)?,
        version: get_i64(bytes)?,
        lease: get_i64(bytes)?,
    }))
}

fn put_i64(out: &mut Writer, value: i64) -> &mut Writer {
    out.u64(value.cast_unsigned())
}

fn get_i64(bytes: &mut Reader<'_>) -> Result<i64, DecodeError> {
    bytes.u64().map(u64::cast_signed)
}

fn get_flag(bytes: &mut Reader<'_>) -> Result<bool, DecodeError> {
    match bytes.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError::Invalid("presence flag")),
    }
}
