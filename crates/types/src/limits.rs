//! The system's size limits, queue bounds and timeouts, each with its rationale.

use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The maximum size of a user key, equal to TiKV's default `storage.max-key-size`. A memcomparable
/// encoding of this size (9/8 of the key size) plus a timestamp fits within the engines' key limit
/// of 65,535 bytes.
pub const KEY_BYTES_MAX: usize = 8 * KIB;

/// The maximum size of a range bound. It exceeds the key limit for two reasons. A scan resumes at a
/// region boundary, and a boundary can be a memcomparable-encoded key even in raw data. Clients
/// also append a zero byte to a key to get the key's successor.
pub const BOUND_BYTES_MAX: usize = crate::key::encoded_len(KEY_BYTES_MAX) + 1;

/// The maximum size of a value. A put of this size, with its key and framing, fits in one Raft log
/// entry and one message.
pub const VALUE_BYTES_MAX: usize = 8 * MIB - 64 * KIB;

/// The maximum size of a command, and thus of a Raft log entry. It must accommodate the batches of
/// up to 8 MiB that clients send, because clients do not retry a rejected batch.
pub const ENTRY_BYTES_MAX: usize = 12 * MIB;

/// The maximum size of a message that the gRPC servers accept. It fits the largest Raft log entry
/// plus framing.
pub const MESSAGE_BYTES_MAX: usize = 16 * MIB;

/// The maximum size of a BatchCommands message, enough for 128 requests of 2 MiB. Clients pack up
/// to 128 pending requests into one message regardless of the requests' size. Rejecting the message
/// would close the stream and fail every request on the stream.
pub const BATCH_MESSAGE_BYTES_MAX: usize = 256 * MIB;

/// The maximum total size of the values in the response to one command, e.g. the values that a
/// pessimistic lock request returns. It covers a region of 144 MiB that is late to split.
pub const COMMAND_RESPONSE_BYTES_MAX: usize = 192 * MIB;

/// The number of cursor steps that a read may take on its connection's thread before the read moves
/// to the read pool. This many steps cost about as much as four thread switches.
pub const READ_STEPS_INLINE: u64 = 512;

/// How long a read may run on its connection's thread before the read moves to the read pool.
pub const READ_TIME_INLINE: Duration = Duration::from_micros(250);

/// The retry delay suggested to a client whose read was rejected because too many reads were
/// queued. A few of the queued reads will have finished after this delay.
pub const RETRY_READS_AFTER: Duration = Duration::from_millis(100);

/// The timeout for protocol detection and the TLS handshake on a new connection. It allows for
/// intercontinental round trips and a busy CPU.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP/2 stream and connection window for responses. It is large enough to send a 1 MiB scan
/// response and a few other responses without blocking on flow control.
pub const GRPC_WINDOW_BYTES: u32 = 2 * MIB as u32;

/// The HTTP/2 stream window for requests. It bounds the data that is buffered for a request while
/// the request waits for memory quota. The window allows 250 MB/s at a round-trip time of 1 ms.
pub const GRPC_REQUEST_WINDOW_BYTES: u32 = 256 * KIB as u32;

/// The HTTP/2 connection window for requests, equal to 4096 stream windows. Requests that are
/// waiting for memory quota must not exhaust the window. If they did, the requests that hold the
/// quota could not be received, and would never release it.
pub const GRPC_REQUESTS_WINDOW_BYTES: u32 = 4096 * GRPC_REQUEST_WINDOW_BYTES;

/// The maximum size of an HTTP/2 header list. Headers only carry client metadata.
pub const GRPC_HEADER_BYTES_MAX: u32 = 16 * KIB as u32;

/// The number of streams per connection that a client may reset before the server has accepted
/// them. Above this limit, the server assumes a rapid-reset attack and closes the connection. The
/// limit is high because a legitimate client cancels all of its in-flight calls at once if the
/// store pauses for longer than the client's timeout.
pub const GRPC_RESETS_WAITING_MAX: usize = 16 * KIB;

/// The maximum number of writes waiting for the Raft log, across all clients. It allows 64
/// connections with 256 requests each.
pub const WRITES_WAITING_MAX: usize = 16 * KIB;

/// The maximum total size of the writes waiting for the Raft log. A small machine can spare this
/// much memory during a disk stall.
pub const WRITE_BYTES_WAITING_MAX: usize = 64 * MIB;

/// The maximum total size of incoming Raft messages queued for a store's poll thread, enough for a
/// few appends each from several hundred regions. Further messages are dropped, and the region
/// leaders resend them.
pub const RAFT_BYTES_WAITING_MAX: usize = 64 * MIB;

/// The retry delay suggested to clients of a store that is shutting down. The delay gives the store
/// time to restart.
pub const RETRY_STOPPED_AFTER: Duration = Duration::from_secs(1);

/// Leaders reject writes that add data when the free disk space falls below this amount, in
/// addition to the headroom that the engine needs. The reserve is for in-flight writes, a few Raft
/// log segments, and commits and rollbacks.
pub const DISK_RESERVE_BYTES: u64 = 64 * MIB as u64;

/// Compactions pause when the free disk space falls below this amount, so that the remaining space
/// is available for other writes.
pub const DISK_COMPACTION_RESERVE_BYTES: u64 = 48 * MIB as u64;

/// Leaders reject all writes when the free disk space falls below this amount. Between this limit
/// and [`DISK_RESERVE_BYTES`], leaders still accept commits, rollbacks, transaction heartbeats and
/// deletes. The difference is enough for several hundred thousand of these writes, even if no space
/// is freed.
pub const DISK_LAST_RESERVE_BYTES: u64 = 24 * MIB as u64;

/// The maximum size of an engine write batch. Larger batches only add latency.
pub const WRITE_BATCH_BYTES_MAX: usize = 4 * MIB;

/// The maximum number of in-flight commands on one BatchCommands stream. Further commands get a
/// "server is busy" error.
pub const STREAM_COMMANDS_MAX: usize = 16 * KIB;

/// The maximum number of messages on one BatchCommands stream that may wait for memory quota before
/// they are decoded. At this limit, the server stops reading the stream. Small messages are read
/// without a memory permit, so the limit also caps their total size at 4 MiB.
pub const STREAM_MESSAGES_WAITING_MAX: usize = 64;

/// The maximum number of responses in one BatchCommands message. A smaller message is sent if no
/// more responses are queued.
pub const STREAM_RESPONSES_MAX: usize = 256;

/// The size at which no more responses are added to a BatchCommands message.
pub const STREAM_RESPONSE_BYTES_MAX: usize = MIB;

/// The maximum number of timestamps per TSO request, which is one millisecond's worth. The logical
/// part has 18 bits, and logical 0 is never allocated.
pub const TSO_COUNT_MAX: u32 = (1 << 18) - 1;

/// How far ahead of the clock the TSO persists its upper bound.
pub const TSO_WINDOW: Duration = Duration::from_secs(3);

/// How far the TSO may run ahead of the clock under high demand before it rejects requests. The
/// limit equals [`TSO_WINDOW`]. The TSO only gets ahead if it allocates more than 262 million
/// timestamps per second.
pub const TSO_AHEAD_MAX: Duration = TSO_WINDOW;

/// How often the TSO advances its physical time to match the clock.
pub const TSO_UPDATE_INTERVAL: Duration = Duration::from_millis(50);

/// How far ID and TSO recovery resumes above the stores' bounds. It covers the timestamps that were
/// allocated but have reached no store. A store of 0.5.0 accepts timestamps this far ahead.
pub const TS_AHEAD_MAX: Duration = Duration::from_secs(60);

/// The number of IDs that the scheduler reserves with each durable write.
pub const ID_WINDOW: u64 = 1000;

/// The maximum number of ingest uploads that a store receives or holds at a time.
pub const UPLOADS_MAX: usize = 128;

/// The maximum size of one ingest upload. TiDB uploads about one region at a time.
pub const UPLOAD_BYTES_MAX: u64 = 2 << 30;

/// How long a store keeps an upload that makes no progress or is not ingested.
pub const UPLOAD_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// How long a restarted scheduler waits for stores to report the highest IDs and timestamps that
/// they have seen. A live store reconnects within [`TRANSPORT_RETRY_MAX`] and scans its regions in
/// a second or two.
pub const ID_RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of IDs that the scheduler skips if stores may be using IDs that they have not
/// reported. It exceeds the number of IDs allocated between two backups, even if the backups are
/// years apart, and is negligible in a 64-bit ID space.
pub const IDS_SKIPPED: u64 = 1_000_000;

/// The maximum number of log records buffered for output, about 3 MiB at 200 bytes each. Further
/// records are dropped, so that logging never blocks the process.
pub const LOG_RECORDS_WAITING_MAX: usize = 16 * KIB;

/// The capacity of a client's region cache, in regions of about 200 bytes each. A full cache
/// evicts its oldest quarter. Looking the active ones up again is cheaper than maintaining LRU
/// order on every request.
pub const CLIENT_REGIONS_MAX: usize = 100 * KIB;

/// The maximum number of keys or pairs that a client sends in one batch request.
pub const CLIENT_BATCH_KEYS_MAX: usize = 512;

/// The maximum size of a client's batch request. It keeps one slow batch from occupying the
/// connection for long.
pub const CLIENT_BATCH_BYTES_MAX: usize = MIB;

/// The number of pairs that a client fetches per scan request.
pub const CLIENT_SCAN_PAGE: usize = KIB;

/// The maximum number of in-flight requests for one client operation, across all regions.
pub const CLIENT_REQUESTS_MAX: usize = 32;

/// The maximum number of keys in a one-phase commit, within [`CLIENT_BATCH_BYTES_MAX`]. It exceeds
/// an ordinary batch, because 1PC saves two thirds of the writes. A store takes tens of milliseconds
/// for that many keys.
pub const CLIENT_ONE_PHASE_KEYS_MAX: usize = 4 * KIB;

/// The maximum number of a client's `add` calls that may wait for one counter.
pub const CLIENT_ADDS_WAITING_MAX: usize = 16 * KIB;

/// The maximum number of keys in an async-commit transaction. The primary lock lists all keys, and
/// resolving an abandoned transaction requires checking each key.
pub const CLIENT_ASYNC_COMMIT_KEYS_MAX: usize = 256;

/// The maximum total key size of an async-commit transaction. See [`CLIENT_ASYNC_COMMIT_KEYS_MAX`].
pub const CLIENT_ASYNC_COMMIT_BYTES_MAX: usize = 4 * KIB;

/// The maximum memory in which a serializable transaction records its reads. A transaction that
/// exceeds it cannot commit writes.
pub const CLIENT_READ_SET_BYTES_MAX: usize = 16 * MIB;

/// The lock TTL of a transaction without heartbeats. It is longer than a commit takes, but short
/// enough for other transactions to wait for the locks to expire if the client crashes.
pub const CLIENT_LOCK_TTL: Duration = Duration::from_secs(3);

/// The lock TTL of a pessimistic transaction. The client extends the TTL with heartbeats. If the
/// client crashes, the locks must expire before waiting transactions time out, after 20 s by
/// default. The difference allows for a TSO that runs 10% slow while the clock catches up, and for
/// a few seconds without timestamps during a scheduler failover.
pub const CLIENT_LOCK_TTL_PROLONGED: Duration = Duration::from_secs(12);

/// How long a client sends heartbeats for a transaction. A transaction that holds locks for longer
/// is assumed to be leaked.
pub const CLIENT_TXN_LIFE: Duration = Duration::from_secs(3600);

/// The maximum number of callers in one client that may wait for a timestamp at the same time.
pub const CLIENT_TIMESTAMPS_WAITING_MAX: usize = 16 * KIB;

/// The maximum number of service safe points. It allows a few per backup, changefeed or tenant.
pub const SERVICE_SAFE_POINTS_MAX: usize = 1000;

/// The maximum size of the service ID of a service safe point.
pub const SERVICE_ID_BYTES_MAX: usize = 256;

/// The maximum number of keyspaces in a cluster. The scheduler holds all keyspaces in memory and
/// can return them in a single response.
pub const KEYSPACES_MAX: usize = 16 * KIB;

/// The maximum size of the client-supplied config of a keyspace.
pub const KEYSPACE_CONFIG_BYTES_MAX: usize = KIB;

/// The scheduler takes a snapshot when its log reaches this size, unless the snapshot would be
/// larger than the log. Replaying a log of this size takes a few milliseconds.
pub const SCHEDULER_LOG_BYTES: u64 = 4 * MIB as u64;

/// The tick interval of the scheduler's Raft group.
pub const SCHEDULER_TICK: Duration = Duration::from_millis(100);

/// The election timeout of the scheduler's Raft group in ticks, randomized up to twice this value.
/// An election therefore starts at most two seconds after the leader fails.
pub const SCHEDULER_ELECTION_TICKS: u32 = 10;

/// The size of the log that a scheduler member retains for lagging members. A member that needs
/// older entries gets a snapshot.
pub const SCHEDULER_LOG_BYTES_KEPT: usize = 4 * MIB;

/// The maximum total size of the records waiting for the scheduler's log. It is enough for more
/// than a second of region heartbeats from a large cluster. Above this limit, requests are rejected
/// until the disk catches up.
pub const SCHEDULER_LOG_BYTES_WAITING_MAX: usize = 16 * MIB;

/// The minimum weight of a region when the scheduler compares the load of stores. Regions split at
/// about a hundred times this size.
pub const REGION_WEIGHT_MIN: u64 = MIB as u64;

/// The maximum weight of a region. It is small enough that the total weight of ten million regions
/// does not overflow.
pub const REGION_WEIGHT_MAX: u64 = 1 << 39;

/// A store with this much free space is never low on space, regardless of its disk size. This is
/// enough for about 80 replicas of typical size. PD uses the same threshold for new clusters.
pub const LOW_SPACE_BYTES: u64 = 8 << 30;

/// How often the scheduler patrols regions for replicas that need repair or balancing.
pub const PATROL_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of replicas per region. This is far more than is practical, because every
/// write waits for a majority of the replicas.
pub const REPLICAS_MAX: usize = 64;

/// The minimum number of regions checked per patrol step.
pub const PATROL_REGIONS: usize = 128;

/// The number of patrol steps in a full pass over all regions, so that a lost replica is noticed
/// within eight seconds.
pub const PATROL_STEPS: usize = 80;

/// The maximum number of regions checked per patrol step. The resulting number of regions per
/// second is the same as in PD. A larger step would delay timestamp requests, because they wait
/// while a step runs.
pub const PATROL_REGIONS_MAX: usize = 1_280;

/// How long the result of a finished operator can be queried.
pub const OPERATOR_RECORD_TTL: Duration = Duration::from_secs(10 * 60);

/// The maximum number of operator steps waiting to be sent to stores. Further steps are dropped,
/// which is safe because unfinished steps are resent.
pub const OPERATOR_STEPS_WAITING_MAX: usize = 4 * KIB;

/// The maximum number of operator steps queued on one store's heartbeat stream. If the store falls
/// further behind, steps are dropped and resent later.
pub const STORE_OPERATOR_STEPS_WAITING_MAX: usize = KIB;

/// The maximum number of region heartbeats from one stream that may wait for the scheduler's log at
/// the same time. These heartbeats share one fsync.
pub const REGION_HEARTBEATS_WAITING_MAX: usize = 256;

/// The maximum number of regions with a heartbeat waiting to be sent to the scheduler. It is enough
/// for all regions of a store, at about 300 bytes each. Further heartbeats are dropped, and all
/// regions are reported again once the queue drains.
pub const REGION_REPORTS_WAITING_MAX: usize = 64 * KIB;

/// The maximum number of splits for which a store concurrently requests IDs from the scheduler.
/// Other regions retry at their next split check.
pub const SPLITS_IN_FLIGHT_MAX: usize = 64;

/// The maximum number of requests waiting for locks on one store. Further requests immediately get
/// an error with the conflicting lock.
pub const LOCK_WAITS_MAX: usize = 10_000;

/// The maximum number of concurrent region lookups from a store to the scheduler. Further lookups
/// are skipped and retried later.
pub const REGION_LOOKUPS_MAX: usize = 16;

/// The maximum number of new regions that one split request may allocate IDs for. It matches the
/// largest pre-split request that clients send.
pub const SPLIT_REGIONS_MAX: u32 = 4 * KIB as u32;

/// The maximum number of queued Raft messages per target store, counted separately for appends and
/// other messages. It is enough for six rounds of heartbeats for 10,000 regions. Further messages
/// are dropped, and Raft retransmits them if needed.
pub const TRANSPORT_MESSAGES_WAITING_MAX: usize = 64 * KIB;

/// The maximum total size of the queued Raft messages, enough for the full append windows of two
/// regions. A larger queue would not help. If the queue fills up, the target store is lagging
/// anyway, and messages that waited longer would be stale on arrival.
pub const TRANSPORT_BYTES_WAITING_MAX: usize = 32 * MIB;

/// The maximum size of a batch of Raft messages, unless a single message is larger. It is large
/// enough to amortize the per-batch overhead, and small enough not to delay heartbeats.
pub const TRANSPORT_BATCH_BYTES: usize = 256 * KIB;

/// The initial backoff before reconnecting to another store. A restart takes about this long.
pub const TRANSPORT_RETRY_MIN: Duration = Duration::from_millis(50);

/// The maximum reconnect backoff. It bounds how long a restarted store waits for other stores to
/// reconnect. It is also the interval at which a store asks the scheduler for the address of an
/// unreachable store.
pub const TRANSPORT_RETRY_MAX: Duration = Duration::from_secs(2);

/// The timeout for connecting to another store.
pub const TRANSPORT_DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The keepalive interval and timeout for connections between stores. A network partition or a
/// paused process is detected after twice this time.
pub const TRANSPORT_PING_INTERVAL: Duration = Duration::from_secs(3);

/// The timeout for the scheduler's reachability check when a store registers. It must be shorter
/// than the store's three-second timeout for the registration request.
pub const STORE_CALLBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a running store starts a new incarnation. If the store's data is rolled back by less
/// than this interval, the rollback may go undetected. Each incarnation costs one fsync of the
/// store's engine and one fsync of the scheduler's log.
pub const INCARNATION_INTERVAL: Duration = Duration::from_secs(60);

/// The chunk size for snapshot transfers. With 4 concurrent sends and 4 concurrent receives, the
/// chunks use 4 MiB of memory.
pub const SNAPSHOT_PART_BYTES: usize = 512 * KIB;

/// The maximum number of snapshots that a store sends concurrently, apart from the first snapshot
/// to each other store. Each transfer competes with client requests for disk reads.
pub const SNAPSHOT_SENDS_MAX: usize = 4;

/// The maximum number of snapshots that a store receives concurrently, from all other stores
/// combined.
pub const SNAPSHOT_RECEIVES_MAX: usize = 4;

/// How long a snapshot transfer may stall before it is aborted.
pub const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(20);

/// How long a graceful shutdown waits for in-flight requests.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of reads that may wait for a region's new leader to commit its first entry.
/// Further reads get a "server is busy" error.
pub const EARLY_READS_MAX: usize = 1024;

/// The maximum number of follower ReadIndex requests that may wait on a store, across all regions.
/// A request waits for in-flight commits at or below its timestamp. At the limit, the oldest
/// request is dropped, because its follower has probably retried or timed out.
pub const HELD_READS_MAX: usize = 4096;

/// The maximum nesting depth of a coprocessor expression. `a = 1 OR a = 2 OR ...` nests one level
/// per condition. During evaluation, each level can hold one column of a batch, so the maximum
/// depth can use 24 MiB of memory.
pub const EXPRESSION_DEPTH_MAX: usize = 1000;

/// The maximum size of a JSON request body of the HTTP API. It fits a compare-and-swap with two
/// values of the maximum size in base64.
pub const HTTP_BODY_BYTES_MAX: usize = 24 * MIB;

/// How long a request body of the HTTP API may stall. It matches the limit for gRPC requests.
pub const HTTP_BODY_STALL_MAX: Duration = Duration::from_secs(10);

/// The maximum number of requests that one scheduler's HTTP API holds at a time. Further requests
/// are rejected.
pub const HTTP_REQUESTS_MAX: usize = 512;

/// The maximum number of requests that one scheduler's HTTP API executes concurrently. Further
/// requests wait. At 5 ms per write, the limit allows 12,000 writes per second.
pub const HTTP_EXECUTING_MAX: usize = 64;

/// The most memory quota that one HTTP request, response or event takes. The largest request is held
/// both encoded and decoded.
pub const HTTP_RESERVATION_BYTES_MAX: usize = 2 * HTTP_BODY_BYTES_MAX;

/// The memory quota for the requests and responses of one scheduler's HTTP API. One host gets about
/// half of it, which fits the largest request together with its response.
pub const HTTP_MEMORY_BYTES_MAX: usize = 4 * HTTP_RESERVATION_BYTES_MAX;

/// The memory quota for encoding the events of HTTP watches.
pub const HTTP_EVENT_MEMORY_BYTES_MAX: usize = 64 * MIB;

/// The size of the events that HTTP watchers share. A watcher can lag by three seconds at 10 MiB/s.
pub const HTTP_WATCH_CACHE_BYTES: usize = 32 * MIB;

/// The sort buffers of all HTTP watchers that are catching up.
pub const HTTP_WATCH_BUFFERS_BYTES: usize = 128 * MIB;

/// The memory of a store's cache of decoded changes. Idle watchers poll about a second apart, so
/// they share all decoding up to about this many bytes of writes per second.
pub const FEED_CACHE_BYTES: usize = 16 * MIB;

/// The memory of a store's waits for changes: about 8,000 small waits, or 170,000 regions.
pub const FEED_WAITS_BYTES_MAX: usize = 32 * MIB;

/// The largest stream window. It allows 84 MB/s at a round-trip time of 100 ms.
pub const GRPC_BULK_WINDOW_BYTES_MAX: u64 = 8 * MIB as u64;

/// The number of large windows per port. A connection may open before its predecessor has closed.
pub const GRPC_BULK_WINDOWS_MAX: usize = 2 * SNAPSHOT_RECEIVES_MAX;

/// The size up to which a request or a response does not use [`HTTP_MEMORY_BYTES_MAX`], so that
/// large requests cannot starve small ones. All requests together can use 32 MiB in this way.
pub const HTTP_MEMORY_BYTES_FREE: usize = 32 * KIB;

/// The maximum number of pairs in one page of an HTTP scan.
pub const HTTP_SCAN_PAIRS_MAX: usize = 10_000;

/// The size of keys and values at which a page of an HTTP scan ends.
pub const HTTP_SCAN_BYTES: usize = 4 * MIB;

/// The maximum number of values that one scheduler's HTTP API reads from the stores at once. Their
/// size is not known in advance, and can reach 127 MiB. A scan or a batch of gets counts as two.
pub const HTTP_VALUES_IN_FLIGHT_MAX: usize = 16;

/// The maximum number of comparisons in an HTTP transaction, and of operations in each branch. The
/// value is etcd's default `max-txn-ops`.
pub const HTTP_TXN_OPS_MAX: usize = 128;

/// The maximum total size of the values that an HTTP transaction returns. It fits two values of the
/// maximum size.
pub const HTTP_TXN_RESULT_BYTES_MAX: usize = 16 * MIB;

/// The maximum number of keys that the range deletions of one HTTP request delete. Their commit
/// takes about a third of the default timeout.
pub const HTTP_DELETE_KEYS_MAX: usize = 100_000;

/// The maximum total size of those keys. The commit holds each of them several times.
pub const HTTP_DELETE_BYTES_MAX: usize = 16 * MIB;

/// The longest timeout that a request to the HTTP API may ask for.
pub const HTTP_TIMEOUT_MAX: Duration = Duration::from_secs(60);

const _: () = assert!(2 * VALUE_BYTES_MAX.div_ceil(3) * 4 + MIB < HTTP_BODY_BYTES_MAX);
const _: () = assert!(VALUE_BYTES_MAX + KEY_BYTES_MAX < ENTRY_BYTES_MAX);
const _: () = assert!(ENTRY_BYTES_MAX < MESSAGE_BYTES_MAX);
const _: () = assert!(ENTRY_BYTES_MAX + TRANSPORT_BATCH_BYTES < MESSAGE_BYTES_MAX);
const _: () = assert!(MESSAGE_BYTES_MAX < TRANSPORT_BYTES_WAITING_MAX);
