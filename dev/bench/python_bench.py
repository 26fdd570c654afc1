"""Compares the transactions per second of the packages `tinykv` and `tikv-client`.

Each worker increments two keys of its own per transaction, in its client's default mode.
`cargo xtask figures python` installs both packages and runs this script.
"""

import argparse
import asyncio
import json
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import tikv_client
import tikv_client.asynchronous
from cluster import Cluster

import tinykv

# Begins a transaction. Both packages have the methods `get`, `put` and `commit`.
Begin = Callable[[], Any]


def new_keys() -> list[bytes]:
    return [uuid.uuid4().hex.encode() for _ in range(2)]


def incremented(value: bytes, commits: int) -> bytes:
    assert int(value or 0) == commits, f"read {value!r} after {commits} commits"
    return b"%d" % (commits + 1)


def thread(begin: Begin, seconds: float) -> float:
    keys, commits, start = new_keys(), 0, time.monotonic()
    while time.monotonic() < start + seconds:
        txn = begin()
        for key in keys:
            txn.put(key, incremented(txn.get(key), commits))
        txn.commit()
        commits += 1
    return commits / (time.monotonic() - start)


async def task(begin: Begin, seconds: float) -> float:
    keys, commits, start = new_keys(), 0, time.monotonic()
    while time.monotonic() < start + seconds:
        txn = await begin()
        for key in keys:
            await txn.put(key, incremented(await txn.get(key), commits))
        await txn.commit()
        commits += 1
    return commits / (time.monotonic() - start)


def thread_pool(workers: int) -> ThreadPoolExecutor:
    """Gives each thread an event loop, which the blocking calls of tikv-client run."""
    return ThreadPoolExecutor(
        workers, initializer=lambda: asyncio.set_event_loop(asyncio.new_event_loop())
    )


async def measure(kind: str, workers: int, begin: Begin, seconds: float) -> float:
    if kind == "tasks":
        return sum(await asyncio.gather(*(task(begin, seconds) for _ in range(workers))))
    with thread_pool(workers) as pool:
        return sum(pool.map(lambda _: thread(begin, seconds), range(workers)))


async def compare(endpoint: str, rounds: int, seconds: float) -> None:
    with thread_pool(1) as pool:
        peer = pool.submit(tikv_client.TransactionClient.connect, [endpoint]).result()
    async_peer = await tikv_client.asynchronous.TransactionClient.connect([endpoint])
    async with tinykv.AsyncClient(endpoint) as async_client:
        with tinykv.Client(endpoint) as client:
            begins = {
                "threads": (client.begin, peer.begin),
                "tasks": (async_client.begin, async_peer.begin),
            }
            figures = {}
            for workers, kind in [(1, "threads"), (8, "threads"), (8, "tasks")]:
                rates = [await measure(kind, workers, it, seconds) for it in begins[kind] * rounds]
                ours, theirs = statistics.median(rates[::2]), statistics.median(rates[1::2])
                print(f"{workers} {kind}: tinykv {ours:.0f}, tikv-client {theirs:.0f}", flush=True)
                figures[f"{workers}_{kind}.tinykv_per_s"] = ours
                figures[f"{workers}_{kind}.tikv_client_per_s"] = theirs
            print(json.dumps({"figures": figures}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tinykv")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3)
    args = parser.parse_args()

    settings = ["storage.engine=memory", "replication.max-replicas=1"]
    with tempfile.TemporaryDirectory() as scratch:
        cluster = Cluster(args.tinykv, Path(scratch, "data"), 1, settings)
        with cluster:
            asyncio.run(compare(cluster.endpoints, args.rounds, args.seconds))


if __name__ == "__main__":
    main()
