"""Transactions that follow client-go's protocols."""

from resolver import locks_in, read, resolve
from steps import KEYS, MILLISECOND, Json, Script, World, by_region, step, without_defaults


class Transaction:
    def __init__(self, world: World) -> None:
        self.world = world
        self.start_ts = world.timestamp()
        self.for_update_ts = 0
        self.ttl = world.one_of(1, 1, 2, 4, 3000)
        self.primary = ""
        self.assertion_level = world.one_of("", "", "Fast", "Strict")
        self.mutations: dict[str, Json] = {}
        self.actions: dict[str, str] = {}
        self.forced: dict[str, int] = {}

    def mutation(self, key: str, *ops: str) -> Json:
        op = self.world.one_of(*ops)
        value = self.world.value() if op in ("Put", "Insert") else ""
        assertion = self.world.one_of(*[""] * 8, "Exist", "NotExist", "NotExist")
        return without_defaults({"op": op, "key": key, "value": value, "assertion": assertion})

    def send(self, request: Json) -> Script[Json]:
        """Sends a write, and repeats it after resolving the locks in its way."""
        answer = yield request
        for _ in range(2):
            if not (locks := locks_in(answer)):
                break
            for lock in locks:
                yield from resolve(self.world, lock)
            answer = yield request
        return answer

    def heartbeat(self, min_commit_ts: int = 0) -> Json:
        return step(
            "KvTxnHeartBeat",
            self.primary,
            primary_lock=self.primary,
            start_version=self.start_ts,
            advise_lock_ttl=self.ttl + self.world.one_of(0, 3),
            min_commit_ts=min_commit_ts,
        )

    def lock(self, keys: list[str], is_shared: bool) -> Script[None]:
        """Runs one statement's pessimistic lock request, and undoes it if it fails."""
        world = self.world
        self.for_update_ts = world.one_of(self.for_update_ts or self.start_ts, world.timestamp())
        is_forced = len(keys) == 1 and not is_shared and world.chance(0.4)
        wants = "" if is_shared else world.one_of("", "", "values", "existence", "existing")
        if wants == "existing" and not self.primary:
            keys = keys[:1]
        op = "SharedPessimisticLock" if is_shared else "PessimisticLock"
        assertion = {"assertion": "NotExist"} if not is_shared and world.chance(0.2) else {}
        request = step(
            "KvPessimisticLock",
            keys[0],
            mutations=[{"op": op, "key": key, **assertion} for key in keys],
            primary_lock=self.primary or keys[0],
            start_version=self.start_ts,
            for_update_ts=self.for_update_ts,
            min_commit_ts=self.for_update_ts + 1,
            lock_ttl=self.ttl,
            is_first_lock=not self.primary and len(keys) == 1,
            wait_timeout=world.one_of(-1, -1, 1),
            return_values=wants in ("values", "existing"),
            check_existence=wants == "existence",
            lock_only_if_exists=wants == "existing",
            wake_up_mode="WakeUpModeForceLock" if is_forced else "",
        )
        answer = yield from self.send(request)
        if "errors" in answer:
            new_keys = [key for key in keys if key not in self.actions]
            if new_keys:
                yield self.pessimistic_rollback(new_keys)
            return

        results = answer.get("results", [])
        if is_forced:
            conflict_ts = results[0].get("locked_with_conflict_ts", 0)
            self.forced.setdefault(keys[0], max(conflict_ts, self.for_update_ts))
            if conflict_ts:
                self.for_update_ts = max(world.timestamp(), conflict_ts)
        missing = answer.get("not_founds") or [not it.get("existence") for it in results]
        for index, key in enumerate(keys):
            if wants != "existing" or not missing[index]:
                self.primary = self.primary or key
                self.actions[key] = "DO_PESSIMISTIC_CHECK"
                ops = ("SharedLock",) if is_shared else ("Put", "Put", "Del", "Lock")
                self.mutations[key] = self.mutation(key, *(("Insert",) if assertion else ops))

    def pessimistic_rollback(self, keys: list[str]) -> Json:
        timestamps = {"start_version": self.start_ts, "for_update_ts": self.for_update_ts}
        return step("KVPessimisticRollback", keys[0], keys=keys, **timestamps)

    def commit(self) -> Script[None]:
        world = self.world
        ops = {key: mutation["op"] for key, mutation in self.mutations.items()}
        written = [key for key, op in ops.items() if op != "CheckNotExists"]
        batches = by_region(ops)
        world.random.shuffle(batches)

        can_be_fast = "SharedLock" not in ops.values()
        is_async = can_be_fast and world.chance(0.5)
        is_one_pc = can_be_fast and len(batches) == 1 and world.chance(0.4)
        min_commit_ts = max(self.start_ts, self.for_update_ts) + 1
        max_commit_ts = 0
        if is_async or is_one_pc:
            min_commit_ts = world.timestamp() + 1 if world.chance(0.8) else min_commit_ts
            max_commit_ts = world.now + world.one_of(1, *[60 * MILLISECOND] * 5)

        commit_ts = 0
        for keys in batches:
            others = [key for key in sorted(written) if key != self.primary]
            request = self.prewrite(
                keys,
                min_commit_ts=min_commit_ts,
                max_commit_ts=max_commit_ts,
                use_async_commit=is_async,
                secondaries=others if is_async and self.primary in keys else [],
                try_one_pc=is_one_pc,
            )
            answer = yield from self.send(request)
            if "errors" in answer:
                for group in by_region(written):
                    yield step("KvBatchRollback", group[0], keys=group, start_version=self.start_ts)
                return
            if "one_pc_commit_ts" in answer:
                return
            is_async = is_async and "min_commit_ts" in answer
            commit_ts = max(commit_ts, answer.get("min_commit_ts", 0))

        if world.chance(0.15):
            yield self.heartbeat()
        yield from self.commit_keys(written, commit_ts if is_async else 0)

    def prewrite(self, keys: list[str], **protocol: object) -> Json:
        expected = [(index, self.forced.get(key)) for index, key in enumerate(keys)]
        return step(
            "KvPrewrite",
            keys[0],
            mutations=[self.mutations[key] for key in keys],
            primary_lock=self.primary,
            start_version=self.start_ts,
            lock_ttl=self.ttl,
            txn_size=len(keys),
            for_update_ts=self.for_update_ts,
            pessimistic_actions=[self.actions[key] for key in keys if self.for_update_ts],
            for_update_ts_constraints=[
                {"index": index, "expected_for_update_ts": ts} for index, ts in expected if ts
            ],
            assertion_level=self.assertion_level,
            **protocol,
        )

    def commit_keys(self, keys: list[str], async_ts: int) -> Script[int]:
        """Commits the primary's region first. Returns the commit timestamp, or 0 on failure."""
        commit_ts = async_ts or self.world.timestamp()
        for group in sorted(by_region(keys), key=lambda group: self.primary not in group):
            for _ in range(3):
                timestamps = {"start_version": self.start_ts, "commit_version": commit_ts}
                error = (yield step("KvCommit", group[0], keys=group, **timestamps)).get("error")
                if not error or "commit_ts_expired" not in error or self.primary not in group:
                    break
                commit_ts = self.world.timestamp()
            if error:
                return 0
        return commit_ts


def optimistic(world: World) -> Script[None]:
    txn = Transaction(world)
    if world.chance(0.4):
        yield from read(world, txn.start_ts)
    txn.primary, *others = world.some(KEYS, 3)
    ops = ("Put", "Put", "Put", "Del", "Lock", "Insert")
    txn.mutations[txn.primary] = txn.mutation(txn.primary, *ops)
    txn.mutations.update({key: txn.mutation(key, *ops, "CheckNotExists") for key in others})
    yield from txn.commit()


def pessimistic(world: World, shares: bool = False) -> Script[None]:
    txn = Transaction(world)
    for _ in range(world.one_of(1, 2, 3)):
        keys = by_region(world.some(KEYS, 2))[0]
        if shares and txn.primary and world.chance(0.7):
            if (key := world.one_of("b", "x")) not in txn.actions:
                yield from txn.lock([key], is_shared=True)
        elif not any(txn.mutations.get(key, {}).get("op") == "SharedLock" for key in keys):
            yield from txn.lock(keys, is_shared=False)
        if txn.primary and world.chance(0.15):
            yield txn.heartbeat()
    if not txn.primary:
        return

    if world.chance(0.1):
        for keys in by_region(txn.actions):
            yield txn.pessimistic_rollback(keys)
        return
    # Index entries are written without a lock, and TiDB can defer a uniqueness check.
    if (key := world.one_of(*KEYS)) not in txn.actions and world.chance(0.5):
        is_deferred = world.chance(0.4)
        txn.actions[key] = "DO_CONSTRAINT_CHECK" if is_deferred else "SKIP_PESSIMISTIC_CHECK"
        txn.mutations[key] = txn.mutation(key, *(("Insert",) if is_deferred else ("Put", "Del")))
    yield from txn.commit()


def sharing(world: World) -> Script[None]:
    yield from pessimistic(world, shares=True)


def pipelined(world: World) -> Script[None]:
    """Avoids two listed differences: a lock or an insert after a flushed write of the same key."""
    txn = Transaction(world)
    has_failed = False
    # TiKV stops if it is asked for the buffered value of a key that is only locked.
    readable = {*KEYS, "d"}
    for generation in range(1, world.one_of(2, 3, 4)):
        keys = world.some(KEYS, 3)
        txn.primary = txn.primary or keys[0]
        batches = by_region(keys) if world.chance(0.2) else [[key] for key in keys]
        for group in batches:
            mutations = []
            for key in group:
                first_ops = ("Lock", "Insert", *(() if key == txn.primary else ("CheckNotExists",)))
                ops = ("Put", "Put", "Del", *(() if key in txn.mutations else first_ops))
                txn.mutations[key] = txn.mutation(key, *ops)
                mutations.append(txn.mutations[key])
            readable -= {it["key"] for it in mutations if it["op"] == "Lock"}
            request = step(
                "KvFlush",
                group[0],
                mutations=mutations,
                primary_key=txn.primary,
                start_ts=txn.start_ts,
                min_commit_ts=txn.start_ts + 1,
                generation=generation,
                lock_ttl=txn.ttl,
                assertion_level=txn.assertion_level,
            )
            has_failed = has_failed or "errors" in (yield from txn.send(request))
        if has_failed:
            break
        if world.chance(0.3):
            yield txn.heartbeat(world.timestamp())
        if world.chance(0.5):
            keys = by_region(world.some(readable, 4))[0]
            yield step("KvBufferBatchGet", keys[0], keys=keys, version=txn.start_ts)

    commit_ts = 0 if has_failed else (yield from txn.commit_keys([txn.primary], 0))
    status = {"start_ts": txn.start_ts, "commit_ts": commit_ts, "rolled_back": not commit_ts}
    yield step("BroadcastTxnStatus", "a", txn_status=[without_defaults(status)])
    for key in "ax":
        yield step("KvResolveLock", key, start_version=txn.start_ts, commit_version=commit_ts)
