//! The requests that a noisy neighbor sends. Each one has the maximum size that the limits allow.
//!
//! All neighbors read the same data, which [`Neighbor::load_shared_data`] writes once. Each
//! neighbor writes only to its own keys, and its writes do not accumulate: locks are released, and
//! pairs are overwritten by the next request. Only region splits are permanent.

use std::time::Duration;

use bench::OpError;
use bytes::Bytes;
use client::{Client, KeyLayout, dial::Dialer};
use proto::{coprocessor, kvrpcpb, tipb};
use types::limits::{self, VALUE_BYTES_MAX};

use crate::passthrough::{Expected, Passthrough, RpcSpec};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of small pairs in a maximum-size request. Including lock and write records, a
/// transaction of this size nearly fills a maximum-size Raft entry.
const PAIRS: usize = 40_000;

/// The value size of a small pair.
const PAIR_BYTES: usize = 128;

/// The number of large values in a batch get.
const VALUES: usize = 16;

/// The number of ranges in a maximum-size batch scan.
const RANGES: usize = 100;

/// The MySQL type code for VARCHAR.
const VARCHAR: i32 = 15;

/// The ID of the table that holds the shared rows, and the ID of its only column.
const TABLE: i64 = 1;
const COLUMN: u8 = 2;

/// The lock TTL. Each neighbor releases its own locks, so they should never expire.
const LOCK_TTL_MS: u64 = 60_000;

/// A kind of request that a neighbor sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    RawPut,
    RawBatchPut,
    RawGet,
    RawBatchGet,
    RawScan,
    RawBatchScan,
    RawDeleteRange,
    Prewrite,
    Commit,
    Rollback,
    KvGet,
    KvBatchGet,
    KvScan,
    ResolveLock,
    ScanLock,
    PessimisticLock,
    Coprocessor,
    SplitRegion,
}

impl Kind {
    pub(super) const ALL: [Kind; 18] = [
        Kind::RawPut,
        Kind::RawBatchPut,
        Kind::RawGet,
        Kind::RawBatchGet,
        Kind::RawScan,
        Kind::RawBatchScan,
        Kind::RawDeleteRange,
        Kind::Prewrite,
        Kind::Commit,
        Kind::Rollback,
        Kind::KvGet,
        Kind::KvBatchGet,
        Kind::KvScan,
        Kind::ResolveLock,
        Kind::ScanLock,
        Kind::PessimisticLock,
        Kind::Coprocessor,
        Kind::SplitRegion,
    ];
}

/// A client that sends maximum-size requests.
#[derive(Clone, Debug)]
pub(super) struct Neighbor {
    client: Client,
    raw: Passthrough,
    txn: Passthrough,
    /// The neighbor's index, which keeps its keys distinct from those of other neighbors.
    pub(super) number: usize,
    /// Random bytes that values are sliced from.
    random: Bytes,
}

const fn rpc_spec(path: &'static str, expected: Expected) -> RpcSpec {
    RpcSpec { path, expected }
}

impl Neighbor {
    /// Connects `count` neighbors, each with its own connection.
    pub(super) async fn connect(endpoint: &str, count: usize) -> anyhow::Result<Vec<Neighbor>> {
        let client = Client::connect([endpoint], client::Options::default()).await?;
        let store = client.stores().await?.remove(0);
        let dialer = Dialer::to_store(&store.address, CONNECT_TIMEOUT, client.security())?;
        let connect =
            |layout| Passthrough { client: client.clone(), layout, channel: dialer.connect_lazy() };

        let mut rng = fastrand::Rng::with_seed(1);
        let random: Bytes = (0..VALUE_BYTES_MAX).map(|_| rng.u8(..)).collect();
        let neighbor = |number| Neighbor {
            client: client.clone(),
            raw: connect(client.layout()),
            txn: connect(client.txn_layout()),
            number,
            random: random.clone(),
        };
        Ok((0..count).map(neighbor).collect())
    }

    /// Writes the data that all neighbors read.
    pub(super) async fn load_shared_data(&self) -> Result<(), OpError> {
        self.put_pairs(b"stock").await?;
        let rows = (0..PAIRS).map(|row| (self.row_key(row), self.row())).collect();
        self.write_txn(rows).await?;
        for number in 0..VALUES {
            self.put(large_key(self.client.layout(), number), self.random.clone()).await?;
            let key = large_key(self.client.txn_layout(), number);
            self.write_txn(vec![(key, self.random.clone())]).await?;
        }
        Ok(())
    }

    /// Sends one request of the given kind, along with any setup and cleanup requests.
    pub(super) async fn send(&self, kind: Kind) -> Result<(), OpError> {
        match kind {
            Kind::RawPut => {
                let key = self.key(self.client.layout(), b"put", 0);
                self.put(key, self.random.clone()).await
            }
            Kind::RawBatchPut => self.put_pairs(&self.private_prefix(b"batch")).await,
            Kind::RawGet => self.raw_get().await,
            Kind::RawBatchGet => self.raw_batch_get().await,
            Kind::RawScan => self.raw_scan().await,
            Kind::RawBatchScan => self.raw_batch_scan().await,
            Kind::RawDeleteRange => self.raw_delete_range().await,
            Kind::KvGet => self.kv_get().await,
            Kind::KvBatchGet => self.kv_batch_get().await,
            Kind::KvScan => self.kv_scan().await,
            Kind::Coprocessor => self.scan_rows().await,
            Kind::SplitRegion => self.split(limits::SPLIT_REGIONS_MAX as usize).await,
            Kind::Prewrite
            | Kind::Commit
            | Kind::Rollback
            | Kind::ResolveLock
            | Kind::ScanLock
            | Kind::PessimisticLock => self.lock(kind).await,
        }
    }

    async fn raw_get(&self) -> Result<(), OpError> {
        let key = large_key(self.client.layout(), 0);
        let rpc = "/tikvpb.Tikv/RawGet";
        let get =
            |context| kvrpcpb::RawGetRequest { context, key: key.clone(), ..Default::default() };
        self.raw.call(rpc_spec(rpc, Expected::Found(VALUE_BYTES_MAX)), &key, get).await
    }

    async fn raw_batch_get(&self) -> Result<(), OpError> {
        let keys = large_keys(self.client.layout());
        let rpc = rpc_spec("/tikvpb.Tikv/RawBatchGet", Expected::Found(VALUES * VALUE_BYTES_MAX));
        let get = |context| kvrpcpb::RawBatchGetRequest {
            context,
            keys: keys.clone(),
            ..Default::default()
        };
        self.raw.call(rpc, &keys[0], get).await
    }

    async fn raw_scan(&self) -> Result<(), OpError> {
        let start_key = self.pair_key(b"stock", 0);
        let rpc = rpc_spec("/tikvpb.Tikv/RawScan", Expected::Found(PAIRS * PAIR_BYTES));
        let scan = |context| kvrpcpb::RawScanRequest {
            context,
            start_key: start_key.clone(),
            end_key: self.pair_key(b"stock", PAIRS),
            limit: u32::MAX,
            ..Default::default()
        };
        self.raw.call(rpc, &start_key, scan).await
    }

    async fn raw_batch_scan(&self) -> Result<(), OpError> {
        let pairs_per_range = PAIRS / RANGES;
        let range = |number| kvrpcpb::KeyRange {
            start_key: self.pair_key(b"stock", number * pairs_per_range),
            end_key: self.pair_key(b"stock", (number + 1) * pairs_per_range),
        };
        let found = Expected::Found(PAIRS * PAIR_BYTES);
        let scan = |context| kvrpcpb::RawBatchScanRequest {
            context,
            ranges: (0..RANGES).map(range).collect(),
            each_limit: pairs_per_range as u32,
            ..Default::default()
        };
        let start = self.pair_key(b"stock", 0);
        self.raw.call(rpc_spec("/tikvpb.Tikv/RawBatchScan", found), &start, scan).await
    }

    async fn raw_delete_range(&self) -> Result<(), OpError> {
        let name = self.private_prefix(b"range");
        self.put_pairs(&name).await?;
        let start_key = self.pair_key(&name, 0);
        let delete = |context| kvrpcpb::RawDeleteRangeRequest {
            context,
            start_key: start_key.clone(),
            end_key: self.pair_key(&name, PAIRS),
            ..Default::default()
        };
        let rpc = rpc_spec("/tikvpb.Tikv/RawDeleteRange", Expected::NoError);
        self.raw.call(rpc, &start_key, delete).await
    }

    async fn kv_get(&self) -> Result<(), OpError> {
        let key = large_key(self.client.txn_layout(), 0);
        let version = self.now().await?;
        let get = |context| kvrpcpb::GetRequest {
            context,
            key: key.clone(),
            version,
            ..Default::default()
        };
        self.txn
            .call(rpc_spec("/tikvpb.Tikv/KvGet", Expected::Found(VALUE_BYTES_MAX)), &key, get)
            .await
    }

    async fn kv_batch_get(&self) -> Result<(), OpError> {
        let keys = large_keys(self.client.txn_layout());
        let version = self.now().await?;
        let rpc = rpc_spec("/tikvpb.Tikv/KvBatchGet", Expected::Found(VALUES * VALUE_BYTES_MAX));
        let get = |context| kvrpcpb::BatchGetRequest {
            context,
            keys: keys.clone(),
            version,
            ..Default::default()
        };
        self.txn.call(rpc, &keys[0], get).await
    }

    async fn kv_scan(&self) -> Result<(), OpError> {
        let start_key = self.row_key(0);
        let version = self.now().await?;
        let rpc = rpc_spec("/tikvpb.Tikv/KvScan", Expected::Found(PAIRS * PAIR_BYTES));
        let scan = |context| kvrpcpb::ScanRequest {
            context,
            start_key: start_key.clone(),
            end_key: self.row_key(PAIRS),
            limit: u32::MAX,
            version,
            ..Default::default()
        };
        self.txn.call(rpc, &start_key, scan).await
    }

    /// Locks keys and then releases the locks, with requests that include one of the given kind.
    async fn lock(&self, kind: Kind) -> Result<(), OpError> {
        let layout = self.client.txn_layout();
        let keys: Vec<Bytes> = (0..PAIRS).map(|pair| self.key(layout, b"lock", pair)).collect();
        let start = self.now().await?;

        if kind == Kind::PessimisticLock {
            self.lock_pessimistically(&keys, start).await?;
            let rpc = rpc_spec("/tikvpb.Tikv/KVPessimisticRollback", Expected::NoError);
            let release = |context| kvrpcpb::PessimisticRollbackRequest {
                context,
                start_version: start,
                for_update_ts: start,
                keys: keys.clone(),
            };
            return self.txn.call(rpc, &keys[0], release).await;
        }

        let value = self.random.slice(..PAIR_BYTES);
        let writes: Vec<_> = keys.iter().map(|key| (key.clone(), value.clone())).collect();
        self.prewrite(&writes, start).await?;

        match kind {
            Kind::Commit => self.commit(&keys, start).await,
            Kind::ResolveLock => {
                let rpc = rpc_spec("/tikvpb.Tikv/KvResolveLock", Expected::NoError);
                let release = |context| kvrpcpb::ResolveLockRequest {
                    context,
                    start_version: start,
                    ..Default::default()
                };
                self.txn.call(rpc, &keys[0], release).await
            }
            _ => {
                if kind == Kind::ScanLock {
                    self.scan_locks(&keys, start).await?;
                }
                let rpc = rpc_spec("/tikvpb.Tikv/KvBatchRollback", Expected::NoError);
                let release = |context| kvrpcpb::BatchRollbackRequest {
                    context,
                    start_version: start,
                    keys: keys.clone(),
                    ..Default::default()
                };
                self.txn.call(rpc, &keys[0], release).await
            }
        }
    }

    async fn scan_locks(&self, keys: &[Bytes], version: u64) -> Result<(), OpError> {
        let found = Expected::Found(keys.len() * keys[0].len());
        let end_key = types::key::successor(keys.last().unwrap_or(&keys[0]));
        let scan = |context| kvrpcpb::ScanLockRequest {
            context,
            max_version: version,
            start_key: keys[0].clone(),
            end_key: end_key.clone(),
            limit: 0,
        };
        self.txn.call(rpc_spec("/tikvpb.Tikv/KvScanLock", found), &keys[0], scan).await
    }

    async fn lock_pessimistically(&self, keys: &[Bytes], start: u64) -> Result<(), OpError> {
        let mutation = |key: &Bytes| kvrpcpb::Mutation {
            op: kvrpcpb::Op::PessimisticLock.into(),
            key: key.clone(),
            ..Default::default()
        };
        let lock = |context| kvrpcpb::PessimisticLockRequest {
            context,
            mutations: keys.iter().map(mutation).collect(),
            primary_lock: keys[0].clone(),
            start_version: start,
            lock_ttl: LOCK_TTL_MS,
            for_update_ts: start,
            ..Default::default()
        };
        let rpc = rpc_spec("/tikvpb.Tikv/KvPessimisticLock", Expected::NoError);
        self.txn.call(rpc, &keys[0], lock).await
    }

    async fn prewrite(&self, writes: &[(Bytes, Bytes)], start: u64) -> Result<(), OpError> {
        let mutation = |(key, value): &(Bytes, Bytes)| kvrpcpb::Mutation {
            op: kvrpcpb::Op::Put.into(),
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        let primary = &writes[0].0;
        let prewrite = |context| kvrpcpb::PrewriteRequest {
            context,
            mutations: writes.iter().map(mutation).collect(),
            primary_lock: primary.clone(),
            start_version: start,
            lock_ttl: LOCK_TTL_MS,
            txn_size: writes.len() as u64,
            ..Default::default()
        };

        self.txn
            .call(rpc_spec("/tikvpb.Tikv/KvPrewrite", Expected::NoError), primary, prewrite)
            .await
    }

    async fn commit(&self, keys: &[Bytes], start: u64) -> Result<(), OpError> {
        let end = self.now().await?;
        let commit = |context| kvrpcpb::CommitRequest {
            context,
            start_version: start,
            keys: keys.to_vec(),
            commit_version: end,
            ..Default::default()
        };
        self.txn.call(rpc_spec("/tikvpb.Tikv/KvCommit", Expected::NoError), &keys[0], commit).await
    }

    async fn write_txn(&self, writes: Vec<(Bytes, Bytes)>) -> Result<(), OpError> {
        let start = self.now().await?;
        self.prewrite(&writes, start).await?;
        let keys: Vec<Bytes> = writes.into_iter().map(|(key, _)| key).collect();
        self.commit(&keys, start).await
    }

    /// Scans the shared table through the coprocessor.
    async fn scan_rows(&self) -> Result<(), OpError> {
        let column = tipb::ColumnInfo {
            column_id: Some(i64::from(COLUMN)),
            tp: Some(VARCHAR),
            ..Default::default()
        };
        let scan =
            tipb::TableScan { table_id: Some(TABLE), columns: vec![column], ..Default::default() };
        let scan = tipb::Executor {
            tp: Some(tipb::ExecType::TypeTableScan.into()),
            tbl_scan: Some(scan),
            ..Default::default()
        };
        let plan = tipb::DagRequest {
            executors: vec![scan],
            output_offsets: vec![0],
            ..Default::default()
        };

        let start = self.row_key(0);
        let start_ts = self.now().await?;
        let range = coprocessor::KeyRange { start: start.clone(), end: self.row_key(PAIRS) };
        let data = Bytes::from(prost::Message::encode_to_vec(&plan));
        let select = |context| coprocessor::Request {
            context,
            tp: 103,
            data: data.clone(),
            ranges: vec![range.clone()],
            start_ts,
            ..Default::default()
        };

        let found = Expected::Rows(PAIRS * PAIR_BYTES);
        self.txn.call(rpc_spec("/tikvpb.Tikv/Coprocessor", found), &start, select).await
    }

    /// Splits the last region at `count` new split keys, which sort after all earlier split keys.
    async fn split(&self, count: usize) -> Result<(), OpError> {
        let layout = self.client.txn_layout();
        let name = format!("~{:020}", self.now().await?);
        let keys: Vec<Bytes> =
            (0..count).map(|key| layout.request_key(format!("{name}{key:06}").into())).collect();
        let split = |context| kvrpcpb::SplitRegionRequest {
            context,
            split_keys: keys.clone(),
            ..Default::default()
        };
        let found = Expected::Found(keys.len() * keys[0].len());
        self.txn.call(rpc_spec("/tikvpb.Tikv/SplitRegion", found), &keys[0], split).await
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), OpError> {
        let put = |context| kvrpcpb::RawPutRequest {
            context,
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        self.raw.call(rpc_spec("/tikvpb.Tikv/RawPut", Expected::NoError), &key, put).await
    }

    async fn put_pairs(&self, name: &[u8]) -> Result<(), OpError> {
        let pair = |pair| kvrpcpb::KvPair {
            key: self.pair_key(name, pair),
            value: self.random.slice(..PAIR_BYTES),
            ..Default::default()
        };
        let put = |context| kvrpcpb::RawBatchPutRequest {
            context,
            pairs: (0..PAIRS).map(pair).collect(),
            ..Default::default()
        };
        let rpc = rpc_spec("/tikvpb.Tikv/RawBatchPut", Expected::NoError);
        self.raw.call(rpc, &self.pair_key(name, 0), put).await
    }

    async fn now(&self) -> Result<u64, OpError> {
        Ok(self.client.timestamp().await?.0)
    }

    /// Returns a key prefix that is unique to this neighbor.
    fn private_prefix(&self, what: &[u8]) -> Vec<u8> {
        [what, format!("-{:06}", self.number).as_bytes()].concat()
    }

    fn key(&self, layout: KeyLayout, what: &[u8], number: usize) -> Bytes {
        numbered(layout, &self.private_prefix(what), number)
    }

    fn pair_key(&self, name: &[u8], pair: usize) -> Bytes {
        numbered(self.client.layout(), name, pair)
    }

    /// Returns the key of a table row, in TiDB's encoding.
    fn row_key(&self, row: usize) -> Bytes {
        let ordered = |number: i64| (number ^ i64::MIN).to_be_bytes();
        let key = [&b"t"[..], &ordered(TABLE), b"_r", &ordered(row as i64)].concat();
        self.client.txn_layout().request_key(key.into())
    }

    /// Encodes a row with one column. The layout is: version, flags, non-NULL column count (1),
    /// NULL column count (0), column ID, end offset, and value.
    fn row(&self) -> Bytes {
        let [end_low, end_high] = (PAIR_BYTES as u16).to_le_bytes();
        let head = [128, 0, 1, 0, 0, 0, COLUMN, end_low, end_high];
        [&head[..], &self.random[..PAIR_BYTES]].concat().into()
    }
}

fn numbered(layout: KeyLayout, name: &[u8], number: usize) -> Bytes {
    layout.request_key([name, format!("-{number:06}").as_bytes()].concat().into())
}

fn large_key(layout: KeyLayout, number: usize) -> Bytes {
    numbered(layout, b"large", number)
}

fn large_keys(layout: KeyLayout) -> Vec<Bytes> {
    (0..VALUES).map(|number| large_key(layout, number)).collect()
}
