//! A separate loop disk for each store, for injecting power cuts, fsync failures and full disks.

use std::{collections::BTreeMap, fs::File, path::PathBuf};

use anyhow::Context;
use testkit::cluster::{Cluster, NodeId};

use crate::disk::{FileSystem, LoopDisk, check_supported, exhaust, fill};

/// The free space left on a nearly full disk. It is too little for the store to accept writes, but
/// enough for a clean shutdown.
const NEARLY_FULL_FREE_BYTES: u64 = 12 << 20;

/// The loop disks of a cluster, by store.
#[derive(Debug)]
pub struct Disks(BTreeMap<NodeId, LoopDisk>);

impl Disks {
    /// Creates a sparse disk of `mib` MiB for each store, and moves the store's data directory onto
    /// that disk. The stores will run unprivileged. Must be called before any store starts.
    ///
    /// # Errors
    /// Returns the reason if this machine cannot create loop disks.
    pub fn create(
        cluster: &mut Cluster,
        file_system: FileSystem,
        mib: u64,
    ) -> Result<Disks, String> {
        check_supported()?;
        let mut disks = BTreeMap::new();
        for node_id in cluster.stores() {
            let dir = cluster.dir().join(node_id.to_string());
            let disk =
                LoopDisk::create(&dir, file_system, mib).map_err(|error| format!("{error:#}"))?;
            cluster.node_mut(node_id).data = disk.path().join("data");
            cluster.node_mut(node_id).is_unprivileged = true;
            disks.insert(node_id, disk);
        }
        Ok(Disks(disks))
    }

    /// Cuts the power to a store's disk. Data that was not fsynced is lost, and all further I/O
    /// fails.
    ///
    /// # Errors
    /// See [`LoopDisk::cut_power`].
    pub fn cut_power(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        self.disk(node_id)?.cut_power()
    }

    /// Remounts a store's disk after a power cut. The store must not be running.
    ///
    /// # Errors
    /// See [`LoopDisk::remount`].
    pub fn remount(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        self.disk(node_id)?.remount()
    }

    /// Fills a store's disk, either completely or leaving a few MiB free.
    ///
    /// # Errors
    /// Returns any I/O error other than `ENOSPC`.
    pub fn fill(&mut self, node_id: NodeId, completely: bool) -> anyhow::Result<()> {
        self.leave_free(node_id, if completely { 0 } else { NEARLY_FULL_FREE_BYTES })
    }

    /// Fills a store's disk until at most `free_bytes` are free. A repeated call takes the space
    /// that the store has freed since.
    ///
    /// # Errors
    /// Returns any I/O error other than `ENOSPC`.
    pub fn leave_free(&mut self, node_id: NodeId, free_bytes: u64) -> anyhow::Result<()> {
        let filler = self.filler(node_id)?;
        fill(self.disk(node_id)?, &filler, free_bytes)
    }

    /// Fills a store's disk as a log file of root would, including the blocks reserved for root.
    ///
    /// # Errors
    /// Returns any I/O error other than `ENOSPC`.
    pub fn exhaust(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        let filler = self.filler(node_id)?;
        exhaust(self.disk(node_id)?, &filler)
    }

    /// Removes the filler file and fsyncs the directory, so that a later power cut cannot bring the
    /// file back.
    ///
    /// # Errors
    /// Returns an error if the removal or the fsync fails.
    pub fn free(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        std::fs::remove_file(self.filler(node_id)?)?;
        Ok(File::open(self.disk(node_id)?.path())?.sync_all()?)
    }

    fn filler(&mut self, node_id: NodeId) -> anyhow::Result<PathBuf> {
        Ok(self.disk(node_id)?.path().join("filler"))
    }

    fn disk(&mut self, node_id: NodeId) -> anyhow::Result<&mut LoopDisk> {
        self.0.get_mut(&node_id).with_context(|| format!("{node_id} has no loop disk"))
    }
}
