"""Tests TTLs, versions and counters, with the blocking client and the asyncio client."""

import asyncio
import functools
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from waiting import SHORT_TTL, wait_for_expiry

import tinykv

pytestmark = pytest.mark.tinykv(stores=1)

HOUR = 3600


def test_ttl_is_set_extended_and_removed(client):
    client.put("put", "1", ttl=timedelta(hours=1))
    client.insert("inserted", "1", ttl=HOUR)
    client.put_if_version("swapped", None, "1", ttl=HOUR + 0.5)
    for key in ("put", "inserted", "swapped"):
        assert 0 < client.ttl(key) <= HOUR + 1

    assert client.set_ttl("put", 3 * HOUR) == client.get_versioned("put").version
    assert client.ttl("put") > 2 * HOUR
    client.set_ttl("inserted", None)
    client.put("swapped", "2")
    assert [client.ttl(key) for key in ("inserted", "swapped")] == [None, None]

    assert client.set_ttl("missing", HOUR) is None
    with pytest.raises(KeyError):
        client.ttl("missing")


def test_keys_of_a_transaction_expire_together(client):
    client.put("a", "1")
    with client.watch() as watch:
        with client.transaction() as txn:
            assert (txn.set_ttl("a", SHORT_TTL), txn.set_ttl("z", SHORT_TTL)) == (True, False)
            txn.put("b", "1", ttl=SHORT_TTL)
            txn.insert("c", "1", ttl=SHORT_TTL)
            txn.add("d", ttl=SHORT_TTL)
        changes = (event for event in watch if not isinstance(event, tinykv.Checkpoint))
        puts, deletes = ([next(changes) for _ in range(4)] for _ in range(2))

    [expire_at_ms] = {put.expire_at_ms for put in puts}
    assert {(type(it), it.key) for it in deletes} == {(tinykv.Delete, it.key) for it in puts}
    assert client.count() == 0
    with client.snapshot(txn.commit_ts) as snapshot:
        assert snapshot.get_versioned("a") == (b"1", txn.commit_ts, expire_at_ms)
        assert (snapshot.count(), 0 < snapshot.ttl("a") <= SHORT_TTL) == (4, True)


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("inf"), 10**12, timedelta.max])
def test_invalid_ttl_changes_nothing(client, ttl):
    version = client.put("a", "1")
    with client.transaction() as txn:
        calls = [functools.partial(client.put_if_version, "a", version, "2")]
        for it in (client, txn):
            calls += [functools.partial(it.put, "a", "2"), functools.partial(it.insert, "b", "2")]
            calls += [functools.partial(it.add, "a"), functools.partial(it.set_ttl, "a")]
        for call in calls:
            with pytest.raises(ValueError, match="positive duration"):
                call(ttl=ttl)
    assert (client.get_versioned("a"), client.count()) == ((b"1", version, None), 1)


def test_writes_return_versions_that_can_be_compared(client):
    first = client.insert("a", "1")
    second = client.put_if_version("a", first, "2")
    assert client.get_versioned("a") == tinykv.Versioned(b"2", second, None)
    assert [client.put_if_version("a", stale, "3") for stale in (first, None)] == [None, None]
    with pytest.raises(tinykv.KeyExistsError) as raised:
        client.insert("a", "3")
    assert raised.value.key == b"a"
    with pytest.raises(tinykv.RejectedError, match="future"):
        client.put_if_version("a", 2 * second, "3")

    assert first < second < client.put_if_version("a", second, None) < client.delete("a")
    assert client.get_versioned("a") is None


def test_transaction_counts_and_reads_its_own_writes(client):
    version = client.put("a/1", "1")
    client.put("b", "1")
    with client.transaction() as txn:
        txn.put("a/2", "2", ttl=HOUR)
        txn.delete("b")
        assert [txn.get_versioned(key).version for key in ("a/1", "a/2")] == [version, None]
        assert (txn.count(), txn.count(prefix="b"), client.count(prefix="a/")) == (2, 0, 1)
        assert txn.ttl("a/2") > 0


def test_add_keeps_the_expiry_time(client):
    total = client.add("n", 5, ttl=HOUR)
    _, version, expire_at_ms = client.get_versioned("n")
    assert (total, total.version, pickle.loads(pickle.dumps(total))) == (5, version, 5)

    assert client.add("n", ttl=2 * HOUR) == 6
    with client.transaction() as txn:
        assert (txn.add("n", -10), txn.add("n"), txn.get("n")) == (-4, -3, b"-3")
    assert client.get_versioned("n") == (b"-3", txn.commit_ts, expire_at_ms)


def test_invalid_addition_changes_nothing(client):
    pairs = {b"full": b"%d" % (2**63 - 1), b"text": b"ten"}
    for pair in pairs.items():
        client.put(*pair)

    with client.transaction() as txn:
        for source in (client, txn):
            for error, key, amount in [
                (tinykv.InvalidCounterError, "text", 1),
                (tinykv.InvalidCounterError, "full", 1),
                (OverflowError, "new", 2**63),
                (TypeError, "new", 1.5),
            ]:
                with pytest.raises(error):
                    source.add(key, amount)
    assert client.batch_get(["full", "text", "new"]) == pairs


def test_concurrent_additions_need_one_attempt_each(tinykv_client):
    attempts = []

    @tinykv.transactional
    def add(txn, n):
        attempts.append(n)
        return txn.add("n")

    def add_twice(n):
        return [add(tinykv_client, n), tinykv_client.add("n")]

    with ThreadPoolExecutor(30) as pool:
        sums = [total for pair in pool.map(add_twice, range(60)) for total in pair]
    assert (sorted(sums), len(attempts)) == (list(range(1, 121)), 60)


def test_cancelled_addition_does_not_stall_the_others(tinykv_client, tinykv_cluster):
    holder = tinykv_client.begin()
    holder.add("n")

    async def main():
        async with tinykv.AsyncClient(tinykv_cluster.endpoints) as client:
            cancelled, *others = (asyncio.ensure_future(client.add("n", n)) for n in (0, 1, 1))
            await client.count()
            cancelled.cancel()
            holder.commit()
            return await asyncio.gather(*others)

    assert sorted(asyncio.run(main())) == [2, 3]


def test_decorator_retries_a_deadlock_of_additions(tinykv_client):
    both_have_locked = threading.Barrier(2, timeout=60)
    attempts = []

    @tinykv.transactional
    def add_to_both(txn, keys):
        attempts.append(keys)
        txn.add(keys[0])
        if attempts.count(keys) == 1:
            both_have_locked.wait()
        txn.add(keys[1])

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(add_to_both, [tinykv_client] * 2, ["ab", "ba"]))
    assert len(attempts) > 2
    assert dict(tinykv_client.scan()) == {b"a": b"2", b"b": b"2"}


def test_commit_after_a_deadline_is_a_conflict(client):
    client.put("lease", "mine", ttl=SHORT_TTL)
    txn = client.begin()
    txn.put("copy", txn.get("lease"))
    wait_for_expiry(client, "lease")

    with pytest.raises(tinykv.ConflictError) as raised:
        txn.commit()
    assert (raised.value.code, raised.value.key, client.count()) == ("TK4207", b"lease", 0)


class Shop:
    @tinykv.transactional
    def sell(self, txn):
        return txn.add("sold")

    @tinykv.transactional
    async def sell_async(self, txn):
        return await txn.add("sold")


def test_decorated_function_gives_its_commit_timestamp(tinykv_client, tinykv_cluster):
    async def sell_async():
        async with tinykv.AsyncClient(tinykv_cluster.endpoints) as client:
            return await tinykv.with_commit_ts(Shop().sell_async)(client)

    sell = tinykv.with_commit_ts(Shop().sell)
    assert sell(tinykv_client) == (1, tinykv_client.get_versioned("sold").version)
    assert asyncio.run(sell_async()) == (2, tinykv_client.get_versioned("sold").version)
    with tinykv_client.transaction() as txn:
        assert (Shop().sell(txn), sell(txn)) == (3, (4, None))

    for function in (print, functools.wraps(Shop.sell)(lambda: None)):
        with pytest.raises(TypeError, match="outermost"):
            tinykv.with_commit_ts(function)
