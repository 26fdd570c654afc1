//! Shared locks, which several pessimistic transactions can hold on one key. A shared lock blocks
//! writers and exclusive locks, and never changes the key's value.
//!
//! All holders are stored in the key's single lock record. In memory, that record is the [`Lock`]
//! of one holder, whose [`Sharing`] lists the other holders. A command loads the record as its own
//! transaction sees it ([`Reader::load_lock_for`](crate::Reader::load_lock_for)), and then handles
//! it like an exclusive lock. Writing or releasing that lock preserves the other holders.
//!
//! Invariants: a record has between 1 and [`HOLDERS_MAX`] holders, with distinct start timestamps.
//! Each holder has a pessimistic lock, or a prewritten [`LockKind::Lock`] that uses 2PC.

use types::{
    Bytes, TimeStamp,
    codec::{DecodeError, Reader, Writer},
    marks::mutant,
};

use crate::lock::{EXTENDED_VERSION, Lock, LockKind};

/// The maximum number of holders of a shared lock. Every change by one holder rewrites the whole
/// record, which takes about 23 KiB with this many holders and TiDB's row keys as primaries.
pub const HOLDERS_MAX: usize = 256;

/// A shared lock admits no more holders once their primary keys total this many bytes. Without
/// this limit, a record with maximum-size primaries would take 2 MiB.
const PRIMARY_BYTES_MAX: usize = 64 << 10;

/// The first two bytes of a shared lock record: its format version and its kind.
const HEADER: [u8; 2] = [EXTENDED_VERSION, 5];

const IS_CLOSED: u8 = 1;

/// The part of a shared lock that does not belong to the holder in question.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sharing {
    /// The other holders, oldest first. Their own `sharing` fields are unset.
    pub others: Vec<Lock>,
    /// True once an exclusive request has waited for the lock. A closed lock admits no new holders,
    /// so overlapping holders cannot starve a writer.
    pub is_closed: bool,
}

/// Returns true if the encoded lock record `bytes` holds a shared lock.
pub(crate) fn is_shared_record(bytes: &[u8]) -> bool {
    bytes.starts_with(&HEADER)
}

/// Returns true if the encoded lock record `bytes` holds a shared lock that admits another holder.
pub fn record_admits_holder(bytes: &[u8]) -> bool {
    is_shared_record(bytes) && decode(bytes).is_ok_and(|lock| lock.admits_holder())
}

impl Lock {
    /// Returns true if this lock is held in shared mode.
    pub fn is_shared(&self) -> bool {
        self.sharing.is_some()
    }

    /// Returns the same record as transaction `start_ts` sees it. If the transaction is among the
    /// holders, the result is its lock. Otherwise the result is another transaction's lock.
    #[must_use]
    pub fn seen_by(mut self, start_ts: TimeStamp) -> Lock {
        let Some(mut sharing) = self.sharing.take() else { return self };
        if let Some(own) = sharing.others.iter_mut().find(|other| other.start_ts == start_ts) {
            std::mem::swap(own, &mut self);
            sharing.others.sort_unstable_by_key(|other| other.start_ts);
        }
        Lock { sharing: Some(sharing), ..self }
    }

    /// Splits the record into one lock per holder, oldest first. An exclusive lock has one holder.
    /// The holders of a shared lock stay marked as shared, but no longer list each other.
    pub fn into_holders(mut self) -> impl Iterator<Item = Lock> {
        let mut shared = Vec::new();
        let exclusive = match self.sharing.take() {
            None => Some(self),
            Some(sharing) => {
                let Sharing { others, is_closed } = *sharing;
                let alone = || Some(Box::new(Sharing { others: Vec::new(), is_closed }));
                let holders = others.into_iter().chain([self]);
                shared.extend(holders.map(|holder| Lock { sharing: alone(), ..holder }));
                shared.sort_unstable_by_key(|holder| holder.start_ts);
                None
            }
        };
        exclusive.into_iter().chain(shared)
    }

    /// Reverses [`into_holders`](Lock::into_holders) for some of one record's holders. Returns
    /// `None` if there are no holders.
    pub(crate) fn from_holders(holders: Vec<Lock>) -> Option<Lock> {
        let mut holders = holders.into_iter();
        let mut first = holders.next()?;
        if let Some(sharing) = &mut first.sharing {
            sharing.others = holders.map(|holder| Lock { sharing: None, ..holder }).collect();
        }
        Some(first)
    }

    /// Returns the record that remains when this holder releases its lock, if any.
    pub(crate) fn remainder(&self) -> Option<Lock> {
        let sharing = self.sharing.as_ref()?;
        if mutant!("txn_release_drops_all_holders") {
            return None;
        }

        let (first, others) = sharing.others.split_first()?;
        let sharing = Sharing { others: others.to_vec(), is_closed: sharing.is_closed };
        Some(Lock { sharing: Some(Box::new(sharing)), ..first.clone() })
    }

    /// Returns true if this is a shared lock that another transaction may join.
    pub(crate) fn admits_holder(&self) -> bool {
        self.sharing.as_deref().is_some_and(|Sharing { others, is_closed }| {
            let primaries = others.iter().chain([self]).map(|holder| holder.primary.len());
            !is_closed
                && others.len() + 1 < HOLDERS_MAX
                && primaries.sum::<usize>() < PRIMARY_BYTES_MAX
        })
    }
}

impl Sharing {
    /// Returns the sharing of a new holder that joins the shared lock `existing`, or that is the
    /// key's first holder.
    pub(crate) fn joining(existing: Option<Lock>) -> Box<Sharing> {
        let holders = existing.into_iter().flat_map(Lock::into_holders);
        let others = holders.map(|holder| Lock { sharing: None, ..holder }).collect();
        Box::new(Sharing { others, is_closed: false })
    }
}

/// Encodes the record of `lock` and its fellow holders (docs/internals/formats.md).
pub(crate) fn encode(lock: &Lock, sharing: &Sharing) -> Bytes {
    let mut holders: Vec<&Lock> = sharing.others.iter().chain([lock]).collect();
    holders.sort_unstable_by_key(|holder| holder.start_ts);
    let count = u16::try_from(holders.len()).expect("the number of holders should be limited");

    let mut out = Writer::new();
    out.u8(HEADER[0]).u8(HEADER[1]).u8(if sharing.is_closed { IS_CLOSED } else { 0 }).u16(count);
    for holder in holders {
        out.bytes(&holder.encode_holder());
    }
    out.finish().into()
}

/// Decodes a record for which [`is_shared_record`] is true. Returns the lock of the oldest holder.
pub(crate) fn decode(bytes: &[u8]) -> Result<Lock, DecodeError> {
    let mut from = Reader::new(bytes);
    from.take(HEADER.len())?;
    let flags = from.u8()?;
    let count = usize::from(from.u16()?);
    if flags & !IS_CLOSED != 0 {
        return Err(DecodeError::Invalid("shared lock flags"));
    }
    if !(1..=HOLDERS_MAX).contains(&count) {
        return Err(DecodeError::Invalid("number of shared lock holders"));
    }

    let mut holders: Vec<Lock> = Vec::with_capacity(count);
    for _ in 0..count {
        let holder = Lock::decode_holder(from.bytes()?)?;
        let changes_nothing = matches!(holder.kind, LockKind::Lock | LockKind::Pessimistic);
        let is_ordered = holders.last().is_none_or(|last| last.start_ts < holder.start_ts);
        if !changes_nothing || !is_ordered || holder.use_async_commit || holder.is_pipelined() {
            return Err(DecodeError::Invalid("shared lock holder"));
        }
        holders.push(holder);
    }
    from.finish()?;

    let oldest = holders.remove(0);
    let sharing = Sharing { others: holders, is_closed: flags == IS_CLOSED };
    Ok(Lock { sharing: Some(Box::new(sharing)), ..oldest })
}
