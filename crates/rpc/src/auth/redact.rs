//! Removes keys outside a caller's prefix from responses.
//!
//! A response can reveal keys that the request did not name. For example, a lock contains its
//! transaction's primary key and, with async commit, the secondary keys. A deadlock error lists the
//! keys that other transactions are waiting for. Every response type implements [`Redact`]
//! explicitly, so a new response type cannot skip redaction.

use proto::{coprocessor, kvrpcpb};
use types::Bytes;

use super::KeyScope;

/// A response, or a part of a response, that may contain keys that the request did not name.
pub trait Redact {
    /// Removes the keys outside `scope`.
    fn redact(&mut self, scope: &KeyScope);
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self, scope: &KeyScope) {
        if let Some(part) = self {
            part.redact(scope);
        }
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self, scope: &KeyScope) {
        for part in self.iter_mut() {
            part.redact(scope);
        }
    }
}

impl<T: Redact> Redact for Box<T> {
    fn redact(&mut self, scope: &KeyScope) {
        (**self).redact(scope);
    }
}

impl Redact for kvrpcpb::LockInfo {
    fn redact(&mut self, scope: &KeyScope) {
        // A CheckTxnStatus response repeats the requested primary in both fields. That primary may
        // already be an alias, so leave it unchanged.
        if !scope.contains(&self.primary_lock) && self.primary_lock != self.key {
            self.primary_lock = scope.primary_alias(&self.key);
        }
        if !scope.contains_all(&self.secondaries) {
            // Remove all secondaries, because a client would infer the wrong transaction status
            // from a partial list.
            self.use_async_commit = false;
            self.secondaries = Vec::new();
        }
        self.shared_lock_infos.redact(scope);
    }
}

impl Redact for kvrpcpb::MvccLock {
    fn redact(&mut self, scope: &KeyScope) {
        if !scope.contains(&self.primary) {
            self.primary = Bytes::new();
        }
        self.secondaries.retain(|key| scope.contains(key));
    }
}

impl Redact for kvrpcpb::Deadlock {
    fn redact(&mut self, scope: &KeyScope) {
        if !scope.contains(&self.deadlock_key) {
            self.deadlock_key = Bytes::new();
            self.deadlock_key_hash = 0;
        }
        for wait in self.wait_chain.iter_mut().filter(|wait| !scope.contains(&wait.key)) {
            wait.key = Bytes::new();
            wait.key_hash = 0;
            wait.resource_group_tag = Bytes::new();
        }
    }
}

impl Redact for kvrpcpb::GetLockWaitInfoResponse {
    fn redact(&mut self, scope: &KeyScope) {
        self.entries.retain(|wait| scope.contains(&wait.key));
    }
}

/// Implements [`Redact`] by redacting the listed fields.
macro_rules! redact_fields {
    ($($($message:ident)::+ { $($field:ident),* })*) => {$(
        impl Redact for $($message)::+ {
            fn redact(&mut self, _scope: &KeyScope) {
                $(self.$field.redact(_scope);)*
            }
        }
    )*};
}

redact_fields! {
    kvrpcpb::KeyError { locked, deadlock, primary_mismatch }
    kvrpcpb::PrimaryMismatch { lock_info }
    kvrpcpb::KvPair { error }
    kvrpcpb::MvccInfo { lock }
    kvrpcpb::GetResponse { error }
    kvrpcpb::ScanResponse { error, pairs }
    kvrpcpb::BatchGetResponse { error, pairs }
    kvrpcpb::PrewriteResponse { errors }
    kvrpcpb::FlushResponse { errors }
    kvrpcpb::BufferBatchGetResponse { error, pairs }
    kvrpcpb::CommitResponse { error }
    kvrpcpb::CleanupResponse { error }
    kvrpcpb::BatchRollbackResponse { error }
    kvrpcpb::ScanLockResponse { error, locks }
    kvrpcpb::ResolveLockResponse { error }
    kvrpcpb::CheckTxnStatusResponse { error, lock_info }
    kvrpcpb::TxnHeartBeatResponse { error }
    kvrpcpb::CheckSecondaryLocksResponse { error, locks }
    kvrpcpb::PessimisticLockResponse { errors }
    kvrpcpb::PessimisticRollbackResponse { errors }
    kvrpcpb::MvccGetByKeyResponse { info }
    coprocessor::Response { locked }
    proto::internal::ChangesResponse { outcomes }
    proto::internal::FeedOutcome { locks }
    // These two responses need no redaction, because a prefix-limited caller cannot send their
    // requests.
    kvrpcpb::MvccGetByStartTsResponse {}
    kvrpcpb::PhysicalScanLockResponse {}
    // These responses contain no locks.
    kvrpcpb::BroadcastTxnStatusResponse {}
    kvrpcpb::DeleteRangeResponse {}
    kvrpcpb::SplitRegionResponse {}
    kvrpcpb::UnsafeDestroyRangeResponse {}
    kvrpcpb::PrepareFlashbackToVersionResponse {}
    kvrpcpb::FlashbackToVersionResponse {}
    kvrpcpb::RawGetResponse {}
    kvrpcpb::RawBatchGetResponse {}
    kvrpcpb::RawPutResponse {}
    kvrpcpb::RawBatchPutResponse {}
    kvrpcpb::RawDeleteResponse {}
    kvrpcpb::RawBatchDeleteResponse {}
    kvrpcpb::RawDeleteRangeResponse {}
    kvrpcpb::RawScanResponse {}
    kvrpcpb::RawBatchScanResponse {}
    kvrpcpb::RawGetKeyTtlResponse {}
    kvrpcpb::RawCasResponse {}
    kvrpcpb::RawChecksumResponse {}
    kvrpcpb::RawCoprocessorResponse {}
}
