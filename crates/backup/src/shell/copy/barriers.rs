//! Protects the source's snapshot from GC: a service safe point for the cluster, and a GC barrier
//! for each copied keyspace that has its own safe points.

use std::time::Duration;

use client::KeyLayout;
use types::{Code, KeyMode, KeyRange, TimeStamp, barrier::BarrierName};

use super::{Error, Result, reader::Cluster};
use crate::{
    KeySet,
    routes::Routes,
    shell::barrier::{Barrier, Scope, has_own_gc},
};

/// The time for which a killed copy holds GC back. It covers a renewal with all its retries.
const TTL: Duration = Duration::from_secs(600);

const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the barrier of a copy. It has no scopes if the copy reads only raw keys.
pub(super) fn for_copy(
    source: &Cluster,
    key_sets: &[KeySet],
    routes: &Routes,
    read_ts: TimeStamp,
) -> Barrier {
    let mut scopes = Vec::new();
    if key_sets.contains(&KeySet::Txn) {
        let separate = source.keyspaces.iter().filter(|keyspace| has_own_gc(keyspace));
        let copied = separate.map(|keyspace| keyspace.id).filter(|id| is_copied(*id, routes));
        scopes.extend(copied.map(Scope::Keyspace));
        scopes.push(Scope::Cluster);
    }

    let id = read_ts.0.to_string();
    Barrier::new(&source.client, BarrierName::Copy(id.as_bytes()), read_ts, scopes)
}

/// Sets or renews the barrier, with retries. Fails if GC has passed the snapshot.
pub(super) async fn renew(source: &Cluster, barrier: &Barrier) -> Result<()> {
    let is_protected = source.retry(async || barrier.update(TTL).await).await?;
    if is_protected { Ok(()) } else { Err(outdated()) }
}

/// Renews the barrier periodically, until the snapshot is no longer protected.
pub(super) async fn keep_alive(source: &Cluster, barrier: &Barrier) -> Error {
    match barrier.keep_alive(TTL, RENEW_INTERVAL).await {
        crate::Error::SafePointExceeded => outdated(),
        error => Error::at(source.name, error),
    }
}

fn outdated() -> Error {
    let message = "the source's GC safe point has passed the copy's snapshot";
    Error::new(Code::BackupOutdated, message).with_help(
        "The service safe point expired or was removed, so keys may be missing.",
        "run the copy again",
    )
}

fn is_copied(keyspace: u32, routes: &Routes) -> bool {
    let range = KeyLayout::in_keyspace(KeyMode::Txn, keyspace).request_range(KeyRange::all());
    routes.routes.iter().any(|route| !route.source.intersect(&range).is_empty())
}
