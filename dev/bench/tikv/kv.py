"""The sections that client-go drives."""

import os
import signal
import statistics
import subprocess
import time
from typing import NamedTuple

import overwrite_bench
from cluster import free_address
from slow_disk import SlowDisk, evict
from tikv.clusters import Shape, Side, flag
from tikv.comparison import Comparison, Sample, Traffic

# The flags of `go-bench traffic` for each row.
OPERATIONS = {
    "get": "-op get",
    "get_10": "-op get -width 10",
    "scan_100": "-op scan -width 100",
    "put": "-op put",
    "put_10": "-op put -width 10",
    "transfer": "-op transfer -width 2",
    "transfer_2pc": "-op transfer -width 2 -2pc",
}
TRANSACTIONS = ["get", "get_10", "put", "put_10", "transfer", "transfer_2pc"]

# With 256-byte values, a load and an overwrite fill the write buffer at least six times.
KEYS = 300_000

# The sections about latency and faults need only enough keys to avoid conflicts.
FEW_KEYS = 50_000
FEW_REGIONS = 60


class Data(NamedTuple):
    api: str
    keys: int
    value_bytes: int = 256
    regions: int = 1

    def flags(self) -> str:
        return f"-api {self.api} -keys {self.keys} -value-bytes {self.value_bytes}"

    def fill(self, order: str) -> str:
        # A batch of large values stays within a few hundred KB.
        width = 100 if self.value_bytes <= 4096 else 10
        return f"{self.flags()} -fill {order} -width {width} -clients 8"

    def run(self, operation: str) -> str:
        return f"{self.flags()} -regions {self.regions} {OPERATIONS[operation]}"


def txn(c: Comparison) -> None:
    cached(c, Data("txn", c.scaled(KEYS, 3000)), TRANSACTIONS)
    c.record_values("idle_percent", [100 * side.idle_cores for side in c.sides])
    c.record_values("memory_mib", [side.store_memory_mib() for side in c.sides])


def raw(c: Comparison) -> None:
    cached(c, Data("raw", c.scaled(KEYS, 3000)), ["get", "get_10", "scan_100", "put", "put_10"])


def regions(c: Comparison) -> None:
    cached(c, Data("txn", c.scaled(KEYS, 3000), regions=c.scaled(1000, 6)), TRANSACTIONS)


def large_values(c: Comparison) -> None:
    cached(c, Data("txn", c.scaled(8000, 300), value_bytes=16 << 10), ["get", "put"])


def cached(c: Comparison, data: Data, operations: list[str]) -> None:
    """Loads the data, overwrites it, and then runs the operations under the CPU quota."""
    c.start(Shape())
    c.keep_cached()
    split(c, data)
    fill(c, "load", data.fill("ascending"))
    fill(c, "overwrite", data.fill("scattered"))

    # The rounds are too short to fill the block caches by themselves.
    for client in [Traffic(c, side, f"{data.run('get')} -duration 4s") for side in c.sides]:
        client.report()

    with c.limited(c.args.quota):
        for operation in operations:
            samples = measure(c, operation, data.run(operation))
            if operation == "get":
                read = max(disk_reads(c, samples))
                c.require(read < 512, f"cached gets read {read:.0f} bytes each from disk")
    c.require_regions(data.regions)
    c.require_ssts(compacted=True)


def cold(c: Comparison) -> None:
    """The data exceeds a store's memory limit, and keeps leaving the page cache."""
    shape = Shape(memory_mib=512)
    data = Data("txn", c.scaled(150_000, 1000), value_bytes=4096)
    c.start(shape)
    load(c, data)

    for side in c.sides:
        mib = sum(side.sst_sizes.values()) // shape.stores >> 20
        c.require_at_full_scale(mib > shape.memory_mib, f"{side.name} has only {mib} MiB per store")

    def evict_ssts() -> None:
        evict(sst for side in c.sides for sst in side.sst_sizes)

    evict_ssts()
    with c.every(0.2, evict_ssts), c.limited(c.args.quota):
        for operation in ["get", "transfer"]:
            read = min(disk_reads(c, measure(c, operation, data.run(operation))))
            text = f"{operation}: an operation read only {read:.0f} bytes from disk"
            c.require_at_full_scale(read >= data.value_bytes / 4, text)
    c.require_regions(1)


def distance(c: Comparison) -> None:
    """Clients and other stores reach each store through a proxy that delays them."""
    proxies = []

    def advertise_proxy(side: Side) -> None:
        for store in side.cluster.stores:
            store.command += ["--advertise-addr", free_address()]
        ports = [
            ":".join(flag(store, name).split(":")[1] for name in ("--advertise-addr", "--addr"))
            for store in side.cluster.stores
        ]
        proxies.append(c.spawn([c.args.go_bench, "delay", *ports], stdin=subprocess.PIPE))

    data = few_keys(c)
    c.start(Shape(), advertise_proxy)
    c.keep_cached()
    load(c, data)

    # With more clients, the machine's CPU would limit them instead of the round trip.
    for milliseconds, clients in [(2, 16), (40, 64)]:
        for proxy in proxies:
            print(f"{milliseconds}ms", file=proxy.stdin, flush=True)
        for operation in ["get", "put", "transfer"]:
            row = f"{operation}_{milliseconds}ms"
            samples = measure(c, row, f"{data.run(operation)} -clients {clients}")
            fastest = 1000 * min(it.report["p50_s"] for rounds in samples for it in rounds)
            c.require(fastest >= milliseconds, f"{row}: a median latency is {fastest:.1f} ms")
    c.require_regions(data.regions)


def disk(c: Comparison) -> None:
    """Each product has one store on an emulated disk of its own, so both can run at once."""
    disks = {}
    for product in c.products:
        (folder := c.folder / f"{product.name}-disk").mkdir()
        disks[product.name] = SlowDisk(folder, c.stack)

    def move_to_disk(side: Side) -> None:
        (target := disks[side.name].path / "store").mkdir()
        (side.folder / side.cluster.stores[0].name).symlink_to(target)

    data = Data("txn", c.scaled(100_000, 3000), overwrite_bench.VALUE_BYTES)
    c.start(Shape(stores=1), move_to_disk)
    load(c, data)

    limits = (overwrite_bench.DELAY, overwrite_bench.IOPS, overwrite_bench.BANDWIDTH)
    for it in disks.values():
        c.stack.enter_context(it.limited(*limits))

    for side in c.sides:
        side.ssts_seen.clear()

    # The first phase is a burst, whose compactions come later.
    for seconds in (c.scaled(30, 1), c.scaled(90, 2)):
        flags = f"{data.run('put')} -clients {overwrite_bench.CLIENTS} -duration {seconds}s"
        busy_before = [it.busy_seconds() for it in disks.values()]
        clients = [Traffic(c, side, flags).begin() for side in c.sides]
        samples = [client.sample() for client in clients]

    c.record("put", [[sample] for sample in samples], writes=True)
    c.record_values("longest_s", [sample.report["max_s"] for sample in samples])
    used = [
        100 * (it.busy_seconds() - before) / sample.usage.seconds
        for it, before, sample in zip(disks.values(), busy_before, samples, strict=True)
    ]
    c.record_values("used_percent", used)
    c.figures["put.limit_used"] = used[0]
    c.require_at_full_scale(max(used) >= 70, "neither product has kept its disk busy")
    c.require_regions(1)
    c.require_ssts(compacted=True)


def surge(c: Comparison) -> None:
    """Each product gets transfers at twice its own capacity."""
    data = few_keys(c)
    c.start(Shape())
    c.keep_cached()
    load(c, data)

    def overload(side: Side, _: int) -> dict[str, float]:
        # Few clients would form small batches, and so understate the capacity.
        capacity = c.traffic(side, f"{data.run('transfer')} -clients 256 {timing(c)}").rate
        flags = f"{data.run('transfer')} -surge {capacity} -duration {1.5 * c.args.seconds}s"
        if not capacity:
            raise RuntimeError(f"no transfer succeeded on {side.name}")
        return Traffic(c, side, flags).report() | {"capacity": capacity}

    # The client needs the CPU time for twice the load, and for its retries.
    with c.limited(quota := c.args.quota / 2):
        reports = c.interleave(overload)

    for side, rounds in zip(c.sides, reports, strict=True):
        c.samples[side.name] = rounds
        cores = statistics.median(report["client_cores"] for report in rounds)
        has_room = cores + quota + side.idle_cores < 0.9 * os.process_cpu_count()
        c.require(has_room, f"the client of {side.name} used {cores:.1f} cores")
        goodput = statistics.median(report["goodput"] for report in rounds)
        c.require_at_full_scale(goodput < 1.8, f"the surge did not overload {side.name}")
    for row in ["goodput", "recovery_s"]:
        c.record_values(row, [statistics.median(it[row] for it in rounds) for rounds in reports])
    c.require_regions(data.regions)


def faults(c: Comparison) -> None:
    """Both products serve a light load of transfers at once, and suffer the same fault."""
    data = few_keys(c)
    c.start(Shape(evicts_slow_stores=True))
    c.keep_cached()
    load(c, data)

    def transfers(seconds: int) -> list[Traffic]:
        flags = f"{data.run('transfer')} -rate 50 -duration {seconds}s"
        return [Traffic(c, side, flags).begin() for side in c.sides]

    control = [client.report()["max_s"] for client in transfers(c.scaled(5, 1))]
    c.record_values("control_s", control)
    c.require_at_full_scale(max(control) < 1, "transfers are slow even without a fault")

    # An outage outlasts TiKV's longest election timeout and its graceful shutdown, each 20 s.
    outage = c.scaled(24, 3)
    failed = [0, 0]
    signals = {"restart": signal.SIGTERM, "kill": signal.SIGKILL, "freeze": signal.SIGSTOP}
    for number, (fault, kind) in enumerate(signals.items()):
        c.require_soon(Side.is_replicated, f"lacks up-to-date replicas before the {fault}")
        c.require_soon(Side.spread_leaders, f"has uneven leaders before the {fault}")
        clients = transfers(outage + c.scaled(10, 4))
        time.sleep(2)

        victims = [side.cluster.stores[number] for side in c.sides]
        for victim in victims:
            victim.process.send_signal(kind)
        end = time.monotonic() + outage
        stopping = list(victims) if fault == "restart" else []
        while stopping or time.monotonic() < end:
            for victim in [it for it in stopping if it.process.poll() is not None]:
                victim.start()
                stopping.remove(victim)
            time.sleep(0.02)
        for victim in victims:
            if fault == "kill":
                victim.process.wait()
                victim.start()
            victim.process.send_signal(signal.SIGCONT)

        reports = [client.report() for client in clients]
        c.samples[fault] = reports
        c.record_values(f"{fault}_s", [report["max_s"] for report in reports])
        failed = [count + it["failed"] for count, it in zip(failed, reports, strict=True)]
        for victim in victims:
            victim.ready()
    c.record_values("failed", failed)


def few_keys(c: Comparison) -> Data:
    return Data("txn", c.scaled(FEW_KEYS, 3000), regions=c.scaled(FEW_REGIONS, 6))


def split(c: Comparison, data: Data) -> None:
    # These are the keys of go-bench's `keyAt`.
    indexes = [number * data.keys // data.regions for number in range(1, data.regions)]
    keys = [b"tinykv-bench:%027d" % index for index in indexes]
    c.require_soon(lambda side: side.split(keys), "did not split")
    c.require_soon(Side.spread_leaders, "did not spread its leaders")
    c.require_soon(Side.is_replicated, "did not replicate its regions")
    if c.violations:
        raise RuntimeError("the regions are not ready")


def load(c: Comparison, data: Data) -> None:
    """Prepares both sides at once, without measuring them."""
    split(c, data)
    for client in [Traffic(c, side, data.fill("ascending")) for side in c.sides]:
        client.report()
        client.side.active_at = time.monotonic()
    c.settle()


def fill(c: Comparison, row: str, flags: str) -> None:
    def write(side: Side, part: int) -> float:
        sample = c.traffic(side, f"{flags} -parts {c.args.rounds} -part {part}")
        return sample.operations / sample.rate

    c.bulk(row, write, c.args.rounds)


def disk_reads(c: Comparison, samples: list[list[Sample]]) -> list[float]:
    """Returns the bytes per operation that each side has read from disk."""
    pairs = zip(c.sides, samples, strict=True)
    return [statistics.median(c.costs(side, it)["read"] for it in rounds) for side, rounds in pairs]


def timing(c: Comparison) -> str:
    return f"-warmup {c.args.seconds / 10:f}s -duration {c.args.seconds}s"


def measure(c: Comparison, row: str, flags: str) -> list[list[Sample]]:
    samples = c.interleave(lambda side, _: c.traffic(side, f"{flags} {timing(c)}"))
    c.record(row, samples, writes=not row.startswith(("get", "scan")))
    return samples
