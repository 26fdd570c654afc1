//! Reads sent directly to one store. They mimic a client with a stale region cache, or a client
//! that uses follower reads.
//!
//! The regular client follows the leader, so it would rarely see a stale read from a deposed
//! leader. [`Readers`] therefore keep sending leader reads and replica reads to every store,
//! without waiting for earlier responses. While a store is paused, requests queue in its socket,
//! and the store serves them when it resumes. The history then shows whether the store used an
//! expired lease instead of ReadIndex.

use std::{sync::Arc, time::Duration};

use anyhow::ensure;
use bytes::Bytes;
use check::{history::Action, transactions::Key};
use client::{KeyLayout, key_mode::DEFAULT_KEYSPACE};
use proto::{kvrpcpb, metapb, tikvpb::tikv_client::TikvClient};
use testkit::cluster::NodeId;
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};
use tonic::transport::{Channel, Endpoint};
use types::{KeyRange, Peer, Region, RegionId, sync::Mutex};

use crate::{
    history::Recorder,
    kv::{CallResult, Failure, Kv},
    load::{Profile, hot_key, pick_key},
    merges::{MergeCounter, MergeCounts},
    sick::MoveCounter,
    txn_history::{self, KEYS, TxnRecorder},
};

/// The layout of raw keys. The test cluster uses API V2, which supports raw and transactional keys
/// together.
pub const RAW: KeyLayout = KeyLayout::RawV2 { keyspace: DEFAULT_KEYSPACE };

/// The layout of transactional keys.
pub const TXN: KeyLayout = KeyLayout::TxnV2 { keyspace: DEFAULT_KEYSPACE };

/// The read mode of a direct request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadAs {
    /// A leader read, which a follower rejects.
    Leader,
    /// A replica read, which a follower may serve.
    Replica,
}

/// Returns the region key of the user key `key` under `layout`.
pub fn region_key(layout: KeyLayout, key: &Bytes) -> Bytes {
    layout.region_key(&layout.request_key(key.clone()))
}

/// A shared cache of the cluster's regions, which also counts their merges and moves.
#[derive(Clone, Debug, Default)]
pub struct Regions {
    list: Arc<Mutex<Vec<Region>>>,
    counter: Arc<Mutex<MergeCounter>>,
    moves: Arc<Mutex<MoveCounter>>,
}

impl Regions {
    /// Replaces the cached regions. The list must be in key order.
    pub fn set(&self, regions: Vec<Region>) {
        self.counter.lock().observe(&regions);
        self.moves.lock().observe(&regions);
        *self.list.lock() = regions;
    }

    /// Returns the number of merges that the lists have shown so far.
    pub fn merges(&self) -> MergeCounts {
        self.counter.lock().counts()
    }

    /// Returns the number of replica moves that the lists have shown so far.
    pub fn moves(&self) -> u64 {
        self.moves.lock().count
    }

    /// Returns a random region.
    pub fn choose(&self, rng: &mut fastrand::Rng) -> Option<Region> {
        rng.choice(self.list.lock().iter()).cloned()
    }

    /// Returns the pairs of consecutive regions whose boundary separates the region keys `first`
    /// and `last`.
    pub fn neighbours(&self, first: &Bytes, last: &Bytes) -> Vec<[RegionId; 2]> {
        let regions = self.list.lock();
        let separates =
            |pair: &&[Region]| *first < pair[1].range.start && pair[1].range.start <= *last;
        regions.windows(2).filter(separates).map(|pair| [pair[0].id, pair[1].id]).collect()
    }

    /// Returns the cached region that contains the user key `key` under `layout`.
    pub fn locate(&self, layout: KeyLayout, key: &Bytes) -> Option<Region> {
        let key = &region_key(layout, key);
        let regions = self.list.lock();
        let contains_key = |region: &&Region| {
            let range = &region.range;
            range.start <= *key && (range.end.is_empty() || *key < range.end)
        };
        regions.iter().find(contains_key).cloned()
    }

    /// Returns the number of cached regions.
    pub fn count(&self) -> usize {
        self.list.lock().len()
    }
}

/// A gRPC connection to one store that bypasses the client's routing.
#[derive(Clone, Debug)]
pub struct Direct {
    /// The node that runs the store.
    pub node_id: NodeId,
    /// The store ID.
    pub id: u64,
    client: TikvClient<Channel>,
}

impl Direct {
    /// Creates a connection to store `id` at `addr`. The connection is established on first use.
    ///
    /// # Errors
    /// Returns an error if the address is invalid.
    pub fn new(node_id: NodeId, id: u64, addr: &str) -> anyhow::Result<Direct> {
        let channel = Endpoint::try_from(format!("http://{addr}"))?.connect_lazy();
        Ok(Direct { node_id, id, client: TikvClient::new(channel) })
    }

    /// Returns true if `region` has a peer on this store.
    pub fn has_replica(&self, region: &Region) -> bool {
        region.peers.iter().any(|peer| peer.store_id.0 == self.id)
    }

    /// Reads the raw `key` from this store only.
    ///
    /// # Errors
    /// Returns [`Failure::Rejected`] if the store rejects the read, for example because the store
    /// is not the leader or has no peer of the region. Returns [`Failure::Unknown`] on a timeout or
    /// transport error.
    pub async fn get(
        &self,
        region: &Region,
        key: Bytes,
        read_as: ReadAs,
        timeout: Duration,
    ) -> CallResult<Option<Bytes>> {
        let mut request = tonic::Request::new(kvrpcpb::RawGetRequest {
            context: Some(self.context(region, RAW, read_as)?),
            key: RAW.request_key(key),
            ..kvrpcpb::RawGetRequest::default()
        });
        request.set_timeout(timeout);
        let response = self.client.clone().raw_get(request).await;
        let response =
            response.map_err(|status| Failure::Unknown(status.to_string()))?.into_inner();
        if let Some(error) = response.region_error {
            return Err(Failure::Rejected(error.message));
        }
        if !response.error.is_empty() {
            return Err(Failure::Rejected(response.error));
        }
        Ok((!response.not_found).then_some(response.value))
    }

    /// Reads the transactional `key` at `ts` from this store only, as a leader read.
    ///
    /// # Errors
    /// Fails like [`Direct::get`]. Also returns [`Failure::Rejected`] if the key is locked.
    pub async fn get_at(
        &self,
        region: &Region,
        key: Bytes,
        ts: u64,
        timeout: Duration,
    ) -> CallResult<Option<Bytes>> {
        let mut request = tonic::Request::new(kvrpcpb::GetRequest {
            context: Some(self.context(region, TXN, ReadAs::Leader)?),
            key: TXN.request_key(key),
            version: ts,
            ..kvrpcpb::GetRequest::default()
        });
        request.set_timeout(timeout);
        let response = self.client.clone().kv_get(request).await;
        let response =
            response.map_err(|status| Failure::Unknown(status.to_string()))?.into_inner();
        if let Some(error) = response.region_error {
            return Err(Failure::Rejected(error.message));
        }
        if let Some(error) = response.error {
            return Err(Failure::Rejected(format!("{error:?}")));
        }
        Ok((!response.not_found).then_some(response.value))
    }

    /// Deletes all versions of the transactional `keys`.
    pub(crate) async fn delete_txn_range(
        &self,
        region: &Region,
        keys: KeyRange,
    ) -> anyhow::Result<()> {
        let request = kvrpcpb::DeleteRangeRequest {
            context: Some(self.context(region, TXN, ReadAs::Leader)?),
            start_key: TXN.request_key(keys.start),
            end_key: TXN.request_key(keys.end),
            ..kvrpcpb::DeleteRangeRequest::default()
        };
        let response = self.client.clone().kv_delete_range(request).await?.into_inner();
        ensure!(response.region_error.is_none() && response.error.is_empty(), "{response:?}");
        Ok(())
    }

    /// Flashes the transactional `keys` back to `version`, unless the store rejects the first phase.
    pub(crate) async fn try_flashback(
        &self,
        region: &Region,
        keys: KeyRange,
        version: u64,
        [start_ts, commit_ts]: [u64; 2],
    ) -> anyhow::Result<()> {
        let flashback = kvrpcpb::FlashbackToVersionRequest {
            context: Some(self.context(region, TXN, ReadAs::Leader)?),
            start_key: TXN.request_key(keys.start),
            end_key: TXN.request_key(keys.end),
            version,
            start_ts,
            commit_ts,
        };
        let prepare = kvrpcpb::PrepareFlashbackToVersionRequest {
            context: flashback.context.clone(),
            start_key: flashback.start_key.clone(),
            end_key: flashback.end_key.clone(),
            version,
            start_ts,
        };

        let mut client = self.client.clone();
        let response = client.kv_prepare_flashback_to_version(prepare).await?.into_inner();
        ensure!(response.region_error.is_none(), "{response:?}");
        if response.error.is_empty() {
            let response = client.kv_flashback_to_version(flashback).await?.into_inner();
            ensure!(response.region_error.is_none() && response.error.is_empty(), "{response:?}");
        }
        Ok(())
    }

    /// Builds the request context for this store's peer of `region`.
    ///
    /// # Errors
    /// Returns [`Failure::Rejected`] if the region has no peer on this store.
    fn context(
        &self,
        region: &Region,
        layout: KeyLayout,
        read_as: ReadAs,
    ) -> CallResult<kvrpcpb::Context> {
        let Some(peer) = region.peers.iter().find(|peer| peer.store_id.0 == self.id) else {
            return Err(Failure::Rejected("the region has no peer on this store".into()));
        };
        Ok(kvrpcpb::Context {
            region_id: region.id.0,
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: region.epoch.conf_ver,
                version: region.epoch.version,
            }),
            peer: Some(peer_to_proto(*peer)),
            replica_read: read_as == ReadAs::Replica,
            api_version: kvrpcpb::ApiVersion::V2.into(),
            keyspace: layout.keyspace().map(kvrpcpb::context::Keyspace::KeyspaceId),
            ..kvrpcpb::Context::default()
        })
    }
}

fn peer_to_proto(peer: Peer) -> metapb::Peer {
    metapb::Peer { id: peer.id.0, store_id: peer.store_id.0, ..metapb::Peer::default() }
}

/// The first task ID of the readers in the history. Workload tasks have lower IDs.
const FIRST_TASK: u16 = 1000;

/// The maximum number of in-flight reads per store. At the default read interval, the limit is
/// reached after a pause of about three seconds.
const IN_FLIGHT_MAX: usize = 128;

/// The read timeout, which is longer than any injected pause.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Background tasks that continuously send direct reads to every store.
#[derive(Debug)]
pub struct Readers {
    stop: watch::Sender<bool>,
    tasks: JoinSet<u64>,
}

impl Readers {
    /// Starts one reader per store. The readers fetch timestamps through `clock`.
    pub fn start<K: Kv>(
        stores: &[Direct],
        regions: &Regions,
        recorder: &Recorder,
        txns: &TxnRecorder,
        clock: &K,
        profile: Profile,
        seed: u64,
    ) -> Readers {
        let (stop, stopped) = watch::channel(false);
        let mut seeds = fastrand::Rng::with_seed(seed);
        let mut tasks = JoinSet::new();
        for (store, task_id) in stores.iter().zip(FIRST_TASK..) {
            let reader = Reader {
                store: store.clone(),
                regions: regions.clone(),
                recorder: recorder.clone(),
                txns: txns.clone(),
                clock: clock.clone(),
                task_id,
                interval: profile.read_interval,
            };
            tasks.spawn(reader.run(seeds.fork(), stopped.clone()));
        }
        Readers { stop, tasks }
    }

    /// Stops the readers and returns the number of successful reads.
    pub async fn stop(mut self) -> u64 {
        self.stop.send_replace(true);
        let mut completed = 0;
        while let Some(done) = self.tasks.join_next().await {
            completed += done.expect("reader task panicked");
        }
        completed
    }
}

#[derive(Clone)]
struct Reader<K> {
    store: Direct,
    regions: Regions,
    recorder: Recorder,
    txns: TxnRecorder,
    clock: K,
    task_id: u16,
    interval: Duration,
}

impl<K: Kv> Reader<K> {
    async fn run(self, mut rng: fastrand::Rng, mut stopped: watch::Receiver<bool>) -> u64 {
        let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        let mut reads: JoinSet<bool> = JoinSet::new();
        let mut completed = 0;
        let mut interval = tokio::time::interval(self.interval);

        loop {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => return completed,
                Some(done) = reads.join_next() => completed += u64::from(done.is_ok_and(|ok| ok)),
                _ = interval.tick() => {
                    let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
                    let reader = self.clone();
                    if rng.u32(0..3) == 0 {
                        let number = rng.u32(0..KEYS);
                        reads.spawn(async move {
                            let _permit = permit;
                            reader.read_txn(number).await
                        });
                        continue;
                    }

                    let read_as = if rng.bool() { ReadAs::Leader } else { ReadAs::Replica };
                    // Leader reads use hot keys, which change often enough to expose a stale read.
                    let key = match read_as {
                        ReadAs::Leader => hot_key(&mut rng),
                        ReadAs::Replica => pick_key(&mut rng),
                    };
                    reads.spawn(async move {
                        let _permit = permit;
                        reader.read(key, read_as).await
                    });
                }
            }
        }
    }

    /// Reads a transactional key at a fresh timestamp. Returns true if the read succeeded.
    async fn read_txn(&self, number: Key) -> bool {
        let newest = self.txns.newest_commit();
        let Ok(ts) = self.clock.timestamp().await else { return false };
        self.txns.timestamp(newest, ts);
        let key = txn_history::key(number);
        let Some(region) = self.regions.locate(TXN, &key) else { return false };
        match self.store.get_at(&region, key, ts, READ_TIMEOUT).await {
            Ok(found) => self.txns.read(ts, number, found.as_deref()).is_some(),
            Err(_) => false,
        }
    }

    async fn read(&self, key: Bytes, read_as: ReadAs) -> bool {
        let Some(region) = self.regions.locate(RAW, &key) else { return false };
        let invocation = self.recorder.invoke(self.task_id, &key, Action::Read);
        match self.store.get(&region, key, read_as, READ_TIMEOUT).await {
            Ok(found) => self.recorder.read(invocation, found.as_deref()).is_some(),
            Err(failure) => {
                self.recorder.failed(invocation, &failure);
                false
            }
        }
    }
}
