"""Clusters of tinykv and of TiKV with equal settings, and what Linux accounts to their processes.

Everything here uses only interfaces that both products have: PD's HTTP API, /proc and their files.
"""

import contextlib
import ctypes
import json
import math
import os
import socket
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from cluster import READY_WITHIN_S, Cluster, Node, free_address

WRITE_BUFFER_MIB = 32

# A short period keeps the pauses of a throttled store far below an election timeout.
QUOTA_PERIOD_US = 20_000

# The vote requests of one split's new regions must fit in a store's buffer.
SPLIT_KEYS_MAX = 100


@dataclass(frozen=True)
class Shape:
    stores: int = 3
    memory_mib: int = 1024
    # Under a CPU quota, a healthy store can look slow, and would then lose its leaders.
    evicts_slow_stores: bool = False


def common_settings(shape: Shape) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the settings of the scheduler and of the stores that both products spell alike."""
    # Regions split and merge only on request, and their leaders do not follow the load.
    scheduler = {
        "replication.max-replicas": shape.stores,
        "schedule.merge-schedule-limit": 0,
        "schedule.hot-region-schedule-limit": 0,
    }
    return scheduler, {"raftstore.split-region-check-tick-interval": "0s"}


class TinykvCluster(Cluster):
    sst_pattern = "store-1/engine/tables/*/*"

    # An idle store flushes after 5 s, and starts further compactions after 10 s.
    quiet_seconds = 12

    def __init__(self, programs: list[Path], folder: Path, shape: Shape) -> None:
        scheduler, store = common_settings(shape)
        settings = scheduler | store
        settings |= {
            "memory.limit": f"{shape.memory_mib}MiB",
            "storage.write-buffer-size": f"{WRITE_BUFFER_MIB}MiB",
            "storage.sync": "always",
            "schedule.enable-evict-slow-store": json.dumps(shape.evicts_slow_stores),
            "split.qps-threshold": 0,
            "split.byte-threshold": "0B",
        }
        words = [f"{name}={value}" for name, value in settings.items()]
        super().__init__(programs[0], folder, shape.stores, words)


class TikvCluster(Cluster):
    """One PD and its stores. TiKV has no setting for durability: it always fsyncs its Raft log."""

    sst_pattern = "db/*.sst"
    quiet_seconds = 3

    def __init__(self, programs: list[Path], folder: Path, shape: Shape) -> None:
        tikv, pd = programs
        scheduler, store = common_settings(shape)
        scheduler |= {"dashboard.enable-telemetry": False, "pd-server.dashboard-address": "none"}
        store |= {
            # TiKV's defaults give the block cache 60% of this limit.
            "memory-usage-limit": f"{shape.memory_mib}MiB",
            "storage.block-cache.capacity": f"{shape.memory_mib * 6 // 10}MiB",
            "rocksdb.defaultcf.write-buffer-size": f"{WRITE_BUFFER_MIB}MiB",
            "rocksdb.writecf.write-buffer-size": f"{WRITE_BUFFER_MIB}MiB",
            "split.qps-threshold": 10**9,
            "split.byte-threshold": 10**12,
            "split.region-cpu-overload-threshold-ratio": 0.0,
            # The defaults need a large disk, and an open-file limit above 120,000.
            "storage.reserve-space": "0MiB",
            "storage.reserve-raft-space": "0MiB",
            "rocksdb.max-open-files": 1024,
            "raftdb.max-open-files": 1024,
        }
        if not shape.evicts_slow_stores:
            # PD evicts a store for the slow score that these inspections raise.
            store["raftstore.inspect-interval"] = "1h"
        folder.mkdir(parents=True)
        self.endpoints = free_address()

        urls = ["--client-urls", f"http://{self.endpoints}"]
        urls += ["--peer-urls", f"http://{free_address()}", "--name", "pd"]
        node = TikvNode(pd, folder, "scheduler-1", scheduler, urls, self.endpoints)
        self.schedulers = {self.endpoints: node}

        self.stores = []
        for number in range(1, shape.stores + 1):
            address = free_address()
            flags = ["--pd-endpoints", self.endpoints, "--addr", address]
            flags += ["--status-addr", free_address()]
            self.stores.append(TikvNode(tikv, folder, f"store-{number}", store, flags, address))


class TikvNode(Node):
    """A process of TiKV or PD, which is ready once it listens on `address`."""

    def __init__(
        self,
        binary: Path,
        folder: Path,
        name: str,
        settings: dict[str, Any],
        flags: list[str],
        address: str,
    ) -> None:
        super().__init__(binary, folder, name, [])
        config = folder / f"{name}.toml"
        config.write_text(toml(settings))
        self.command = [binary, "--data-dir", folder / name, "--config", config, *flags]
        self.port = int(address.split(":")[1])

    def ready(self) -> None:
        deadline = time.monotonic() + READY_WITHIN_S
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return
            time.sleep(0.1)
        raise RuntimeError(f"{self.name} is not ready:\n{self.log.read_text()[-4000:]}")


class Product(NamedTuple):
    name: str
    cluster: type[TinykvCluster] | type[TikvCluster]
    programs: list[Path]


class Usage(NamedTuple):
    """The totals of a cluster's processes."""

    seconds: float
    cpu_seconds: float
    written_bytes: float
    read_bytes: float

    def since(self, start: Usage) -> Usage:
        return Usage(*(now - then for now, then in zip(self, start, strict=True)))


class Side:
    """One product's cluster in a comparison."""

    def __init__(self, product: Product, folder: Path, shape: Shape) -> None:
        self.name = product.name
        self.folder = folder
        self.cluster = product.cluster(product.programs, folder, shape)
        self.nodes = [*self.cluster.schedulers.values(), *self.cluster.stores]
        self.idle_cores = 0.0
        self.ssts_seen: set[Path] = set()
        self.sst_sizes: dict[Path, int] = {}
        self.active_at = time.monotonic()

    def usage(self) -> Usage:
        cpu = sum(cpu_seconds(self.pid(node)) for node in self.nodes)
        written, read = (
            sum(self.proc_field(node, "io", field) for node in self.nodes)
            for field in ("write_bytes", "read_bytes")
        )
        return Usage(time.monotonic(), cpu, written, read)

    def store_memory_mib(self) -> float:
        return max(self.proc_field(it, "status", "RssAnon") for it in self.cluster.stores) / 1024

    def proc_field(self, node: Node, file: str, name: str) -> int:
        lines = Path(f"/proc/{self.pid(node)}/{file}").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))

    def pid(self, node: Node) -> int:
        if node.process.poll() is not None:
            tail = node.log.read_text(errors="replace")[-2000:]
            raise RuntimeError(f"{node.name} of {self.name} has exited:\n{tail}")
        return node.process.pid

    def ssts(self, store: Node) -> set[Path]:
        return set((self.folder / store.name).glob(self.cluster.sst_pattern))

    def watch_ssts(self) -> None:
        """Notes the SSTs, and the time of their last change."""
        sizes = {}
        for store in self.cluster.stores:
            for sst in self.ssts(store):
                with contextlib.suppress(FileNotFoundError):
                    sizes[sst] = sst.stat().st_size
        self.ssts_seen.update(sizes)
        if sizes != self.sst_sizes:
            self.sst_sizes, self.active_at = sizes, time.monotonic()

    @contextlib.contextmanager
    def cpu_quota(self, cores: float) -> Iterator[None]:
        """Limits the scheduler and the stores together. Needs root."""
        groups = {
            controller: line.split(":")[2]
            for line in Path("/proc/self/cgroup").read_text().splitlines()
            for controller in line.split(":")[1].split(",")
        }
        quota = round(cores * QUOTA_PERIOD_US)
        if "cpu" in groups:
            home = parent = Path(f"/sys/fs/cgroup/cpu{groups['cpu']}")
            limits = {"cpu.cfs_period_us": QUOTA_PERIOD_US, "cpu.cfs_quota_us": quota}
        else:
            # In version 2, only the root may have both processes and limited children.
            home, parent = Path(f"/sys/fs/cgroup{groups['']}"), Path("/sys/fs/cgroup")
            limits = {"cpu.max": f"{quota} {QUOTA_PERIOD_US}"}

        group = parent / f"tinykv-bench-{os.getpid()}-{self.name}"
        group.mkdir()
        try:
            for file, value in limits.items():
                (group / file).write_text(str(value))
            for node in self.nodes:
                (group / "cgroup.procs").write_text(str(self.pid(node)))
            yield
        finally:
            for pid in (group / "cgroup.procs").read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    (home / "cgroup.procs").write_text(pid)
            group.rmdir()

    def regions(self) -> list[dict[str, Any]]:
        """Returns the regions that can hold the benchmark's keys, which all start with `t`.

        PD also splits off the default keyspace, even in API mode v1. Those regions stay empty.
        """
        first, end = b"t".hex(), b"u".hex()
        regions = self.cluster.ask("/pd/api/v1/regions")["regions"]
        used = [it for it in regions if it["start_key"] < end and (it["end_key"] or end) > first]
        return sorted(used, key=lambda region: region["start_key"])

    def store_ids(self) -> list[int]:
        """Returns the IDs in the order of `cluster.stores`."""
        stores = [it["store"] for it in self.cluster.ask("/pd/api/v1/stores")["stores"]]
        ids = {store["address"]: store["id"] for store in stores}
        return [ids[advertised_address(node)] for node in self.cluster.stores]

    def leader_counts(self) -> list[int]:
        leaders = [leader_of(region) for region in self.regions()]
        return [leaders.count(store) for store in self.store_ids()]

    def split(self, keys: list[bytes]) -> bool:
        """Requests splits at the transactional keys. Returns whether none is missing."""
        regions = self.regions()
        boundaries = [encode_key(key).hex().upper() for key in keys]
        for region in regions:
            start, end = region["start_key"], region["end_key"]
            inside = [key for key in boundaries if start < key and (not end or key < end)]
            if inside:
                sample = inside[:: math.ceil(len(inside) / SPLIT_KEYS_MAX)]
                self.request("split-region", region, policy="usekey", keys=sample)
        return len(regions) > len(keys)

    def spread_leaders(self) -> bool:
        """Requests an even spread, for which PD needs minutes. Returns whether it is reached."""
        if self.has_even_leaders():
            return True
        stores = self.store_ids()
        for number, region in enumerate(self.regions()):
            if leader_of(region) != (store := stores[number % len(stores)]):
                self.request("transfer-leader", region, to_store_id=store)
        return False

    def has_even_leaders(self) -> bool:
        counts = self.leader_counts()
        return min(counts) >= int(0.85 * sum(counts) / len(counts))

    def is_replicated(self) -> bool:
        return all(map(self.cluster.is_replicated, self.regions()))

    def request(self, operator: str, region: dict[str, Any], **fields: Any) -> None:
        """Requests an operator. The caller repeats it, because a busy region rejects it."""
        body = json.dumps({"name": operator, "region_id": region["id"], **fields}).encode()
        url = f"http://{self.cluster.endpoints}/pd/api/v1/operators"
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
        with contextlib.suppress(OSError):
            urllib.request.urlopen(request, timeout=10).close()


def poll(
    sides: list[Side], is_done: Callable[[Side], bool], seconds: float, interval: float = 2
) -> list[Side]:
    """Returns the sides that are not done in time."""
    deadline = time.monotonic() + seconds
    while (sides := [it for it in sides if not is_done(it)]) and time.monotonic() < deadline:
        time.sleep(interval)
    return sides


def toml(settings: dict[str, Any]) -> str:
    """Writes a header for each table, because PD's parser rejects dotted keys."""
    tables: dict[str, str] = {}
    for path, value in settings.items():
        table, _, key = path.rpartition(".")
        tables[table] = tables.get(table, "") + f"{key} = {json.dumps(value)}\n"
    return "".join(f"[{name}]\n{text}" if name else text for name, text in sorted(tables.items()))


def flag(node: Node, name: str) -> str:
    return node.command[node.command.index(name) + 1]


def advertised_address(store: Node) -> str:
    return flag(store, "--advertise-addr" if "--advertise-addr" in store.command else "--addr")


def leader_of(region: dict[str, Any]) -> int | None:
    return (region.get("leader") or {}).get("store_id")


def encode_key(key: bytes) -> bytes:
    """Returns the memcomparable form, in which regions name transactional keys."""
    groups = [key[start : start + 8] for start in range(0, len(key) + 1, 8)]
    return b"".join(group.ljust(8, b"\0") + bytes([247 + len(group)]) for group in groups)


def cpu_seconds(pid: int) -> float:
    """Reads a process's CPU clock. /proc counts in steps of 10 ms, too coarse for one query."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"cannot read the CPU clock of process {pid}")
    return time.clock_gettime(clock.value)
