//! The services: one async function per RPC. What stores serve: [`kv`] and its thin callers [`tikv`],
//! [`batch_commands`], [`tinykv`]; what they ask each other: [`deadlock`]; what a scheduler asks them: [`presence`]; what
//! they say when others have lost what they knew: [`recovery`]; what backups read: [`raw_export`],
//! [`txn_export`]. What schedulers serve: [`pd`], [`keyspace`], [`meta_storage`], [`etcd`], [`placement`]. Both: [`health`].

pub(crate) mod batch_commands;
mod coprocessor;
pub(crate) mod deadlock;
pub(crate) mod etcd;
pub(crate) mod feedback;
mod found_locks;
pub(crate) mod health;
pub(crate) mod keyspace;
pub(crate) mod kv;
mod levels;
mod lock_waits;
pub(crate) mod meta_storage;
mod mvcc;
mod not_served;
pub(crate) mod pd;
mod place;
pub(crate) mod placement;
pub(crate) mod presence;
mod ranges;
pub(crate) mod raw_export;
pub(crate) mod recovery;
pub(crate) mod regions_recovery;
pub(crate) mod rpc_times;
pub(crate) mod tikv;
pub(crate) mod tinykv;
pub(crate) mod txn;
pub(crate) mod txn_export;
mod txn_guard;
mod txn_peers;
mod txn_status;
pub(crate) mod urls;
