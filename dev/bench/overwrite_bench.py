"""Overwrites random keys as fast as a slow disk allows, in one store and in PostgreSQL.

Needs what `disk_bench` needs.
"""

import argparse
import contextlib
import json
import statistics
import tempfile
from pathlib import Path

from cluster import Cluster
from disk_bench import MEMORY, UPDATE, Postgres, Tinykv
from slow_disk import SlowDisk

# The latency in seconds, the IOPS and the bytes per second of the disk.
DELAY = 0.001
IOPS = 1000
BANDWIDTH = 12e6

CLIENTS = 128
VALUE_BYTES = 1000
PERIOD_SECONDS = 10

# The rate of each period, and the latency of the longest write in seconds.
Result = tuple[list[float], float]


def run_tinykv(binary: str, disk: SlowDisk, rows: int, periods: int) -> Result:
    with Cluster(binary, disk.path / "tinykv", 1, [MEMORY, "gc.life-time=30s"]) as cluster:
        tinykv = Tinykv(binary, cluster, rows)
        with disk.limited(DELAY, IOPS, BANDWIDTH):
            reports = [tinykv.run("txn-write", CLIENTS, PERIOD_SECONDS) for _ in range(periods)]
    return [it["ops_per_s"] for it in reports], max(it["max_us"] for it in reports) / 1e6


def run_postgres(disk: SlowDisk, rows: int, periods: int) -> Result:
    with contextlib.ExitStack() as stack:
        postgres = Postgres(disk.path / "postgres", rows, stack)
        logs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        logs.chmod(0o777)
        options = ["--log", f"--log-prefix={logs}/log", "--aggregate-interval=1"]
        with disk.limited(DELAY, IOPS, BANDWIDTH):
            postgres.rate([UPDATE], CLIENTS, periods * PERIOD_SECONDS + 2, options)
        lines = [line.split() for log in logs.iterdir() for line in log.read_text().splitlines()]

    # Each line has the transactions of one second in column 1, and their longest time in column 5.
    counts = [int(line[1]) for line in lines[1:]]
    starts = range(0, periods * PERIOD_SECONDS, PERIOD_SECONDS)
    rates = [statistics.fmean(counts[start : start + PERIOD_SECONDS]) for start in starts]
    return rates, max(float(line[5]) for line in lines) / 1e6


def summarize(name: str, result: Result) -> dict[str, float]:
    rates, longest = result
    print(f"{name}: {[round(rate) for rate in rates]} writes/s", flush=True)

    # The first third is a burst, whose compactions or checkpoints come later.
    steady = rates[len(rates) // 3 :]
    return {
        f"share.{name}": statistics.fmean(steady) * VALUE_BYTES / BANDWIDTH,
        f"worst.{name}": min(steady) / statistics.median(steady),
        f"longest.{name}": longest,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tinykv")
    parser.add_argument("--seconds", type=int, required=True)
    parser.add_argument("--rows", type=int, required=True)
    args = parser.parse_args()
    periods = args.seconds // PERIOD_SECONDS

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.chmod(0o755)
        disk = SlowDisk(folder, stack)
        figures = summarize("tinykv", run_tinykv(args.tinykv, disk, args.rows, periods))
        figures.update(summarize("postgres", run_postgres(disk, args.rows, periods)))

    print(json.dumps({"figures": figures}))


if __name__ == "__main__":
    main()
