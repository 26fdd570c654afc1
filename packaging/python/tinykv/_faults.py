"""Fault injection. Each method sends one command to the Rust implementation in the child process.

Nodes are named `store-1`, `store-2`, `scheduler-1` and so on.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Callable, Iterable, NamedTuple, Union

from ._commands import Commands

_TIMEOUT_SECONDS = 30.0


@dataclass(frozen=True)
class Key:
    """A key as an application writes it, without any prefix or encoding.

    A plain `bytes` or `str` key is transactional if the cluster is in API mode v1 and already
    holds transactional data. Otherwise it is raw. `Key.raw` and `Key.txn` choose explicitly.
    """

    key: bytes | str
    mode: str | None = None
    keyspace: str | None = None

    @staticmethod
    def raw(key: bytes | str) -> Key:
        """Returns a key of the raw API."""
        return Key(key, "raw")

    @staticmethod
    def txn(key: bytes | str) -> Key:
        """Returns a key of the transactional API."""
        return Key(key, "txn")

    def in_keyspace(self, name: str) -> Key:
        """Places the key in the keyspace `name` instead of `DEFAULT`. Requires API mode v2."""
        return replace(self, keyspace=name)


AnyKey = Union[Key, bytes, str]


class NodeInfo(NamedTuple):
    """A node's ID, its address and its state: `running`, `paused` or `crashed`."""

    id: int
    address: str
    state: str


class Placement(NamedTuple):
    """A region's ID, the store that leads the region, and the stores that hold its replicas."""

    id: int
    leader: str
    replicas: list[str]


class Faults:
    """Injects faults into a cluster.

    Each call returns once its effect holds. It raises `FaultError` if that takes too long, or if
    the call makes no sense. The cluster's first crash, pause, partition or leader transfer waits
    until the regions are replicated.
    """

    def __init__(self, commands: Callable[[], Commands], timeout: float = _TIMEOUT_SECONDS) -> None:
        self._commands = commands
        self._timeout = timeout

    def with_timeout(self, seconds: float) -> Faults:
        """Returns a handle whose calls wait for at most `seconds`. The default is 30."""
        return Faults(self._commands, seconds)

    def crash(self, node: str) -> None:
        """Crashes a running or paused node, like `kill -9`."""
        self._call("crash", node=node)

    def crash_zone(self, zone: str) -> None:
        """Crashes all stores in `zone`. `recover` restarts them."""
        self._call("crash_zone", zone=zone)

    def restart(self, node: str) -> None:
        """Restarts a crashed node with its ID, addresses and data. Restart schedulers first."""
        self._call("restart", node=node)

    def pause(self, node: str) -> None:
        """Pauses a node, like `SIGSTOP`. It keeps its sockets open and responds to nothing."""
        self._call("pause", node=node)

    def resume(self, node: str) -> None:
        """Resumes a paused node."""
        self._call("resume", node=node)

    def partition(self, left: str | Iterable[str], right: str | Iterable[str]) -> None:
        """Cuts all traffic between two nodes or groups of nodes. Clients still reach every node."""
        self._call("partition", left=_group(left), right=_group(right))

    def isolate(self, node: str) -> None:
        """Partitions `node` from all other stores and schedulers."""
        self._call("isolate", node=node)

    def heal(self) -> None:
        """Ends all partitions."""
        self._call("heal")

    def recover(self) -> None:
        """Heals, resumes and restarts everything, and waits for replication."""
        self._call("recover")

    def transfer_leader(self, key: AnyKey, store: str) -> None:
        """Moves the leadership of the region of `key` to `store`, which must hold a replica."""
        self._call("transfer_leader", node=store, **_key_fields(key))

    def transfer_scheduler_leader(self, scheduler: str) -> None:
        """Makes `scheduler` the scheduler leader."""
        self._call("transfer_scheduler_leader", node=scheduler)

    def split(self, key: AnyKey) -> None:
        """Splits the region that contains `key`, so that a region starts at `key`."""
        self._call("split", **_key_fields(key))

    def region_of(self, key: AnyKey) -> Placement:
        """Returns the placement of the region of `key`, once a majority follows one leader."""
        region = self._call("region_of", **_key_fields(key))
        return Placement(region["id"], region["leader"], region["replicas"])

    def scheduler_leader(self) -> str:
        """Returns the scheduler leader, once a majority of the members follow one."""
        return str(self._call("scheduler_leader"))

    def wait_for_replication(self) -> None:
        """Waits until the scheduler group has formed and all replicas have caught up."""
        self._call("wait_for_replication")

    def _call(self, op: str, **arguments: object) -> Any:
        return self._commands().call(op, self._timeout, **arguments)


class ClusterControl:
    """The part of `Cluster` that names nodes and injects faults."""

    # The ready message of the process. It is empty while the cluster is stopped.
    _ready: dict[str, Any]
    _pipes: Commands

    @property
    def faults(self) -> Faults:
        """The handle that injects faults into this cluster."""
        return Faults(self._commands)

    @property
    def endpoints(self) -> list[str]:
        """`HOST:PORT` of each scheduler member. Give all of them to a client."""
        self._check_running()
        return list(self._ready["schedulers"])

    @property
    def dashboard_url(self) -> str | None:
        """The URL of the first scheduler's dashboard, or `None` if `http.dashboard` is off."""
        self._check_running()
        return self._ready.get("dashboard")

    @property
    def nodes(self) -> list[str]:
        """The names of all nodes, schedulers first."""
        return list(self._commands().call("nodes", _TIMEOUT_SECONDS))

    @property
    def store_nodes(self) -> list[str]:
        """The names of the stores, in the order of `stores`."""
        return [node for node in self.nodes if node.startswith("store-")]

    @property
    def scheduler_nodes(self) -> list[str]:
        """The names of the scheduler members, in the order of `endpoints`."""
        return [node for node in self.nodes if node.startswith("scheduler-")]

    def zone_stores(self, zone: str) -> list[str]:
        """Returns the names of the stores in `zone`."""
        return list(self._commands().call("zone_stores", _TIMEOUT_SECONDS, zone=zone))

    def node_info(self, node: str) -> NodeInfo:
        """Returns the ID, the address and the current state of `node`."""
        info = self._commands().call("node_info", _TIMEOUT_SECONDS, node=node)
        return NodeInfo(info["id"], info["address"], info["state"])

    def leader_of(self, key: AnyKey) -> str:
        """Returns the store that leads the region of `key`. Waits during an election."""
        return self.region_of(key).leader

    def region_of(self, key: AnyKey) -> Placement:
        """Calls `Faults.region_of` with the default timeout."""
        return self.faults.region_of(key)

    def scheduler_leader(self) -> str:
        """Calls `Faults.scheduler_leader` with the default timeout."""
        return self.faults.scheduler_leader()

    def wait_for_replication(self) -> None:
        """Calls `Faults.wait_for_replication` with the default timeout."""
        self.faults.wait_for_replication()

    def _commands(self) -> Commands:
        self._check_running()
        return self._pipes

    def _check_running(self) -> None:
        if not self._ready:
            raise RuntimeError("the cluster is not running: use `with`, or call start()")


def _group(nodes: str | Iterable[str]) -> list[str]:
    return [nodes] if isinstance(nodes, str) else list(nodes)


def _key_fields(key: AnyKey) -> dict[str, str | None]:
    if not isinstance(key, Key):
        key = Key(key)
    data = key.key.encode() if isinstance(key.key, str) else memoryview(key.key)
    return {"key": f"0x{data.hex()}" if data else "", "mode": key.mode, "keyspace": key.keyspace}
