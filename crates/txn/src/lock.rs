//! Lock records. A lock reserves a key for an in-flight transaction. It names the transaction's
//! primary key, where other clients can look up the transaction's outcome.

use types::{
    Bytes, Deadline, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

use crate::{
    LastChange,
    error::LockInfo,
    layout::Key,
    resolved::{NotCommittedUntil, not_committed_until},
    shared::{self, Sharing},
    write::{WriteKind, put_short, read_deadline, read_short, read_version},
};

/// The format version of ordinary locks.
const VERSION: u8 = 1;
/// The format version of flushed locks and shared locks.
pub(crate) const EXTENDED_VERSION: u8 = 2;

const HAS_SHORT_VALUE: u8 = 1;
const USES_ASYNC_COMMIT: u8 = 2;
const IS_LOCKED_WITH_CONFLICT: u8 = 4;
const HAS_DEADLINE: u8 = 8;
const FLAGS: u8 = HAS_SHORT_VALUE | USES_ASYNC_COMMIT | IS_LOCKED_WITH_CONFLICT | HAS_DEADLINE;

/// The operation that a transaction intends to perform on a locked key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Writes a value.
    Put,
    /// Deletes the key.
    Delete,
    /// Leaves the value unchanged, but still conflicts with other writers.
    Lock,
    /// A pessimistic lock that has not been prewritten yet. It does not block readers.
    Pessimistic,
}

/// A record in the `lock` column family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The operation that the transaction intends to perform.
    pub kind: LockKind,
    /// The transaction's primary key. The primary's lock or write record determines whether the
    /// transaction committed.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The lock's TTL, in milliseconds after `start_ts`. Once the TTL expires, other clients may
    /// roll the transaction back. Only the primary lock's TTL is authoritative.
    pub ttl: u64,
    /// The value to write, if it is short enough to be stored inline.
    pub short_value: Option<Bytes>,
    /// The deadline of a put. The lock stores it, because any client can commit the lock.
    pub deadline: Option<Deadline>,
    /// The timestamp at which a pessimistic transaction locked the key. Zero for optimistic
    /// transactions.
    pub for_update_ts: TimeStamp,
    /// The approximate number of keys in the transaction. Clients use it to choose a lock
    /// resolution strategy.
    pub txn_size: u64,
    /// The lowest timestamp at which the transaction may commit, or zero if there is no bound.
    pub min_commit_ts: TimeStamp,
    /// True if the transaction uses async commit. Such a transaction is committed as soon as all
    /// its keys are prewritten.
    pub use_async_commit: bool,
    /// The transaction's secondary keys. Set only on the primary lock, and only with
    /// `use_async_commit`.
    pub secondaries: Vec<Bytes>,
    /// Start timestamps of other transactions that were rolled back on this key. The list is not
    /// empty if this transaction can commit below a rollback record, and is complete for async
    /// commit. A commit at one of these timestamps replaces the rollback record, and must carry the
    /// overlapped rollback flag.
    pub rollback_ts: Vec<TimeStamp>,
    /// The key's latest put or delete. Set only for lock kinds that do not change the value.
    pub last_change: LastChange,
    /// True if this pessimistic lock was acquired despite a version newer than the requested
    /// `for_update_ts`.
    pub is_locked_with_conflict: bool,
    /// The generation of the flush that wrote this lock, or zero if the transaction is not
    /// [`pipelined`](crate::pipelined).
    pub generation: u64,
    /// The rest of the record if the lock is [`shared`], or `None` if the lock is exclusive.
    pub sharing: Option<Box<Sharing>>,
}

impl Lock {
    /// Creates a lock with all optional fields unset.
    pub fn new(kind: LockKind, primary: impl Into<Bytes>, start_ts: TimeStamp, ttl: u64) -> Lock {
        Lock {
            kind,
            primary: primary.into(),
            start_ts,
            ttl,
            short_value: None,
            deadline: None,
            for_update_ts: TimeStamp::ZERO,
            txn_size: 0,
            min_commit_ts: TimeStamp::ZERO,
            use_async_commit: false,
            secondaries: Vec::new(),
            rollback_ts: Vec::new(),
            last_change: LastChange::Unknown,
            is_locked_with_conflict: false,
            generation: 0,
            sharing: None,
        }
    }

    /// Returns true if a flush of a pipelined transaction wrote this lock.
    pub fn is_pipelined(&self) -> bool {
        self.generation != 0
    }

    /// Returns true if this is a pessimistic lock that has not been prewritten yet.
    pub fn is_pessimistic(&self) -> bool {
        self.kind == LockKind::Pessimistic
    }

    /// Returns the kind of write record that committing this lock produces, or `None` for a
    /// pessimistic lock.
    pub fn write_kind(&self) -> Option<WriteKind> {
        match self.kind {
            LockKind::Put => Some(WriteKind::Put),
            LockKind::Delete => Some(WriteKind::Delete),
            LockKind::Lock => Some(WriteKind::Lock),
            LockKind::Pessimistic => None,
        }
    }

    /// Returns the description of this lock that is sent to clients.
    pub fn info(&self, key: &Key) -> LockInfo {
        self.clone().into_info(key.user().clone())
    }

    /// Like [`info`](Lock::info), but consumes the lock to avoid copies in lock scans. `key` is the
    /// user key.
    pub fn into_info(self, key: Bytes) -> LockInfo {
        LockInfo {
            key,
            primary: self.primary,
            start_ts: self.start_ts,
            ttl: self.ttl,
            kind: self.kind,
            txn_size: self.txn_size,
            for_update_ts: self.for_update_ts,
            min_commit_ts: self.min_commit_ts,
            use_async_commit: self.use_async_commit,
            secondaries: self.secondaries,
            unchanged_ms: 0,
        }
    }

    /// Encodes the lock in its on-disk format (docs/internals/formats.md).
    pub fn encode(&self) -> Bytes {
        match &self.sharing {
            None => self.encode_holder(),
            Some(sharing) => shared::encode(self, sharing),
        }
    }

    /// Returns the length of [`encode_holder`](Lock::encode_holder)'s output.
    pub(crate) fn holder_len(&self) -> usize {
        let header = if self.is_pipelined() { 63 } else { 55 };
        let secondaries: usize = self.secondaries.iter().map(|key| 4 + key.len()).sum();
        let lists = secondaries + 8 * self.rollback_ts.len();
        let short = self.short_value.as_ref().map_or(0, |value| 1 + value.len());
        let deadline = self.deadline.map_or(0, |_| 8);
        header + self.primary.len() + lists + self.last_change.encoded_len() + deadline + short
    }

    /// Encodes all fields except `sharing`.
    pub(crate) fn encode_holder(&self) -> Bytes {
        let mut flags = 0;
        if self.short_value.is_some() {
            flags |= HAS_SHORT_VALUE;
        }
        if self.use_async_commit {
            flags |= USES_ASYNC_COMMIT;
        }
        if self.is_locked_with_conflict {
            flags |= IS_LOCKED_WITH_CONFLICT;
        }
        if self.deadline.is_some() {
            flags |= HAS_DEADLINE;
        }

        let kind = match self.kind {
            LockKind::Put => 1,
            LockKind::Delete => 2,
            LockKind::Lock => 3,
            LockKind::Pessimistic => 4,
        };

        let version = if self.is_pipelined() { EXTENDED_VERSION } else { VERSION };
        let mut out = Writer::with_capacity(self.holder_len());
        out.u8(version).u8(kind).u8(flags).u64(self.start_ts.0).u64(self.ttl);
        out.u64(self.for_update_ts.0).u64(self.txn_size).u64(self.min_commit_ts.0);
        if self.is_pipelined() {
            out.u64(self.generation);
        }

        out.bytes(&self.primary);
        put_count(&mut out, self.secondaries.len());
        for key in &self.secondaries {
            out.bytes(key);
        }
        put_count(&mut out, self.rollback_ts.len());
        for ts in &self.rollback_ts {
            out.u64(ts.0);
        }
        self.last_change.write(&mut out);
        if let Some(deadline) = self.deadline {
            out.u64(deadline.ts().0);
        }

        let mut out = out.finish();
        if let Some(value) = &self.short_value {
            put_short(&mut out, value);
        }
        out.into()
    }

    /// Given an encoded lock, returns the timestamp up to which the lock is guaranteed not to
    /// commit. Returns `None` if the lock does not change the key's value.
    ///
    /// Decodes only the fixed-size header, because a resolved-ts scan may visit a million locks.
    pub fn not_committed_until(bytes: &[u8]) -> NotCommittedUntil {
        if shared::is_shared_record(bytes) {
            return Ok(None);
        }

        let mut from = Reader::new(bytes);
        read_version(&mut from, EXTENDED_VERSION)?;
        let changes_value = match read_kind(&mut from)? {
            LockKind::Put | LockKind::Delete => true,
            // A pessimistic lock cannot commit until it is prewritten, and its commit timestamp is
            // chosen only after the prewrite.
            LockKind::Lock | LockKind::Pessimistic => false,
        };

        let _flags = from.u8()?;
        let start_ts = TimeStamp(from.u64()?);
        let _ttl = from.u64()?;
        let _for_update_ts = from.u64()?;
        let _txn_size = from.u64()?;
        let min_commit_ts = TimeStamp(from.u64()?);
        Ok(changes_value.then_some(not_committed_until(start_ts, min_commit_ts)))
    }

    /// Given an encoded lock, returns its start timestamp if a pipelined transaction flushed it.
    pub(crate) fn pipelined_start_ts(bytes: &[u8]) -> Option<TimeStamp> {
        let [EXTENDED_VERSION, _kind, _flags, rest @ ..] = bytes else { return None };
        let start_ts = rest.first_chunk().filter(|_| !shared::is_shared_record(bytes))?;
        Some(TimeStamp(u64::from_be_bytes(*start_ts)))
    }

    /// Decodes a lock from its on-disk format. For a shared lock, returns the lock of the oldest
    /// holder.
    pub fn decode(bytes: &[u8]) -> Result<Lock, DecodeError> {
        if shared::is_shared_record(bytes) {
            shared::decode(bytes)
        } else {
            Lock::decode_holder(bytes)
        }
    }

    /// Decodes the output of [`encode_holder`](Lock::encode_holder).
    pub(crate) fn decode_holder(bytes: &[u8]) -> Result<Lock, DecodeError> {
        Lock::decode_holder_with(bytes, &Bytes::copy_from_slice)
    }

    /// Like [`Lock::decode`], but the lock shares the memory of `record`.
    pub(crate) fn decode_in_place(record: &Bytes) -> Result<Lock, DecodeError> {
        if shared::is_shared_record(record) {
            return shared::decode(record);
        }
        Lock::decode_holder_with(record, &|part| record.slice_ref(part))
    }

    fn decode_holder_with(bytes: &[u8], own: &dyn Fn(&[u8]) -> Bytes) -> Result<Lock, DecodeError> {
        let mut from = Reader::new(bytes);
        read_version(&mut from, EXTENDED_VERSION)?;
        let kind = read_kind(&mut from)?;
        let flags = from.u8()?;
        if flags & !FLAGS != 0 {
            return Err(DecodeError::Invalid("lock flags"));
        }

        let start_ts = TimeStamp(from.u64()?);
        let ttl = from.u64()?;
        let for_update_ts = TimeStamp(from.u64()?);
        let txn_size = from.u64()?;
        let min_commit_ts = TimeStamp(from.u64()?);
        let is_pipelined = bytes.first() == Some(&EXTENDED_VERSION);
        let generation = if is_pipelined { from.u64()? } else { 0 };
        if is_pipelined && generation == 0 {
            return Err(DecodeError::Invalid("lock generation"));
        }

        let primary = own(from.bytes()?);
        let secondaries =
            (0..from.u32()?).map(|_| from.bytes().map(own)).collect::<Result<_, _>>()?;
        let rollback_ts =
            (0..from.u32()?).map(|_| from.u64().map(TimeStamp)).collect::<Result<_, _>>()?;
        let last_change = LastChange::read(&mut from)?;
        let deadline =
            if flags & HAS_DEADLINE == 0 { None } else { Some(read_deadline(&mut from)?) };
        let short_value = match flags & HAS_SHORT_VALUE {
            0 => None,
            _ => Some(own(read_short(&mut from)?)),
        };
        from.finish()?;

        Ok(Lock {
            kind,
            primary,
            start_ts,
            ttl,
            short_value,
            deadline,
            for_update_ts,
            txn_size,
            min_commit_ts,
            use_async_commit: flags & USES_ASYNC_COMMIT != 0,
            secondaries,
            rollback_ts,
            last_change,
            is_locked_with_conflict: flags & IS_LOCKED_WITH_CONFLICT != 0,
            generation,
            sharing: None,
        })
    }
}

fn read_kind(from: &mut Reader<'_>) -> Result<LockKind, DecodeError> {
    match from.u8()? {
        1 => Ok(LockKind::Put),
        2 => Ok(LockKind::Delete),
        3 => Ok(LockKind::Lock),
        4 => Ok(LockKind::Pessimistic),
        _ => Err(DecodeError::Invalid("lock kind")),
    }
}

fn put_count(out: &mut Writer, count: usize) {
    out.u32(u32::try_from(count).expect("a request should have fewer than 2^32 keys"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock_with_all_fields() -> Lock {
        Lock {
            short_value: Some("v".into()),
            for_update_ts: TimeStamp(3),
            txn_size: 4,
            min_commit_ts: TimeStamp(5),
            use_async_commit: true,
            secondaries: vec!["s".into(), "".into()],
            rollback_ts: vec![TimeStamp(6)],
            last_change: LastChange::At(TimeStamp(7)),
            is_locked_with_conflict: true,
            ..Lock::new(LockKind::Put, "p", TimeStamp(1), 2)
        }
    }

    fn sample_locks() -> Vec<Lock> {
        vec![
            lock_with_all_fields(),
            Lock::new(LockKind::Delete, "", TimeStamp(u64::MAX), u64::MAX),
            Lock {
                last_change: LastChange::None,
                ..Lock::new(LockKind::Lock, "k", TimeStamp(8), 0)
            },
            Lock::new(LockKind::Pessimistic, "k", TimeStamp(8), 0),
        ]
    }

    #[test]
    fn encoding_round_trips() {
        for lock in sample_locks() {
            assert_eq!(Lock::decode(&lock.encode()), Ok(lock));
        }
    }

    #[test]
    fn not_committed_until_respects_start_and_min_commit_ts() {
        let until = |lock: &Lock| Lock::not_committed_until(&lock.encode()).unwrap();
        let [full, delete, lock, pessimistic] = &sample_locks()[..] else {
            panic!("expected four locks")
        };
        assert_eq!(until(full), Some(TimeStamp(4)));
        assert_eq!(until(delete), Some(TimeStamp(u64::MAX)));
        assert_eq!((until(lock), until(pessimistic)), (None, None));
        assert!(Lock::not_committed_until(&full.encode()[..40]).is_err());
    }

    #[test]
    fn decode_rejects_truncated_input_and_trailing_bytes() {
        for lock in sample_locks() {
            let bytes = lock.encode();
            for len in 0..bytes.len() {
                assert!(
                    Lock::decode(&bytes[..len]).is_err(),
                    "{lock:?} truncated to {len} bytes should not decode"
                );
            }
            assert!(Lock::decode(&[&bytes[..], &[0]].concat()).is_err());
        }
    }

    #[test]
    #[rustfmt::skip]
    fn encoding_matches_golden_bytes() {
        assert_eq!(&lock_with_all_fields().encode()[..], [
            1, 1, 7,
            0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5,
            0, 0, 0, 1, b'p',
            0, 0, 0, 2, 0, 0, 0, 1, b's', 0, 0, 0, 0,
            0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 6,
            2, 0, 0, 0, 0, 0, 0, 0, 7,
            1, b'v',
        ]);
    }

    #[test]
    fn deadline_adds_a_flag_and_precedes_the_value() {
        let lock = Lock { deadline: Deadline::at_unix_ms(1).ok(), ..lock_with_all_fields() };
        let mut expected = lock_with_all_fields().encode().to_vec();
        expected[2] = 15;
        expected.truncate(expected.len() - 2);
        expected.extend([0, 0, 0, 0, 0, 4, 0, 0, 1, b'v']);

        assert_eq!(lock.encode(), expected);
        assert_eq!(lock.holder_len(), expected.len());
        assert_eq!(Lock::decode(&expected), Ok(lock));
    }

    #[test]
    fn decode_rejects_newer_version_and_unknown_flags() {
        let mut bytes = lock_with_all_fields().encode().to_vec();
        bytes[0] = 3;
        assert_eq!(Lock::decode(&bytes), Err(DecodeError::Newer { found: 3, known: 2 }));
        bytes[0] = 1;
        bytes[2] = 0x80;
        assert!(Lock::decode(&bytes).is_err());
    }
}
