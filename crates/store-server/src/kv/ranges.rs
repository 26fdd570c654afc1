//! Handlers for the range operations RawDeleteRange, KvDeleteRange and SplitRegion.

use std::{pin::pin, time::Duration};

use proto::kvrpcpb::{
    DeleteRangeRequest, DeleteRangeResponse, RawDeleteRangeRequest, SplitRegionRequest,
    SplitRegionResponse,
};
use rpc::convert::{self, context};
use storage::{Error, TimestampOracle as _};
use txn::{commands::DeleteKeys, mvcc};
use types::{
    ApiMode, Bytes, Cf, KeyMode, KeyRange, Region, RegionError, RequestContext, TimeStamp, key,
    limits::{KEY_BYTES_MAX, RETRY_STOPPED_AFTER, SPLIT_REGIONS_MAX},
};

use super::{KvService, errors::ErrorResponse};
use crate::scheduler_client::{SchedulerError, operators::split_children};

/// The number of keys that a range deletion reads at first, and at most. Each batch takes a Raft
/// round trip, so the batches grow as far as the length of the keys allows.
const DELETE_BATCH_KEYS_MIN: usize = 256;
const DELETE_BATCH_KEYS_MAX: usize = 4096;
/// The approximate maximum size of the keys in one proposal.
const PROPOSAL_BYTES_MAX: usize = 2 << 20;
/// The bytes that a change needs besides its user key.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// How long backups assume that a range deletion runs if its end is never recorded.
const DELETE_DURATION_MS: u64 = 600_000;
/// How often a running deletion extends that time.
const DELETE_RENEW_INTERVAL: Duration = Duration::from_secs(60);

impl KvService {
    /// Deletes the raw keys in a range within the region, as one Raft command.
    pub(crate) async fn delete_raw_range(
        &self,
        request: RawDeleteRangeRequest,
    ) -> Result<(), Error> {
        let context = context(request.context.as_ref());
        self.storage()
            .raw_delete_range(&context, &request.cf, request.start_key, request.end_key)
            .await
    }

    /// Deletes all MVCC versions and locks in a range within the region. A `notify_only` request is
    /// validated but deletes nothing. TiKV uses such requests to notify observers, which this store
    /// does not have.
    pub(crate) async fn kv_delete_range(&self, request: DeleteRangeRequest) -> DeleteRangeResponse {
        let context = context(request.context.as_ref());
        let range = KeyRange { start: request.start_key, end: request.end_key };
        let checked = async { self.storage().check_txn_range(&context, &range) };
        match self.await_split_reports(pin!(checked)).await {
            Ok(()) if request.notify_only => return DeleteRangeResponse::default(),
            Ok(()) => {}
            Err(error) => return DeleteRangeResponse::failed(&error),
        }

        // Recording the deletion of an empty range would make watches reset it.
        let deleted = async {
            if self.find_keys(&context, range.clone(), 1).await?.is_empty() {
                return Ok(None);
            }
            self.with_deletion_record(&range, self.delete_range(&context, range.clone())).await
        };
        match self.await_split_reports(Box::pin(deleted).as_mut()).await {
            Ok(None) => DeleteRangeResponse::default(),
            Ok(Some(error)) => DeleteRangeResponse { error, ..Default::default() },
            Err(error) => DeleteRangeResponse::failed(&error),
        }
    }

    /// Runs `delete` once the scheduler has recorded it. A backup that misses a version because of
    /// the deletion is therefore certain to find the record afterwards.
    pub(super) async fn with_deletion_record<T>(
        &self,
        range: &KeyRange,
        delete: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let modes = (self.storage().ident().api, self.storage().key_mode());
        if matches!(modes, (ApiMode::V1Ttl, _) | (ApiMode::V1, Some(KeyMode::Raw))) {
            return delete.await;
        }

        let busy = |error: String| RegionError::ServerIsBusy {
            reason: format!("cannot record the range deletion in the scheduler: {error}"),
            retry_after: RETRY_STOPPED_AFTER,
        };
        let scheduler = self.scheduler();
        let start_ts = scheduler.timestamp().await.map_err(busy)?;
        let record = |end_ts| async move {
            scheduler.record_deletion(range, [start_ts, end_ts]).await.map_err(|e| e.to_string())
        };
        let deadline =
            |now: TimeStamp| TimeStamp::compose(now.physical_ms() + DELETE_DURATION_MS, 0);
        record(deadline(start_ts)).await.map_err(busy)?;

        let mut delete = pin!(delete);
        let result = loop {
            if let Ok(result) = tokio::time::timeout(DELETE_RENEW_INTERVAL, &mut delete).await {
                break result;
            }
            let renew = async { record(deadline(scheduler.timestamp().await?)).await };
            if let Err(error) = renew.await {
                tracing::warn!(%error, "cannot renew the record of a range deletion");
            }
        };

        let finish = async { record(scheduler.timestamp().await?).await };
        if !matches!(result, Err(Error::Region(RegionError::Undetermined { .. })))
            && let Err(error) = finish.await
        {
            tracing::warn!(%error, "cannot record the end of a range deletion");
        }
        result
    }

    /// Deletes the range one batch of keys at a time. Returns the message of the first key error,
    /// if any.
    async fn delete_range(
        &self,
        context: &RequestContext,
        mut range: KeyRange,
    ) -> Result<Option<String>, Error> {
        let mut batch_keys = DELETE_BATCH_KEYS_MIN;
        loop {
            let mut keys = self.find_keys(context, range.clone(), batch_keys).await?;
            let Some(last) = keys.last().cloned() else { return Ok(None) };

            let longest = keys.iter().map(Bytes::len).max().unwrap_or(0);
            let limit = PROPOSAL_BYTES_MAX / (longest + CHANGE_OVERHEAD_BYTES);
            batch_keys = (limit / 2).clamp(DELETE_BATCH_KEYS_MIN, DELETE_BATCH_KEYS_MAX);
            while !keys.is_empty() {
                let command = DeleteKeys { keys, limit };
                keys = match self.storage().txn_write(context, command).await? {
                    Ok(rest) => rest,
                    Err(error) => return Ok(Some(error.to_string())),
                };
            }

            range.start = key::successor(&last);
            runtime::offload::enter_heavy().await;
        }
    }

    /// Returns the first `limit` keys of the region that have any record in `range`.
    async fn find_keys(
        &self,
        context: &RequestContext,
        range: KeyRange,
        limit: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let steps = Cf::ALL.len() * limit;
        let keys = self.read_mvcc(context, steps, move |snapshot, region| {
            mvcc::find_keys(snapshot, &range.intersect(&storage::user_range(region)), limit)
        });
        keys.await
    }

    /// Splits a region at the given keys and returns the resulting regions. A split key equal to
    /// the region's start key is ignored.
    pub(crate) async fn split_region(&self, request: SplitRegionRequest) -> SplitRegionResponse {
        let context = context(request.context.as_ref());
        let keys = if request.split_keys.is_empty() {
            vec![request.split_key]
        } else {
            request.split_keys
        };

        if keys.iter().any(Bytes::is_empty) {
            let error = Error::InvalidRequest("cannot split a region at an empty key".to_owned());
            return SplitRegionResponse::failed(&error);
        }
        if let Some(key) = keys.iter().find(|key| key.len() > KEY_BYTES_MAX) {
            return SplitRegionResponse::failed(&Error::KeyTooLarge { size: key.len() });
        }

        let keys = match self.allows_unencoded_keys().await {
            Ok(true) if request.is_raw_kv => keys,
            Ok(_) => keys.iter().map(|name| key::encode(name)).collect(),
            Err(error) => return SplitRegionResponse::failed(&error),
        };

        let regions = match self.await_split_reports(pin!(self.split(&context, keys))).await {
            Ok(regions) => regions,
            Err(error) => return SplitRegionResponse::failed(&error),
        };

        // The client may look the new regions up in the scheduler next, so wait until the
        // split has been reported there.
        self.unreported().wait(&regions).await;

        let regions: Vec<_> = regions.iter().map(convert::region_to_proto).collect();
        let mut response = SplitRegionResponse::default();
        if let [left, right] = &regions[..] {
            response.left = Some(left.clone());
            response.right = Some(right.clone());
        }
        SplitRegionResponse { regions, ..response }
    }

    /// Returns true if this cluster may store unencoded keys. In an API v2 or transactional
    /// cluster, split keys must be encoded, because clients decode region boundaries.
    async fn allows_unencoded_keys(&self) -> Result<bool, Error> {
        let key_mode = match (self.storage().ident().api, self.storage().key_mode()) {
            (ApiMode::V2, _) => return Ok(false),
            // This store has not learned the key mode yet, but a write to another store may already
            // have pinned it. Ask the scheduler.
            (ApiMode::V1, None) => {
                self.scheduler().cluster_state().await.map_err(split_busy_error)?.key_mode
            }
            (_, key_mode) => key_mode,
        };
        Ok(key_mode != Some(KeyMode::Txn))
    }

    async fn split(
        &self,
        context: &RequestContext,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Region>, Error> {
        let (region, keys) = self.storage().check_split(context, keys)?;
        if keys.is_empty() {
            return Ok(vec![region]);
        }
        if keys.len() > (SPLIT_REGIONS_MAX as usize) {
            let reason =
                format!("too many split keys: at most {SPLIT_REGIONS_MAX} are allowed per request");
            return Err(Error::InvalidRequest(reason));
        }
        let children =
            split_children(self.scheduler(), &region, keys).await.map_err(split_busy_error)?;
        self.storage().split(&region, children).await
    }
}

fn split_busy_error(error: SchedulerError) -> RegionError {
    let reason = format!("cannot split the region right now: {error}");
    RegionError::ServerIsBusy { reason, retry_after: RETRY_STOPPED_AFTER }
}
