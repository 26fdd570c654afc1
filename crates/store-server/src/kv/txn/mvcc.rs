//! Handlers for the RPCs that inspect stored MVCC data: MvccGetByKey, MvccGetByStartTs and
//! PhysicalScanLock.

use std::pin::pin;

use proto::kvrpcpb::{
    MvccGetByKeyRequest, MvccGetByKeyResponse, MvccGetByStartTsRequest, MvccGetByStartTsResponse,
    MvccInfo, MvccLock, MvccValue, MvccWrite, Op, PhysicalScanLockRequest,
    PhysicalScanLockResponse,
};
use rpc::convert::context;
use txn::{LastChange, Lock, Write, WriteKind, mvcc};
use types::{Bytes, Deadline, KeyRange, TimeStamp};

use super::{
    convert_txn::{SharedLockForm, lock_kind},
    found_locks,
};
use crate::kv::{KvService, errors::ErrorResponse};

/// The number of locks and write records scanned before yielding to other requests.
const SCAN_BATCH_RECORDS: usize = 4096;

impl KvService {
    /// Returns the lock, write records and values stored for a key. As in TiKV, only the oldest
    /// holder of a shared lock is shown.
    pub(crate) async fn mvcc_get_by_key(
        &self,
        request: MvccGetByKeyRequest,
    ) -> MvccGetByKeyResponse {
        let context = context(request.context.as_ref());
        let key = request.key;
        let stored = types::key::encode(&key);
        let range = KeyRange::point(&key);
        let result = self.storage().txn_inspect(&context, move |snapshot, region| {
            let is_inside = region.range.contains(&stored);
            is_inside.then(|| mvcc::records_of(snapshot, &key)).transpose()
        });

        match self.await_split_reports(pin!(result)).await {
            // The key is outside this region. Return the region error so that the client can
            // reroute the request.
            Ok(None) => match self.storage().check_txn_range(&context, &range) {
                Err(error) => MvccGetByKeyResponse::failed(&error),
                Ok(()) => MvccGetByKeyResponse::default(),
            },
            Ok(Some(records)) => {
                MvccGetByKeyResponse { info: Some(info(records)), ..Default::default() }
            }
            Err(error) => MvccGetByKeyResponse::failed(&error),
        }
    }

    /// Finds a key in the region that the given transaction locked, committed or rolled back.
    /// Returns all MVCC data of that key, or an empty response if there is no such key.
    pub(crate) async fn mvcc_get_by_start_ts(
        &self,
        request: MvccGetByStartTsRequest,
    ) -> MvccGetByStartTsResponse {
        let context = context(request.context.as_ref());
        let start_ts = TimeStamp(request.start_ts);
        let mut range = KeyRange::all();

        loop {
            let rest = range.clone();
            let result = self.storage().txn_inspect(&context, move |snapshot, region| {
                let range = rest.intersect(&storage::user_range(region));
                let (key, next) = mvcc::find_txn(snapshot, &range, start_ts, SCAN_BATCH_RECORDS)?;
                let records =
                    key.as_ref().map(|key| mvcc::records_of(snapshot, key)).transpose()?;
                Ok((key.zip(records), next))
            });
            let result = self.await_split_reports(pin!(result)).await;

            match result {
                Ok((Some((key, mut records)), _)) => {
                    records.lock = records.lock.map(|lock| lock.seen_by(start_ts));
                    let info = Some(info(records));
                    return MvccGetByStartTsResponse { key, info, ..Default::default() };
                }
                Ok((None, Some(next))) => range.start = next,
                Ok((None, None)) => return MvccGetByStartTsResponse::default(),
                Err(error) => return MvccGetByStartTsResponse::failed(&error),
            }
            tokio::task::yield_now().await;
        }
    }

    /// Scans the locks in this store's engine, regardless of region boundaries and leadership. Each
    /// holder of a shared lock is listed separately.
    pub(crate) async fn physical_scan_lock(
        &self,
        request: PhysicalScanLockRequest,
    ) -> PhysicalScanLockResponse {
        let context = context(request.context.as_ref());
        let max_ts = TimeStamp(request.max_ts);
        let range = KeyRange { start: request.start_key, end: Bytes::new() };
        let timeout = crate::kv::client_timeout(request.context.as_ref());

        let scan_page = |rest: KeyRange, remaining: usize| {
            let is_old = move |lock: &Lock| lock.start_ts <= max_ts;
            self.storage().read_or_move(move |storage| {
                storage.txn_inspect_local(&context, |snapshot| {
                    txn::find_locks(snapshot, &rest, is_old, remaining.min(SCAN_BATCH_RECORDS))
                })
            })
        };

        let form = SharedLockForm::Flat;
        let listed =
            found_locks::list(self.reads(), timeout, range, request.limit, form, scan_page);
        match listed.await {
            Ok(locks) => PhysicalScanLockResponse { locks, ..Default::default() },
            Err(error) => PhysicalScanLockResponse::failed(&error),
        }
    }
}

fn info(records: mvcc::KeyRecords) -> MvccInfo {
    MvccInfo {
        lock: records.lock.map(lock_info),
        writes: records.writes.into_iter().map(write_info).collect(),
        values: records
            .values
            .into_iter()
            .map(|(start_ts, value)| MvccValue { start_ts: start_ts.0, value })
            .collect(),
    }
}

fn lock_info(lock: Lock) -> MvccLock {
    let (last_change_ts, versions_to_last_change) = last_change(lock.last_change);
    MvccLock {
        r#type: lock_kind(lock.kind).into(),
        start_ts: lock.start_ts.0,
        primary: lock.primary,
        short_value: lock.short_value.unwrap_or_default(),
        ttl: lock.ttl,
        for_update_ts: lock.for_update_ts.0,
        txn_size: lock.txn_size,
        use_async_commit: lock.use_async_commit,
        secondaries: lock.secondaries,
        tinykv_deadline: Deadline::to_wire(lock.deadline),
        rollback_ts: lock.rollback_ts.into_iter().map(|ts| ts.0).collect(),
        last_change_ts,
        versions_to_last_change,
    }
}

fn write_info((commit_ts, write): (TimeStamp, Write)) -> MvccWrite {
    let (last_change_ts, versions_to_last_change) = last_change(write.last_change);
    let kind = match write.kind {
        WriteKind::Put => Op::Put,
        WriteKind::Delete => Op::Del,
        WriteKind::Lock => Op::Lock,
        WriteKind::Rollback => Op::Rollback,
    };

    MvccWrite {
        r#type: kind.into(),
        start_ts: write.start_ts.0,
        commit_ts: commit_ts.0,
        short_value: write.short_value.unwrap_or_default(),
        tinykv_deadline: Deadline::to_wire(write.deadline),
        has_overlapped_rollback: write.has_overlapped_rollback,
        // GC removes the same versions on all replicas, so no GC fence is needed.
        has_gc_fence: false,
        gc_fence: 0,
        last_change_ts,
        versions_to_last_change,
    }
}

/// Converts `last` to TiKV's `last_change_ts` and `versions_to_last_change` fields. A zero
/// timestamp with a non-zero count means that there is no earlier version. This store does not
/// count versions, so it reports 1 whenever the last change is known.
fn last_change(last: LastChange) -> (u64, u64) {
    match last {
        LastChange::Unknown => (0, 0),
        LastChange::None => (0, 1),
        LastChange::At(ts) => (ts.0, 1),
    }
}
