"""Handwritten sequences, for behaviour that random requests would rarely reach."""

from resolver import inspect
from steps import MAX_TS, Json, Script, World, step

AWAIT = {"call": "Await", "request": {}}


def put(world: World, key: str, value: str = "v") -> Script[int]:
    """Commits one key, and returns the start timestamp."""
    ts = world.timestamp()
    yield prewrite(key, ts, value)
    yield step("KvCommit", key, keys=[key], start_version=ts, commit_version=world.timestamp())
    return ts


def prewrite(key: str, ts: int, value: str = "v", **more: object) -> Json:
    fields = {"primary_lock": key, "start_version": ts, "lock_ttl": 3000, **more}
    return step("KvPrewrite", key, mutations=[{"key": key, "value": value}], **fields)


def lock(key: str, primary: str, ts: int, **more: object) -> Json:
    fields = {"start_version": ts, "for_update_ts": ts, "lock_ttl": 3000, **more}
    mutations = [{"op": "PessimisticLock", "key": key}]
    return step("KvPessimisticLock", key, mutations=mutations, primary_lock=primary, **fields)


def lock_waits(world: World) -> Script[None]:
    """A waiter is woken by a commit or a rollback, or the holder closes a cycle."""
    if world.chance(0.5):
        yield from put(world, "a")
    holder, waiter = world.random.sample([world.timestamp(), world.timestamp()], 2)
    options = {
        "wait_timeout": 900,
        "wake_up_mode": world.one_of("", "WakeUpModeForceLock"),
        world.one_of("return_values", "check_existence"): world.chance(0.7),
    }
    yield lock("a", "a", holder)
    yield lock("x", "x", waiter)
    yield {**lock("a", "x", waiter, **options), "waits": True}

    ending = world.one_of("commit", "1PC", "rollback", "release", "deadlock")
    check: Json = {"for_update_ts": holder, "pessimistic_actions": ["DO_PESSIMISTIC_CHECK"]}
    if ending == "deadlock":
        yield step("GetLockWaitInfo", "a")
        yield lock("x", "a", holder, **options)
    if ending == "1PC":
        yield prewrite("a", holder, try_one_pc=True, min_commit_ts=world.timestamp() + 1, **check)
    elif ending == "commit":
        yield prewrite("a", holder, **check)
        commit_ts = world.timestamp()
        yield step("KvCommit", "a", keys=["a"], start_version=holder, commit_version=commit_ts)
    elif ending == "rollback":
        yield step("KvBatchRollback", "a", keys=["a"], start_version=holder)
    else:
        yield step(
            "KVPessimisticRollback", "a", keys=["a"], start_version=holder, for_update_ts=holder
        )
    yield AWAIT
    yield from inspect(world)


def edges(world: World) -> Script[None]:
    """One request at an edge: of a region, of a range, or of a size limit."""
    for key in "abx":
        first = yield from put(world, key, world.one_of("v", "v*300"))
    holder = world.timestamp()
    yield prewrite("c", holder)
    ts = world.timestamp()

    low, high = world.one_of(("<", "|"), ("a", "b"), ("b", "b"), ("c", "a"), ("<", ">"), ("x", ">"))
    bounds = {"start_key": low, "end_key": high}
    reverse = {"start_key": high, "end_key": low, "reverse": True}
    key = world.one_of("x", "a*8000", "a*9000")
    yield world.one_of(
        *[step("KvDeleteRange", "a", notify_only=world.chance(0.2), **bounds)] * 3,
        step("KvScan", "a", version=ts, limit=world.one_of(0, 9, 9), **bounds),
        step("KvScan", "a", version=ts, limit=9, **reverse),
        # An inverted range stops TiKV.
        step("KvScanLock", "a", max_version=ts, start_key=low, end_key=high.replace("a", "d")),
        step("KvGet", "a", key=key, version=ts),
        step("KvBatchGet", "a", keys=["a", key], version=ts),
        step("KvCommit", "a", keys=["c", key], start_version=holder, commit_version=ts),
        step("KvBatchRollback", "a", keys=[key], start_version=ts),
        step("KvCheckTxnStatus", "a", primary_key=key, lock_ts=ts, current_ts=MAX_TS),
        {**prewrite(key, ts), "region": "left"},
        {**lock(key, key, ts, wait_timeout=-1), "region": "left"},
        prewrite("a", ts, world.one_of("v*7000000", "v*9000000")),
        step("KvGet", "a", key="a", version=0),
        step("MvccGetByStartTs", "x", start_ts=world.one_of(first, ts)),
        step("GetHealthFeedback", "a"),
        step("SplitRegion", "a", split_keys=[world.one_of("[", "|", "x")]),
    )
    for low, high in (("<", "|"), ("|", ">")):
        yield step("KvScan", low, version=ts, start_key=low, end_key=high, limit=9, key_only=True)
