//! The limits of the etcd API. Every member keeps all keys and the history in memory, and requests
//! run under the mutex that timestamp allocation also needs.

use super::Revision;

const MIB: usize = 1 << 20;

/// The maximum size of the keys and values in one request. This is etcd's default, and it bounds
/// the size of a value and of a log record.
pub const REQUEST_BYTES_MAX: usize = 3 * MIB / 2;

/// The maximum size of a key.
pub const KEY_BYTES_MAX: usize = types::limits::KEY_BYTES_MAX;

/// The number of bytes that each key or event is charged for its bookkeeping.
pub const OVERHEAD_BYTES: usize = 128;

/// The maximum total size of all keys and values. A TiDB server stores a few KiB.
pub const DATA_BYTES_MAX: usize = 32 * MIB;

/// The maximum size of the keys and values in one response. One range over all keys fits.
pub const RESPONSE_BYTES_MAX: usize = DATA_BYTES_MAX + MIB;

/// The maximum number of comparisons, or of operations in a branch. This is etcd's default. As in
/// etcd, a nested transaction gets the rest of its parent's allowance.
pub const BRANCH_OPS_MAX: usize = 128;

/// The maximum number of comparisons and operations in a transaction and all nested ones. The check
/// for duplicate keys is quadratic in this number.
pub const TXN_OPS_MAX: usize = 1024;

/// The maximum number of keys and events that one request may visit. There are fewer than 262,144
/// keys, so one range over all keys fits twice.
pub const VISITS_MAX: usize = 2 * DATA_BYTES_MAX / OVERHEAD_BYTES;

/// The maximum number of leases. A TiDB server holds about ten.
pub const LEASES_MAX: usize = 65_536;

/// The minimum TTL of a lease. Shorter TTLs are raised to it, as in etcd with default settings.
pub const TTL_SECONDS_MIN: i64 = 2;

/// The maximum TTL of a lease. This is etcd's limit.
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// The maximum number of leases that expire in one tick, or 20,000 per second.
pub const EXPIRIES_PER_TICK_MAX: usize = 1000;

/// The number of events above which the history is compacted. A schema change in TiDB causes about
/// three events per server.
pub const HISTORY_EVENTS_MAX: usize = 10_000;

/// The size above which the history is compacted. The newest revision is kept regardless.
pub const HISTORY_BYTES_MAX: usize = 16 * MIB;

/// The maximum number of watchers on one stream.
pub const STREAM_WATCHERS_MAX: usize = 1024;

/// The size at which a batch of events for watchers ends. A batch never splits a revision.
pub const BATCH_BYTES: usize = MIB;

/// The highest revision that a record may skip to. It leaves room for 2^62 more writes.
pub(super) const REVISION_MAX: Revision = 1 << 62;
