//! Disaster recovery, for failures that the cluster cannot tolerate on its own. An administrator
//! starts a recovery with `tinykv recover`.
//!
//! This module only does I/O. It collects the surviving state from running stores
//! ([`fetch_inventory`]) or from their disks (`store_server::read_store`), and the `scheduler`
//! crate computes a plan from that state. Once the administrator confirms the plan,
//! [`write_scheduler`] rebuilds a lost scheduler, or [`RegionsRecovery`] asks the scheduler to
//! recover regions.

pub(crate) mod foreign_stores;
mod from_backup;
mod inventory;
pub(crate) mod plan_wire;
pub(crate) mod quorum_loss;
mod remote;
mod scheduler_dir;
mod store_commands;
mod store_dirs;

pub use ::scheduler::recovery::{
    BlockedRegion, DiscardedReplica, EmptyRegion, ForceLeader, RebuildError, Rebuilt, RegionsPlan,
    Survivor, rebuild,
};
pub use from_backup::BackedUp;
pub use inventory::fetch_inventory;
pub use quorum_loss::{Assessment, Progress, Stage};
pub use remote::{RegionsRecovery, find_leader};
pub use scheduler_dir::write_scheduler;
pub(crate) use scheduler_dir::{find_orphan, open_error, orphan_error};
pub use store_dirs::stores_in;
