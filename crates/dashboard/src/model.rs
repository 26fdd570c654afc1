//! The data that the pages show, and the [`Source`] that provides the data.
//!
//! All strings are plain text, which the templates escape. Keys in strings are formatted as the
//! command line prints them. Times are milliseconds since the Unix epoch. `None` means that a value
//! is unknown.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
pub use health::{
    Rebalancing, RegionHealth,
    workload::{Cell, Table},
};
use serde::Serialize;

/// The result of reading from a [`Source`]. A page shows the error in place of its content.
pub type Result<T> = std::result::Result<T, Problem>;

/// A value with its age and its gaps.
#[derive(Clone, Debug, Default)]
pub struct Reading<T> {
    /// The value.
    pub value: T,
    /// The time since its collection started.
    pub age_ms: u64,
    /// The reasons why the value is incomplete, such as an unreachable store.
    pub gaps: Vec<Problem>,
}

/// Provides the state of one cluster.
///
/// Every open page calls [`Source::summary`] and one or two other methods every two seconds. Each
/// method must return within a few seconds, even if the cluster has lost its quorum.
#[async_trait]
pub trait Source: Send + Sync {
    /// Returns the cluster's health. A failure to evaluate the health is one of the problems.
    async fn summary(&self) -> Summary;
    /// Returns the samples of the last `span_ms`, oldest first.
    async fn history(&self, span_ms: u64) -> Vec<Sample>;
    /// Returns the load of each node in the last `span_ms`.
    async fn node_history(&self, span_ms: u64) -> NodeHistory;
    /// Returns the stores and the scheduler members.
    async fn nodes(&self) -> Result<Reading<Nodes>>;
    /// Returns all regions.
    async fn regions(&self) -> Result<Reading<Arc<Regions>>>;
    /// Returns the name and the description of each placement rule for a region's start key.
    async fn rules_at(&self, start: &[u8]) -> Result<Vec<(String, String)>>;
    /// Converts a key that a user typed to the encoding of region boundaries. `keyspace` is a name
    /// or an ID, or is empty. The result has one entry for each key mode that the cluster may hold.
    /// A key that a page has shown with its keyspace or its table has only one.
    async fn encode_key(&self, key: &str, keyspace: &str) -> Result<Vec<Bytes>>;
    /// Returns the recent traffic by key range and time.
    async fn heatmap(&self, metric: Metric) -> Result<Reading<Heatmap>>;
    /// Returns the old locks, the lock waits and the safe points.
    async fn transactions(&self) -> Result<Reading<Transactions>>;
    /// Returns the busiest and the most contended keys, and the other tables of `tinykv top`.
    async fn top(&self) -> Result<Reading<Vec<Table>>>;
    /// Returns the space below a prefix so far. The scan continues while this method is called.
    async fn space(&self, prefix: &str, keyspace: &str, visit: Visit) -> Result<Space>;
    /// Returns the operators that are running.
    async fn operators(&self) -> Result<Vec<Operator>>;
    /// Returns the recent events.
    async fn events(&self) -> Events;
    /// Returns the settings that are in effect on this scheduler.
    async fn settings(&self) -> Vec<Setting>;
}

/// Why a page is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visit {
    /// The user has opened or reloaded the page.
    Open,
    /// An open page updates itself.
    Refresh,
}

/// Something that is wrong, with its fix.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Problem {
    /// What is wrong. Commands are in backticks.
    pub message: String,
    /// What the operator can do. Commands are in backticks.
    pub remedy: Option<String>,
}

impl From<health::Finding> for Problem {
    fn from(finding: health::Finding) -> Problem {
        Problem { message: finding.message, remedy: finding.remedy }
    }
}

/// The cluster's health and size.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The current time.
    pub now_ms: u64,
    /// The age of the health and the sizes, or `None` if they have not been collected.
    pub age_ms: Option<u64>,
    /// The time of the oldest sample of the history.
    pub history_start_ms: Option<u64>,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The advertised address of the scheduler that serves the page.
    pub served_by: String,
    /// The name of the API mode.
    pub api_mode: String,
    /// The kinds of key that the cluster holds.
    pub key_mode: String,
    /// Whether the cluster has keyspaces.
    pub has_keyspaces: bool,
    /// The conditions that make the cluster unhealthy.
    pub problems: Vec<Problem>,
    /// The conditions that are unavoidable or temporary.
    pub notes: Vec<Problem>,
    /// The progress of the replicas that are moving, if any.
    pub rebalancing: Option<Rebalancing>,
    /// The sizes, or `None` if the scheduler group does not respond.
    pub totals: Option<Totals>,
}

/// The size of a cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// The stores, without tombstones.
    pub stores: usize,
    /// The stores that serve requests.
    pub stores_up: usize,
    /// The scheduler members.
    pub schedulers: usize,
    /// The scheduler members that respond.
    pub schedulers_up: usize,
    /// The regions.
    pub regions: usize,
    /// The regions without a leader or a quorum.
    pub unavailable: usize,
    /// The regions with fewer live replicas than expected.
    pub under_replicated: usize,
    /// The disk space that the stores use.
    pub used_bytes: u64,
    /// The stores that `used_bytes` lacks, because they have not reported to this leader.
    pub unsized_stores: usize,
    /// The cluster's feature level.
    pub level: u32,
}

/// The cluster's traffic since the previous sample. A latency is `None` if there was no request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Sample {
    /// The end of the interval.
    pub at_ms: u64,
    /// Read requests per second.
    pub reads: f64,
    /// Write requests per second.
    pub writes: f64,
    /// The median read latency.
    pub read_p50_ms: Option<f64>,
    /// The 99th percentile of the read latency.
    pub read_p99_ms: Option<f64>,
    /// The median write latency.
    pub write_p50_ms: Option<f64>,
    /// The 99th percentile of the write latency.
    pub write_p99_ms: Option<f64>,
    /// Region errors per second. Clients retry these errors.
    pub region_errors: f64,
    /// Other failed requests per second, such as write conflicts.
    pub other_errors: f64,
    /// The number of regions.
    pub regions: Option<u64>,
    /// The stores that the rates cover.
    pub sampled_stores: usize,
    /// The stores that the rates lack, because they did not respond.
    pub missing_stores: usize,
}

/// The load of each node over time.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct NodeHistory {
    /// The times of the samples, oldest first.
    pub times_ms: Vec<u64>,
    /// The series of each store, by store ID.
    pub stores: BTreeMap<u64, NodeSeries>,
    /// The series of each scheduler member, by member ID.
    pub schedulers: BTreeMap<u64, NodeSeries>,
    /// The times at which stores have joined or left, oldest first.
    pub changes: Vec<StoreChange>,
}

/// The stores that have joined or left between two samples.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StoreChange {
    /// The time of the later sample.
    pub at_ms: u64,
    /// The IDs of the new stores.
    pub joined: Vec<u64>,
    /// The IDs of the stores that have become tombstones.
    pub removed: Vec<u64>,
}

/// A node's value at each time of a [`NodeHistory`], by the name of the metric.
pub type NodeSeries = BTreeMap<&'static str, Vec<Option<f32>>>;

/// How much attention something needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Healthy.
    #[default]
    Good,
    /// Neither healthy nor unhealthy, such as a tombstone store or a split.
    Neutral,
    /// Degraded.
    Warning,
    /// Failed.
    Critical,
}

/// The nodes of a cluster, each kind in order of ID.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    /// The stores.
    pub stores: Vec<Store>,
    /// The scheduler members.
    pub schedulers: Vec<Scheduler>,
}

/// A store.
#[derive(Clone, Debug, Default)]
pub struct Store {
    /// The store ID.
    pub id: u64,
    /// The advertised address.
    pub address: String,
    /// The state: up, busy, unreachable, disconnected, down, decommissioning or tombstone.
    pub state: String,
    /// The severity of the state.
    pub severity: Severity,
    /// The labels, as names and values.
    pub labels: Vec<(String, String)>,
    /// The label by which stores are grouped, as `key=value`.
    pub zone: Option<String>,
    /// The version of the binary.
    pub version: String,
    /// The number of replicas.
    pub replicas: usize,
    /// The number of region leaders.
    pub leaders: usize,
    /// The disk space that the store's engine and Raft log use.
    pub used_bytes: u64,
    /// The free space of the disk.
    pub available_bytes: u64,
    /// The size of the disk, or 0 if unknown.
    pub capacity_bytes: u64,
    /// The memory that the process uses.
    pub memory_used_bytes: u64,
    /// The memory that the process may use, or 0 if unknown.
    pub memory_total_bytes: u64,
    /// Requests per second.
    pub requests: Option<f64>,
    /// The disk's speed as a percentage of its peers', if the store is slow or limits writes.
    pub disk_speed_percent: Option<u64>,
    /// The 99th percentile of the recent Raft log fsync latency.
    pub fsync_p99_ms: Option<f64>,
    /// The time of the last heartbeat.
    pub heartbeat_ms: Option<u64>,
    /// The time since the node started.
    pub uptime_ms: Option<u64>,
    /// The number of CPU cores that the process keeps busy.
    pub cpu_cores: Option<f64>,
    /// The expiry of the store's certificate.
    pub certificate: Option<Certificate>,
}

/// A scheduler member.
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    /// The member ID.
    pub id: u64,
    /// The member name.
    pub name: String,
    /// The advertised address.
    pub address: String,
    /// The version of the binary, or an empty string if it is unknown.
    pub version: String,
    /// The state: leader, follower, learner or unreachable.
    pub state: String,
    /// The severity of the state.
    pub severity: Severity,
    /// The time since the node started.
    pub uptime_ms: Option<u64>,
    /// The number of CPU cores that the process keeps busy.
    pub cpu_cores: Option<f64>,
    /// The memory that the process uses.
    pub memory_used_bytes: Option<u64>,
    /// The expiry of the member's certificate.
    pub certificate: Option<Certificate>,
}

/// The expiry of a certificate.
#[derive(Clone, Copy, Debug, Default)]
pub struct Certificate {
    /// When the certificate expires.
    pub expires_ms: u64,
    /// How urgently the certificate needs to be renewed.
    pub severity: Severity,
}

/// All regions of a cluster.
pub struct Regions {
    /// The regions in key order.
    pub regions: Vec<Region>,
    /// The IDs of the stores, without tombstones, ordered by zone and then by ID.
    pub stores: Vec<u64>,
    /// The [zone](Store::zone) of each store that has one.
    pub zones: BTreeMap<u64, String>,
    /// Formats a region boundary that is not empty.
    pub format_key: Box<KeyFormatter>,
    /// Like `format_key`, but never cuts the key.
    pub format_whole_key: Box<KeyFormatter>,
}

/// Formats a region boundary.
pub type KeyFormatter = dyn Fn(&[u8]) -> String + Send + Sync;

/// A region.
#[derive(Clone, Debug, Default)]
pub struct Region {
    /// The region ID.
    pub id: u64,
    /// The first boundary.
    pub start: Bytes,
    /// The boundary after the last key. Empty for the last region.
    pub end: Bytes,
    /// The epoch's count of splits and merges.
    pub version: u64,
    /// The epoch's count of conf changes.
    pub conf_version: u64,
    /// The ID of the leader's store.
    pub leader: Option<u64>,
    /// The replicas.
    pub replicas: Vec<Replica>,
    /// The conditions that [`Totals`] and `tinykv status` count.
    pub health: RegionHealth,
    /// The approximate size. As in heartbeats, 0 means unknown and 1 means empty.
    pub size_bytes: u64,
    /// The approximate number of keys.
    pub keys: u64,
    /// Bytes read per second.
    pub read_bytes: u64,
    /// Bytes written per second.
    pub written_bytes: u64,
}

/// A replica of a region.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replica {
    /// The peer ID.
    pub id: u64,
    /// The store ID.
    pub store: u64,
    /// Whether the replica does not vote.
    pub is_learner: bool,
    /// Whether the replica's log lags behind the leader's.
    pub is_pending: bool,
    /// Whether the replica or its store does not respond.
    pub is_down: bool,
}

/// The quantity that a heatmap shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Bytes read per second.
    ReadBytes,
    /// Bytes written per second.
    WrittenBytes,
    /// Keys read per second.
    ReadKeys,
    /// Keys written per second.
    WrittenKeys,
}

/// Traffic by key range and time, with at most 256 rows and 360 columns.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Heatmap {
    /// The formatted start key of each row, in key order. The first key is empty.
    pub starts: Vec<String>,
    /// The ID of the region that contains the start key of each row now, or 0 if unknown.
    pub regions: Vec<u64>,
    /// The end of each column's interval, oldest first.
    pub times_ms: Vec<u64>,
    /// The rate per second, indexed by column and then by row.
    pub columns: Vec<Vec<u64>>,
}

/// The state of transactions and garbage collection.
#[derive(Clone, Debug, Default)]
pub struct Transactions {
    /// The lock holders and their waiters.
    pub tables: Vec<Table>,
    /// The edges of the wait-for graph. At most 200.
    pub waits: Vec<Wait>,
    /// The safe points.
    pub safe_points: Vec<SafePoint>,
    /// Everything that can hold the safe points back, oldest first.
    pub holders: Vec<SafePointHolder>,
    /// One sentence that says what advances the safe points, or that nothing does.
    pub collector: String,
}

/// The result of a scan of the space by prefix.
#[derive(Clone, Debug, Default)]
pub struct Space {
    /// When the scan started.
    pub started_ms: u64,
    /// Whether the scan continues.
    pub is_running: bool,
    /// The prefixes so far, or `None` before the first page of keys.
    pub table: Option<Table>,
    /// The reason why the result is incomplete.
    pub gap: Option<Problem>,
}

/// A transaction that waits for another transaction's lock.
#[derive(Clone, Debug, Default)]
pub struct Wait {
    /// The start timestamp of the waiting transaction.
    pub waiter_ts: u64,
    /// The start timestamp of the transaction that holds the lock.
    pub holder_ts: u64,
    /// The locked key.
    pub key: String,
}

/// A safe point.
#[derive(Clone, Debug, Default)]
pub struct SafePoint {
    /// The name, such as "GC safe point".
    pub name: String,
    /// The timestamp, or 0 if the safe point has never advanced.
    pub ts: u64,
    /// The time of the timestamp.
    pub at_ms: u64,
}

/// A GC barrier or an open transaction that retains old versions.
#[derive(Clone, Debug, Default)]
pub struct SafePointHolder {
    /// The name of the barrier.
    pub name: String,
    /// The kind of holder, such as "backup" or "open transactions".
    pub kind: String,
    /// The oldest timestamp that the holder retains.
    pub ts: u64,
    /// The time of the timestamp.
    pub at_ms: u64,
    /// When the holder expires, or `None` if it never does.
    pub expires_ms: Option<u64>,
    /// Whether this holder stops the safe points from advancing now.
    pub is_blocking: bool,
}

/// A running operator.
#[derive(Clone, Debug, Default)]
pub struct Operator {
    /// The region that the operator changes.
    pub region: u64,
    /// Why the operator exists, such as "balancing the leaders".
    pub name: String,
    /// When the operator was created.
    pub created_ms: u64,
    /// The steps.
    pub steps: Vec<String>,
    /// The number of finished steps.
    pub finished_steps: usize,
}

/// The events that a scheduler member remembers.
#[derive(Clone, Debug, Default)]
pub struct Events {
    /// The events, newest first.
    pub events: Vec<Event>,
    /// The topics that have reached their limit, each with the time of its oldest remaining event.
    pub cut_topics: Vec<(Topic, u64)>,
}

/// Something that happened in the cluster.
#[derive(Clone, Debug)]
pub struct Event {
    /// Identifies the event, and orders the events of one millisecond.
    pub id: u64,
    /// When the event happened.
    pub at_ms: u64,
    /// What the event concerns.
    pub topic: Topic,
    /// How much attention the event needs.
    pub severity: Severity,
    /// The description, such as "region 4 split at user/17".
    pub message: String,
    /// The region that the event concerns.
    pub region: Option<u64>,
}

/// What an event concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// An operator started, finished, timed out or was cancelled.
    Operator,
    /// A region split, merged or elected a leader.
    Region,
    /// A store joined, restarted or changed its state.
    Store,
    /// The scheduler group changed its leader or members, or a setting changed.
    Scheduler,
}

/// A setting.
#[derive(Clone, Debug, Default)]
pub struct Setting {
    /// The full name, `section.key`.
    pub name: String,
    /// The value that is in effect.
    pub value: String,
    /// Where the value comes from, such as a file, a flag or the HTTP API.
    pub origin: String,
    /// Whether the value is the default.
    pub is_default: bool,
    /// The documentation. Code is in backticks.
    pub description: String,
}
