"""Transactional requests with arbitrary fields, in an order that no client would choose.

TiKV deliberately stops if it must roll back a lock whose transaction has also committed that key.
A transaction that locks after a commit request is therefore never rolled back here. Other requests
that stop TiKV, such as KvBufferBatchGet on an ordinary lock, are not generated either.
"""

from resolver import inspect, random_read
from steps import KEYS, MAX_TS, Json, Script, World, by_region, step, without_defaults

FAULTS = ("old version", "new version", "old members", "no epoch", "wrong API")


class Arbitrary:
    def __init__(self, world: World) -> None:
        self.world = world
        self.issued = [world.timestamp() for _ in range(6)]
        self.primaries = {ts: world.one_of("a", "b", "x") for ts in self.issued[::2]}
        self.committed: set[int] = set()
        self.relocked: set[int] = set()

    def ts(self, above: int = 0) -> int:
        """Returns an old or a new timestamp."""
        self.issued.append(self.world.timestamp())
        return self.world.one_of(*[ts for ts in self.issued if ts > above], *[self.issued[-1]] * 4)

    def flags(self, *names: str) -> Json:
        return {name: self.world.chance(0.3) for name in names}

    def mutations(self, keys: list[str], *ops: str) -> list[Json]:
        world = self.world
        mutations = []
        for key in keys:
            op = world.one_of(*ops)
            value = world.value() if op in ("Put", "Insert") else ""
            assertion = world.one_of(*[""] * 5, "Exist", "NotExist")
            mutation = {"op": op, "key": key, "value": value, "assertion": assertion}
            mutations.append(without_defaults(mutation))
        return mutations

    def lock(self, txn: int, keys: list[str]) -> Json:
        world = self.world
        if txn in self.committed:
            self.relocked.add(txn)
        primary = self.primaries[txn] if world.chance(0.9) else world.one_of(*KEYS)
        ttl = world.one_of(0, 1, 3, 3000)
        writes = self.mutations(keys, "Put", "Put", "Del", "Lock", "Insert", "CheckNotExists")
        level = world.one_of("", "Fast", "Strict")
        if world.chance(0.1):
            fields = {"primary_key": primary, "start_ts": txn, "assertion_level": level}
            generation = world.one_of(0, 1, 2, 3)
            return step(
                "KvFlush", keys[0], mutations=writes, lock_ttl=ttl, generation=generation, **fields
            )

        fields = {"primary_lock": primary, "start_version": txn, "lock_ttl": ttl}
        fields["min_commit_ts"] = world.one_of(0, txn + 1, self.ts(txn))
        for_update_ts = world.one_of(txn, self.ts(txn))
        if world.chance(0.4):
            return step(
                "KvPessimisticLock",
                keys[0],
                mutations=self.mutations(keys, "PessimisticLock"),
                for_update_ts=for_update_ts,
                wait_timeout=world.one_of(-1, -1, 1),
                wake_up_mode=world.one_of("", "", "WakeUpModeForceLock"),
                **self.flags("return_values", "check_existence", "lock_only_if_exists"),
                **fields,
            )

        if world.chance(0.5):
            actions = ("SKIP_PESSIMISTIC_CHECK", "DO_PESSIMISTIC_CHECK", "DO_CONSTRAINT_CHECK")
            fields["for_update_ts"] = for_update_ts
            fields["pessimistic_actions"] = [world.one_of(*actions) for _ in keys]
        fields.update(self.flags("use_async_commit", "try_one_pc"))
        if fields["try_one_pc"]:
            self.committed.add(txn)
        if fields["use_async_commit"] or fields["try_one_pc"]:
            fields["secondaries"] = world.some(KEYS, 2)
            fields["max_commit_ts"] = world.one_of(0, 0, self.ts(txn))
        return step(
            "KvPrewrite",
            keys[0],
            mutations=writes,
            assertion_level=level,
            skip_constraint_check=world.chance(0.05),
            context=without_defaults(self.flags("is_retry_request")),
            **fields,
        )

    def commit(self, txn: int, keys: list[str]) -> Json:
        self.committed.add(txn)
        commit_ts = txn if self.world.chance(0.03) else self.ts(txn)
        fields = {"start_version": txn, "commit_version": commit_ts}
        return self.world.one_of(
            step("KvCommit", keys[0], keys=keys, **fields),
            step("KvCommit", keys[0], keys=keys, **fields),
            step("KvResolveLock", keys[0], keys=keys if self.world.chance(0.2) else [], **fields),
        )

    def rollback(self, txn: int, keys: list[str]) -> Json:
        world, key = self.world, keys[0]
        if txn in self.relocked:
            return self.other(txn, keys)
        primary = self.primaries[txn] if world.chance(0.8) else key
        status = step(
            "KvCheckTxnStatus",
            primary,
            primary_key=primary,
            lock_ts=txn,
            caller_start_ts=world.one_of(0, MAX_TS, self.ts(), self.ts()),
            current_ts=world.one_of(0, MAX_TS, self.ts(), self.ts()),
            **self.flags("rollback_if_not_exist", "force_sync_commit"),
            **self.flags("resolving_pessimistic_lock", "verify_is_primary"),
        )
        now = world.one_of(0, self.ts())
        return world.one_of(
            *[status] * 4,
            step("KvBatchRollback", key, keys=keys, start_version=txn),
            step("KvCleanup", key, key=key, start_version=txn, current_ts=now),
            step("KvCheckSecondaryLocks", key, keys=keys, start_version=txn),
            step("KvResolveLock", key, start_version=txn),
        )

    def other(self, txn: int, keys: list[str]) -> Json:
        world, key = self.world, keys[0]
        low, high = world.one_of(("<", "|"), ("<", ""), ("b", "c"), ("b", "b"), ("|", ">"))
        bounds = {"start_key": low, "end_key": high}
        beat = {"advise_lock_ttl": world.one_of(0, 2, 5000), "min_commit_ts": self.ts()}
        release = {"keys": world.one_of(keys, []), "for_update_ts": self.ts(txn)}
        return world.one_of(
            step("KvTxnHeartBeat", key, primary_lock=key, start_version=txn, **beat),
            step("KVPessimisticRollback", key, start_version=txn, **release),
            step("KvScanLock", low, max_version=self.ts(), limit=world.one_of(0, 1), **bounds),
            step("MvccGetByKey", key, key=key),
        )

    def read(self, txn: int, keys: list[str]) -> Json:
        world = self.world
        request = random_read(world, world.one_of(txn, self.ts(), self.ts()))
        context = {
            "isolation_level": world.one_of("", "", "", "RC", "RCCheckTS"),
            world.one_of("resolved_locks", "committed_locks"): world.one_of([], [txn]),
        }
        request["request"]["context"] = without_defaults(context)
        if request["call"] == "KvBatchGet" and world.chance(0.3):
            request = step("KvBatchGet", keys[0], keys=[*reversed(keys), keys[0]], version=txn)
        return request


def requests(world: World) -> Script[None]:
    source = Arbitrary(world)
    kinds = [*[source.lock] * 4, *[source.commit, source.rollback, source.read] * 2, source.other]
    for _ in range(world.random.randint(10, 25)):
        keys = by_region(world.some(("a", "b", "x"), 2))[0]
        request = world.one_of(*kinds)(world.one_of(*source.primaries), keys)
        if world.chance(0.02):
            request["fault"] = world.one_of(*FAULTS)
        yield request
    yield from inspect(world)
