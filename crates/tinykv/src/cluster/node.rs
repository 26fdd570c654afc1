//! The names of a cluster's nodes, and the descriptions of nodes and regions.

use std::{fmt, str::FromStr};

use types::Code;

use crate::Error;

/// A store or a scheduler member of a [`Cluster`](crate::Cluster). The nodes of each kind are
/// numbered from 1 in the order in which they started. The number is not the node's ID.
///
/// A node is displayed and parsed as `store-1` or `scheduler-1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Node {
    /// The scheduler member with this number.
    Scheduler(usize),
    /// The store with this number.
    Store(usize),
}

/// The state of a node. Partitions do not affect the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeState {
    /// The node serves requests.
    Running,
    /// The node keeps its sockets open and responds to nothing.
    Paused,
    /// The node is down.
    Crashed,
    /// A restart of the node is in progress.
    Restarting,
}

/// A description of a node. A restart preserves the ID and the address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The store ID or the scheduler member ID, as clients see it.
    pub id: u64,
    /// The address that the node advertises to clients.
    pub address: String,
    /// The node's current state.
    pub state: NodeState,
}

/// The stores that hold a region.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// The region's ID.
    pub id: u64,
    /// The store that leads the region.
    pub leader: Node,
    /// The stores that hold a voting replica, in ascending order. They include the leader.
    pub replicas: Vec<Node>,
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Node::Scheduler(number) => write!(f, "scheduler-{number}"),
            Node::Store(number) => write!(f, "store-{number}"),
        }
    }
}

impl FromStr for Node {
    type Err = Error;

    fn from_str(name: &str) -> Result<Node, Error> {
        match name.split_once('-').map(|(kind, number)| (kind, number.parse())) {
            Some(("scheduler", Ok(number))) => Ok(Node::Scheduler(number)),
            Some(("store", Ok(number))) => Ok(Node::Store(number)),
            _ => Err(Error::new(
                Code::InvalidRequest,
                format!("invalid node {name:?}: expected a name such as store-1 or scheduler-1"),
            )),
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NodeState::Running => "running",
            NodeState::Paused => "paused",
            NodeState::Crashed => "crashed",
            NodeState::Restarting => "restarting",
        })
    }
}
