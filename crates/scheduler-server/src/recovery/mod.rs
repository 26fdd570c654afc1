//! What brings a cluster back when more was lost than it survives by itself. For operators, through `tinykv recover`.
//!
//! Nothing here decides: what is left is collected from stores ([`ask_store`]) or their disks (`store_server::read_store`), functions of
//! the crate `scheduler` make a plan of it, and what somebody has agreed to is carried out ([`write_scheduler`], and for
//! regions the scheduler: [`RegionsRecovery`]).

mod inventory;
pub(crate) mod plan_wire;
pub(crate) mod quorum_loss;
mod remote;
mod scheduler_dir;
mod store_commands;
mod store_dirs;

pub use ::scheduler::recovery::{
    Alone, Empty, Rebuilt, RegionsPlan, Survivor, Unusable, Waiting, rebuild,
};
pub use inventory::ask_store;
pub use quorum_loss::{Outlook, Progress, Stage};
pub use remote::RegionsRecovery;
pub use scheduler_dir::write_scheduler;
pub(crate) use scheduler_dir::{damaged, find_orphan, orphaned};
pub use store_dirs::stores_in;
