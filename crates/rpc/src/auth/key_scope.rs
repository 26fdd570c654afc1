//! Key scopes, which limit a caller to the keys under a prefix.
//!
//! Every TiKV request type implements [`InScope`] explicitly. There is no default implementation,
//! so a new request type cannot skip the check. A request that names a transaction but no keys
//! passes the check. The store then applies it only to the locks under the caller's prefix
//! (`store-server/kv/txn.rs`).

use std::fmt;

use proto::{
    coprocessor, internal, kvrpcpb, tikvpb::batch_commands_request::request::Cmd as Command,
};
use types::{ApiMode, Bytes, KeyMode, key, limits::KEY_BYTES_MAX};

/// The marker that identifies a primary alias. It follows the alias's first byte (see
/// [`KeyScope::primary_alias`]).
const ALIAS_MARKER: &[u8] = b"primary-of:";

/// The classification of a primary key sent by a caller that is limited to a prefix.
#[derive(Debug, PartialEq, Eq)]
pub enum Primary {
    /// A key under the caller's prefix.
    Inside,
    /// A primary alias. It stands for the primary of the lock on the contained key, and the
    /// contained key is under the caller's prefix.
    Alias(Bytes),
    /// A primary alias that omits the locked key, because the alias would have exceeded the maximum
    /// key size.
    TruncatedAlias,
    /// A key outside the prefix that is not a valid alias.
    Outside,
}

/// The set of keys under a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyScope {
    prefix: Bytes,
    /// The number of leading key bytes to skip before matching the prefix. In API v2, the skipped
    /// bytes are the mode byte and the keyspace ID.
    keyspace_len: usize,
}

impl KeyScope {
    pub(super) fn new(prefix: Bytes, api: ApiMode) -> KeyScope {
        let keyspace_len = if api == ApiMode::V2 { 4 } else { 0 };
        KeyScope { prefix, keyspace_len }
    }

    /// Returns the same scope for user keys, which have no keyspace prefix.
    pub fn for_user_keys(&self) -> KeyScope {
        KeyScope { prefix: self.prefix.clone(), keyspace_len: 0 }
    }

    /// Returns whether `key` is in the scope.
    pub fn contains(&self, key: &[u8]) -> bool {
        // In API v2, SQL keys (`m…`, `t…`) belong to no keyspace and are never in a scope.
        let is_in_keyspace = self.keyspace_len == 0 || matches!(key.first(), Some(b'r' | b'x'));
        is_in_keyspace
            && key.get(self.keyspace_len..).is_some_and(|key| key.starts_with(&self.prefix))
    }

    /// Returns whether the key `stored` is in the scope. `stored` uses the same encoding as region
    /// boundaries. `mode` is the key mode of an API v1 cluster.
    pub fn contains_stored(&self, stored: &[u8], mode: Option<KeyMode>) -> bool {
        let contains_encoded = || key::decode_exact(stored).is_some_and(|key| self.contains(&key));
        match mode {
            _ if self.keyspace_len != 0 => contains_encoded(),
            Some(KeyMode::Txn) => contains_encoded(),
            Some(KeyMode::Raw) => self.contains(stored),
            None => self.contains(stored) || contains_encoded(),
        }
    }

    /// Returns a placeholder for the primary of the lock on `key`. Responses use this alias to hide
    /// a primary that is outside the caller's prefix.
    ///
    /// The alias is itself outside the prefix, so it cannot collide with any of the caller's keys.
    /// A store running an older version therefore rejects the alias as out of scope, and does not
    /// mistake it for a missing primary.
    pub(super) fn primary_alias(&self, key: &[u8]) -> Bytes {
        let (keyspace, name) = key.split_at(self.keyspace_len.min(key.len()));
        let fits = key.len() + 1 + ALIAS_MARKER.len() <= KEY_BYTES_MAX;
        [keyspace, &[self.alias_byte()], ALIAS_MARKER, if fits { name } else { &[] }]
            .concat()
            .into()
    }

    /// Classifies the primary key in a request.
    pub fn classify_primary(&self, primary: &[u8]) -> Primary {
        if self.contains(primary) {
            return Primary::Inside;
        }
        let Some((keyspace, rest)) = primary.split_at_checked(self.keyspace_len) else {
            return Primary::Outside;
        };
        let name = rest.strip_prefix(&[self.alias_byte()]);
        match name.and_then(|name| name.strip_prefix(ALIAS_MARKER)) {
            Some([]) => Primary::TruncatedAlias,
            Some(name) => match [keyspace, name].concat() {
                key if self.contains(&key) => Primary::Alias(key.into()),
                _ => Primary::Outside,
            },
            None => Primary::Outside,
        }
    }

    fn alias_byte(&self) -> u8 {
        if self.prefix.starts_with(&[0xff]) { 0xfe } else { 0xff }
    }

    /// Returns whether all of `keys` are in the scope.
    pub fn contains_all<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> bool {
        keys.into_iter().all(|key| self.contains(key))
    }

    /// Returns whether the entire range `[low, high)` is in the scope.
    pub fn contains_range(&self, low: &[u8], high: &[u8]) -> bool {
        let halves =
            (low.split_at_checked(self.keyspace_len), high.split_at_checked(self.keyspace_len));
        let (Some((keyspace, _)), Some((high_keyspace, high))) = halves else { return false };
        let ends_at_prefix_end = !high.is_empty() && high == key::prefix_end(&self.prefix);
        self.contains(low)
            && keyspace == high_keyspace
            && (high.starts_with(&self.prefix) || ends_at_prefix_end)
    }

    /// Returns whether a scan's range is in the scope. A reverse scan has its bounds swapped.
    fn contains_scan(&self, start: &[u8], end: &[u8], reverse: bool) -> bool {
        let (low, high) = if reverse { (end, start) } else { (start, end) };
        self.contains_range(low, high)
    }

    fn contains_ranges(&self, ranges: &[kvrpcpb::KeyRange], reverse: bool) -> bool {
        ranges.iter().all(|range| self.contains_scan(&range.start_key, &range.end_key, reverse))
    }
}

impl fmt::Display for KeyScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keys with prefix {}", key::display(&self.prefix))
    }
}

/// A request that can be checked against a key scope.
pub trait InScope {
    /// Returns whether the request only accesses keys in `scope`.
    fn is_in(&self, scope: &KeyScope) -> bool;
}

macro_rules! requests {
    ($($($request:ident)::+: |$this:ident, $scope:ident| $is_in:expr;)*) => {$(
        impl InScope for $($request)::+ {
            fn is_in(&self, $scope: &KeyScope) -> bool {
                let $this = self;
                $is_in
            }
        }
    )*};
}

requests! {
    kvrpcpb::RawGetRequest: |r, scope| scope.contains(&r.key);
    kvrpcpb::RawBatchGetRequest: |r, scope| scope.contains_all(&r.keys);
    kvrpcpb::RawPutRequest: |r, scope| scope.contains(&r.key);
    kvrpcpb::RawBatchPutRequest: |r, scope| scope.contains_all(r.pairs.iter().map(|pair| &pair.key));
    kvrpcpb::RawDeleteRequest: |r, scope| scope.contains(&r.key);
    kvrpcpb::RawBatchDeleteRequest: |r, scope| scope.contains_all(&r.keys);
    kvrpcpb::RawDeleteRangeRequest: |r, scope| scope.contains_range(&r.start_key, &r.end_key);
    kvrpcpb::RawScanRequest: |r, scope| scope.contains_scan(&r.start_key, &r.end_key, r.reverse);
    kvrpcpb::RawBatchScanRequest: |r, scope| scope.contains_ranges(&r.ranges, r.reverse);
    kvrpcpb::RawGetKeyTtlRequest: |r, scope| scope.contains(&r.key);
    kvrpcpb::RawCasRequest: |r, scope| scope.contains(&r.key);
    kvrpcpb::RawChecksumRequest: |r, scope| scope.contains_ranges(&r.ranges, false);
    kvrpcpb::RawCoprocessorRequest: |r, scope| scope.contains_ranges(&r.ranges, false);
    kvrpcpb::UnsafeDestroyRangeRequest: |r, scope| scope.contains_range(&r.start_key, &r.end_key);
    kvrpcpb::GetRequest: |r, scope| scope.contains(&r.key);
    kvrpcpb::ScanRequest: |r, scope| scope.contains_scan(&r.start_key, &r.end_key, r.reverse);
    kvrpcpb::BatchGetRequest: |r, scope| scope.contains_all(&r.keys);
    kvrpcpb::PrewriteRequest: |r, scope| {
        let keys = r.mutations.iter().map(|mutation| &mutation.key);
        scope.contains_all(keys.chain(&r.secondaries)) && scope.contains(&r.primary_lock)
    };
    kvrpcpb::CommitRequest: |r, scope| scope.contains_all(&r.keys);
    kvrpcpb::CleanupRequest: |r, scope| scope.classify_primary(&r.key) != Primary::Outside;
    kvrpcpb::BatchRollbackRequest: |r, scope| scope.contains_all(&r.keys);
    kvrpcpb::ScanLockRequest: |r, scope| scope.contains_range(&r.start_key, &r.end_key);
    kvrpcpb::ResolveLockRequest: |r, scope| scope.contains_all(&r.keys);
    // The primary may be outside the prefix. The store instead checks that the transaction has a
    // lock under the prefix (`store-server/kv/txn/guard.rs`).
    kvrpcpb::CheckTxnStatusRequest: |_r, _scope| true;
    kvrpcpb::TxnHeartBeatRequest: |r, scope| scope.contains(&r.primary_lock);
    kvrpcpb::CheckSecondaryLocksRequest: |r, scope| scope.contains_all(&r.keys);
    kvrpcpb::PessimisticLockRequest: |r, scope| {
        let keys = r.mutations.iter().map(|mutation| &mutation.key);
        scope.contains_all(keys) && scope.contains(&r.primary_lock)
    };
    kvrpcpb::PessimisticRollbackRequest: |r, scope| scope.contains_all(&r.keys);
    kvrpcpb::FlushRequest: |r, scope| {
        scope.contains_all(r.mutations.iter().map(|mutation| &mutation.key)) && scope.contains(&r.primary_key)
    };
    kvrpcpb::BufferBatchGetRequest: |r, scope| scope.contains_all(&r.keys);
    // The store ignores the announcements of a prefix-limited caller.
    kvrpcpb::BroadcastTxnStatusRequest: |_r, _scope| true;
    // The response lists only the waits for keys under the prefix.
    kvrpcpb::GetLockWaitInfoRequest: |_r, _scope| true;
    kvrpcpb::DeleteRangeRequest: |r, scope| scope.contains_range(&r.start_key, &r.end_key);
    kvrpcpb::SplitRegionRequest: |r, scope| {
        scope.contains_all(&r.split_keys) && (r.split_key.is_empty() || scope.contains(&r.split_key))
    };
    kvrpcpb::MvccGetByKeyRequest: |r, scope| scope.contains(&r.key);
    internal::RawExportRequest: |r, scope| scope.contains_range(&r.start_key, &r.end_key);
    internal::MeasureSpaceRequest: |r, scope| scope.contains(&r.prefix);
    internal::WrittenRequest: |r, scope| scope.contains_range(&r.start_key, &r.end_key);
    internal::ChangesRequest: |r, scope| {
        let mut checked = r.check.iter().flat_map(|check| &check.ranges);
        r.polls.iter().all(|poll| scope.contains_range(&poll.start_key, &poll.end_key))
            && checked.all(|range| scope.contains_range(&range.start_key, &range.end_key))
    };
    // A flashback ends transactions whose primary keys can be anywhere.
    kvrpcpb::PrepareFlashbackToVersionRequest: |_r, _scope| false;
    kvrpcpb::FlashbackToVersionRequest: |_r, _scope| false;
    // These requests can return keys from anywhere in the key space.
    kvrpcpb::MvccGetByStartTsRequest: |_r, _scope| false;
    kvrpcpb::PhysicalScanLockRequest: |_r, _scope| false;
    coprocessor::Request: |r, scope| {
        // Only SQL databases use these additional key fields, and SQL tables are never under a
        // caller's prefix.
        let has_others = !r.tasks.is_empty() || !r.versioned_ranges.is_empty() || !r.table_shard_infos.is_empty();
        !has_others && r.ranges.iter().all(|range| scope.contains_range(&range.start, &range.end))
    };
}

macro_rules! commands {
    ($($role:ident $method:ident $(as $wire:literal)?: $handler:ident($request:ident) -> $response:ident $(, batch $command:ident)?;)*) => {
        /// Returns whether a BatchCommands command only accesses keys in the scope.
        pub(crate) fn command_is_in(command: &Command, scope: &KeyScope) -> bool {
            match command {
                $($(Command::$command(request) => request.is_in(scope),)?)*
                // These commands carry no keys.
                Command::Empty(_) | Command::GetHealthFeedback(_) => true,
                Command::Import(_) | Command::Gc(_) => false,
            }
        }
    };
}

crate::kv_methods!(commands);

#[cfg(test)]
mod tests {
    use super::*;

    fn make_scope(prefix: &'static str, api: ApiMode) -> KeyScope {
        KeyScope::new(prefix.into(), api)
    }

    #[test]
    fn range_is_in_scope_only_if_all_keys_are() {
        let scope = make_scope("a/", ApiMode::V1);
        for (low, high, is_in) in [
            ("a/", "a0", true),
            ("a/b", "a/c", true),
            ("a/b", "a0", true),
            ("a/", "a1", false),
            ("a/", "", false),
            ("a", "a0", false),
            ("", "a/b", false),
            ("a/", "b", false),
        ] {
            assert_eq!(
                scope.contains_range(low.as_bytes(), high.as_bytes()),
                is_in,
                "[{low}, {high})"
            );
        }

        assert!(
            scope.contains(b"a/")
                && scope.contains(b"a/b")
                && !scope.contains(b"a")
                && !scope.contains(b"b/a/")
        );

        // The prefix 0xff has no upper bound. A range with an empty end key is rejected
        // nevertheless.
        let last = KeyScope::new(Bytes::from_static(&[0xff]), ApiMode::V1);
        assert!(last.contains_range(&[0xff], &[0xff, 1]) && !last.contains_range(&[0xff], &[]));
    }

    #[test]
    fn range_must_not_span_keyspaces() {
        let scope = make_scope("a/", ApiMode::V2);
        assert!(
            scope.contains(b"x\0\0\x01a/b") && !scope.contains(b"a/b") && !scope.contains(b"x\0\0")
        );
        assert!(scope.contains_range(b"x\0\0\x01a/", b"x\0\0\x01a0"));
        assert!(
            !scope.contains_range(b"x\0\0\x01a/", b"x\0\0\x02a0"),
            "the range should be rejected, because it covers all keys after a/ in keyspace 1"
        );
    }

    #[test]
    fn sql_keys_are_never_in_scope() {
        let scope = make_scope("a/", ApiMode::V2);
        assert!(!scope.contains(b"t\x80\0\0a/b") && !scope.contains(b"mDB:a/b"));
        assert!(!scope.contains_range(b"mDB:a/", b"mDB:a0"));
    }

    #[test]
    fn primary_alias_is_out_of_scope_and_identifies_locked_key() {
        for (scope, key) in [
            (make_scope("a/", ApiMode::V1), &b"a/1"[..]),
            (make_scope("a/", ApiMode::V2), b"x\0\0\x07a/1"),
            (KeyScope::new(Bytes::from_static(&[0xff]), ApiMode::V1), b"\xff1"),
        ] {
            let alias = scope.primary_alias(key);
            assert!(!scope.contains(&alias) && alias.starts_with(&key[..scope.keyspace_len]));
            assert_eq!(scope.classify_primary(&alias), Primary::Alias(key.to_vec().into()));
            assert_eq!(scope.classify_primary(key), Primary::Inside);

            let longest = [key, &vec![b'k'; KEY_BYTES_MAX - key.len()]].concat();
            assert_eq!(
                scope.classify_primary(&scope.primary_alias(&longest)),
                Primary::TruncatedAlias
            );

            let foreign = [&key[..scope.keyspace_len], b"b/1"].concat();
            assert_eq!(scope.classify_primary(&scope.primary_alias(&foreign)), Primary::Outside);
            assert_eq!(scope.classify_primary(b""), Primary::Outside);
        }
    }

    #[test]
    fn region_boundary_is_matched_in_stored_encoding() {
        let scope = make_scope("customers/", ApiMode::V1);
        let plain = b"customers/1";
        let encoded = key::encode(b"customers/1");
        let contains =
            |mode| (scope.contains_stored(plain, mode), scope.contains_stored(&encoded, mode));
        assert_eq!(contains(Some(KeyMode::Raw)), (true, false));
        assert_eq!(contains(Some(KeyMode::Txn)), (false, true));
        assert_eq!(contains(None), (true, true));
    }

    #[test]
    fn reverse_scan_bounds_are_swapped() {
        let scope = make_scope("a/", ApiMode::V1);
        let scan = |start: &'static str, end: &'static str, reverse| kvrpcpb::RawScanRequest {
            start_key: start.into(),
            end_key: end.into(),
            reverse,
            ..Default::default()
        };
        assert!(scan("a/", "a0", false).is_in(&scope) && scan("a0", "a/", true).is_in(&scope));
        assert!(!scan("a/", "a0", true).is_in(&scope) && !scan("a0", "", true).is_in(&scope));
    }
}
