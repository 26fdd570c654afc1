//! Compares the replicas of regions, for `tinykv verify`.
//!
//! The client asks every replica to wait for a check, and then has the leader append the check to
//! the Raft log. Each replica hashes its data as of that entry. A split, a merge or a replica move
//! can interrupt a check, which is then repeated with the new regions.
//!
//! `UnsafeDestroyRange` bypasses Raft, so replicas may differ in a destroyed range. If a majority of
//! their stores has destroyed a range, the check is repeated without that range. If only a minority
//! has, the other stores get until the timeout to follow.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, future::join_all, stream};
use proto::{
    internal::{
        HashReplicaRequest, HashReplicaResponse, ProposeCheckRequest, verify_client::VerifyClient,
    },
    kvrpcpb, pdpb,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming, transport::Channel};
use types::{
    Bytes, Code, KeyRange, Peer, PeerRole, Region, RegionId, RequestContext, StoreId, sync::Mutex,
};

use super::{Client, export::unreachable, random_seed, wire};
use crate::{
    Error, KeyLayout, Result,
    backoff::{Backoff, BackoffReason},
    request::{Route, RouteQuery, Target},
};

/// The number of regions that are checked concurrently.
const CONCURRENCY: usize = 4;

/// The number of regions per scheduler request.
const REGIONS_PER_PAGE: usize = 1024;

/// The minimum number of attempts before a replica counts as unavailable.
const ATTEMPTS_MIN: u32 = 3;

/// How long a replica may lag in any attempt but the last. A replica that is removed or installs a
/// snapshot never applies the check, and a new attempt is then faster than waiting.
const RETRY_LAG: Duration = Duration::from_secs(1);

/// How long a failing store is skipped, so that it does not delay each of its regions.
const SKIP_DURATION: Duration = Duration::from_secs(60);

/// The result of checking one region.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RegionCheck {
    /// The region at the time of the check.
    pub region: Region,
    /// The leader's store, if known.
    pub leader: Option<StoreId>,
    /// The hash of each replica, or the reason why it has none.
    pub replicas: Vec<(Peer, Result<ReplicaHash>)>,
    /// The number of destroyed key ranges that were left out.
    pub excluded_ranges: usize,
}

/// A replica's data at a log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaHash {
    /// The log index.
    pub index: u64,
    /// The hash of all records.
    pub hash: u64,
    /// The number of records.
    pub keys: u64,
    /// The size of the records.
    pub bytes: u64,
}

impl RegionCheck {
    /// Returns the hashes of the replicas that have one.
    pub fn hashes(&self) -> impl Iterator<Item = &ReplicaHash> {
        self.replicas.iter().filter_map(|(_, result)| result.as_ref().ok())
    }

    /// Returns the hash that a majority of all replicas has.
    pub fn majority(&self) -> Option<&ReplicaHash> {
        let votes = |hash| self.hashes().filter(|other| *other == hash).count();
        self.hashes().find(|hash| 2 * votes(*hash) > self.replicas.len())
    }

    /// Returns true if any two hashes differ.
    pub fn has_mismatch(&self) -> bool {
        self.hashes().any(|hash| Some(hash) != self.hashes().next())
    }
}

/// Checks the regions of a cluster.
#[derive(Debug)]
pub struct Verifier {
    client: Client,
    bytes_per_second: u64,
    /// The failing stores, each with its error and the time until which it is skipped.
    skipped: Mutex<BTreeMap<StoreId, (Error, Instant)>>,
    /// For each store, the number of consecutive regions in which its replica has lagged.
    lagging: Mutex<BTreeMap<StoreId, usize>>,
}

/// A replica that waits for the check's entry.
struct Waiting {
    target: Target,
    responses: Streaming<HashReplicaResponse>,
}

/// What an attempt does if a replica fails.
#[derive(Clone, Copy, PartialEq)]
enum OnFailure {
    Retry,
    /// Compares the other replicas, and reports the failure in the result.
    Report,
}

/// A replica's hash, and the ranges that its store has destroyed.
type Hashed = (ReplicaHash, Vec<kvrpcpb::KeyRange>);

impl Verifier {
    /// Creates a verifier that reads at most `bytes_per_second` on each store. 0 means no limit.
    pub fn new(client: Client, bytes_per_second: u64) -> Verifier {
        Verifier { client, bytes_per_second, skipped: Mutex::default(), lagging: Mutex::default() }
    }

    /// Returns the range of the region `id`, in region keys.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn range_of(&self, id: RegionId) -> Result<Option<KeyRange>> {
        let request = pdpb::GetRegionByIdRequest { region_id: id.0, ..Default::default() };
        let response = self.client.inner.scheduler.get_region_by_id(request).await?;
        Ok(response.region.map(|region| wire::region(region).range))
    }

    /// Divides `range`, which is in region keys, at the current region boundaries.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn divide(&self, mut range: KeyRange) -> Result<Vec<KeyRange>> {
        let mut parts = Vec::new();
        loop {
            let count = parts.len();
            for info in self.client.regions(range.clone(), REGIONS_PER_PAGE).await? {
                let end = info.region.range.end;
                if end > range.start && range.contains(&end) {
                    let start = std::mem::replace(&mut range.start, end.clone());
                    parts.push(KeyRange { start, end });
                }
            }
            if parts.len() == count {
                parts.push(range);
                return Ok(parts);
            }
        }
    }

    /// Checks the regions that overlap `parts`, and calls `on_part` as each part finishes. A region
    /// that has merged in the meantime is reported for each of its parts.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable, or if the caller lacks the `admin` role.
    pub async fn run(
        &self,
        parts: Vec<KeyRange>,
        mut on_part: impl FnMut(Vec<RegionCheck>),
    ) -> Result<()> {
        let mut results =
            stream::iter(parts).map(|part| self.check_range(part)).buffer_unordered(CONCURRENCY);
        while let Some(checks) = results.next().await {
            on_part(checks?);
        }
        Ok(())
    }

    fn check_range(&self, mut range: KeyRange) -> BoxFuture<'_, Result<Vec<RegionCheck>>> {
        Box::pin(async move {
            let mut checks = Vec::new();
            loop {
                let check = self.check_region(&range.start).await?;
                range.start = check.region.range.end.clone();
                checks.push(check);
                if range.start.is_empty() || range.is_empty() {
                    return Ok(checks);
                }
            }
        })
    }

    /// Checks the region that contains `key`. Retries until the client's timeout has passed.
    async fn check_region(&self, key: &Bytes) -> Result<RegionCheck> {
        let started = Instant::now();
        let mut backoff = Backoff::new(self.client.next_seed());
        let mut excluded = Vec::new();
        let mut attempts = 0;

        loop {
            attempts += 1;
            let is_last = attempts >= ATTEMPTS_MIN && started.elapsed() >= self.timeout();
            let on_failure = if is_last { OnFailure::Report } else { OnFailure::Retry };

            match self.attempt(key, &excluded, on_failure).await {
                Ok((check, mut destroyed)) => {
                    destroyed.retain(|range| check.has_mismatch() && !excluded.contains(range));
                    let agreed = reported_by_majority(&destroyed, check.replicas.len());
                    if destroyed.is_empty() || (is_last && agreed.is_empty()) {
                        self.skip_failing_stores(&check);
                        return Ok(check);
                    }
                    excluded.extend(agreed);
                }
                Err(error) if is_last || error.code() == Code::RoleMissing => return Err(error),
                // The last attempt reports the error if it persists.
                Err(_) => {}
            }
            sleep(backoff.next(BackoffReason::NoLeader)).await;
        }
    }

    /// Checks a region once. Also returns the destroyed ranges, once for each store that has them.
    async fn attempt(
        &self,
        key: &Bytes,
        excluded: &[kvrpcpb::KeyRange],
        on_failure: OnFailure,
    ) -> Result<(RegionCheck, Vec<kvrpcpb::KeyRange>)> {
        let route = self.client.inner.scheduler.route(RouteQuery::RegionOf(key.clone())).await?;
        let Route::Region { region, leader } = route else {
            let message = "the scheduler knows no region for a part of the key range";
            return Err(Error::refused(Code::RegionNotFound, message));
        };

        // Replicas ignore the entry unless they are already waiting for it.
        let check_id = random_seed();
        let starts = region.peers.iter().map(|peer| self.start(&region, peer, check_id, excluded));
        let waiting = join_all(starts).await;
        if on_failure == OnFailure::Retry {
            self.check_failures(&region, &waiting)?;
        }

        let proposed = self.propose(&region, leader, check_id).await;
        let lag_max = if on_failure == OnFailure::Retry { RETRY_LAG } else { self.timeout() };
        let finishes =
            waiting.into_iter().map(|waiting| self.finish(waiting, proposed.clone(), lag_max));
        let results = join_all(finishes).await;
        if on_failure == OnFailure::Retry {
            self.check_failures(&region, &results)?;
        }

        let mut replicas = Vec::new();
        let mut destroyed = Vec::new();
        for (peer, result) in region.peers.iter().zip(results) {
            match result {
                Ok((hash, ranges)) => {
                    destroyed.extend(ranges);
                    replicas.push((*peer, Ok(hash)));
                }
                Err(error) if is_empty_learner(peer, &error) => {}
                Err(error) => replicas.push((*peer, Err(error))),
            }
        }
        Ok((RegionCheck { region, leader, replicas, excluded_ranges: excluded.len() }, destroyed))
    }

    /// Returns the first error of a replica that is worth another attempt. Corruption is reported at
    /// once, because the replica may be rebuilt before the next attempt.
    fn check_failures<T>(&self, region: &Region, results: &[Result<T>]) -> Result<()> {
        let mut outcome = Ok(());
        for (peer, result) in region.peers.iter().zip(results) {
            let Err(error) = result else { continue };
            if error.code() == Code::Corrupt {
                return Ok(());
            }
            if !is_empty_learner(peer, error) && self.check_skipped(peer.store_id).is_ok() {
                outcome = outcome.and(Err(error.clone()));
            }
        }
        outcome
    }

    /// Makes a replica wait for the check's entry.
    async fn start(
        &self,
        region: &Region,
        peer: &Peer,
        check_id: u64,
        excluded: &[kvrpcpb::KeyRange],
    ) -> Result<Waiting> {
        let (target, mut store) = self.connect(region, peer).await?;
        let request = HashReplicaRequest {
            context: Some(context(&target)),
            check_id,
            bytes_per_second: self.bytes_per_second.div_ceil(CONCURRENCY as u64),
            store_bytes_per_second: self.bytes_per_second,
            excluded: excluded.to_vec(),
        };

        let responses = self.call(&target, store.hash_replica(request)).await?.into_inner();
        let mut waiting = Waiting { target, responses };
        self.receive(&mut waiting).await?;
        Ok(waiting)
    }

    async fn propose(&self, region: &Region, leader: Option<StoreId>, check_id: u64) -> Result<()> {
        let Some(leader) = leader.and_then(|store| region.peer_on(store)) else {
            return Err(Error::refused(Code::NotLeader, "the region has no leader"));
        };

        let (target, mut store) = self.connect(region, leader).await?;
        let request = ProposeCheckRequest { context: Some(context(&target)), check_id };
        let Ok(response) = timeout(self.timeout(), store.propose_check(request)).await else {
            return Err(Error::refused(
                Code::Timeout,
                "the region did not commit the check in time",
            ));
        };
        let response =
            response.map_err(|status| self.client.rpc_error(&target, &status))?.into_inner();
        self.client.check_response(&target, response.region_error, &response.error)
    }

    /// Waits for a replica's hash, and for the ranges that its store has destroyed.
    async fn finish(
        &self,
        waiting: Result<Waiting>,
        proposed: Result<()>,
        lag_max: Duration,
    ) -> Result<Hashed> {
        let mut waiting = waiting?;
        proposed.map_err(|error| {
            // The leader's corruption says nothing about this replica.
            let code = if error.code() == Code::Corrupt { Code::NotLeader } else { error.code() };
            Error::refused(code, format!("cannot propose the check: {error}"))
        })?;

        let started = Instant::now();
        loop {
            let HashReplicaResponse { index, keys, bytes, hash, destroyed, .. } =
                self.receive(&mut waiting).await?;
            if let Some(hash) = hash {
                return Ok((ReplicaHash { index, hash, keys, bytes }, destroyed));
            }
            if index == 0 && started.elapsed() >= lag_max {
                return Err(Error::refused(Code::Timeout, "the replica lags behind its leader"));
            }
        }
    }

    async fn receive(&self, waiting: &mut Waiting) -> Result<HashReplicaResponse> {
        let Waiting { target, responses } = waiting;
        let Some(mut response) = self.call(target, responses.message()).await? else {
            return Err(Error::refused(Code::Timeout, "the store ended the check early"));
        };

        if !response.corruption.is_empty() {
            return Err(Error::refused(Code::Corrupt, response.corruption));
        }
        self.client.check_response(target, response.region_error.take(), &response.error)?;
        Ok(response)
    }

    async fn connect(
        &self,
        region: &Region,
        peer: &Peer,
    ) -> Result<(Target, VerifyClient<Channel>)> {
        let store = peer.store_id;
        self.check_skipped(store)?;
        let inner = &self.client.inner;
        let Route::Store { address, .. } = inner.scheduler.route(RouteQuery::Store(store)).await?
        else {
            return Err(Error::refused(
                Code::StoreRemoved,
                format!("store {store} has no address"),
            ));
        };

        let context = RequestContext {
            cluster_id: self.client.cluster_id(),
            region_id: region.id,
            epoch: Some(region.epoch),
            peer_id: peer.id,
            store_id: store,
            ..RequestContext::default()
        };
        let target = Target { store, address: address.into(), context };
        let connection = inner.connections.get(&target.address);
        let channel = connection.map_err(|reason| unreachable(&target, reason))?.channel();
        Ok((target, VerifyClient::new(channel)))
    }

    async fn call<T>(
        &self,
        target: &Target,
        rpc: impl Future<Output = Result<T, Status>>,
    ) -> Result<T> {
        match timeout(self.timeout(), rpc).await {
            Ok(result) => result.map_err(|status| self.client.rpc_error(target, &status)),
            Err(_) => Err(unreachable(target, format!("timed out after {:?}", self.timeout()))),
        }
    }

    /// Starts to skip the stores that are unreachable, or that lag in several regions in a row.
    fn skip_failing_stores(&self, check: &RegionCheck) {
        let mut lagging = self.lagging.lock();
        for (peer, result) in &check.replicas {
            let streak = lagging.entry(peer.store_id).or_default();
            let Err(error) = result else {
                *streak = 0;
                continue;
            };

            let is_lagging = error.code() == Code::Timeout;
            *streak += usize::from(is_lagging);
            let is_failing = matches!(error, Error::StoreUnreachable { .. })
                || (is_lagging && *streak >= CONCURRENCY);
            if is_failing && self.check_skipped(peer.store_id).is_ok() {
                let until = Instant::now() + SKIP_DURATION;
                self.skipped.lock().insert(peer.store_id, (error.clone(), until));
            }
        }
    }

    /// Returns the store's last error if the store is being skipped.
    fn check_skipped(&self, store: StoreId) -> Result<()> {
        match self.skipped.lock().get(&store) {
            Some((error, until)) if Instant::now() < *until => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn timeout(&self) -> Duration {
        self.client.inner.call.timeout
    }
}

/// Returns whether `peer` failed because it is a learner that waits for its first snapshot.
fn is_empty_learner(peer: &Peer, error: &Error) -> bool {
    peer.role == PeerRole::Learner && error.code() == Code::RegionNotFound
}

/// Returns the ranges that occur in `reports` for a majority of `replicas`.
fn reported_by_majority(reports: &[kvrpcpb::KeyRange], replicas: usize) -> Vec<kvrpcpb::KeyRange> {
    let mut votes = BTreeMap::new();
    let mut agreed = Vec::new();
    for range in reports {
        let count = votes.entry((&range.start_key, &range.end_key)).or_insert(0);
        *count += 1;
        if *count == replicas / 2 + 1 {
            agreed.push(range.clone());
        }
    }
    agreed
}

/// A check covers stored keys, so its context needs no keyspace.
fn context(target: &Target) -> kvrpcpb::Context {
    wire::context(&target.context, KeyLayout::raw(types::ApiMode::V1))
}
