//! Delays or hangs the fsyncs of a running store.
//!
//! The stores preload a small library that wraps `fsync` and `fdatasync`, and reads the delay from
//! a control file.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::ensure;
use testkit::cluster::{Cluster, NodeId};

use crate::preload;

/// A delay that outlasts every fault.
pub(crate) const HANG: Duration = Duration::from_secs(24 * 3600);

/// The file name of the preload library.
const LIBRARY: &str = "fsync_delay.so";

/// The files whose fsyncs are delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Files {
    /// All files of the store.
    All,
    /// The Raft log.
    Log,
    /// The storage engine's SSTs and manifest.
    Engine,
}

/// Builds the library, and makes every store preload it from its next start.
pub(crate) fn install(cluster: &mut Cluster) -> anyhow::Result<()> {
    let library = cluster.dir().join(LIBRARY);
    preload::build(&library, include_str!("fsync_delay.c"))?;

    for store in cluster.stores() {
        let control = control_file(cluster, store);
        cluster.node_mut(store).environment =
            vec![("LD_PRELOAD", library.clone()), ("CHAOS_FSYNC_DELAY", control)];
    }
    Ok(())
}

/// Delays each of the store's fsyncs of `files`, until [`clear`].
pub(crate) fn set(
    cluster: &mut Cluster,
    store: NodeId,
    files: Files,
    delay: Duration,
) -> anyhow::Result<()> {
    let maps = fs::read_to_string(format!("/proc/{}/maps", cluster.process(store)?.id()))?;
    ensure!(maps.contains(LIBRARY), "{store} did not load {LIBRARY}: is it statically linked?");

    let path_part = match files {
        Files::All => "/",
        Files::Log => "/raft/",
        Files::Engine => "/engine/",
    };
    Ok(fs::write(control_file(cluster, store), format!("{} {path_part}", delay.as_millis()))?)
}

/// Ends the delay, also for the fsyncs that are waiting.
pub(crate) fn clear(cluster: &Cluster, store: NodeId) -> anyhow::Result<()> {
    Ok(fs::remove_file(control_file(cluster, store))?)
}

fn control_file(cluster: &Cluster, store: NodeId) -> PathBuf {
    cluster.dir().join(store.to_string()).join("fsync-delay")
}
