//! A fixed layout for appends with entries and for their acknowledgements. They are nearly all messages
//! of a busy store, and protobuf takes ten times the instructions for them.
//!
//! ```text
//! message: 0 u8 | sender's role u8 | recipient's role u8 | 13 numbers u32 | entries
//! entry:   length u32 | data
//! ```
//!
//! No protobuf message starts with a length of 0. An acknowledgement has no entries. The entries of an
//! append are normal entries of the message's term. Any other message uses protobuf, as does one with a
//! number that does not fit.

use bytes::{Buf, Bytes};
use raft::{Entry, EntryKind, Message, MessageBody};
use raftstore::{StoreMessage, message::MessageBody as StoreBody};
use types::{KeyRange, RegionEpoch, RegionId, limits};

use super::{Result, WireError, peer};

pub(super) const MARKER: u8 = 0;

const NUMBERS: usize = 13;
const HEADER_BYTES: usize = 3 + 4 * NUMBERS;
const TRUNCATED: WireError = WireError::Invalid("compact message: truncated");

/// Appends a message and returns true, if the layout can represent it.
pub(super) fn put(message: &StoreMessage, payload: &mut Vec<u8>) -> bool {
    let StoreMessage { region_id, from, to, epoch, promise_ticks, body } = message;
    let StoreBody::Raft { message: raft, range } = body else { return false };
    let (index, log_term, commit, entries) = match raft.body {
        MessageBody::Append { index, log_term, commit, ref entries } if !entries.is_empty() => {
            (index, log_term, commit, &entries[..])
        }
        MessageBody::AppendResponse { index, commit, reject: None } => (index, 0, commit, &[][..]),
        _ => return false,
    };

    let numbers: [u64; NUMBERS] = [
        region_id.0,
        from.id.0,
        from.store_id.0,
        to.id.0,
        to.store_id.0,
        epoch.conf_ver,
        epoch.version,
        u64::from(*promise_ticks),
        raft.term,
        index,
        log_term,
        commit,
        entries.len() as u64,
    ];
    let is_implied = |(entry, index): (&Entry, u64)| {
        (entry.kind, entry.term, entry.index) == (EntryKind::Normal, raft.term, index)
    };
    let fits = numbers.iter().fold(0, |bits, number| bits | number) <= u64::from(u32::MAX)
        && (raft.from, raft.to) == (from.id.0, to.id.0)
        && range.start.is_empty()
        && range.end.is_empty()
        && entries.iter().zip(index + 1..).all(is_implied);
    if !fits {
        return false;
    }

    payload.extend_from_slice(&[MARKER, from.role.to_byte(), to.role.to_byte()]);
    payload.extend_from_slice(numbers.map(|number| (number as u32).to_le_bytes()).as_flattened());
    for entry in entries {
        payload.extend_from_slice(&(entry.data.len() as u32).to_le_bytes());
        payload.extend_from_slice(&entry.data);
    }
    true
}

/// Removes the message at the start of `payload`.
#[inline]
pub(super) fn take(payload: &mut Bytes) -> Result<StoreMessage> {
    let Some(&[_, from_role, to_role, ref numbers @ ..]) = payload.first_chunk::<HEADER_BYTES>()
    else {
        return Err(TRUNCATED);
    };
    let number = |nth: usize| u32::from_le_bytes(numbers.as_chunks().0[nth]);
    let numbers: [u64; NUMBERS] = std::array::from_fn(|nth| number(nth).into());
    let [region, from, from_store, to, to_store, conf_ver, version, rest @ ..] = numbers;
    let [promise_ticks, term, index, log_term, commit, count] = rest;
    payload.advance(HEADER_BYTES);

    let body = if count == 0 {
        MessageBody::AppendResponse { index, commit, reject: None }
    } else {
        let entries = take_entries(payload, term, index, count)?;
        MessageBody::Append { index, log_term, entries, commit }
    };
    Ok(StoreMessage {
        region_id: RegionId(region),
        from: peer(from, from_store, from_role.into())?,
        to: peer(to, to_store, to_role.into())?,
        epoch: RegionEpoch { conf_ver, version },
        promise_ticks: promise_ticks as u32,
        body: StoreBody::Raft { message: Message { from, to, term, body }, range: KeyRange::all() },
    })
}

fn take_entries(payload: &mut Bytes, term: u64, previous: u64, count: u64) -> Result<Vec<Entry>> {
    // The count may be corrupt.
    let mut entries = Vec::with_capacity(count.min(1024) as usize);
    for index in previous + 1..previous + 1 + count {
        let len = payload.try_get_u32_le().map_err(|_| TRUNCATED)? as usize;
        if len > payload.len().min(limits::ENTRY_BYTES_MAX) {
            return Err(WireError::Invalid("Raft entry length"));
        }
        entries.push(Entry { term, index, kind: EntryKind::Normal, data: payload.split_to(len) });
    }
    Ok(entries)
}
