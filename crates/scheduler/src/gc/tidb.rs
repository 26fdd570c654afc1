//! What GC needs to know about TiDB. TiDB's servers publish it in keys of the etcd API.
//!
//! A server without a keyspace uses the keys as they appear here. A server in a keyspace may prefix
//! them with `/keyspaces/tidb/ID`.

use std::{collections::BTreeMap, convert::Infallible};

use crate::etcd::Etcd;
use types::{Bytes, TimeStamp, barrier::BarrierName};

use super::Gc;
use crate::{ServiceSafePoint, extension::Extension};

const KEYSPACE_PREFIX: &[u8] = b"/keyspaces/tidb/";

/// Each server keeps the start timestamp of its oldest open transaction under this prefix, as a
/// decimal number. The key is deleted when the server's lease expires.
const MIN_START_TS: &[u8] = b"/tidb/server/minstartts/";

/// Each running server has a key with a lease under this prefix.
const SERVER_INFO: &[u8] = b"/tidb/server/info/";

/// Each server writes this key when it starts. The key has no lease, so it outlives all servers.
const SCHEMA_VERSION: &[u8] = b"/tidb/ddl/global_schema_version";

/// The time of the TTL clock at which the scheduler first saw TiDB's data without a running server.
pub(crate) struct TidbAbsentSince;

impl Extension for TidbAbsentSince {
    const NAME: &'static str = "tidb-absent-since";
    type Stored = String;
    type Value = Option<u64>;
    type Error = Infallible;

    fn encode(seconds: &Option<u64>) -> String {
        seconds.map(|seconds| seconds.to_string()).unwrap_or_default()
    }

    fn decode(text: &String) -> Result<Option<u64>, Infallible> {
        Ok(text.parse().ok())
    }
}

impl Gc {
    /// Returns whether TiDB has data under the cluster's safe points, even if no server is running.
    pub(crate) fn is_used_by_tidb(&self, etcd: &Etcd) -> bool {
        // A rebuilt scheduler lacks the schema version until a server restarts.
        self.is_tidb_running(etcd) || self.has_tidb_key(etcd, SCHEMA_VERSION)
    }

    /// Returns whether a TiDB server that uses the cluster's safe points is running.
    pub(crate) fn is_tidb_running(&self, etcd: &Etcd) -> bool {
        self.has_tidb_key(etcd, SERVER_INFO)
    }

    /// Returns the keys that make automatic GC wait for TiDB while no server is running.
    pub(crate) fn tidb_schema_keys(&self, etcd: &Etcd) -> Vec<Bytes> {
        let keys = self.tidb_keys(etcd, SCHEMA_VERSION).filter(|key| key.keyspace.is_none());
        keys.map(|key| Bytes::copy_from_slice(key.full)).collect()
    }

    fn has_tidb_key(&self, etcd: &Etcd, prefix: &'static [u8]) -> bool {
        self.tidb_keys(etcd, prefix).any(|key| key.keyspace.is_none())
    }

    /// Returns a barrier for the oldest open transaction of each TiDB server.
    pub(crate) fn tidb_transactions(
        &self,
        etcd: &Etcd,
    ) -> BTreeMap<Option<u32>, Vec<ServiceSafePoint>> {
        let mut barriers = BTreeMap::<_, Vec<_>>::new();
        for TidbKey { keyspace, suffix: server, value, .. } in self.tidb_keys(etcd, MIN_START_TS) {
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

    /// Returns TiDB's keys that start with `prefix`, in all keyspaces.
    fn tidb_keys<'a>(
        &self,
        etcd: &'a Etcd,
        prefix: &'static [u8],
    ) -> impl Iterator<Item = TidbKey<'a>> {
        let keys = etcd.with_prefix(prefix).chain(etcd.with_prefix(KEYSPACE_PREFIX));
        keys.filter_map(move |(full, value)| {
            let (id, key) = match full.strip_prefix(KEYSPACE_PREFIX) {
                Some(rest) => split_keyspace(rest).map(|(id, key)| (Some(id), key))?,
                None => (None, full),
            };
            let suffix = key.strip_prefix(prefix)?;
            Some(TidbKey { keyspace: self.safe_points.own(id), full, suffix, value })
        })
    }
}

/// A key that a TiDB server has written.
struct TidbKey<'a> {
    /// The server's keyspace, if that has its own safe points.
    keyspace: Option<u32>,
    full: &'a [u8],
    /// The part after the prefix that was searched for.
    suffix: &'a [u8],
    value: &'a [u8],
}

fn parse_decimal(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Splits `ID/rest` into the decimal keyspace ID and `/rest`.
fn split_keyspace(text: &[u8]) -> Option<(u32, &[u8])> {
    let (id, rest) = text.split_at(text.iter().position(|byte| *byte == b'/')?);
    Some((std::str::from_utf8(id).ok()?.parse().ok()?, rest))
}
