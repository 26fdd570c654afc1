//! Builds a store's inventory of replicas and high-water marks, which disaster recovery uses to
//! determine what is left of a cluster.

use engine::Engine;
use raft_log::RaftLog;
use types::{Inventory, Seen};

use crate::{Error, Result, identity, seen_on_disk, shell::to_engine};

/// Reads the inventory of a stopped store from disk.
///
/// # Errors
///
/// Returns an error if the engine or Raft log is unreadable or corrupt, or if the store has no
/// identity.
pub fn inventory_on_disk(engine: &dyn Engine, log: &RaftLog) -> Result<Inventory> {
    let seen = seen_on_disk(engine, log)?;
    take(engine, log, seen)
}

/// Builds the inventory of a store with the high-water marks `seen`. The store may be running.
pub(crate) fn take(engine: &dyn Engine, log: &RaftLog, seen: Seen) -> Result<Inventory> {
    let identity::StoreIdent { cluster_id, store_id, api } =
        identity::load(engine)?.ok_or_else(identity::missing)?.ident;
    let replicas = raftstore::replicas(engine, log, store_id);
    let replicas = replicas.map_err(|error| Error::Engine(to_engine(&error)))?;
    Ok(Inventory { cluster_id, store_id, api_mode: api, seen, replicas })
}
