//! The `tinykv.internal.Verify` service, which hashes replicas for `tinykv verify`. It also serves
//! the [`StopCheck`].
//!
//! Each hash runs in its own task and never waits for the caller. A stuck caller therefore cannot
//! keep an engine snapshot open.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use proto::{
    internal::{
        CheckStopRequest, CheckStopResponse, HashReplicaRequest, HashReplicaResponse,
        ProposeCheckRequest, ProposeCheckResponse, verify_server::Verify,
    },
    kvrpcpb,
};
use rpc::{convert, net::listen, process::Process};
use storage::{Error, PendingCheck, Storage};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::{Request, Response, Status, codegen::BoxStream};
use types::{KeyRange, key::RangeSet, sync::Mutex};

use crate::{
    kv::errors::ErrorResponse, node::stop_check::StopCheck, workers::throttle::allow_blocking,
};

/// The amount of data that is hashed without yielding.
const STEP_BYTES: u64 = 1 << 20;

/// The longest time between two responses, by which the caller knows that the store is alive.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// A check ends after this long without progress, which releases its engine snapshot.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// A store's consistency check service.
#[derive(Clone, Debug)]
pub(crate) struct VerifyService {
    pub(crate) storage: Storage,
    pub(crate) process: Process,
    pub(crate) stop_check: StopCheck,
    /// The time up to which the checks have used their shared rate limit.
    pub(crate) busy_until: Arc<Mutex<Duration>>,
}

type Progress = watch::Sender<HashReplicaResponse>;

impl Verify for VerifyService {
    async fn check_stop(
        &self,
        request: Request<CheckStopRequest>,
    ) -> Result<Response<CheckStopResponse>, Status> {
        let response = self.stop_check.run(request.into_inner()).await;
        response.map(Response::new).map_err(Status::failed_precondition)
    }

    async fn hash_replica(
        &self,
        request: Request<HashReplicaRequest>,
    ) -> Result<Response<BoxStream<HashReplicaResponse>>, Status> {
        let request = request.into_inner();
        let context = convert::context(request.context.as_ref());
        let check = match self.storage.register_check(&context, request.check_id) {
            Ok(check) => check,
            Err(error) => return Ok(Response::new(stream::iter([Ok(failure(&error))]).boxed())),
        };

        let (progress, mut latest) = watch::channel(HashReplicaResponse::default());
        latest.mark_changed();
        let is_shared = request.store_bytes_per_second > 0;
        let busy_until = if is_shared { Arc::clone(&self.busy_until) } else { Arc::default() };
        tokio::spawn(run(check, request, progress, busy_until, self.process.clone()));

        let responses = stream::unfold(latest, |mut latest| async move {
            if let Ok(Err(_closed)) = timeout(PROGRESS_INTERVAL, latest.changed()).await {
                return None;
            }
            let response = latest.borrow_and_update().clone();
            Some((Ok(response), latest))
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn propose_check(
        &self,
        request: Request<ProposeCheckRequest>,
    ) -> Result<Response<ProposeCheckResponse>, Status> {
        let request = request.into_inner();
        let context = convert::context(request.context.as_ref());
        Ok(Response::new(match self.storage.propose_check(&context, request.check_id).await {
            Ok(()) => ProposeCheckResponse::default(),
            Err(error) => ProposeCheckResponse::failed(&error),
        }))
    }
}

/// Runs a check until it finishes, times out or is no longer needed.
async fn run(
    check: PendingCheck,
    request: HashReplicaRequest,
    progress: Progress,
    busy_until: Arc<Mutex<Duration>>,
    process: Process,
) {
    let stalled = async {
        let mut hashed = None;
        while hashed != Some(progress.borrow().bytes) {
            hashed = Some(progress.borrow().bytes);
            sleep(STALL_TIMEOUT).await;
        }
    };
    let result = tokio::select! {
        result = hash(&check, request, &progress, &busy_until, &process) => result,
        () = stalled => return,
        () = progress.closed() => return,
        () = listen::until_draining(process.phase()) => return,
    };
    progress.send_replace(result.unwrap_or_else(|error| failure(&error)));
}

/// Waits for the check's entry, hashes the replica, and returns the final response.
async fn hash(
    check: &PendingCheck,
    request: HashReplicaRequest,
    progress: &Progress,
    busy_until: &Mutex<Duration>,
    process: &Process,
) -> storage::Result<HashReplicaResponse> {
    let mut excluded = RangeSet::default();
    for range in request.excluded {
        excluded.add(KeyRange { start: range.start_key, end: range.end_key });
    }

    let mut hasher = check.applied(excluded).await;
    let mut response =
        HashReplicaResponse { index: hasher.index, ..HashReplicaResponse::default() };
    let rate = request.bytes_per_second.max(request.store_bytes_per_second);

    while response.hash.is_none() {
        progress.send_replace(response.clone());
        let start = process.clock.monotonic();
        response.hash = allow_blocking(|| hasher.step(STEP_BYTES))?;
        let end = reserve(busy_until, start, hasher.bytes - response.bytes, rate);
        sleep(end.saturating_sub(process.clock.monotonic())).await;
        response.keys = hasher.keys;
        response.bytes = hasher.bytes;
    }

    for range in check.destroyed_ranges() {
        response.destroyed.push(kvrpcpb::KeyRange { start_key: range.start, end_key: range.end });
    }
    Ok(response)
}

/// Returns when a step that has begun at `start` may end. A rate of 0 is unlimited.
fn reserve(busy_until: &Mutex<Duration>, start: Duration, bytes: u64, rate: u64) -> Duration {
    let micros = bytes.saturating_mul(1_000_000).checked_div(rate).unwrap_or(0);
    let mut busy_until = busy_until.lock();
    *busy_until = start.max(*busy_until) + Duration::from_micros(micros);
    *busy_until
}

fn failure(error: &Error) -> HashReplicaResponse {
    if error.is_corruption() {
        HashReplicaResponse { corruption: error.to_string(), ..HashReplicaResponse::default() }
    } else {
        HashReplicaResponse::failed(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_check_gets_the_whole_rate_and_two_share_it() {
        let busy_until = Mutex::default();
        let step = |start| reserve(&busy_until, Duration::from_secs(start), 100, 100).as_secs();
        assert_eq!([step(5), step(6)], [6, 7]);
        assert_eq!([step(20), step(20), step(21), step(22)], [21, 22, 23, 24]);
    }
}
