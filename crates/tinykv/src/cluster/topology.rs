//! The nodes of a cluster by name, and the links between them that partitions have cut.

use std::collections::BTreeSet;

use server::{
    config::NodeSettings,
    isolated::{IsolatedCluster, IsolatedNode, State},
};
use tokio::runtime::Handle;
use types::{Code, StoreId, sync::Mutex};

use super::{Node, NodeInfo, NodeState};
use crate::{Error, Result};

/// The state that a cluster shares with its [`Faults`](super::Faults) handles.
#[derive(Debug)]
pub(super) struct Topology {
    pub(super) cluster: IsolatedCluster,
    settings: NodeSettings,
    /// The control runtime, which stops when the cluster is dropped.
    pub(super) runtime: Handle,
    /// Whether a call has already waited for the new cluster to replicate its regions.
    pub(super) has_formed: tokio::sync::Mutex<bool>,
    /// The pairs of nodes that cannot communicate. Each pair appears in both orders.
    cuts: Mutex<BTreeSet<(Node, Node)>>,
}

impl Topology {
    pub(super) fn new(
        cluster: IsolatedCluster,
        settings: NodeSettings,
        runtime: Handle,
    ) -> Topology {
        Topology { cluster, settings, runtime, has_formed: false.into(), cuts: Mutex::default() }
    }

    pub(super) fn schedulers(&self) -> impl Iterator<Item = Node> + use<> {
        (1..=self.cluster.schedulers().len()).map(Node::Scheduler)
    }

    pub(super) fn stores(&self) -> impl Iterator<Item = Node> + use<> {
        (1..=self.cluster.stores().len()).map(Node::Store)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = Node> + use<> {
        self.schedulers().chain(self.stores())
    }

    pub(super) fn zone_stores(&self, zone: &str) -> Result<Vec<Node>> {
        let zones = &self.settings.zones;
        if !zones.iter().any(|name| name == zone) {
            let message = format!("unknown zone {zone:?}: the cluster has the zones {zones:?}");
            return Err(Error::new(Code::InvalidRequest, message));
        }
        let is_in_zone = |nth: &usize| self.settings.zone_of(*nth).is_some_and(|name| name == zone);
        Ok((0..self.settings.stores).filter(is_in_zone).map(|nth| Node::Store(nth + 1)).collect())
    }

    /// Returns the handle of `node`, or an error if the cluster has no such node.
    pub(super) fn get(&self, node: Node) -> Result<&IsolatedNode> {
        let (nodes, number) = match node {
            Node::Scheduler(number) => (self.cluster.schedulers(), number),
            Node::Store(number) => (self.cluster.stores(), number),
        };
        number.checked_sub(1).and_then(|index| nodes.get(index)).ok_or_else(|| {
            let message = format!("unknown node {node}: the cluster has {}", list(self.nodes()));
            Error::new(Code::InvalidRequest, message)
        })
    }

    pub(super) fn info(&self, node: Node) -> Result<NodeInfo> {
        let found = self.get(node)?;
        let identity = found.identity();
        let state = node_state(found.state())?;
        Ok(NodeInfo { id: identity.id, address: identity.address.clone(), state })
    }

    pub(super) fn id(&self, node: Node) -> Option<u64> {
        Some(self.get(node).ok()?.identity().id)
    }

    /// Returns the store with the ID `id`, or `None` if another process runs that store.
    pub(super) fn store_by_id(&self, id: StoreId) -> Option<Node> {
        self.stores().find(|store| self.id(*store) == Some(id.0))
    }

    pub(super) fn is_in(&self, node: Node, state: State) -> bool {
        self.get(node).is_ok_and(|node| node.state() == state)
    }

    /// Returns whether no partition separates `a` from `b`.
    pub(super) fn are_connected(&self, a: Node, b: Node) -> bool {
        !self.cuts.lock().contains(&(a, b))
    }

    /// Cuts every link between a node of `left` and a node of `right`.
    pub(super) fn cut(&self, left: &[Node], right: &[Node]) {
        let mut cuts = self.cuts.lock();
        for &a in left {
            cuts.extend(right.iter().flat_map(|&b| [(a, b), (b, a)]));
        }
        self.update_firewalls(&cuts);
    }

    pub(super) fn heal(&self) {
        let mut cuts = self.cuts.lock();
        cuts.clear();
        self.update_firewalls(&cuts);
    }

    /// Describes the faults that are in effect, for an error message. Returns an empty string if
    /// there are none.
    pub(super) fn describe_faults(&self) -> String {
        let mut faults = Vec::new();
        for node in self.nodes() {
            let state = self.info(node).map(|info| info.state).ok();
            if let Some(state) = state.filter(|state| *state != NodeState::Running) {
                faults.push(format!("{node} is {state}"));
            }
            let cut_off = self.nodes().filter(|&other| node < other);
            let cut_off = list(cut_off.filter(|&other| !self.are_connected(node, other)));
            if !cut_off.is_empty() {
                faults.push(format!("{node} is partitioned from {cut_off}"));
            }
        }
        if faults.is_empty() { String::new() } else { format!(" ({})", faults.join("; ")) }
    }

    fn update_firewalls(&self, cuts: &BTreeSet<(Node, Node)>) {
        for node in self.nodes() {
            let others = cuts.iter().filter(|(from, _)| *from == node);
            if let Ok(found) = self.get(node) {
                found.separate_from(others.flat_map(|(_, to)| self.get(*to)));
            }
        }
    }
}

/// Converts a node's state. Fails if the cluster has stopped.
pub(super) fn node_state(state: State) -> Result<NodeState> {
    match state {
        State::Running => Ok(NodeState::Running),
        State::Paused => Ok(NodeState::Paused),
        State::Crashed => Ok(NodeState::Crashed),
        State::Restarting => Ok(NodeState::Restarting),
        State::Closed => Err(cluster_stopped()),
    }
}

pub(super) fn cluster_stopped() -> Error {
    Error::new(Code::InvalidRequest, "the cluster has been shut down or dropped")
}

/// Formats `nodes` as a comma-separated list.
pub(super) fn list(nodes: impl IntoIterator<Item = Node>) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}
