"""Runs clients against real processes for a long time, with GC, a continuous backup and faults.

The cluster grows from three stores to five, and shrinks to three. The run fails if a client's check
fails, if the backup differs from the cluster, or if throughput, memory or disk usage does not stay
level. It draws these three curves.
"""

import argparse
import contextlib
import itertools
import os
import random
import shutil
import signal
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from cluster import Cluster, Node, free_address

MEMORY_LIMIT_MIB = 256
SETTINGS = [f"memory.limit={MEMORY_LIMIT_MIB}MiB", "coprocessor.region-split-size=4MiB"]
SETTINGS += ["gc.life-time=1m", "http.data-api=true"]

SAMPLE_SECONDS = 10
FAULT_SECONDS = 100
CATCH_UP_SECONDS = 300
# A disk stays slow during the next two faults.
SLOW_DISK_SECONDS = 250
FSYNC_DELAY_MS = 300
FSYNC_DELAY_SOURCE = Path(__file__).parents[2] / "dev/chaos/src/fsync_delay.c"
# The cluster has three stores before the first of these shares of the run, and after the second.
GROW_AT, SHRINK_AT = 0.3, 0.6
# No fault may stop all writes for this many samples.
IDLE_SAMPLES_MAX = 3


class Sample(NamedTuple):
    minute: float
    writes_per_second: float
    memory_mib: float
    disk_mib: float


class Soak:
    def __init__(self, binary: str, folder: Path, cluster: Cluster) -> None:
        self.binary = binary
        self.folder = folder
        self.cluster = cluster
        self.start = time.monotonic()
        self.samples: list[Sample] = []
        self.resized_at: list[float] = []
        self.slow_disks: list[threading.Timer] = []
        self.saw_slow_store = False

        # The follower is no node, but it is started and killed like one.
        self.backups = str(folder / "backups")
        self.follower = Node(binary, folder, "follower", [])
        self.follower.command = [binary, "-e", cluster.endpoints, "backup", self.backups]
        self.follower.command += ["--follow", "--base-interval", "15m"]

    def minute(self) -> float:
        return (time.monotonic() - self.start) / 60

    def tinykv(self, *arguments: str, endpoints: str = "") -> bytes:
        command = [self.binary, "-e", endpoints or self.cluster.endpoints, "--timeout", "60s"]
        return subprocess.check_output([*command, *arguments])

    def sample(self, client: subprocess.Popen[str]) -> None:
        """Records a sample for every few counts that the client prints."""
        assert client.stdout
        previous, previous_minute = 0, self.minute()
        for line in itertools.islice(client.stdout, SAMPLE_SECONDS - 1, None, SAMPLE_SECONDS):
            count, minute = int(line), self.minute()
            rate = (count - previous) / (60 * (minute - previous_minute))
            previous, previous_minute = count, minute

            stores = list(self.cluster.stores)
            memory = max(resident_mib(store.process.pid) for store in stores)
            disk = sum(disk_mib(store.log.with_suffix("")) for store in stores)
            self.samples.append(Sample(minute, rate, memory, disk))

    def inject_faults(self, minutes: float) -> int:
        """Injects faults and resizes the cluster. Returns the number of faults."""
        stores = self.cluster.stores
        faults: list[Callable[[], None]] = [
            lambda: restart(random.choice(stores), 0),
            lambda: restart(self.cluster.leader(), 5),
            lambda: pause(random.choice(stores), 15),
            lambda: restart(self.follower, 20),
            lambda: restart(random.choice(stores), 80),
            lambda: pause(self.cluster.leader(), 15),
            lambda: self.slow_down(random.choice(stores)),
        ]
        resizes = [(GROW_AT, self.grow), (SHRINK_AT, self.shrink)]

        injected = 0
        while True:
            time.sleep(max(0, (injected + 0.5) * FAULT_SECONDS - 60 * self.minute()))
            self.check_processes()
            self.saw_slow_store |= b'"slow"' in self.tinykv("stores", "-o", "json")
            if self.minute() >= minutes and not resizes:
                return injected

            if resizes and self.minute() >= resizes[0][0] * minutes:
                self.resized_at.append(self.minute())
                resizes.pop(0)[1]()
            faults[injected % len(faults)]()
            injected += 1
            print(f"fault {injected}:", *(f"{it:.0f}" for it in self.samples[-1]), flush=True)

    def slow_down(self, store: Node) -> None:
        """Delays each fsync of the store for a while, also after a restart."""
        control = fsync_control(store)
        control.write_text(f"{FSYNC_DELAY_MS} /")
        self.slow_disks.append(threading.Timer(SLOW_DISK_SECONDS, control.unlink))
        self.slow_disks[-1].start()

    def grow(self) -> None:
        for name in ["store-4", "store-5"]:
            arguments = ["--roles", "store", "--endpoints", self.cluster.endpoints]
            arguments += ["--addr", free_address(), "--status-addr", free_address()]
            arguments += [word for setting in SETTINGS for word in ("--config", setting)]
            store = Node(self.binary, self.folder / "cluster", name, arguments)
            preload_fsync_delay(self.folder, store)
            store.start()
            store.ready()
            self.cluster.stores.append(store)

    def shrink(self) -> None:
        """Starts to remove two of the first stores. The faults continue meanwhile."""
        listed = [it["store"] for it in self.cluster.ask("/pd/api/v1/stores")["stores"]]
        leaving = [store for store in listed if store["address"] in addresses(self.cluster)[:2]]
        self.tinykv("stores", "remove", *(str(store["id"]) for store in leaving))

    def check_processes(self) -> None:
        """Forgets the removed stores, which exit by themselves. No other process may do that."""
        others = [*self.cluster.schedulers.values(), self.follower]
        exited = [it for it in [*self.cluster.stores, *others] if it.process.poll() is not None]

        listed = [it["store"]["address"] for it in self.cluster.ask("/pd/api/v1/stores")["stores"]]
        for store, address in zip(list(self.cluster.stores), addresses(self.cluster), strict=False):
            if address not in listed:
                self.cluster.stores.remove(store)
                store.kill()

        for node in exited:
            assert node not in [*self.cluster.stores, *others], f"a process has exited: {node.log}"

    def check_cluster(self) -> None:
        for timer in self.slow_disks:
            timer.join()
        assert self.saw_slow_store, "no slow disk was reported"

        self.tinykv("stores", "wait", "--up-to", "10m")
        self.check_processes()
        assert len(self.cluster.stores) == 3, "the decommissions have not ended"
        self.tinykv("verify")
        # A lightly loaded disk needs some time to show that it is fast again.
        repeat([self.binary, "-e", self.cluster.endpoints, "status"], "the cluster is unhealthy")

    def check_backup(self) -> None:
        """Restores the continuous backup into a new cluster, and compares all pairs."""
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        restore = ["restore", self.backups, "--at", now]

        with Cluster(self.binary, self.folder / "restored", 1) as restored:
            # A dry run fails until the backup has reached the time.
            dry_run = [self.binary, "-e", restored.endpoints, *restore, "--dry-run"]
            repeat(dry_run, "the backup has not caught up")

            self.tinykv(*restore, endpoints=restored.endpoints)
            copy = self.tinykv("scan", "-o", "json", endpoints=restored.endpoints)
        assert copy == self.tinykv("scan", "-o", "json"), "the restored cluster differs"

    def check_curves(self, minutes: float) -> None:
        idle = itertools.groupby(self.samples, lambda it: it.writes_per_second == 0)
        longest = max((len(list(samples)) for is_idle, samples in idle if is_idle), default=0)
        assert longest < IDLE_SAMPLES_MAX, f"no write succeeded for {longest} samples"
        assert max(it.memory_mib for it in self.samples) < MEMORY_LIMIT_MIB, "over memory.limit"

        # Compare the time before the cluster has grown with the end, after it has shrunk again.
        early = [it for it in self.samples if GROW_AT / 2 < it.minute / minutes < GROW_AT]
        late = self.samples[-len(early) :]
        before, after = (
            Sample(*map(statistics.median, zip(*it, strict=False))) for it in (early, late)
        )
        print(f"early: {before}\nlate: {after}")
        assert after.writes_per_second > 0.9 * before.writes_per_second, "throughput has fallen"
        assert after.memory_mib < 1.25 * before.memory_mib, "memory keeps growing"
        assert after.disk_mib < 1.25 * before.disk_mib, "disk usage keeps growing"


def addresses(cluster: Cluster) -> list[str]:
    return [store.command[store.command.index("--addr") + 1] for store in cluster.stores]


def repeat(command: list[str], failure: str) -> None:
    """Runs a command until it succeeds."""
    deadline = time.monotonic() + CATCH_UP_SECONDS
    while subprocess.call(command) != 0:
        assert time.monotonic() < deadline, failure
        time.sleep(5)


def fsync_control(store: Node) -> Path:
    return store.log.with_suffix(".fsync-delay")


def preload_fsync_delay(folder: Path, store: Node) -> None:
    """Makes the store load the chaos harness's library, which delays fsyncs on request."""
    library = folder / "fsync_delay.so"
    if not library.exists():
        subprocess.check_call(["cc", "-shared", "-fPIC", "-O2", "-o", library, FSYNC_DELAY_SOURCE])
    variables = {"LD_PRELOAD": str(library), "CHAOS_FSYNC_DELAY": str(fsync_control(store))}
    store.environment = os.environ | variables


def restart(node: Node, seconds: float) -> None:
    node.kill()
    time.sleep(seconds)
    node.start()


def pause(node: Node, seconds: float) -> None:
    node.process.send_signal(signal.SIGSTOP)
    time.sleep(seconds)
    node.process.send_signal(signal.SIGCONT)


def resident_mib(pid: int) -> float:
    """Returns 0 for a process that is down."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") / 2**20
    return 0


def disk_mib(folder: Path) -> float:
    blocks = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            # A compaction may have deleted the file.
            with contextlib.suppress(FileNotFoundError):
                blocks += os.lstat(Path(parent, name)).st_blocks
    return blocks * 512 / 2**20


def draw(samples: list[Sample], resized_at: list[float]) -> str:
    """Returns an SVG image with one panel per curve."""
    titles = [
        "Overwrites per second",
        "Memory of the largest store, MiB",
        "Disk of all stores, MiB",
    ]
    end = samples[-1].minute

    def x(minute: float) -> int:
        return round(50 + 730 * minute / end)

    parts = ['<rect width="800" height="430" fill="white"/>']
    for panel, title in enumerate(titles):
        base = 125 + 135 * panel
        peak = max(it[panel + 1] for it in samples)
        points = (f"{x(it.minute)},{base - 95 * it[panel + 1] / peak:.0f}" for it in samples)
        parts += [
            f'<text x="50" y="{base - 105}" font-weight="bold">{title}</text>',
            f'<text x="44" y="{base - 91}" text-anchor="end">{peak:.0f}</text>',
            f'<text x="44" y="{base + 4}" text-anchor="end">0</text>',
            f'<path d="M50 {base - 95}V{base}H780" fill="none" stroke="#888"/>',
            f'<polyline points="{" ".join(points)}" fill="none" stroke="#2f62e8"/>',
        ]

    marks = zip([0, *resized_at], ["3 stores", "5 stores", "3 stores"], strict=False)
    for minute, label in marks:
        parts.append(f'<path d="M{x(minute)} 30V400" stroke="#888" stroke-dasharray="2 4"/>')
        parts.append(f'<text x="{x(minute)}" y="415">{minute:.0f} min: {label}</text>')
    parts.append(f'<text x="780" y="415" text-anchor="end">{end:.0f} min</text>')

    style = 'viewBox="0 0 800 430" font-family="sans-serif" font-size="12"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {style}>', *parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ["tinykv", "client", "checker", "image"]:
        parser.add_argument(name)
    parser.add_argument("--minutes", type=float, required=True)
    args = parser.parse_args()

    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"a failed run keeps its data and logs in {folder}", flush=True)
    with contextlib.ExitStack() as stack:
        cluster = Cluster(args.tinykv, folder / "cluster", 3, SETTINGS, schedulers=3)
        for store in cluster.stores:
            preload_fsync_delay(folder, store)
        stack.enter_context(cluster).until_replicated()
        soak = Soak(args.tinykv, folder, cluster)
        soak.tinykv("put", "soak", "started")
        soak.follower.start()
        stack.callback(soak.follower.kill)

        command = [args.client, cluster.endpoints, folder / "history"]
        client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.callback(client.kill)
        threading.Thread(target=soak.sample, args=[client], daemon=True).start()
        faults = soak.inject_faults(args.minutes)
        Path(args.image).write_text(draw(soak.samples, soak.resized_at))

        assert client.stdin
        client.stdin.close()
        assert client.wait(timeout=900) == 0, "the client's checks have failed"
        with open(folder / "history") as history:
            subprocess.run([args.checker], stdin=history, check=True)
        soak.check_cluster()
        soak.check_backup()
        soak.check_curves(args.minutes)

    shutil.rmtree(folder)
    print(f"the soak has passed with {faults} faults")


if __name__ == "__main__":
    main()
