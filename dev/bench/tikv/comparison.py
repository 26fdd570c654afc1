"""One section's two clusters: measures them in turn, and collects figures and violated premises."""

import argparse
import contextlib
import json
import math
import os
import shutil
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from tikv.clusters import Product, Shape, Side, Usage, poll

# The time that a cluster gets to split, to move its leaders or to finish its compactions.
PATIENCE_SECONDS = 120


class Sample(NamedTuple):
    """One measurement of one side."""

    operations: float
    rate: float
    usage: Usage
    report: dict[str, Any]


class Traffic:
    """A run of `go-bench traffic`, which starts at once."""

    def __init__(self, comparison: Comparison, side: Side, flags: str) -> None:
        self.side = side
        command = [comparison.args.go_bench, "traffic", "-scheduler", side.cluster.endpoints]
        self.process = comparison.spawn([*command, *flags.split()], stdout=subprocess.PIPE)

    def read_until(self, prefix: str) -> str:
        for line in self.process.stdout:
            if line.startswith(prefix):
                return line
        raise RuntimeError(f"the client of {self.side.name} exited with {self.process.wait()}")

    def begin(self) -> Traffic:
        """Waits for the end of the warm-up."""
        self.read_until("measuring")
        self.start = self.side.usage()
        return self

    def report(self) -> dict[str, Any]:
        report = json.loads(self.read_until('{"'))
        self.process.communicate()
        return report

    def sample(self) -> Sample:
        report = self.report()
        usage = self.side.usage().since(self.start)
        return Sample(report["operations"], report["rate"], usage, report)


class Comparison:
    """tinykv is the first side. All processes and files last until `stack` closes."""

    def __init__(
        self,
        name: str,
        args: argparse.Namespace,
        products: list[Product],
        stack: contextlib.ExitStack,
    ) -> None:
        self.name = name
        self.args = args
        self.products = products
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.sides: list[Side] = []
        self.quota = 0.0
        self.figures: dict[str, float] = {}
        self.samples: dict[str, Any] = {}
        self.violations: list[str] = []
        stack.callback(self.keep_logs)

    def start(self, shape: Shape, prepare: Callable[[Side], None] = lambda side: None) -> None:
        """Starts both clusters, and measures their idle CPU time. `prepare` runs before a start."""
        for product in self.products:
            side = Side(product, self.folder / product.name, shape)
            prepare(side)
            self.stack.enter_context(side.cluster)
            self.sides.append(side)
        for side in self.sides:
            side.cluster.until_replicated()
        self.stack.enter_context(self.every(0.5, self.watch_ssts))
        self.measure_idle()

    def measure_idle(self) -> None:
        windows = []
        for _ in range(3):
            starts = self.usages()
            time.sleep(1)
            windows.append(self.usages_since(starts))
        for side, usages in zip(self.sides, zip(*windows, strict=True), strict=True):
            side.idle_cores = min(usage.cpu_seconds / usage.seconds for usage in usages)

    def scaled(self, count: int, least: int) -> int:
        return max(count // self.args.scale_down, least)

    def spawn(self, command: list[Any], **pipes: Any) -> subprocess.Popen[str]:
        process = self.stack.enter_context(subprocess.Popen(command, text=True, **pipes))
        self.stack.callback(process.kill)
        return process

    def traffic(self, side: Side, flags: str) -> Sample:
        return Traffic(self, side, flags).begin().sample()

    @contextlib.contextmanager
    def limited(self, cores: float) -> Iterator[None]:
        """Gives each cluster `cores` on top of its idle CPU time, or no limit if `cores` is 0.

        TiKV's idle cost would otherwise take much of a small quota.
        """
        with contextlib.ExitStack() as quotas:
            for side in self.sides if cores else []:
                quotas.enter_context(side.cpu_quota(cores + side.idle_cores))
            self.quota = cores
            yield
            self.quota = 0

    def interleave[T](self, measure: Callable[[Side, int], T], rounds: int = 0) -> list[list[T]]:
        """Returns each side's results by round. The sides take turns at going first."""
        results: list[list[T]] = [[], []]
        for number in range(rounds or self.args.rounds):
            for index in (number % 2, 1 - number % 2):
                results[index].append(measure(self.sides[index], number))
        return results

    def bulk(self, row: str, write: Callable[[Side, int], float], parts: int) -> None:
        """Records the same work on both sides, with the flushes and compactions that follow it.

        `write` does one part of the work, and returns its duration in seconds.
        """

        def timed(side: Side, part: int) -> float:
            seconds = write(side, part)
            side.active_at = time.monotonic()
            self.settle(quiet_seconds_max=1)
            return seconds

        starts = self.usages()
        times = self.interleave(timed, parts)
        self.settle()
        usages = self.usages_since(starts)
        samples = [[Sample(1, 1 / sum(t), it, {})] for t, it in zip(times, usages, strict=True)]
        self.record(row, samples, writes=True)

    def record(self, row: str, samples: list[list[Sample]], writes: bool) -> None:
        """Makes the medians of the rounds' ratios the figures of a row."""
        costs = []
        for side, rounds in zip(self.sides, samples, strict=True):
            for sample in rounds:
                self.require(
                    sample.report.get("failed", 0) <= sample.operations / 1000,
                    f"{row}: operations failed on {side.name}: {sample.report}",
                )
            costs.append([self.costs(side, sample) for sample in rounds])
            reports = [sample.report for sample in rounds]
            self.samples[f"{row}.{side.name}"] = {"costs": costs[-1], "reports": reports}

        cells = []
        for column in ["cpu", "throughput", "written"] if writes else ["cpu", "throughput"]:
            ours, theirs = ([it[column] for it in rounds] for rounds in costs)
            if not self.require(min(ours + theirs) > 0, f"{row}: {column} was not measurable"):
                continue
            ratios = [a / b for a, b in zip(ours, theirs, strict=True)]
            self.figures[f"{row}.{column}"] = ratio = statistics.median(ratios)
            values = f"{statistics.median(ours):.4g} / {statistics.median(theirs):.4g}"
            cells.append(f"{column} {ratio:.2f} ({values}; {min(ratios):.2f}-{max(ratios):.2f})")

        if self.quota:
            used = [statistics.median(it["cores"] for it in side) / self.quota for side in costs]
            self.figures[f"{row}.limit_used"] = 100 * used[0]
            cells.append(f"quota used {used[0]:.0%} / {used[1]:.0%}")
        print(f"{self.name}.{row}:", " | ".join(cells), flush=True)

    def costs(self, side: Side, sample: Sample) -> dict[str, float]:
        """Returns the CPU microseconds and the bytes per operation, and the rates per second."""
        usage = sample.usage
        operations = max(sample.operations, 1)
        # An idle cluster's fixed cost would weigh more under a small quota than on a real machine.
        busy_seconds = usage.cpu_seconds - side.idle_cores * usage.seconds
        return {
            "cpu": 1e6 * busy_seconds / operations,
            "written": usage.written_bytes / operations,
            "read": usage.read_bytes / operations,
            "throughput": sample.rate,
            "cores": busy_seconds / usage.seconds,
        }

    def record_values(self, row: str, values: list[float]) -> None:
        """Records a figure of each side, where a ratio would hide too much."""
        self.figures[f"{row}.tinykv"], self.figures[f"{row}.peer"] = values
        print(f"{self.name}.{row}: {values[0]:.3g} / {values[1]:.3g}", flush=True)

    def require(self, holds: bool, violation: str) -> bool:
        """Checks a premise. A violation fails the section, but only after its last measurement."""
        if not holds:
            self.violations.append(violation)
            print(f"{self.name}: premise violated: {violation}", flush=True)
        return holds

    def require_soon(self, is_done: Callable[[Side], bool], violation: str) -> None:
        for side in poll(self.sides, is_done, PATIENCE_SECONDS):
            self.require(False, f"{side.name} {violation}")

    def require_regions(self, count: int) -> None:
        self.require_soon(Side.is_replicated, "lacks up-to-date replicas")
        for side in self.sides:
            found, leaders = len(side.regions()), side.leader_counts()
            print(f"{self.name}: {side.name} has the leaders {leaders}", flush=True)
            self.require(found == count, f"{side.name} has {found} regions instead of {count}")
            self.require(side.has_even_leaders(), f"{side.name} has the leaders {leaders}")

    def require_ssts(self, compacted: bool) -> None:
        """Requires that each store has flushed, and perhaps that a compaction removed an SST."""
        for side in self.sides:
            for store in side.cluster.stores:
                live = side.ssts(store)
                folder = side.folder / store.name
                removed = {it for it in side.ssts_seen.copy() if it.is_relative_to(folder)} - live
                text = f"{side.name} {store.name} has {len(live)} SSTs, and removed {len(removed)}"
                print(f"{self.name}: {text}", flush=True)
                self.require_at_full_scale(bool(live and (removed or not compacted)), text)

    def require_at_full_scale(self, holds: bool, violation: str) -> None:
        """Checks a premise about sizes, which a trial does not claim."""
        self.require(holds or self.args.scale_down > 1, violation)

    def usages(self) -> list[Usage]:
        return [side.usage() for side in self.sides]

    def usages_since(self, starts: list[Usage]) -> list[Usage]:
        return [now.since(then) for now, then in zip(self.usages(), starts, strict=True)]

    def settle(self, quiet_seconds_max: float = math.inf) -> None:
        """Waits for the flushes and compactions of both sides, including the deferred ones."""

        def is_quiet(side: Side) -> bool:
            seconds = min(self.scaled(side.cluster.quiet_seconds, 1), quiet_seconds_max)
            return time.monotonic() - side.active_at > seconds

        for side in poll(self.sides, is_quiet, PATIENCE_SECONDS, interval=0.1):
            self.require(False, f"{side.name} keeps compacting when it is idle")

    def keep_cached(self) -> None:
        """Keeps reading the SSTs, because some virtual machines evict idle pages within seconds."""

        def read_all() -> None:
            with open(os.devnull, "wb") as sink:
                for sst, size in [it for side in self.sides for it in side.sst_sizes.items()]:
                    with contextlib.suppress(FileNotFoundError), sst.open("rb") as file:
                        os.sendfile(sink.fileno(), file.fileno(), 0, size)

        self.stack.enter_context(self.every(3, read_all))

    def watch_ssts(self) -> None:
        for side in self.sides:
            side.watch_ssts()

    @contextlib.contextmanager
    def every(self, seconds: float, action: Callable[[], None]) -> Iterator[None]:
        """Repeats `action` in a thread."""
        stopped = threading.Event()

        def repeat() -> None:
            while not stopped.wait(seconds):
                action()

        with ThreadPoolExecutor(1) as thread:
            repetition = thread.submit(repeat)
            try:
                yield
            finally:
                stopped.set()
            repetition.result()

    def keep_logs(self) -> None:
        target = self.args.results / self.name
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir()
        for file in [*self.folder.glob("*/*.log"), *self.folder.glob("*/*.toml")]:
            shutil.copy(file, target / f"{file.parent.name}-{file.name}")
