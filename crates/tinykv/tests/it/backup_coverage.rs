//! Randomized test that a restored backup equals its source cluster.
//!
//! The test makes no assumptions about which key ranges a backup reads. It writes keys with
//! arbitrary first bytes in every API version. It then compares the source and the restored cluster
//! by scanning every region for every possible first byte. Every key that a store accepts must
//! survive a restore.
#![cfg(feature = "cli")]

use std::collections::BTreeMap;

use client::{
    Client, Keyspace, KeyspaceState, Security,
    dial::Dialer,
    wire::{epoch_to_proto, peer_to_proto},
};
use proto::{
    kvrpcpb::{self as pb, ApiVersion},
    tikvpb::tikv_client::TikvClient,
};
use runtime::Rng;
use testkit::eventually;
use testkit::{patient, wire};
use tinykv::{ApiMode, Cluster};
use tonic::transport::Channel;
use types::{Bytes, KeyRange, Region, key};

use crate::{backup::tinykv, embedded::Patient};

const VERSIONS: [ApiVersion; 2] = [ApiVersion::V2, ApiVersion::V1];
const COLUMN_FAMILIES: [&str; 3] = ["default", "lock", "write"];
const TXN: &str = "txn";
const HOUR: u64 = 3600;

/// Maps a column family (or [`TXN`]) and a key to the value and its TTL in hours.
type Contents = BTreeMap<(&'static str, Bytes), (Bytes, u64)>;

/// A single-store cluster that the test accesses through direct RPCs, bypassing the client's key
/// handling.
struct TestCluster {
    cluster: Cluster,
    client: Client,
    store: TikvClient<Channel>,
    /// Whether region boundaries use the memcomparable encoding.
    is_encoded: bool,
}

impl TestCluster {
    async fn start(api: ApiMode, is_encoded: bool) -> TestCluster {
        let cluster = Cluster::builder().api(api).start().await.unwrap();
        let client = cluster.patient_client().await;
        let endpoint = Dialer::to(&cluster.stores()[0], patient::TIMEOUT, &Security::default());
        let store = TikvClient::new(endpoint.unwrap().connect().await.unwrap());
        TestCluster { cluster, client, store, is_encoded }
    }

    async fn regions(&self) -> Vec<Region> {
        let regions = self.client.regions(KeyRange::all(), 1000).await.unwrap();
        regions.into_iter().map(|info| info.region).collect()
    }

    /// Writes a key. Returns whether the store accepted it.
    async fn put(&mut self, cf_name: &str, key: &Bytes, value: &Bytes, hours: u64) -> bool {
        let bound = self.bound(key);
        let mut regions = self.regions().await.into_iter();
        let region = regions.find(|region| region.range.contains(&bound)).unwrap();

        for version in VERSIONS {
            let context = context(&region, version);
            let key = key.clone();
            let value = value.clone();
            let is_accepted = if cf_name == TXN {
                let request = pb::PrewriteRequest {
                    try_one_pc: true,
                    ..wire::prewrite(
                        context,
                        self.client.timestamp().await.unwrap().0,
                        vec![wire::put(key.clone(), value)],
                    )
                };
                let response = self.store.kv_prewrite(request).await;
                response.is_ok_and(|response| response.get_ref().one_pc_commit_ts != 0)
            } else {
                let cf = cf_name.to_owned();
                let ttl = hours * HOUR;
                let request = pb::RawPutRequest { context, key, value, cf, ttl, for_cas: false };
                let response = self.store.raw_put(request).await.map(|r| r.into_inner());
                response.is_ok_and(|r| r.error.is_empty() && r.region_error.is_none())
            };
            if is_accepted {
                return true;
            }
        }
        false
    }

    /// Encodes `key` in the same way as this cluster's region boundaries.
    fn bound(&self, key: &Bytes) -> Bytes {
        if self.is_encoded { key::encode(key) } else { key.clone() }
    }

    async fn split_at(&self, keys: &[Bytes]) {
        let bounds: Vec<Bytes> = keys.iter().map(|key| self.bound(key)).collect();
        let split = async || self.client.split_regions(&bounds).await.unwrap();
        eventually("the regions have split", split, |percent| *percent >= 100).await;
    }

    async fn contents(&mut self) -> Contents {
        let read = async || self.read_regions().await;
        eventually("a scan has no region error", read, Option::is_some).await.unwrap()
    }

    /// Scans every region, with one scan per possible first key byte. Returns `None` after a region
    /// error, e.g. during a split.
    async fn read_regions(&mut self) -> Option<Contents> {
        let mut found = Contents::new();
        for region in self.regions().await {
            let bound = |bound: &Bytes| {
                if self.is_encoded && !bound.is_empty() {
                    key::decode_exact(bound).unwrap().into()
                } else {
                    bound.clone()
                }
            };

            let keys =
                KeyRange { start: bound(&region.range.start), end: bound(&region.range.end) };
            for first in 0..=u8::MAX {
                let range = KeyRange::new(vec![first], key::prefix_end(&[first])).intersect(&keys);
                for version in VERSIONS.into_iter().filter(|_| !range.is_empty()) {
                    let context = context(&region, version);
                    // An API v1 cluster holds either raw or transactional data.
                    let may_be_raw = !self.is_encoded || version == ApiVersion::V2;
                    if may_be_raw && self.read_raw(&context, &range, &mut found).await? {
                        break;
                    }
                    if self.is_encoded {
                        self.read_txn(context, &range, &mut found).await?;
                    }
                }
            }
        }
        Some(found)
    }

    /// Adds the raw pairs in `range` to `found`. Returns whether the store accepted the raw scan,
    /// or `None` after a region error.
    async fn read_raw(
        &mut self,
        context: &Option<pb::Context>,
        range: &KeyRange,
        found: &mut Contents,
    ) -> Option<bool> {
        for cf_name in COLUMN_FAMILIES {
            let request = pb::RawScanRequest {
                context: context.clone(),
                start_key: range.start.clone(),
                end_key: range.end.clone(),
                limit: 1000,
                cf: cf_name.to_owned(),
                ..Default::default()
            };
            let Ok(response) = self.store.raw_scan(request).await else { return Some(false) };
            let response = response.into_inner();
            if response.kvs.iter().any(|kv| kv.error.is_some()) {
                return Some(false);
            }
            if response.region_error.is_some() {
                return None;
            }

            for pb::KvPair { key, value, .. } in response.kvs {
                let context = context.clone();
                let cf = cf_name.to_owned();
                let request = pb::RawGetKeyTtlRequest { context, key: key.clone(), cf };
                let ttl = self.store.raw_get_key_ttl(request).await.unwrap().into_inner().ttl;
                found.insert((cf_name, key), (value, (ttl + HOUR / 2) / HOUR));
            }
        }
        Some(true)
    }

    async fn read_txn(
        &mut self,
        context: Option<pb::Context>,
        range: &KeyRange,
        found: &mut Contents,
    ) -> Option<()> {
        let request = pb::ScanRequest {
            context,
            start_key: range.start.clone(),
            end_key: range.end.clone(),
            limit: 1000,
            version: self.client.timestamp().await.unwrap().0,
            ..Default::default()
        };

        let Ok(response) = self.store.kv_scan(request).await else { return Some(()) };
        let pb::ScanResponse { region_error, pairs, .. } = response.into_inner();
        let pairs = pairs.into_iter().filter(|pair| pair.error.is_none());
        found.extend(pairs.map(|pair| ((TXN, pair.key), (pair.value, 0))));
        region_error.is_none().then_some(())
    }
}

pub(crate) fn context(region: &Region, version: ApiVersion) -> Option<pb::Context> {
    Some(pb::Context {
        region_id: region.id.0,
        region_epoch: Some(epoch_to_proto(region.epoch)),
        peer: Some(peer_to_proto(&region.peers[0])),
        api_version: version.into(),
        ..Default::default()
    })
}

fn pick<T: Copy>(rng: &mut Rng, from: &[T]) -> T {
    from[rng.u64() as usize % from.len()]
}

/// The keyspace IDs to use. The test creates a named keyspace for only some of these IDs, but
/// writes keys under all of them.
const KEYSPACE_IDS: [u32; 6] = [0, 1, 2, 255, 0x01_0000, 0xff_ffff];

fn random_key(rng: &mut Rng) -> Bytes {
    let any = rng.u64() as u8;
    let mut key = vec![pick(rng, &[b'm', b't', b'x', b'x', b'r', b'r', any])];
    key.extend(&pick(rng, &KEYSPACE_IDS).to_be_bytes()[1..]);
    key.extend(rng.u64().to_be_bytes());
    key.truncate(pick(rng, &[1, 3, 4, 5, 8, 12, 12, 12]));
    key.into()
}

async fn create_random_keyspaces(rng: &mut Rng, client: &Client) {
    for id in &KEYSPACE_IDS[1..] {
        let mut keyspace = Keyspace::new(*id, format!("tenant-{id}"));
        keyspace.state = KeyspaceState::from_byte(pick(rng, &[0, 0, 1, 2, 3])).unwrap();
        keyspace.config.insert("owner".to_owned(), rng.u64().to_string());
        if pick(rng, &[true, true, false]) {
            client.create_keyspace(&keyspace).await.unwrap();
        }
    }
}

async fn round_trip(seed: u64) {
    let rng = &mut Rng::new(seed);
    let raw = &COLUMN_FAMILIES[..];
    let (api, cf_names) = match seed % 6 {
        0 => (ApiMode::V1, &[TXN][..]),
        1 => (ApiMode::V1, raw),
        2 => (ApiMode::V1Ttl, raw),
        _ => (ApiMode::V2, &[TXN, TXN, TXN, "default", "lock", "write"][..]),
    };
    let is_encoded = cf_names.contains(&TXN);
    let mut source = TestCluster::start(api, is_encoded).await;
    if api == ApiMode::V2 {
        create_random_keyspaces(rng, &source.client).await;
    }

    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let mut written = Contents::new();
    for number in 0..200 {
        let cf_name = pick(rng, cf_names);
        let key = random_key(rng);
        let has_ttl = api != ApiMode::V1 && cf_name != TXN;
        let hours = if has_ttl { pick(rng, &[0, 0, 2, 50]) } else { 0 };
        let value = Bytes::from(rng.u64().to_string());
        if source.put(cf_name, &key, &value, hours).await {
            written.insert((cf_name, key), (value, hours));
        }
        // With an odd seed, take an early backup, so that the final backup is incremental.
        if number == 150 && seed % 2 == 1 {
            tinykv(&source.cluster, &["backup", dir]);
        }
    }

    source.split_at(&(0..rng.u64() % 6).map(|_| random_key(rng)).collect::<Vec<_>>()).await;
    assert!(written.len() > 30, "seed {seed}: the store accepted only {} keys", written.len());
    assert_eq!(
        source.contents().await,
        written,
        "seed {seed}: source contents differ from the written keys"
    );

    tinykv(&source.cluster, &["backup", dir]);
    let mut restored = TestCluster::start(api, is_encoded).await;
    tinykv(&restored.cluster, &["restore", dir]);
    assert_eq!(
        restored.contents().await,
        written,
        "seed {seed}: restored contents differ from the written keys"
    );
    let keyspaces = source.client.keyspaces().await.unwrap();
    assert_eq!(restored.client.keyspaces().await.unwrap(), keyspaces, "seed {seed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_backup_equals_source() {
    let seeds = std::env::var("TINYKV_BACKUP_SEEDS").map_or(6, |count| count.parse().unwrap());
    for seed in 0..seeds {
        round_trip(seed).await;
    }
}
