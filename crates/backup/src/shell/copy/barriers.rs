//! Protects the source's snapshot from GC: a service safe point for the cluster, and a GC barrier
//! for each copied keyspace that has its own safe points.

use std::time::Duration;

use client::KeyLayout;
use tokio::time::sleep;
use types::{Code, KeyMode, KeyRange, TimeStamp};

use super::{Error, Result, reader::Cluster};
use crate::{KeySet, routes::Routes, shell::safe_point::has_own_gc};

/// The time for which a killed copy holds GC back. It covers a renewal with all its retries.
const TTL: Duration = Duration::from_secs(600);

const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// The GC barriers of one copy.
pub(super) struct Barriers<'a> {
    source: &'a Cluster,
    id: String,
    read_ts: TimeStamp,
    /// Keyspace IDs, and `None` for the cluster. Raw keys need no barriers.
    scopes: Vec<Option<u32>>,
}

impl<'a> Barriers<'a> {
    pub(super) fn new(
        source: &'a Cluster,
        key_sets: &[KeySet],
        routes: &Routes,
        read_ts: TimeStamp,
    ) -> Barriers<'a> {
        let mut scopes = Vec::new();
        if key_sets.contains(&KeySet::Txn) {
            let separate = source.keyspaces.iter().filter(|keyspace| has_own_gc(keyspace));
            let copied = separate.map(|keyspace| keyspace.id).filter(|id| is_copied(*id, routes));
            scopes.extend(copied.map(Some).chain([None]));
        }
        Barriers { source, id: format!("tinykv-copy-{}", read_ts.0), read_ts, scopes }
    }

    /// Sets or renews the barriers. Fails if GC has passed the snapshot.
    pub(super) async fn renew(&self) -> Result<()> {
        let client = &self.source.client;
        for &scope in &self.scopes {
            let set = async || match scope {
                Some(id) => client
                    .set_keyspace_barrier(id, &self.id, self.read_ts, TTL)
                    .await
                    .map(|()| true),
                None => client.txn().set_service_safe_point(&self.id, self.read_ts, TTL).await,
            };
            if !self.source.retry(set).await? {
                let message = "the source's GC safe point has passed the copy's snapshot";
                return Err(Error::new(Code::BackupOutdated, message).with_help(
                    "The service safe point expired or was removed, so keys may be missing.",
                    "run the copy again",
                ));
            }
        }
        Ok(())
    }

    /// Renews the barriers periodically, until a renewal fails.
    pub(super) async fn keep_alive(&self) -> Error {
        loop {
            sleep(RENEW_INTERVAL).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
    }

    pub(super) async fn remove(&self) -> client::Result<()> {
        let client = &self.source.client;
        for &scope in &self.scopes {
            match scope {
                Some(id) => client.remove_keyspace_barrier(id, &self.id).await?,
                None => client.txn().remove_service_safe_point(&self.id).await?,
            }
        }
        Ok(())
    }
}

fn is_copied(keyspace: u32, routes: &Routes) -> bool {
    let range = KeyLayout::in_keyspace(KeyMode::Txn, keyspace).request_range(KeyRange::all());
    routes.routes.iter().any(|route| !route.source.intersect(&range).is_empty())
}
