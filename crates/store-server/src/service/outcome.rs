//! Classifies the responses to key-value RPCs, so that failed requests can be counted.

use proto::{coprocessor, kvrpcpb::*};

use crate::kv::errors::ErrorResponse;

/// A response that may report a failure other than a region error.
pub(crate) trait Outcome: ErrorResponse {
    /// Returns whether the response has a key error or an error message.
    fn has_other_error(&self) -> bool;
}

macro_rules! outcomes {
    ($($($response:ty),+ => |$this:ident| $has_error:expr;)*) => {$($(
        impl Outcome for $response {
            fn has_other_error(&self) -> bool {
                let $this = self;
                $has_error
            }
        }
    )+)*};
}

outcomes! {
    RawGetResponse, RawPutResponse, RawBatchPutResponse, RawDeleteResponse, RawBatchDeleteResponse,
    RawDeleteRangeResponse, RawGetKeyTtlResponse, RawCasResponse, RawChecksumResponse,
    RawCoprocessorResponse, UnsafeDestroyRangeResponse, DeleteRangeResponse, MvccGetByKeyResponse,
    MvccGetByStartTsResponse, PhysicalScanLockResponse,
    PrepareFlashbackToVersionResponse, FlashbackToVersionResponse,
    GetLockWaitInfoResponse => |this| !this.error.is_empty();
    GetResponse, CommitResponse, BatchRollbackResponse, CleanupResponse, CheckTxnStatusResponse,
    TxnHeartBeatResponse, CheckSecondaryLocksResponse, ResolveLockResponse,
    ScanLockResponse, BufferBatchGetResponse => |this| this.error.is_some();
    PrewriteResponse, PessimisticLockResponse, PessimisticRollbackResponse,
    FlushResponse, SplitRegionResponse => |this| !this.errors.is_empty();
    BroadcastTxnStatusResponse => |_this| false;
    BatchGetResponse, ScanResponse => |this| this.pairs.iter().any(|pair| pair.error.is_some());
    RawBatchGetResponse => |this| is_error(&this.pairs);
    RawScanResponse, RawBatchScanResponse => |this| is_error(&this.kvs);
    coprocessor::Response => |this| !this.other_error.is_empty() || this.locked.is_some();
}

/// Returns whether the pairs of a raw read are the single pair that carries an error.
fn is_error(pairs: &[KvPair]) -> bool {
    pairs.first().is_some_and(|pair| pair.error.is_some())
}
