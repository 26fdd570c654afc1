//! Runs nodes with a wall clock that is two hours ahead.

use testkit::cluster::{Cluster, NodeId};

use crate::preload;

/// Gives `nodes` the wrong clock from their next start.
///
/// # Errors
/// Returns an error if the preload library cannot be built.
pub fn install(cluster: &mut Cluster, nodes: &[NodeId]) -> anyhow::Result<()> {
    let library = cluster.dir().join("wrong_clock.so");
    preload::build(&library, include_str!("wrong_clock.c"))?;

    for node in nodes {
        cluster.node_mut(*node).environment = vec![("LD_PRELOAD", library.clone())];
    }
    Ok(())
}
