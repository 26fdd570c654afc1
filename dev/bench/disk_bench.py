"""Compares the throughput of one store with PostgreSQL's, on a slow disk with uncached data.

Needs what `slow_disk` needs, and Debian's PostgreSQL. The script starts its own server.
"""

import argparse
import contextlib
import json
import math
import re
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cluster import Cluster
from slow_disk import SlowDisk

# A long delay keeps the CPU out of the result.
DELAY_SECONDS = 0.01

# PostgreSQL's default of 128 MB of buffers suits a machine of this size.
MEMORY = "memory.limit=512MiB"

GET = "SELECT v FROM t WHERE k = :k0"
GET_50 = f"SELECT v FROM t WHERE k IN ({', '.join(f':k{i}' for i in range(50))})"
UPDATE = "UPDATE t SET v = reverse(v) WHERE k = :k0"

# The number of clients, the workload of `tinykv bench`, and the equivalent mix of statements.
WORKLOADS = {
    "single": (1, "txn-mixed --read-percent 100", [GET]),
    "concurrent": (32, "txn-mixed --read-percent 100", [GET]),
    "batch": (1, "txn-mixed --read-percent 100 --keys-per-txn 50", [GET_50]),
    "mixed": (32, "ycsb-f --over txn --distribution uniform", [GET, UPDATE]),
}


class Tinykv:
    """Loads `rows` values of 1,000 bytes into a cluster, and runs workloads on them."""

    def __init__(self, binary: str, cluster: Cluster, rows: int) -> None:
        self.binary = binary
        self.options = f"-e {cluster.endpoints} --keys {rows} --value-size 1000 --keep -qo json"
        self.seed = 0
        self.rate("txn-read", 1, 1)
        self.options += " --no-load"

    def run(self, workload: str, clients: int, seconds: int) -> Any:
        # A repeated seed would find its keys in the cache.
        self.seed += 1
        run = f"--clients {clients} --seconds {seconds} --warmup 0 --seed {self.seed}"
        arguments = f"bench {workload} {run} {self.options}".split()
        report = json.loads(subprocess.check_output([self.binary, *arguments]))
        assert report["errors"] == 0, report["first_error"]
        return report

    def rate(self, workload: str, clients: int, seconds: int) -> float:
        return self.run(workload, clients, seconds)["ops_per_s"]


class Postgres:
    def __init__(self, folder: Path, rows: int, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.rows = rows
        folder.mkdir()
        shutil.chown(folder, "postgres")

        self.run("initdb", "--auth=peer", "--no-sync")
        self.run("pg_ctl", "--log", f"{folder}/log", "-o", f"-h '' -k {folder} -N 200", "start")
        stack.callback(self.run, "pg_ctl", "--mode=immediate", "stop")

        value = "rpad('', 1000, md5(k::text))"
        table = f"CREATE TABLE t AS SELECT k, {value} v FROM generate_series(1, {rows}) k"
        for sql in table, "ALTER TABLE t ADD PRIMARY KEY (k)", "VACUUM ANALYZE", "CHECKPOINT":
            self.run("psql", "-c", sql)

    def run(self, tool: str, *arguments: str) -> str:
        program = max(Path("/usr/lib/postgresql").glob(f"*/bin/{tool}"))
        env = {"PGHOST": str(self.folder), "PGDATA": str(self.folder)}
        command = [str(program), *arguments]
        return subprocess.check_output(command, user="postgres", cwd="/", env=env, text=True)

    def rate(
        self, statements: list[str], clients: int, seconds: int, options: Sequence[str] = ()
    ) -> float:
        arguments = ["--no-vacuum", f"--time={seconds}", f"--client={clients}", *options]
        for number, sql in enumerate(statements):
            keys = [f"\\set {key} random(1, {self.rows})\n" for key in re.findall(r"k\d+", sql)]
            script = self.folder / f"{number}.sql"
            script.write_text("".join(keys) + sql + ";\n")
            arguments.append(f"--file={script}")
        return float(re.findall(r"\ntps = ([\d.]+)", self.run("pgbench", *arguments))[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tinykv")
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--rows", type=int, required=True)
    args = parser.parse_args()
    seconds = math.ceil(args.seconds)

    figures = {}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.chmod(0o755)
        disk = SlowDisk(folder, stack)
        cluster = stack.enter_context(Cluster(args.tinykv, disk.path / "tinykv", 1, [MEMORY]))
        tinykv = Tinykv(args.tinykv, cluster, args.rows)
        postgres = Postgres(disk.path / "postgres", args.rows, stack)

        # Let both fill their own caches.
        _, workload, statements = WORKLOADS["batch"]
        tinykv.rate(workload, 4, 3 * seconds)
        postgres.rate(statements, 4, 3 * seconds)

        for name, (clients, workload, statements) in WORKLOADS.items():
            ratios = []
            for _ in range(args.rounds):
                with disk.limited(DELAY_SECONDS):
                    disk.evict()
                    ours = tinykv.rate(workload, clients, seconds)
                with disk.limited(DELAY_SECONDS):
                    disk.evict()
                    theirs = postgres.rate(statements, clients, seconds)
                print(f"{name}: tinykv {ours:.1f}/s, PostgreSQL {theirs:.1f}/s", flush=True)
                ratios.append(ours / theirs)
            figures[name] = statistics.median(ratios)

    print(json.dumps({"figures": figures}))


if __name__ == "__main__":
    main()
