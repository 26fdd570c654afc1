//! A disk of its own for each store: to lose its power, fail, and fill up.

use std::{collections::BTreeMap, fs::File, path::PathBuf};

use anyhow::Context;

use crate::{
    cluster::{Cluster, NodeId},
    disk::{LoopDisk, allowed, fill},
};

/// Free space on a nearly full disk: too little to accept writes, enough to shut down cleanly.
const LEFT_BYTES: u64 = 12 << 20;

/// The disks of the stores.
#[derive(Debug)]
pub struct Disks(BTreeMap<NodeId, LoopDisk>);

impl Disks {
    /// Makes sparse disks of `mib` MiB, and moves the stores' data there; nothing may have been started yet.
    ///
    /// # Errors
    /// Why this machine does not permit it, in words.
    pub fn create(cluster: &mut Cluster, mib: u64) -> Result<Disks, String> {
        allowed()?;
        let mut disks = BTreeMap::new();
        for node_id in cluster.stores() {
            let folder = cluster.dir().join(node_id.to_string());
            let disk = LoopDisk::create(&folder, mib).map_err(|error| format!("{error:#}"))?;
            cluster.node_mut(node_id).data = disk.path().join("data");
            disks.insert(node_id, disk);
        }
        Ok(Disks(disks))
    }

    /// Everything that was not synced is gone, and everything fails from now on.
    ///
    /// # Errors
    /// See [`LoopDisk::cut_power`].
    pub fn cut_power(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        self.disk(node_id)?.cut_power()
    }

    /// The disk works again, with what was synced. The store must be dead.
    ///
    /// # Errors
    /// See [`LoopDisk::remount`].
    pub fn remount(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        self.disk(node_id)?.remount()
    }

    /// Takes the space: all but a little, or the last byte.
    ///
    /// # Errors
    /// The file system refuses for another reason.
    pub fn fill(&mut self, node_id: NodeId, to_the_last_byte: bool) -> anyhow::Result<()> {
        let filler = self.filler(node_id)?;
        fill(self.disk(node_id)?, &filler, if to_the_last_byte { 0 } else { LEFT_BYTES })
    }

    /// Gives the space back, for good: a removal that was not synced is undone by the next power cut.
    ///
    /// # Errors
    /// The file system refuses.
    pub fn free(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        std::fs::remove_file(self.filler(node_id)?)?;
        Ok(File::open(self.disk(node_id)?.path())?.sync_all()?)
    }

    fn filler(&mut self, node_id: NodeId) -> anyhow::Result<PathBuf> {
        Ok(self.disk(node_id)?.path().join("filler"))
    }

    fn disk(&mut self, node_id: NodeId) -> anyhow::Result<&mut LoopDisk> {
        self.0.get_mut(&node_id).with_context(|| format!("{node_id} has no disk"))
    }
}
