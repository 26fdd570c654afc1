//! Builds a store's inventory, which lists its replicas and the highest IDs and timestamps that it
//! has seen. Disaster recovery uses the inventories to find out which parts of a cluster have
//! survived.

use engine::Engine;
use raft_log::RaftLog;
use types::{Inventory, Seen};

use crate::{Error, Result, identity, seen_on_disk, shell::to_engine_error};

/// Reads the inventory of a stopped store from disk.
///
/// # Errors
///
/// Returns an error if the engine or Raft log is unreadable or corrupt, or if the store has no
/// identity.
pub fn inventory_on_disk(engine: &dyn Engine, log: &RaftLog) -> Result<Inventory> {
    let seen = seen_on_disk(engine, log)?;
    build(engine, log, seen)
}

/// Builds the inventory of a store, which may be running. `seen` holds the store's highest IDs and
/// timestamps.
pub(crate) fn build(engine: &dyn Engine, log: &RaftLog, seen: Seen) -> Result<Inventory> {
    let identity::StoreIdent { cluster_id, store_id, api } =
        identity::load(engine)?.ok_or_else(identity::missing_identity_error)?.ident;
    let replicas = raftstore::replicas(engine, log, store_id);
    let replicas = replicas.map_err(|error| Error::Engine(to_engine_error(&error)))?;
    let level = identity::load_registration_state(engine)?.unwrap_or_default().level;
    let forgotten_id_max = raftstore::state::forgotten_id_max(&*engine.snapshot()?)?;
    Ok(Inventory { cluster_id, store_id, api_mode: api, level, seen, replicas, forgotten_id_max })
}
