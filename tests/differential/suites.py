"""The list of generators, with the clusters that each can run on."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import arbitrary
import raw
import scenarios
import scheduler
from network import interleave
from steps import Script, World, step
from writers import optimistic, pessimistic, pipelined, sharing


@dataclass(frozen=True)
class Suite:
    kind: str
    script: Callable[[World], Script[None]]
    # The number of sequences per 100 of `--count`. Every suite has at least one.
    share: int
    # Whether a client library can send these sequences.
    is_realistic: bool = True
    apis: tuple[str, ...] = ("v1", "v2")


def level_max_ts(script: Script[None]) -> Script[None]:
    """Hides a listed difference, which would otherwise end many sequences early.

    Pessimistic locks and rollbacks raise max_ts only in tinykv. A read raises it in both.
    """
    raised, levelled = 0, 0
    try:
        pending = next(script)
        while True:
            request = pending["request"]
            if pending["call"] in RAISES_MAX_TS:
                infos = (info["txn"] for info in request.get("txn_infos", ()))
                raised = max(raised, request.get(RAISES_MAX_TS[pending["call"]], 0), *infos)
            if raised > levelled and {"use_async_commit", "try_one_pc"} & set(request):
                levelled = raised
                yield step("KvGet", "d", key="d", version=raised)
            pending = script.send((yield pending))
    except StopIteration:
        pass


RAISES_MAX_TS = {
    "KvPessimisticLock": "for_update_ts",
    "KvBatchRollback": "start_version",
    "KvResolveLock": "start_version",
}
ALL_APIS = ("v1", "v1ttl", "v2")

SUITES = {
    "optimistic": Suite("txn", partial(interleave, writers=[optimistic]), 50),
    "pessimistic": Suite("txn", partial(interleave, writers=[pessimistic] * 2 + [optimistic]), 100),
    "shared": Suite("txn", partial(interleave, writers=[sharing]), 25),
    "pipelined": Suite("txn", partial(interleave, writers=[pipelined, optimistic]), 25),
    "waits": Suite("txn", scenarios.lock_waits, 10),
    "edges": Suite("txn", scenarios.edges, 40, is_realistic=False),
    "arbitrary": Suite("txn", arbitrary.requests, 100, is_realistic=False),
    "lookups": Suite("pd", scheduler.lookups, 0),
    "safe-points": Suite("pd", scheduler.safe_points, 5),
    "routes": Suite("pd", scheduler.routes, 0),
    "raw": Suite("raw", raw.requests, 50, apis=ALL_APIS),
    "expiry": Suite("raw", raw.expiry, 1, apis=("v1ttl", "v2")),
    "odd-raw": Suite("raw", raw.odd_requests, 50, is_realistic=False, apis=ALL_APIS),
}


def suite_of(sequence: str) -> Suite:
    """Returns the suite of a sequence, whose name is SUITE/SEED/NUMBER."""
    return SUITES[sequence.split("/")[0]]
