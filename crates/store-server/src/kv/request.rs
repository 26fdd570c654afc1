//! Describes each type of request for admission and for the profile. An RPC does not compile until
//! its request has a row in the table below, which names its keys.

use proto::{coprocessor, kvrpcpb::*, tinykv::kvrpc};
use store_control::admission::{Kind, Lane};
use types::{
    Bytes,
    key::{prefix_end, structure::segment_end},
};

/// The request of a key-value RPC.
pub(crate) trait KvRequest {
    fn summary(&self) -> Summary<'_>;
}

/// The fields of a request that admission and the profile depend on.
pub(crate) struct Summary<'a> {
    pub(super) context: Option<&'a Context>,
    pub(super) lane: Lane,
    pub(super) kind: Kind,
    pub(super) start_ts: u64,
    pub(super) keys: Keys<'a>,
    /// The size of a write, or 0.
    pub(super) bytes: usize,
}

/// The keys of a request.
#[derive(Clone, Copy)]
pub(super) enum Keys<'a> {
    None,
    One(&'a Bytes),
    List(&'a [Bytes]),
    Pairs(&'a [KvPair]),
    Mutations(&'a [Mutation]),
    Prewrite(&'a PrewriteRequest),
    /// The bounds of the request's first range. An empty end is unbounded.
    Range(&'a Bytes, &'a [u8]),
}

impl<'a> Keys<'a> {
    /// Describes a scan. A reverse scan has its upper bound in `start`.
    fn scan(start: &'a Bytes, end: &'a Bytes, is_reverse: bool) -> Keys<'a> {
        match is_reverse {
            true if end.is_empty() => Keys::Range(start, &[]),
            true => Keys::Range(end, start),
            false => Keys::Range(start, end),
        }
    }

    /// Returns the first key. Of mutations, it returns the first one that gets a lock.
    pub(super) fn first(self) -> Option<&'a Bytes> {
        match self {
            Keys::None => None,
            Keys::One(key) | Keys::Range(key, _) => Some(key),
            Keys::List(keys) => keys.first(),
            Keys::Pairs(pairs) => pairs.first().map(|pair| &pair.key),
            Keys::Prewrite(request) => Keys::Mutations(&request.mutations).first(),
            Keys::Mutations(mutations) => {
                let locked = mutations.iter().find(|mutation| mutation.op() != Op::CheckNotExists);
                locked.or(mutations.first()).map(|mutation| &mutation.key)
            }
        }
    }

    /// Returns the single keys. A range has none.
    pub(super) fn all(self) -> Vec<&'a [u8]> {
        match self {
            Keys::None | Keys::Range(..) => Vec::new(),
            Keys::One(key) => vec![key],
            Keys::List(keys) => keys.iter().map(|key| &key[..]).collect(),
            Keys::Pairs(pairs) => pairs.iter().map(|pair| &pair.key[..]).collect(),
            Keys::Prewrite(request) => Keys::Mutations(&request.mutations).all(),
            Keys::Mutations(mutations) => mutations.iter().map(|it| &it.key[..]).collect(),
        }
    }

    /// Returns the length of the prefix of the first key that stands for a whole read. All pages of
    /// a scan should have the same prefix. A keyspace takes the first `user_key_at` bytes of a key.
    pub(super) fn name_len(self, user_key_at: usize) -> usize {
        let Some(first) = self.first() else { return 0 };
        let first_segment = || user_key_at + segment_end(&first[user_key_at..], 0);

        match self {
            Keys::List([_, _, ..]) => first_segment(),
            Keys::Range(_, end) => match first.get(..end.len()) {
                Some(prefix) if prefix_end(prefix) == end => end.len().max(first_segment()),
                _ => first_segment(),
            },
            _ => first.len(),
        }
    }

    /// See `Work::is_secondary`. `txn_size` counts the transaction's keys in the region.
    pub(super) fn is_secondary(self) -> bool {
        let Keys::Prewrite(request) = self else { return false };
        request.txn_size == request.mutations.len() as u64
            && !contains(&request.mutations, &request.primary_lock)
    }

    /// Returns the size of a write. The most frequent ones skip their context, which is slow to
    /// measure.
    fn write_bytes(self, request: &impl prost::Message) -> usize {
        const FIELD_BYTES: usize = 8;

        let keys_bytes =
            |keys: &[Bytes]| keys.iter().map(|key| FIELD_BYTES + key.len()).sum::<usize>();
        match self {
            Keys::Prewrite(PrewriteRequest { mutations, secondaries, .. }) => {
                let pairs = mutations.iter().map(|it| FIELD_BYTES + it.key.len() + it.value.len());
                pairs.sum::<usize>() + keys_bytes(secondaries)
            }
            Keys::List(keys @ [_, ..]) => keys_bytes(keys),
            _ => request.encoded_len(),
        }
    }
}

fn contains(mutations: &[Mutation], key: &Bytes) -> bool {
    mutations.iter().any(|mutation| mutation.key == key)
}

/// Implements [`KvRequest`]. Each row gives a lane, a kind, a start timestamp and the keys.
macro_rules! requests {
    ($($($request:ty),+ => |$it:ident| $lane:ident, $kind:expr, $start_ts:expr, $keys:expr;)*) => {$($(
        impl KvRequest for $request {
            fn summary(&self) -> Summary<'_> {
                use Kind::*;

                let $it = self;
                let lane = Lane::$lane;
                let keys = $keys;
                let bytes = if lane == Lane::Write { keys.write_bytes(self) } else { 0 };
                let context = $it.context.as_ref();
                Summary { context, lane, kind: $kind, start_ts: $start_ts, keys, bytes }
            }
        }
    )+)*};
}

requests! {
    RawGetRequest, RawGetKeyTtlRequest => |it| Read, New, 0, Keys::One(&it.key);
    RawBatchGetRequest => |it| Read, New, 0, Keys::List(&it.keys);
    RawScanRequest => |it| Read, New, 0, Keys::scan(&it.start_key, &it.end_key, it.reverse);
    kvrpc::RawScanRequest => |it| Read, New, 0, Keys::Range(&it.start_key, &[]);
    RawBatchScanRequest => |it| Read, New, 0,
        it.ranges.first().map_or(Keys::None, |range| Keys::scan(&range.start_key, &range.end_key, it.reverse));
    RawChecksumRequest => |it| Read, New, 0,
        it.ranges.first().map_or(Keys::None, |range| Keys::Range(&range.start_key, &range.end_key));
    RawPutRequest, RawDeleteRequest, RawCasRequest => |it| Write, New, 0, Keys::One(&it.key);
    RawBatchPutRequest => |it| Write, New, 0, Keys::Pairs(&it.pairs);
    RawBatchDeleteRequest => |it| Write, New, 0, Keys::List(&it.keys);
    RawDeleteRangeRequest, DeleteRangeRequest
        => |it| Write, Patient, 0, Keys::Range(&it.start_key, &it.end_key);

    GetRequest => |it| Read, New, it.version, Keys::One(&it.key);
    BatchGetRequest, BufferBatchGetRequest => |it| Read, New, it.version, Keys::List(&it.keys);
    ScanRequest => |it| Read, New, it.version, Keys::scan(&it.start_key, &it.end_key, it.reverse);
    coprocessor::Request => |it| Read, New, it.start_ts,
        it.ranges.first().map_or(Keys::None, |range| Keys::Range(&range.start, &range.end));
    ScanLockRequest => |it| Read, Patient, 0, Keys::Range(&it.start_key, &it.end_key);

    // A pessimistic transaction locks its primary first. client-go sets `is_first_lock` only if that
    // is its only key.
    PessimisticLockRequest => |it| Write,
        if contains(&it.mutations, &it.primary_lock) { New } else { Finishing },
        it.start_version, Keys::Mutations(&it.mutations);
    PrewriteRequest => |it| Write,
        if it.for_update_ts == 0 { New } else { Finishing }, it.start_version, Keys::Prewrite(it);
    FlushRequest => |it| Write, Patient, it.start_ts, Keys::Mutations(&it.mutations);
    CommitRequest, PessimisticRollbackRequest, CheckSecondaryLocksRequest, ResolveLockRequest
        => |it| Write, Finishing, it.start_version, Keys::List(&it.keys);
    BatchRollbackRequest => |it| Write, Rollback, it.start_version, Keys::List(&it.keys);
    TxnHeartBeatRequest => |it| Write, Finishing, it.start_version, Keys::One(&it.primary_lock);
    CheckTxnStatusRequest, kvrpc::CheckTxnStatusRequest
        => |it| Write, Finishing, it.lock_ts, Keys::One(&it.primary_key);
    CleanupRequest => |it| Write, Finishing, it.start_version, Keys::One(&it.key);

    // Operators' commands bypass the queue of writes, and go first in the read pool.
    SplitRegionRequest, UnsafeDestroyRangeRequest, PrepareFlashbackToVersionRequest,
    FlashbackToVersionRequest, PhysicalScanLockRequest, MvccGetByKeyRequest, MvccGetByStartTsRequest,
    GetLockWaitInfoRequest, BroadcastTxnStatusRequest, RawCoprocessorRequest
        => |it| Read, Finishing, 0, Keys::None;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_a_scan_have_one_name() {
        for (start, end, is_reverse, name) in [
            ("order/", "order0", false, "order/"),
            ("order/0044\0", "order0", false, "order/"),
            ("order/0044", "order/", true, "order/"),
            ("user/7/cart/2", "user/70", false, "user/7/"),
            ("user/7/cart/2", "user/9", false, "user/"),
            ("user/7", "", false, "user/"),
            ("user/7", "v", false, "user/"),
            ("", "", false, ""),
        ] {
            let (start, end) = (Bytes::from(start), Bytes::from(end));
            let keys = Keys::scan(&start, &end, is_reverse);
            assert_eq!(&keys.first().unwrap()[..keys.name_len(0)], name.as_bytes(), "{start:?}");
        }

        let in_keyspace = Bytes::from("x\0\0\x01user/7");
        assert_eq!(Keys::Range(&in_keyspace, &[]).name_len(4), "x\0\0\x01user/".len());
    }
}
