//! What GC needs to know about TiDB. TiDB's servers publish it in keys of the etcd API.
//!
//! A server without a keyspace uses the keys as they appear here. A server in a keyspace may prefix
//! them with `/keyspaces/tidb/ID`.

use std::collections::BTreeMap;

use etcd_state::Etcd;
use types::{TimeStamp, barrier::BarrierName};

use super::Gc;
use crate::ServiceSafePoint;

const KEYSPACE_PREFIX: &[u8] = b"/keyspaces/tidb/";

/// Each server keeps the start timestamp of its oldest open transaction under this prefix, as a
/// decimal number. The key is deleted when the server's lease expires.
const MIN_START_TS: &[u8] = b"/tidb/server/minstartts/";

/// Keys that show that TiDB uses the cluster. The first has no lease, so it outlives all servers.
/// The second covers running servers after the scheduler was rebuilt.
const SIGNS_OF_TIDB: [&[u8]; 2] = [b"/tidb/ddl/global_schema_version", b"/tidb/server/info/"];

impl Gc {
    /// Returns whether TiDB has data under the cluster's safe points, even if no server is running.
    pub(crate) fn is_used_by_tidb(&self, etcd: &Etcd) -> bool {
        let mut keys = SIGNS_OF_TIDB.iter().flat_map(|prefix| self.tidb_keys(etcd, prefix));
        keys.any(|(keyspace, ..)| keyspace.is_none())
    }

    /// Returns a barrier for the oldest open transaction of each TiDB server.
    pub(crate) fn tidb_transactions(
        &self,
        etcd: &Etcd,
    ) -> BTreeMap<Option<u32>, Vec<ServiceSafePoint>> {
        let mut barriers = BTreeMap::<_, Vec<_>>::new();
        for (keyspace, server, value) in self.tidb_keys(etcd, MIN_START_TS) {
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
    fn tidb_keys<'a>(
        &self,
        etcd: &'a Etcd,
        prefix: &'static [u8],
    ) -> impl Iterator<Item = (Option<u32>, &'a [u8], &'a [u8])> {
        let prefixed = etcd.with_prefix(KEYSPACE_PREFIX).filter_map(|(key, value)| {
            let (id, key) = split_keyspace(&key[KEYSPACE_PREFIX.len()..])?;
            Some((self.safe_points.own(Some(id)), key, value))
        });
        let keys = etcd.with_prefix(prefix).map(|(key, value)| (None, key, value));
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
