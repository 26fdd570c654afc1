//! Classifies the responses to key-value RPCs, for the counts of failed requests and the profile.
//! Also lists the responses whose error field some of TiKV's clients never read.

use std::{borrow::Borrow, slice};

use proto::{coprocessor, kvrpcpb::*};

use crate::kv::errors::{ErrorResponse, final_region_error};

/// The response to a key-value RPC.
pub(crate) trait Outcome: ErrorResponse {
    fn content(&self) -> Content<'_>;

    /// Repeats the response's error as a region error, if a client would otherwise take the response
    /// for a success.
    fn expose_error(&mut self) {}
}

/// What a response holds, apart from a region error.
#[derive(Clone, Copy)]
pub(crate) enum Content<'a> {
    /// A success, with the size of the data that was read.
    Data(usize),
    /// The pairs that were read. A pair can hold an error instead of a value.
    Pairs(&'a [KvPair]),
    /// At least one key error.
    KeyErrors(&'a [KeyError]),
    /// The lock that has stopped a coprocessor request.
    Locked(&'a LockInfo),
    /// An error that has only a message.
    Failure,
    /// A compare-and-swap that has found another value. That is not an error.
    NotSwapped,
}

impl<'a> Content<'a> {
    /// Returns whether the response has a key error or an error message.
    pub(crate) fn is_error(self) -> bool {
        match self {
            Content::Data(_) | Content::NotSwapped => false,
            Content::Pairs(pairs) => pairs.iter().any(|pair| pair.error.is_some()),
            Content::KeyErrors(_) | Content::Locked(_) | Content::Failure => true,
        }
    }

    /// Returns the size of the data that was read.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Content::Data(bytes) => bytes,
            Content::Pairs(pairs) => pairs.iter().map(|it| it.key.len() + it.value.len()).sum(),
            _ => 0,
        }
    }

    fn or_message(self, error: &str) -> Content<'a> {
        if error.is_empty() { self } else { Content::Failure }
    }

    fn or_error(self, error: Option<&'a impl Borrow<KeyError>>) -> Content<'a> {
        error.map_or(self, |error| Content::KeyErrors(slice::from_ref(error.borrow())))
    }
}

const DONE: Content<'static> = Content::Data(0);

macro_rules! outcomes {
    ($($($response:ty),+ => |$this:ident| $content:expr;)*) => {$($(
        impl Outcome for $response {
            fn content(&self) -> Content<'_> {
                let $this = self;
                $content
            }
        }
    )+)*};
}

/// Like `outcomes`, for a response whose error clients ignore. `$message` finds that error.
macro_rules! outcomes_with_ignored_errors {
    ($($response:ty => |$this:ident| $content:expr, $message:expr;)*) => {$(
        impl Outcome for $response {
            fn content(&self) -> Content<'_> {
                let $this = self;
                $content
            }

            fn expose_error(&mut self) {
                let $this = &*self;
                if let Some(message) = $message {
                    self.region_error = Some(final_region_error(message));
                }
            }
        }
    )*};
}

outcomes_with_ignored_errors! {
    // client-go and client-java would return no pairs, and continue in the next region.
    RawBatchGetResponse => |this| Content::Pairs(&this.pairs), pair_error(&this.pairs);
    RawScanResponse => |this| Content::Pairs(&this.kvs), pair_error(&this.kvs);
    RawBatchScanResponse => |this| Content::Pairs(&this.kvs), pair_error(&this.kvs);
    // client-go would leave the region out of its sum.
    RawChecksumResponse => |this| DONE.or_message(&this.error),
        Some(&this.error).filter(|error| !error.is_empty()).cloned();
    // client-go would conclude that a lock is missing, and roll back a committed transaction.
    CheckSecondaryLocksResponse => |this| DONE.or_error(this.error.as_ref()),
        this.error.as_deref().map(message);
    // client-go and client-java would report a split.
    SplitRegionResponse
        => |this| if this.errors.is_empty() { DONE } else { Content::KeyErrors(&this.errors) },
        this.errors.first().map(message);
}

/// Returns the error of a failed raw read, which is its only pair.
fn pair_error(pairs: &[KvPair]) -> Option<String> {
    pairs.first()?.error.as_deref().map(message)
}

/// Returns the text of an error. These requests never fail with a lock or a conflict.
fn message(error: &KeyError) -> String {
    if error.abort.is_empty() { &error.retryable } else { &error.abort }.clone()
}

outcomes! {
    RawGetResponse => |this| Content::Data(this.value.len()).or_message(&this.error);
    RawCasResponse => |this| {
        let is_mismatch = !this.succeed && this.region_error.is_none();
        if is_mismatch { Content::NotSwapped } else { DONE }.or_message(&this.error)
    };
    RawPutResponse, RawBatchPutResponse, RawDeleteResponse, RawBatchDeleteResponse,
    RawDeleteRangeResponse, RawGetKeyTtlResponse,
    RawCoprocessorResponse, UnsafeDestroyRangeResponse, DeleteRangeResponse, MvccGetByKeyResponse,
    MvccGetByStartTsResponse, PhysicalScanLockResponse,
    PrepareFlashbackToVersionResponse, FlashbackToVersionResponse,
    GetLockWaitInfoResponse => |this| DONE.or_message(&this.error);
    GetResponse => |this| Content::Data(this.value.len()).or_error(this.error.as_ref());
    BufferBatchGetResponse => |this| Content::Pairs(&this.pairs).or_error(this.error.as_ref());
    CommitResponse, BatchRollbackResponse, CleanupResponse, CheckTxnStatusResponse,
    TxnHeartBeatResponse, ResolveLockResponse,
    ScanLockResponse => |this| DONE.or_error(this.error.as_ref());
    PrewriteResponse, PessimisticLockResponse, PessimisticRollbackResponse, FlushResponse
        => |this| if this.errors.is_empty() { DONE } else { Content::KeyErrors(&this.errors) };
    BroadcastTxnStatusResponse => |_this| DONE;
    BatchGetResponse, ScanResponse => |this| Content::Pairs(&this.pairs);
    coprocessor::Response => |this| match &this.locked {
        Some(lock) => Content::Locked(lock),
        None => Content::Data(this.data.len()).or_message(&this.other_error),
    };
}
