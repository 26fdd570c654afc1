"""Grows a saturated cluster from 3 stores to 6 and to 12, beside a control that does not grow.

Each store has a small disk of its own. Needs what `slow_disk` needs.
"""

import argparse
import contextlib
import json
import statistics
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from cluster import Cluster, Node, free_address
from disk_bench import Tinykv
from slow_disk import SlowDisk

STORES = [3, 6, 12]
PERIOD_SECONDS = 10

# The latency in seconds, the IOPS and the bytes per second of each disk.
DISK = (0.001, 200, 4e6)

# The regions and the caches are as small as the disks.
SETTINGS = ["memory.limit=96MiB", "coprocessor.region-split-size=2MiB", "gc.life-time=30s"]
SETTINGS += ["schedule.max-merge-region-size=0"]


class Workload(NamedTuple):
    arguments: str
    clients: Callable[[int], int]
    length: int
    rows_divisor: int


# Writers wait for the write limit, so 12 stores need no more of them than 3. They gain only once
# the data has moved, so their phases are longer than `--seconds`, and they use a part of `--rows`.
WORKLOADS = {
    "writes": Workload("txn-write", lambda stores: 96, length=2, rows_divisor=4),
    "reads": Workload(
        "txn-mixed --read-percent 100", lambda stores: 24 * stores, length=1, rows_divisor=1
    ),
}


class Growth:
    def __init__(self, binary: str, count: int, rows: int, stack: contextlib.ExitStack) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.binary = binary
        self.disks = []
        for number in range(count):
            (folder / str(number)).mkdir()
            self.disks.append(SlowDisk(folder / str(number), stack))

        self.cluster = stack.enter_context(Cluster(binary, folder / "cluster", 0, SETTINGS))
        self.grow(STORES[0])
        self.cluster.until_replicated()
        self.tinykv = Tinykv(binary, self.cluster, rows)

    def grow(self, count: int) -> None:
        for disk in self.disks[len(self.cluster.stores) : count]:
            arguments = ["--roles", "store", "--endpoints", self.cluster.endpoints]
            arguments += ["--addr", free_address(), "--status-addr", free_address()]
            arguments += [word for setting in SETTINGS for word in ("--config", setting)]
            self.cluster.stores.append(Node(self.binary, disk.path, "store", arguments))
            self.cluster.stores[-1].start()
        for store in self.cluster.stores:
            store.ready()

    def keep_cold(self, stopped: threading.Event) -> None:
        while not stopped.wait(1):
            for disk in self.disks[: len(self.cluster.stores)]:
                disk.evict()

    def run(self, name: str, periods: int) -> list[float]:
        """Returns the throughput in the last third of each phase."""
        workload = WORKLOADS[name]
        levels = []
        with contextlib.ExitStack() as stack:
            for disk in self.disks:
                stack.enter_context(disk.limited(*DISK))
            stopped = threading.Event()
            stack.callback(stopped.set)
            if name == "reads":
                threading.Thread(target=self.keep_cold, args=[stopped]).start()

            for count in STORES:
                self.grow(count)
                clients = workload.clients(len(self.cluster.stores))
                rates = [
                    self.tinykv.rate(workload.arguments, clients, PERIOD_SECONDS)
                    for _ in range(workload.length * periods)
                ]
                print(f"{name}, {len(self.cluster.stores)} stores:", *map(round, rates), flush=True)
                levels.append(statistics.fmean(rates[2 * len(rates) // 3 :]))
        return levels


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tinykv")
    parser.add_argument("--seconds", type=int, required=True)
    parser.add_argument("--rows", type=int, required=True)
    args = parser.parse_args()

    figures = {}
    for name, workload in WORKLOADS.items():
        rows = args.rows // workload.rows_divisor
        with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
            # The control has no disks to grow on.
            clusters = {
                name: Growth(args.tinykv, STORES[-1], rows, stack),
                f"{name}_control": Growth(args.tinykv, STORES[0], rows, stack),
            }
            periods = args.seconds // PERIOD_SECONDS
            runs = {key: threads.submit(it.run, name, periods) for key, it in clusters.items()}
            for key, run in runs.items():
                first, *later = run.result()
                figures.update(
                    {f"{key}.{n}": it / first for n, it in zip(STORES[1:], later, strict=False)}
                )

    print(json.dumps({"figures": figures}))


if __name__ == "__main__":
    main()
