//! What GC needs to know about TiDB. TiDB's servers publish it in keys of the etcd API.
//!
//! A server without a keyspace uses the keys as they appear here. A server in a keyspace may prefix
//! them with `/keyspaces/tidb/ID`.

use std::collections::BTreeMap;

use types::{TimeStamp, barrier::BarrierName};

use crate::{Response, Scheduler, ServiceSafePoint};

const KEYSPACE_PREFIX: &[u8] = b"/keyspaces/tidb/";

/// Each server keeps the start timestamp of its oldest open transaction under this prefix, as a
/// decimal number. The key is deleted when the server's lease expires.
const MIN_START_TS: &[u8] = b"/tidb/server/minstartts/";

/// Keys that show that TiDB uses the cluster. The first has no lease, so it outlives all servers.
/// The second covers running servers after the scheduler was rebuilt.
const SIGNS_OF_TIDB: [&[u8]; 2] = [b"/tidb/ddl/global_schema_version", b"/tidb/server/info/"];

impl Scheduler {
    /// Returns whether TiDB has data under the cluster's safe points, even if no server is running.
    /// Only TiDB knows which versions of that data it still needs.
    pub fn is_used_by_tidb(&self) -> Response<bool> {
        let mut keys = SIGNS_OF_TIDB.iter().flat_map(|prefix| self.tidb_keys(prefix));
        let value = keys.any(|(keyspace, ..)| keyspace.is_none());
        Response { value, after: self.depends_on.etcd }
    }

    /// Returns a barrier for the oldest open transaction of each TiDB server. The barriers are
    /// grouped by keyspace. `None` holds those that apply to the cluster's safe points.
    ///
    /// A value of zero means that the server has no transaction. An unreadable value blocks GC,
    /// because the server may have transactions of any age.
    pub fn tidb_transactions(&self) -> BTreeMap<Option<u32>, Vec<ServiceSafePoint>> {
        let mut barriers = BTreeMap::<_, Vec<_>>::new();
        for (keyspace, server, value) in self.tidb_keys(MIN_START_TS) {
            let safe_point = match parse_decimal(value) {
                Some(0) => continue,
                parsed => TimeStamp(parsed.unwrap_or(0)),
            };
            let service = BarrierName::TidbServer(server).to_bytes();
            let barrier = ServiceSafePoint { service, safe_point, ttl_seconds: i64::MAX };
            barriers.entry(keyspace).or_default().push(barrier);
        }
        barriers
    }

    /// Returns TiDB's keys that start with `prefix`, in all keyspaces. An item holds the keyspace
    /// if it has its own safe points, the rest of the key, and the value.
    fn tidb_keys(
        &self,
        prefix: &'static [u8],
    ) -> impl Iterator<Item = (Option<u32>, &[u8], &[u8])> {
        let prefixed = self.etcd.with_prefix(KEYSPACE_PREFIX).filter_map(|(key, value)| {
            let (id, key) = split_keyspace(&key[KEYSPACE_PREFIX.len()..])?;
            Some((self.safe_points.own(Some(id)), key, value))
        });
        let keys = self.etcd.with_prefix(prefix).map(|(key, value)| (None, key, value));
        keys.chain(prefixed)
            .filter_map(move |(id, key, value)| Some((id, key.strip_prefix(prefix)?, value)))
    }
}

fn parse_decimal(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Splits `ID/rest` into the decimal keyspace ID and `/rest`.
fn split_keyspace(text: &[u8]) -> Option<(u32, &[u8])> {
    let (id, rest) = text.split_at(text.iter().position(|byte| *byte == b'/')?);
    Some((std::str::from_utf8(id).ok()?.parse().ok()?, rest))
}
