//! What concerns ranges of keys and not single ones: RawDeleteRange, KvDeleteRange, SplitRegion.

use std::pin::pin;

use futures_util::future::join;
use proto::kvrpcpb::{
    DeleteRangeRequest, DeleteRangeResponse, RawDeleteRangeRequest, SplitRegionRequest,
    SplitRegionResponse,
};
use rpc::convert::{self, context};
use storage::Error;
use txn::{commands::DeleteKeys, mvcc};
use types::{
    ApiMode, Bytes, KeyMode, KeyRange, Region, RegionError, RequestContext, key,
    limits::{KEY_BYTES_MAX, RETRY_STOPPED_AFTER, SPLIT_REGIONS_MAX},
};

use super::{KvService, errors::Answer};
use crate::scheduler_client::{SchedulerError, operators::split_children};

/// Keys that one step of a deletion removes, and about how many changes it proposes at once.
const DELETED_AT_ONCE: usize = 256;
const CHANGES_AT_ONCE: usize = 2048;
/// What it takes to find those keys in all column families.
const STEPS_OF_KEYS: usize = 3 * DELETED_AT_ONCE;

impl KvService {
    /// Removes the raw keys of a range that lies in the region, a piece at a time.
    pub(crate) async fn delete_raw_range(
        &self,
        request: RawDeleteRangeRequest,
    ) -> Result<(), Error> {
        let context = context(request.context.as_ref());
        let time = self.time_of(request.context.as_ref());
        let (mut start, end) = (request.start_key, request.end_key);
        // A range that is refused loses none of its pieces.
        self.storage().check_raw_delete_range(&context, &request.cf, &start, &end)?;
        let cut_from = |from: &Bytes| {
            let (cf, from, to) = (request.cf.clone(), from.clone(), end.clone());
            self.read(&context, time, 0, move |view| view.raw_cut(&context, &cf, &from, &to))
        };
        let delete = |from, to| self.storage().raw_delete_range(&context, &request.cf, from, to);
        let mut cut = cut_from(&start).await?.0;
        while let Some(bound) = cut {
            // The next cut is looked for while this piece waits for the disk.
            let (deleted, next) = join(delete(start, bound.clone()), cut_from(&bound)).await;
            deleted?;
            (start, cut) = (bound, next?.0);
        }
        delete(start, end).await
    }

    /// Removes all transactional data of a range that lies in the region: every version, and locks. `notify_only` has nothing
    /// to tell to anybody here.
    pub(crate) async fn kv_delete_range(&self, request: DeleteRangeRequest) -> DeleteRangeResponse {
        let context = context(request.context.as_ref());
        let range = KeyRange { start: request.start_key, end: request.end_key };
        let checked = async { self.storage().check_txn_range(&context, &range) };
        match self.known(pin!(checked)).await {
            Ok(()) if request.notify_only => return DeleteRangeResponse::default(),
            Ok(()) => {}
            Err(error) => return DeleteRangeResponse::failed(&error),
        }
        match self.known(pin!(self.delete_range(&context, range))).await {
            Ok(None) => DeleteRangeResponse::default(),
            Ok(Some(error)) => DeleteRangeResponse { error, ..Default::default() },
            Err(error) => DeleteRangeResponse::failed(&error),
        }
    }

    /// A page of keys at a time. Returns what a key has against it.
    async fn delete_range(
        &self,
        context: &RequestContext,
        mut range: KeyRange,
    ) -> Result<Option<String>, Error> {
        loop {
            let rest = range.clone();
            let page = self.look_at_records(context, STEPS_OF_KEYS, move |snapshot, region| {
                let range = rest.intersect(&storage::user_range(region));
                mvcc::find_keys(snapshot, &range, DELETED_AT_ONCE)
            });
            let mut keys = page.await?;
            let Some(last) = keys.last().cloned() else { return Ok(None) };
            while !keys.is_empty() {
                let command = DeleteKeys { keys, limit: CHANGES_AT_ONCE };
                keys = match self.storage().txn_write(context, command).await? {
                    Ok(rest) => rest,
                    Err(error) => return Ok(Some(error.to_string())),
                };
            }
            range.start = [&last[..], b"\0"].concat().into();
            runtime::aside::turn().await;
        }
    }

    /// Cuts a region at keys that lie in it, and answers what has come of it. Its own first key is passed over.
    pub(crate) async fn split_region(&self, request: SplitRegionRequest) -> SplitRegionResponse {
        let context = context(request.context.as_ref());
        let keys = if request.split_keys.is_empty() {
            vec![request.split_key]
        } else {
            request.split_keys
        };
        if keys.iter().any(Bytes::is_empty) {
            let error = Error::InvalidRequest("an empty key is no key to split at".to_owned());
            return SplitRegionResponse::failed(&error);
        }
        if let Some(key) = keys.iter().find(|key| KEY_BYTES_MAX < key.len()) {
            return SplitRegionResponse::failed(&Error::KeyTooLarge { size: key.len() });
        }
        let keys = match self.may_hold_plain_keys().await {
            Ok(true) if request.is_raw_kv => keys,
            Ok(_) => keys.iter().map(|name| key::encode(name)).collect(),
            Err(error) => return SplitRegionResponse::failed(&error),
        };
        match self.known(pin!(self.split(&context, keys))).await {
            Ok(regions) => {
                // Whoever hears of the regions may ask the scheduler for them.
                self.unreported().wait(&regions).await;
                let regions: Vec<_> = regions.iter().map(convert::region_to_proto).collect();
                let mut response = SplitRegionResponse::default();
                if let [left, right] = &regions[..] {
                    (response.left, response.right) = (Some(left.clone()), Some(right.clone()));
                }
                SplitRegionResponse { regions, ..response }
            }
            Err(error) => SplitRegionResponse::failed(&error),
        }
    }

    /// Whether this cluster may store keys unencoded. In other clusters no client could decode a region bound that is a plain key.
    async fn may_hold_plain_keys(&self) -> Result<bool, Error> {
        let held = match (self.storage().ident().api, self.storage().key_mode()) {
            (ApiMode::V2, _) => return Ok(false),
            // The first write may have gone to another store.
            (ApiMode::V1, None) => {
                self.placement().cluster_state().await.map_err(postponed)?.key_mode
            }
            (_, held) => held,
        };
        Ok(held != Some(KeyMode::Txn))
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
        if (SPLIT_REGIONS_MAX as usize) < keys.len() {
            let reason = format!("a region is cut at {SPLIT_REGIONS_MAX} keys at most at once");
            return Err(Error::InvalidRequest(reason));
        }
        let children = split_children(self.placement(), &region, keys).await.map_err(postponed)?;
        self.storage().split(&region, children).await
    }
}

fn postponed(error: SchedulerError) -> RegionError {
    let reason = format!("the region can't be split now: {error}");
    RegionError::ServerIsBusy { reason, retry_after: RETRY_STOPPED_AFTER }
}
