"""Resolves locks and reads keys in the way that client-go does."""

from steps import (
    BOUNDS,
    KEYS,
    MAX_TS,
    MILLISECOND,
    Json,
    Script,
    World,
    by_region,
    step,
    without_defaults,
)

PESSIMISTIC = ("PessimisticLock", "SharedPessimisticLock")


def locks_in(answer: Json) -> list[Json]:
    """Returns the locks that an answer reports, with one entry per holder of a shared lock."""
    pairs = [answer, *answer.get("pairs", ())]
    errors = [*answer.get("errors", ()), *(pair.get("error", {}) for pair in pairs)]
    locks = [*answer.get("locks", ()), *(it["locked"] for it in errors if "locked" in it)]
    return [holder for lock in locks for holder in lock.get("shared_lock_infos", [lock])]


def resolve(world: World, lock: Json, reader_ts: int = 0) -> Script[str]:
    """Returns the list in a reader's context that the lock belongs to, or nothing if it is live."""
    status = yield from check_status(world, lock, reader_ts, world.timestamp())
    if status.get("lock_ttl"):
        return "resolved_locks" if status.get("action") == "MinCommitTSPushed" else ""
    if "error" in status:
        return ""

    key, start_ts, commit_ts = lock["key"], lock["lock_version"], status.get("commit_version", 0)
    if reader_ts and world.chance(0.5):
        # A reader does not wait for its own cleanup.
        is_visible = commit_ts and (commit_ts <= reader_ts or reader_ts == MAX_TS)
        return "committed_locks" if is_visible else "resolved_locks"
    if lock.get("lock_type") in PESSIMISTIC:
        yield pessimistic_rollback(world, lock)
    else:
        keys = [key] if world.chance(0.6) else []
        yield step(
            "KvResolveLock", key, start_version=start_ts, commit_version=commit_ts, keys=keys
        )
    return ""


def pessimistic_rollback(world: World, lock: Json) -> Json:
    return step(
        "KVPessimisticRollback",
        lock["key"],
        start_version=lock["lock_version"],
        for_update_ts=lock.get("lock_for_update_ts", MAX_TS),
        keys=[lock["key"]] if world.chance(0.8) else [],
    )


def check_status(world: World, lock: Json, caller_ts: int, now: int) -> Script[Json]:
    primary, start_ts = lock["primary_lock"], lock["lock_version"]
    ttl = lock.get("lock_ttl", 0)
    check: Json = {
        "primary_key": primary,
        "lock_ts": start_ts,
        "caller_start_ts": caller_ts,
        "current_ts": now if ttl else MAX_TS,
        "resolving_pessimistic_lock": lock.get("lock_type") in PESSIMISTIC,
        "verify_is_primary": True,
    }

    def has_expired(ttl: int) -> bool:
        return now == MAX_TS or start_ts // MILLISECOND + ttl <= now // MILLISECOND

    status = yield step("KvCheckTxnStatus", primary, **check)
    if "txn_not_found" in status.get("error", ()) and has_expired(ttl):
        status = yield step("KvCheckTxnStatus", primary, **check, rollback_if_not_exist=True)
    if "primary_mismatch" in status.get("error", ()) and check["resolving_pessimistic_lock"]:
        return {}

    found = status.get("lock_info", {})
    if not found.get("use_async_commit") or not has_expired(status.get("lock_ttl", 0)):
        return status
    commit_ts = yield from check_secondaries(found)
    if commit_ts is None:
        return (yield step("KvCheckTxnStatus", primary, **check, force_sync_commit=True))
    for keys in by_region([primary, *found.get("secondaries", ())]):
        yield step(
            "KvResolveLock", keys[0], start_version=start_ts, commit_version=commit_ts, keys=keys
        )
    return {"commit_version": commit_ts}


def check_secondaries(primary: Json) -> Script[int | None]:
    """Returns an async commit's timestamp, 0 for a rollback, or None if it fell back to 2PC."""
    commit_ts: int = primary["min_commit_ts"]
    for keys in by_region(primary.get("secondaries", ())):
        answer = yield step(
            "KvCheckSecondaryLocks", keys[0], keys=keys, start_version=primary["lock_version"]
        )
        locks = answer.get("locks", [])
        if len(locks) < len(keys):
            return int(answer.get("commit_ts", 0))
        if not all(lock.get("use_async_commit") for lock in locks):
            return None
        commit_ts = max(commit_ts, *(lock["min_commit_ts"] for lock in locks))
    return commit_ts


def random_read(world: World, ts: int) -> Json:
    keys = world.one_of(*by_region(world.some(KEYS, 5)))
    with_commit_ts = world.chance(0.1)
    kind = world.one_of("KvGet", "KvBatchGet", "KvScan")
    if kind == "KvGet":
        version = MAX_TS if world.chance(0.15) else ts
        return step(kind, keys[0], key=keys[0], version=version, need_commit_ts=with_commit_ts)
    if kind == "KvBatchGet":
        return step(kind, keys[0], keys=keys, version=ts, need_commit_ts=with_commit_ts)

    # In API mode v2, a client ends every range at its keyspace's end.
    unbounded = ("<", "|" if world.api == "v2" else "")
    low, high = world.one_of(*BOUNDS.values(), unbounded, ("b", "|"), ("a", "c"))
    is_reverse = high != "" and world.chance(0.4)
    return step(
        kind,
        low,
        start_key=high if is_reverse else low,
        end_key=low if is_reverse else high,
        reverse=is_reverse,
        version=ts,
        limit=world.one_of(1, 2, 256, 256),
        key_only=world.chance(0.2),
        sample_step=world.one_of(0, 0, 0, 0, 2),
    )


def read(world: World, ts: int) -> Script[None]:
    """Reads some keys, and retries after resolving the locks in the way."""
    request = random_read(world, ts)
    context: Json = {"isolation_level": world.one_of(*[""] * 6, "RC", "RCCheckTS")}
    for _ in range(3):
        fields = without_defaults({**request["request"], "context": without_defaults(context)})
        locks = locks_in((yield {**request, "request": fields}))
        if not locks:
            return
        for lock in locks:
            if name := (yield from resolve(world, lock, fields["version"])):
                context[name] = [*context.get(name, ()), lock["lock_version"]]


def reader(world: World) -> Script[None]:
    ts = world.timestamp()
    for _ in range(world.one_of(1, 2, 3)):
        yield from read(world, ts)


def collector(world: World) -> Script[None]:
    """Resolves all locks below a safe point, as a round of GC does."""
    safe_point = world.timestamp()
    for low, high in BOUNDS.values():
        limit = world.one_of(2, 1024)
        answer = yield step(
            "KvScanLock", low, max_version=safe_point, start_key=low, end_key=high, limit=limit
        )
        outcomes = {}
        for lock in locks_in(answer):
            status = yield from check_status(world, lock, 0, MAX_TS)
            if lock.get("lock_type") in PESSIMISTIC:
                yield pessimistic_rollback(world, lock)
            elif "error" not in status:
                outcomes[lock["lock_version"]] = status.get("commit_version", 0)
        if outcomes:
            infos = [{"txn": txn, "status": status} for txn, status in outcomes.items()]
            yield step("KvResolveLock", low, txn_infos=infos)


def inspect(world: World) -> Script[None]:
    """Reads the final state: the locks, the values, and each key's records."""
    ts = world.timestamp() + MILLISECOND
    for low, high in BOUNDS.values():
        yield step("KvScanLock", low, max_version=ts, start_key=low, end_key=high)
        yield step("KvScan", low, version=ts, start_key=low, end_key=high, limit=9)
    for key in world.some(KEYS, 3):
        yield step("MvccGetByKey", key, key=key)
