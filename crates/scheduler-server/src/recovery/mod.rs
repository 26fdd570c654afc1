//! What brings a cluster back when more was lost than it survives by itself. For operators, through `tinykv recover`.
//!
//! Nothing here decides: what is left is collected from stores ([`ask_store`]) or their disks ([`read_store`]), functions of
//! the crate `scheduler` make a plan of it, and what somebody has agreed to is carried out ([`write_scheduler`], and for
//! regions the scheduler: [`RegionsRecovery`]).

mod ask;
mod folder;
pub(crate) mod majorities;
mod order;
pub(crate) mod plan_wire;
mod remote;
mod scheduler_folder;
pub(crate) mod wire;

pub use ::scheduler::recovery::{
    Alone, Empty, Rebuilt, RegionsPlan, Survivor, Unusable, Waiting, rebuild,
};
pub use ask::ask_store;
pub use folder::{read_store, stores_in};
pub use majorities::{Outlook, Progress, Stage};
pub use remote::RegionsRecovery;
pub use scheduler_folder::write_scheduler;
pub(crate) use scheduler_folder::{damaged, find_orphan, orphaned};
