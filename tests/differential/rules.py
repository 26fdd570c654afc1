"""The differences that a report omits.

A rule matches a differing field, as the report prints it. Keep the rules narrow, because each one
could hide a bug.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from steps import Json

# The calls that can commit a transaction or roll it back.
ENDING_CALLS = (
    "KvCommit",
    "KvBatchRollback",
    "KvResolveLock",
    "KvCheckTxnStatus",
    "KvCheckSecondaryLocks",
)


@dataclass(frozen=True)
class Mismatch:
    """A step with the reference's answer, the steps before it, and the cluster's answer."""

    api: str
    earlier: list[Json]
    step: Json
    answer: Json

    @property
    def request(self) -> Json:
        request: Json = self.step["request"]
        return request

    def has_sent(self, start_ts: int | None, *calls: str) -> bool:
        """Returns whether one of `calls` has named the transaction before."""
        steps = (it for it in self.earlier if it["call"] in calls)
        return any(start_ts in transactions(it["request"]) for it in steps)


def transactions(request: Json) -> list[int]:
    named = [request[name] for name in ("start_version", "start_ts", "lock_ts") if name in request]
    return named + [info["txn"] for info in request.get("txn_infos", ())]


def first_error(answer: Json) -> Json:
    pairs = [answer, *answer.get("pairs", ()), *answer.get("kvs", ())]
    errors: list[Json] = [
        *answer.get("errors", ()),
        *(it["error"] for it in pairs if "error" in it),
    ]
    return errors[0] if errors else {}


def holders(answer: Json) -> list[Json]:
    """Returns the holders of the nested shared locks in an answer."""
    locks = [*answer.get("locks", ()), *(it.get("locked", {}) for it in answer.get("errors", ()))]
    return [holder for lock in locks for holder in lock.get("shared_lock_infos", ())]


def records(answer: Json) -> set[tuple[str, int, int]]:
    writes = answer.get("info", {}).get("writes", ())
    return {(it.get("type", "Put"), it["start_ts"], it["commit_ts"]) for it in writes}


def is_rejection(answer: Json) -> bool:
    """Returns whether a request has failed as invalid, and not because of the cluster's state."""
    if "region_error" in answer:
        return set(answer["region_error"]) <= {"key_not_in_region", "raft_entry_too_large"}
    if answer.get("grpc_status") == "FAILED_PRECONDITION" or isinstance(answer.get("error"), str):
        return True
    return set(first_error(answer)) == {"abort"}


def are_both_rejections(it: Mismatch) -> bool:
    is_invalid = it.step.get("fault") == "no epoch" or is_rejection(it.step["answer"])
    return is_invalid and is_rejection(it.answer)


def is_late_lock_request(it: Mismatch) -> bool:
    is_late = it.has_sent(it.request["start_version"], "KvPrewrite", *ENDING_CALLS)
    return is_late and "abort" in first_error(it.answer)


def is_late_prewrite(it: Mismatch) -> bool:
    reason = first_error(it.answer).get("conflict", {}).get("reason")
    return reason == "SelfRolledBack" and it.has_sent(it.request["start_version"], *ENDING_CALLS)


def conflicts_with_rollback(it: Mismatch) -> bool:
    """A rollback record's commit timestamp is the start timestamp of its transaction."""
    conflict = first_error(it.step["answer"]).get("conflict", {})
    return it.has_sent(conflict.get("conflict_commit_ts"), *ENDING_CALLS)


def skips_rollback(it: Mismatch) -> bool:
    is_checking = it.request.get("context", {}).get("isolation_level") == "RCCheckTS"
    return is_checking and conflicts_with_rollback(it)


def flushes_again(it: Mismatch) -> bool:
    return it.has_sent(it.request["start_ts"], "KvFlush") and conflicts_with_rollback(it)


def follows_blocked_flush(it: Mismatch) -> bool:
    flushes = (step for step in it.earlier if step["call"] == "KvFlush")
    blocked = (step for step in flushes if "locked" in first_error(step["answer"]))
    return any(len(step["request"]["mutations"]) > 1 for step in blocked)


def prewrites_shared_lock(it: Mismatch) -> bool:
    has_shared = any(mutation.get("op") == "SharedLock" for mutation in it.request["mutations"])
    return has_shared and "abort" in first_error(it.step["answer"])


def meets_shared_lock(it: Mismatch) -> bool:
    return bool(holders(it.step["answer"]))


def differs_only_in_rollbacks(it: Mismatch) -> bool:
    """tinykv keeps more rollback records, and lacks only those of a resolve that found no lock."""
    want, got = records(it.step["answer"]), records(it.answer)
    resolves = (step["request"] for step in it.earlier if step["call"] == "KvResolveLock")
    named = (each for each in resolves if it.request.get("key") in each.get("keys", ()))
    skipped = {("Rollback", each["start_version"], each["start_version"]) for each in named}
    return all(kind == "Rollback" for kind, _, _ in got - want) and want - got <= skipped


def follows_held_back_collector(it: Mismatch) -> bool:
    updates = (step for step in it.earlier if step["request"].get("service_id") == "gc_worker")
    return any(step["answer"]["min_safe_point"] < step["request"]["safe_point"] for step in updates)


@dataclass(frozen=True)
class Listed:
    """A difference that the manual lists. `topic` is the start of its row in a table."""

    topic: str
    fields: str
    condition: Callable[[Mismatch], bool] = lambda _: True


# A write that differs in one of these ways ends its sequence, because the states may then differ.
LISTED = (
    # The pattern excludes an error text that lacks one of TiKV's words.
    Listed("An invalid request", r"(?!.* is text, not text ).*", are_both_rejections),
    Listed(
        "A late lock request or prewrite",
        r"KvPessimisticLock (errors(\.abort)? is extra"
        r"|(errors\.conflict|errors\.retryable|results|values|not_founds) is missing)",
        is_late_lock_request,
    ),
    Listed(
        "A late lock request or prewrite",
        r"KvPrewrite (errors is extra|min_commit_ts is missing)",
        is_late_prewrite,
    ),
    Listed("A newer rollback record under", r"Kv(Get|BatchGet|Scan) .*", skips_rollback),
    Listed(
        "`conflict_commit_ts` for a waiter", r"Await errors\.conflict\.conflict_commit_ts is extra"
    ),
    Listed(
        "Unprotected rollback records",
        r"MvccGet\w+ info\.writes is (longer|extra)",
        differs_only_in_rollbacks,
    ),
    Listed(
        "Resolving a named lock that does not exist",
        r"MvccGet\w+ info\.writes is (shorter|missing)",
        differs_only_in_rollbacks,
    ),
    Listed("Resolving a named lock that does not exist", r"KvResolveLock error is missing"),
    Listed(
        "Shared locks in API v2",
        r"\w+ (errors|locks)( is longer|(\.locked)?\.(lock_type|shared_lock_infos) .*)",
        lambda it: it.api == "v2" and meets_shared_lock(it),
    ),
    Listed(
        "A prewrite of a shared lock that was lost",
        r"KvPrewrite errors is missing",
        prewrites_shared_lock,
    ),
    Listed(
        "A prewrite whose lock was lost to a shared lock",
        r"KvPrewrite errors\.(abort is extra|locked is missing)",
        meets_shared_lock,
    ),
    Listed(
        "A fair lock request that a shared lock blocks",
        r"KvPessimisticLock results is extra",
        meets_shared_lock,
    ),
    Listed(
        "A `KvFlush` that meets a lock",
        r"Kv(Scan|ScanLock|CheckTxnStatus) .*",
        follows_blocked_flush,
    ),
    Listed("A later flush of the same key", r"KvFlush errors is missing", flushes_again),
    Listed(
        "The safe point of `gc_worker`",
        r"UpdateServiceGCSafePoint min_safe_point differs",
        follows_held_back_collector,
    ),
    Listed(
        "`ScatterRegion` for a list of unknown regions",
        r"ScatterRegion (grpc_status is missing|header is extra)",
    ),
    Listed(
        "An empty list",
        r"/\S+ body differs",
        lambda it: (it.step["answer"]["body"], it.answer["body"]) == ("null", []),
    ),
    Listed(
        "`region/id/N` for an unknown region",
        r"\S+/region/id/999999 (body differs|status is 404, not 200)",
    ),
    Listed("`operators/N` for a region", r"\S+/operators/\S+ status is 404, not 500"),
    Listed("Settings in", r"/pd/api/v1/config(/schedule)? body\S+ is missing"),
    Listed(
        "Build details",
        r"/\S+ body\S*\.(git_hash|deploy_path|branch|build_time|hash|raft_bootstrap_time"
        r"|cpu_usage|slow_score|slow_trend) is missing",
    ),
    Listed("A store's `/status`", r"/status body differs"),
    Listed(
        "A store's `/config`",
        r"/config body(\S+ is missing|\.log\.file differs|\.split\.byte-threshold is string.*)",
    ),
)

# No client acts on these fields, and the clusters' states stay equal.
IGNORED = (
    # Additions to an HTTP response, and the text of an error or a confirmation.
    r"/\S+ body\S+ is extra",
    r"/\S+ body is string, not (not JSON|null)",
    # Fields that tinykv fills in, and TiKV or PD 8.5 lacks or leaves empty.
    r"\S+ (\w+\.)*tinykv_\w+ is extra",
    r"(KvScan|KvBatchGet) pairs\.key is extra",
    r"\S+ errors?\.(txn_lock_not_found|deadlock\.deadlock_key) is extra",
    r"MvccGet\w+ info\.(lock|writes)\.\w+ is extra",
    r"(AllocID count|GetOperator region_id|GetMembers \w+\.binary_version) is extra",
    r"\w+ keyspaces?\.id is extra",
    # Details that only reach a log or a debugger.
    r"\S+ (pairs\.)?error\.conflict\.primary is missing",
    r"(KvGet|KvBatchGet|KvScan) (pairs\.)?error\.conflict\.(conflict_ts is extra|key differs)",
    r"\S+ errors\.assertion_failed\.existing_\w+ is extra",
    r"MvccGet\w+ info\.(lock|writes)\.(versions_to_last_change|last_change_ts) .*",
    r"MvccGet\w+ info\.writes\.short_value is missing",
    r"MvccGet\w+ info\.values is (missing|shorter)",
    r"UpdateServiceGCSafePoint (service_id|TTL) .*",
    # Two errors that a client handles in the same way.
    r"wrong peer: region_error\.(mismatch_peer_id is missing|region_not_found is extra)",
    r"BatchScanRegions header\.error\.type is REGIONS_NOT_CONTAIN_ALL_KEY_RANGE, not UNKNOWN",
)


def is_ignored(field: str) -> bool:
    return any(re.fullmatch(pattern, field) for pattern in IGNORED)


def is_listed(field: str, mismatch: Mismatch) -> bool:
    return any(re.fullmatch(it.fields, field) and it.condition(mismatch) for it in LISTED)


def missing_topics(page: str) -> list[str]:
    """Returns the topics that have no row in the manual's `page`."""
    return [it.topic for it in LISTED if f"\n| {it.topic}" not in page]
