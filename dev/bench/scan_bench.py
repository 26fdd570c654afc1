"""Compares the CPU time per scanned row of a store under TiDB with that of PostgreSQL.

Needs Linux, `mysql`, and a `psql` that reaches a PostgreSQL server on this machine through the
usual PG* variables. The benchmark creates and drops the table `tinykv_item` there.
"""

import argparse
import contextlib
import datetime
import json
import os
import random
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

from cluster import Cluster
from tidb import Tidb

RUNS = 10
TABLE = """CREATE TABLE tinykv_item (
    id bigint primary key, part bigint, quantity decimal(15,2), price decimal(15,2),
    discount decimal(15,2), tax decimal(15,2), flag char(1), state char(1), shipped date,
    note varchar(44));"""
QUERIES = {
    "count": "SELECT count(*) FROM tinykv_item;",
    "filter": """SELECT sum(price * discount) FROM tinykv_item WHERE shipped >= '1994-01-01'
        AND shipped < '1995-01-01' AND discount BETWEEN 0.05 AND 0.07 AND quantity < 24;""",
    "group": """SELECT flag, state, sum(quantity), sum(price * (1 - discount)),
        sum(price * (1 - discount) * (1 + tax)), count(*) FROM tinykv_item
        WHERE shipped <= '1998-09-02' GROUP BY flag, state ORDER BY flag, state;""",
}


def postgres(statements: str) -> str:
    command = ["psql", "-XqAtF\t", "-vON_ERROR_STOP=1"]
    settings = "SET max_parallel_workers_per_gather = 0; SET jit = off;\n"
    return subprocess.check_output(command, input=settings + statements, text=True)


def cpu_seconds(stat: str) -> float:
    fields = stat.rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def write_rows(path: Path, rows: int) -> None:
    rng = random.Random(1)
    with path.open("w") as file:
        for number in range(rows):
            row: list[object] = [number, rng.randrange(200_000), rng.randrange(1, 51)]
            row += [rng.randrange(limit) / 100 for limit in (10**7, 11, 9)]
            row += [rng.choice("ANR"), rng.choice("FO")]
            row += [datetime.date(1992, 1, 1) + datetime.timedelta(rng.randrange(2500))]
            print(*row, rng.randbytes(20).hex(), sep=",", file=file)


def measure(
    query: str, tidb: Tidb, store_stat: Path, args: argparse.Namespace
) -> tuple[float, float]:
    """Returns the nanoseconds per row of the store and of PostgreSQL."""
    expected = postgres(query).splitlines() * RUNS
    stat = "\nSELECT pg_backend_pid() AS pid \\gset\n\\set it `cat /proc/:pid/stat`\n\\echo :it\n"

    def ours() -> list[str]:
        return [
            store_stat.read_text(),
            *tidb.run(query * RUNS).splitlines(),
            store_stat.read_text(),
        ]

    def theirs() -> list[str]:
        return postgres(stat + query * RUNS + stat).splitlines()

    def repeat(batch: Callable[[], list[str]]) -> float:
        times: list[float] = []
        end = time.monotonic() + args.seconds
        # A small table can take less CPU time than the kernel's clock resolves.
        while time.monotonic() < end or not any(times):
            before, *rows, after = batch()
            assert rows == expected, f"the results differ: {rows} and {expected}"
            times.append(cpu_seconds(after) - cpu_seconds(before))
        return statistics.mean(times) * 1e9 / args.rows / RUNS

    return repeat(ours), repeat(theirs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tinykv")
    parser.add_argument("tidb_server", type=Path)
    parser.add_argument("--rows", type=int, default=400_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3)
    args = parser.parse_args()

    with contextlib.ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        csv = Path(scratch, "rows.csv")
        write_rows(csv, args.rows)
        postgres(TABLE)
        stack.callback(postgres, "DROP TABLE tinykv_item")
        postgres(f"\\copy tinykv_item FROM '{csv}' csv\nVACUUM ANALYZE tinykv_item")

        settings = ["memory.limit=512MiB", "replication.max-replicas=1"]
        cluster = stack.enter_context(Cluster(args.tinykv, Path(scratch, "data"), 1, settings))
        tidb = Tidb(args.tidb_server, cluster.endpoints, Path(scratch), stack)
        tidb.wait_until_ready()
        tidb.run(f"{TABLE} IMPORT INTO tinykv_item FROM '{csv}'; ANALYZE TABLE tinykv_item")
        store = cluster.stores[0]
        status = store.command[store.command.index("--status-addr") + 1]
        urllib.request.urlopen(f"http://{status}/compact", data=b"").close()

        store_stat = Path(f"/proc/{store.process.pid}/stat")
        figures = {}
        for name, query in QUERIES.items():
            rounds = [measure(query, tidb, store_stat, args) for _ in range(args.rounds)]
            ours, theirs = map(statistics.median, zip(*rounds, strict=False))
            ratio = statistics.median(ours / theirs for ours, theirs in rounds)
            print(f"{name}: {ours:.0f} ns per row, PostgreSQL {theirs:.0f} ns, ratio {ratio:.2f}")
            figures[f"{name}.tinykv_ns"] = ours
            figures[f"{name}.postgres_ns"] = theirs
            figures[f"{name}.cpu_ratio"] = ratio
    print(json.dumps({"figures": figures}))


if __name__ == "__main__":
    main()
