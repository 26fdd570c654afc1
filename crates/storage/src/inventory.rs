//! What a store knows of its cluster, for whoever has to find out what is left of it.

use engine::Engine;
use raft_log::RaftLog;
use types::{Inventory, Seen};

use crate::{Error, Result, identity, seen_on_disk, shell::to_engine};

/// Everything that the disk of a store knows, which nobody uses.
///
/// # Errors
/// The engine or the log failed, or is damaged; there is no store.
pub fn inventory_on_disk(engine: &dyn Engine, log: &RaftLog) -> Result<Inventory> {
    let seen = seen_on_disk(engine, log)?;
    take(engine, log, seen)
}

/// The inventory of a store that has seen `seen`. It may be at work.
pub(crate) fn take(engine: &dyn Engine, log: &RaftLog, seen: Seen) -> Result<Inventory> {
    let identity::StoreIdent { cluster_id, store_id, api } =
        identity::load(engine)?.ok_or_else(identity::missing)?.ident;
    let replicas = raftstore::replicas(engine, log, store_id);
    let replicas = replicas.map_err(|error| Error::Engine(to_engine(&error)))?;
    Ok(Inventory { cluster_id, store_id, api_mode: api, seen, replicas })
}
