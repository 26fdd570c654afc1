//! Connects pessimistic lock waits to the server's timers and to the deadlock detector, and
//! serves GetLockWaitInfo.

use std::time::Duration;

use proto::{
    deadlock::WaitForEntry,
    kvrpcpb::{ApiVersion, GetLockWaitInfoRequest, GetLockWaitInfoResponse, context::Keyspace},
};
use rpc::convert::context;
use storage::{LockWaitEnv, WaitFuture};
use txn::{KeyError, LockInfo, WaitFor};
use types::{Bytes, TimeStamp, limits};

use super::{convert_txn::wait_to_proto, status::Status};
use crate::kv::{KvService, admission::WORK, errors::ErrorResponse};

/// The maximum size of the keys and tags in a GetLockWaitInfo response. It fits
/// [`limits::LOCK_WAITS_MAX`] waits with TiDB's keys and tags, and stays below gRPC's default
/// message limit of 4 MiB.
const LISTED_BYTES_MAX: usize = 3 << 20;

impl KvService {
    /// Lists the requests that wait for a lock on this store, longest wait first. The list has only
    /// keys that the caller may access, and only keys of the request's keyspace if it names one.
    #[expect(clippy::unused_async, reason = "every handler in the method table is async")]
    pub(crate) async fn get_lock_wait_info(
        &self,
        request: GetLockWaitInfoRequest,
    ) -> GetLockWaitInfoResponse {
        if let Err(error) = self.storage().check_cluster(&context(request.context.as_ref())) {
            return GetLockWaitInfoResponse::failed(&error);
        }

        // A request for a keyspace sees only that keyspace's waits.
        let v2_context = request.context.filter(|context| context.api_version() == ApiVersion::V2);
        let prefix = match v2_context.and_then(|context| context.keyspace) {
            Some(Keyspace::KeyspaceId(id)) => [b"x", &id.to_be_bytes()[1..]].concat(),
            _ => Vec::new(),
        };
        let is_visible = |key: &[u8]| key.starts_with(&prefix) && self.may_access(key);

        let mut response = GetLockWaitInfoResponse::default();
        let mut bytes = 0;
        for (edge, waited) in self.storage().timed_lock_waits(is_visible, limits::LOCK_WAITS_MAX) {
            bytes += edge.key.len() + edge.tag.len();
            if bytes > LISTED_BYTES_MAX {
                break;
            }
            let wait_time = waited.as_millis() as u64;
            response.entries.push(WaitForEntry { wait_time, ..wait_to_proto(&edge) });
        }
        response
    }
}

/// The lock wait context of one pessimistic lock request.
pub(crate) struct LockWaiter<'a> {
    pub(crate) kv: &'a KvService,
    /// The request's resource group tag. TiDB uses it to identify the waiting statement.
    pub(crate) tag: Bytes,
}

impl LockWaitEnv for LockWaiter<'_> {
    fn sleep(&self, duration: Duration) -> WaitFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn run_after(&self, after: Duration, then: Box<dyn FnOnce() + Send>) {
        // A request that is dropped at shutdown has no runtime, and no waiters to wake.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            tokio::time::sleep(after).await;
            then();
        });
    }

    fn tag(&self) -> Bytes {
        self.tag.clone()
    }

    fn on_wait(&self, locked: &LockInfo) {
        let Ok(work) = WORK.try_with(|work| *work) else { return };
        let now = self.kv.latency().now();
        self.kv.profile().on_lock_wait(now, &work, &locked.key, locked.start_ts.0);
    }

    fn deadlock(&self, edges: Vec<WaitFor>) -> WaitFuture<'_, KeyError> {
        match self.kv.detector() {
            Some(detector) => Box::pin(detector.detect(edges)),
            None => Box::pin(std::future::pending()),
        }
    }

    fn expiry<'a>(&'a self, locked: &'a LockInfo, now: TimeStamp) -> WaitFuture<'a, ()> {
        // A lock is still valid in the last millisecond of its TTL, and expires in the next.
        let expires_at =
            |ttl: u64| locked.start_ts.physical_ms().saturating_add(ttl).saturating_add(1);

        Box::pin(async move {
            let mut now_ms = now.physical_ms();
            let mut expiry_ms = expires_at(locked.ttl);
            loop {
                if now_ms < expiry_ms {
                    tokio::time::sleep(Duration::from_millis(expiry_ms - now_ms)).await;
                    now_ms = expiry_ms;
                }

                // Transaction heartbeats extend only the primary lock, so check the primary's TTL.
                // A waiter must keep waiting while the transaction is live. If it woke up early, it
                // would retry in a tight loop and deadlocks would go undetected.
                match self.kv.peek_status(&locked.primary, locked.start_ts).await {
                    Ok(Status::Live { lock, .. }) if now_ms < expires_at(lock.lock_ttl) => {
                        expiry_ms = expires_at(lock.lock_ttl);
                    }
                    Ok(_) => return,
                    // The status is unknown, so wait until the request times out.
                    Err(_) => return std::future::pending().await,
                }
            }
        })
    }
}
