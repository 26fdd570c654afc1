"""Tests the Python client of an installed wheel, in its blocking and its asyncio form."""

import asyncio
import importlib.metadata
import inspect
import os
import pickle
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import pytest
from pages import definitions, examples, python

import tinykv
from tinykv import Checkpoint, Delete, Put

pytestmark = pytest.mark.tinykv(stores=1, settings={"storage.api": "v2"})


def put(client, key, value, mode="serializable"):
    with client.transaction(mode) as txn:
        txn.put(key, value)
    return txn.commit_ts


def read_all(client):
    with client.snapshot() as snapshot:
        return dict(iter(snapshot.scan()))


@tinykv.transactional
def increment(txn, key):
    txn.put(key, str(int(txn.get(key) or 0) + 1))


@pytest.mark.parametrize("name", ["Client", "RawKeys", "Snapshot", "Transaction", "Watch"])
def test_both_forms_have_the_same_methods(name):
    def methods(cls):
        members = inspect.getmembers(cls, inspect.isfunction)
        return {n: (inspect.signature(f).parameters, f.__doc__) for n, f in members if n[0] != "_"}

    assert methods(getattr(tinykv, name)) == methods(getattr(tinykv, f"Async{name}"))


@pytest.mark.parametrize("page", ["python.md", "recipes.md"])
def test_examples_of_the_manual(page):
    assert len(examples(page)) >= 5
    for program, output in examples(page):
        with tinykv.Cluster() as cluster:
            process = python(program, cluster)
            assert (process.communicate(timeout=60)[0], process.returncode) == (output, 0)


def test_raw_keys(client):
    raw = client.raw
    raw.batch_put({"a": "é", b"b": bytearray(), "c": memoryview(b"3")})
    raw.put("d", "4", ttl=timedelta(hours=1))
    assert raw.batch_get(iter(["a", "b", "x"])) == {b"a": "é".encode(), b"b": b""}
    assert (raw.ttl("a"), raw.ttl("d") > 3000) == (None, True)
    assert (raw.count(), raw.count("b", "d")) == (4, 2)

    assert not raw.compare_and_swap("c", None, "5")
    assert raw.compare_and_swap("c", "3", "5") == (True, b"3")

    raw.delete("a")
    raw.batch_delete(["b"])
    raw.delete_range(prefix="d")
    raw.delete_range("z", "a")
    assert list(raw.scan()) == [(b"c", b"5")]


def test_bad_arguments_change_nothing(client):
    client.raw.put("a", "1")
    for error, call in [
        (TypeError, lambda: client.raw.put("a", 5)),
        (TypeError, lambda: client.raw.batch_delete("abc")),
        (ValueError, lambda: client.raw.put("a", "2", ttl=0)),
        (ValueError, lambda: client.raw.put("a", "2", ttl=float("nan"))),
        (ValueError, client.raw.delete_range),
        (ValueError, lambda: client.raw.delete_range("a", "")),
        (ValueError, lambda: client.begin("careful")),
        (KeyError, lambda: client.raw.ttl("missing")),
        (tinykv.RejectedError, lambda: client.raw.put("a", bytes(9 << 20))),
        (tinykv.RejectedError, lambda: client.watch(since="yesterday")),
    ]:
        with pytest.raises(error):
            call()
    assert client.raw.get("a") == b"1"


def test_scans_are_lazy_and_see_own_writes(client, tinykv_cluster):
    pairs = [(b"k%04d" % n, b"%d" % n) for n in range(500)]
    with client.transaction() as txn:
        for pair in pairs[::2]:
            txn.put(*pair)
    tinykv_cluster.faults.split(tinykv.Key.txn("k0250"))

    with client.transaction() as txn:
        for pair in pairs[1::2]:
            txn.put(*pair)
        txn.delete(pairs.pop(14)[0])
        assert list(txn.scan(prefix="k")) == pairs
        assert list(txn.scan(reverse=True, limit=400)) == pairs[::-1][:400]
        assert list(txn.scan("k0001", "k0002", keys_only=True)) == [(b"k0001", b"")]

        unfinished = iter(txn.scan())
        next(unfinished)
    with pytest.raises(tinykv.RejectedError, match="has ended"):
        list(unfinished)


@pytest.mark.parametrize("mode", ["serializable", "optimistic", "pessimistic"])
def test_block_commits_or_rolls_back(client, mode):
    def insert(*keys):
        with client.transaction(mode) as txn:
            for key in keys:
                txn.insert(key, "new")

    first_ts = put(client, "a", "1", mode)
    with pytest.raises(tinykv.KeyExistsError) as raised:
        insert("b", "a")
    with pytest.raises(TypeError):
        insert("b", None)
    insert("b")

    assert read_all(client) == {b"a": b"1", b"b": b"new"}
    with client.snapshot(first_ts) as snapshot:
        assert snapshot.batch_get(["a", "b"]) == {b"a": b"1"}
    error = pickle.loads(pickle.dumps(raised.value))
    assert re.fullmatch(r"TK\d{4}", error.code)
    assert error.key == b"a"


def test_default_mode_prevents_write_skew(client):
    first, second = client.begin(), client.begin()
    for txn, key in [(first, "a"), (second, "b")]:
        assert list(txn.scan()) == []
        txn.put(key, "alone")

    first.commit()
    with pytest.raises(tinykv.ConflictError):
        second.commit()


def test_keyspaces_are_separate(connect, client):
    client.create_keyspace("shop")
    client.create_keyspace("shop", exist_ok=True)
    for name, problem in [("shop", "exists"), ("no spaces", "name")]:
        with pytest.raises(tinykv.RejectedError, match=problem):
            client.create_keyspace(name)

    with connect(keyspace="shop") as shop:
        put(shop, "a", "1")
        assert (read_all(shop), read_all(client)) == ({b"a": b"1"}, {})

    with pytest.raises(tinykv.RejectedError, match="closed"):
        shop.begin()
    with pytest.raises(tinykv.RejectedError, match="missing"):
        connect(keyspace="missing").begin()


@pytest.mark.tinykv(keyspace="shop", settings=None)
def test_fixture_creates_a_keyspace(tinykv_client, connect):
    tinykv_client.put("a", "1")
    assert (connect(keyspace="shop").get("a"), connect().get("a")) == (b"1", None)


@pytest.mark.tinykv(settings=None)
def test_keyspace_needs_mode_v2(client):
    with pytest.raises(tinykv.RejectedError, match=r"storage\.api=v2"):
        client.create_keyspace("shop")


def test_watch_resumes_after_an_outage_and_from_a_token(
    connect, tinykv_client, tinykv_cluster, monkeypatch
):
    def end_outage(*_):
        monkeypatch.undo()
        tinykv_cluster.faults.restart("store-1")
        put(tinykv_client, "a", "1")

    with connect(timeout=2).watch(prefix="a") as watch:
        tinykv_cluster.faults.crash("store-1")
        monkeypatch.setattr(tinykv._session.log, "warning", end_outage)
        assert next(event for event in watch if isinstance(event, Put)).value == b"1"
        assert isinstance(watch.poll(30), Checkpoint)
    assert list(watch) == []

    with tinykv_client.transaction() as txn:
        txn.delete("a")
    events = connect().watch(prefix="a", since=watch.token, once=True)
    assert [it for it in events if not isinstance(it, Checkpoint)] == [Delete(b"a", txn.commit_ts)]


def test_watch_token_resumes_before_the_first_checkpoint(client):
    def resumed_keys(watch):
        events = client.watch(since=watch.token, once=True)
        return [event.key for event in events if isinstance(event, Put)]

    put(client, "a", "1")
    with client.watch() as unread:
        put(client, "b", "1")
    assert resumed_keys(unread) == [b"b"]

    with client.watch(snapshot=True) as snapshot:
        for kind in (tinykv.Reset, Put):
            assert isinstance(snapshot.poll(30), kind)
            assert resumed_keys(snapshot) == [b"a", b"b"]


def test_closed_watch_drops_its_backlog(connect, tinykv_client):
    with tinykv_client.transaction() as txn:
        for key in "abc":
            txn.put(key, "1")

    for closes_client in (False, True):
        client = connect()
        watch = client.watch(snapshot=True)
        assert next(event for event in watch if isinstance(event, Put)).key == b"a"
        (client if closes_client else watch).close()
        assert list(watch) == []


def test_raw_watch_starts_with_a_snapshot(client):
    client.raw.put("a", "1")
    events = list(client.raw.watch(snapshot=True, once=True))
    assert events[:2] == [tinykv.Reset(b"", None), Put(b"a", b"1", None, None)]


def test_decorator_retries_conflicts_and_joins_transactions(tinykv_client):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: increment(tinykv_client, "n"), range(80)))

    with tinykv_client.transaction() as txn:
        increment(txn, "n")
        txn.rollback()
    assert read_all(tinykv_client) == {b"n": b"80"}


def test_undetermined_commit_is_not_retried(tinykv_cluster):
    attempts = []

    @tinykv.transactional
    def write(txn):
        attempts.append(txn.get("a"))
        txn.put("a", "1")
        tinykv_cluster.faults.pause("store-1")

    with tinykv.Client(tinykv_cluster.endpoints, timeout=2) as client:
        with pytest.raises(tinykv.UndeterminedError, match="TK5009"):
            write(client)
        tinykv_cluster.faults.resume("store-1")
    assert len(attempts) == 1


def test_manual_repeats_an_undetermined_payment_safely(tinykv_client, tinykv_cluster):
    pay = definitions("python.md", "pay").pay
    tinykv_client.put("balance", "100")

    @tinykv.transactional
    def pay_before_a_pause(txn):
        pay(txn, "request/1", 70)
        tinykv_cluster.faults.pause("store-1")

    with tinykv.Client(tinykv_cluster.endpoints, timeout=2) as impatient:
        with pytest.raises(tinykv.UndeterminedError):
            pay_before_a_pause(impatient)
        tinykv_cluster.faults.resume("store-1")

    # The first attempt may commit before or during the second one, or never.
    assert [pay(tinykv_client, "request/1", 70) for _ in range(2)] == ["paid", "paid"]
    assert pay(tinykv_client, "request/2", 70) == "insufficient funds"
    assert tinykv_client.get("balance") == b"30"


@pytest.mark.parametrize("resend_writes", [False, True])
def test_raw_write_is_resent_only_on_request(tinykv_cluster, resend_writes):
    faults = tinykv_cluster.faults
    with tinykv.Client(tinykv_cluster.endpoints, timeout=60, resend_writes=resend_writes) as client:
        client.raw.put("a", "1")
        faults.pause("store-1")

        # The failed read outlasts the put's first attempt, which ends after 5 s.
        with ThreadPoolExecutor(1) as pool:
            put = pool.submit(client.raw.put, "a", "2")
            other = tinykv.Client(tinykv_cluster.endpoints, timeout=7)
            with other, pytest.raises(tinykv.UnavailableError):
                other.raw.get("a")
            if not resend_writes:
                assert isinstance(put.exception(), tinykv.UndeterminedError)
            faults.resume("store-1")
            assert (put.exception() is None) == resend_writes


def test_cancelled_task_leaves_no_lock(tinykv_client, tinykv_cluster):
    holder = tinykv_client.begin("pessimistic")
    holder.lock(["b"])

    async def wait_for_lock():
        client = tinykv.AsyncClient(tinykv_cluster.endpoints)
        async with client, client.transaction("pessimistic") as txn:
            await txn.put("a", "1")
            try:
                await asyncio.wait_for(txn.get_for_update("b"), 0.2)
            finally:
                holder.rollback()

    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(wait_for_lock())
    # A remaining lock would outlast the client's timeout.
    for key in "ab":
        assert put(tinykv_client, key, "2", "pessimistic")


BLOCKED_PROGRAM = """
import signal, threading, tinykv
signal.signal(signal.SIGINT, signal.default_int_handler)
with tinykv.Client("127.0.0.1:2379", timeout=600).transaction("pessimistic") as txn:
    txn.put("a", "1")
    threading.Timer(0.1, lambda: print("the GIL is free", flush=True)).start()
    txn.put("b", "1")
"""


def test_ctrl_c_ends_a_blocked_program_and_releases_its_locks(tinykv_client, tinykv_cluster):
    with tinykv_client.transaction("pessimistic") as holder:
        holder.lock(["b"])
        with python(BLOCKED_PROGRAM, tinykv_cluster) as process:
            assert process.stdout.readline() == "the GIL is free\n"
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == -signal.SIGINT
        assert holder.get_for_update("a") is None


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_reconnects_but_leaves_transactions_alone(tinykv_client):
    raw = tinykv_client.raw
    txn = tinykv_client.begin("pessimistic")
    txn.put("parent", "1")

    if (child := os.fork()) == 0:
        try:
            with pytest.raises(tinykv.RejectedError, match="fork"):
                txn.commit()
            del txn
            assert raw.get("child") is None
            increment(tinykv_client, "child")
            tinykv_client.close()
        finally:
            os._exit(0)
    else:
        os.waitpid(child, 0)
        txn.commit()
    assert read_all(tinykv_client) == {b"child": b"1", b"parent": b"1"}


DAEMON = """
import os, socket, sys, tinykv
with tinykv.Client(sys.argv[1]) as client:
    client.put("k", "v")
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))

os.closerange(3, 256)
sockets = [end for _ in range(int(sys.argv[2])) for end in socket.socketpair()]
for end in sockets:
    end.setblocking(False)
    end.send(b"order")
assert tinykv.Client(sys.argv[1]).get("k") == b"v"
assert all(end.recv(5) == b"order" for end in sockets)
"""


@pytest.mark.parametrize("pairs", ["0", "8"])
def test_daemon_keeps_its_own_descriptors(tinykv_cluster, pairs):
    command = [sys.executable, "-c", DAEMON, tinykv_cluster.endpoint, pairs]
    subprocess.run(command, check=True, timeout=120)


@pytest.mark.parametrize("read", ["get", "get_for_update"])
def test_pessimistic_transactions_lose_no_update(tinykv_client, read):
    tinykv_client.put("n", "0")

    @tinykv.transactional(mode="pessimistic")
    def add(txn):
        txn.put("n", str(int(getattr(txn, read)("n")) + 1))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, [tinykv_client] * 100))
    assert tinykv_client.get("n") == b"100"


def test_pessimistic_write_conflicts_only_after_an_outdated_read(client):
    client.put("balance", "100")
    txn = client.begin("pessimistic")
    assert txn.get("balance") == b"100"
    client.put("balance", "150")
    client.put("unread", "1")

    txn.put("unread", "2")
    with pytest.raises(tinykv.ConflictError, match="balance") as raised:
        txn.put("balance", "90")
    assert raised.value.key == b"balance"
    txn.rollback()
    assert client.get("balance") == b"150"


def test_only_the_named_mode_allows_write_skew(client):
    first, second = client.begin("optimistic"), client.begin("optimistic")
    for txn, key in [(first, "a"), (second, "b")]:
        assert list(txn.scan()) == []
        txn.put(key, "alone")
    assert first.commit() < second.commit()


def test_many_conflicts_log_one_warning_without_the_key(tinykv_client, caplog, monkeypatch):
    monkeypatch.setattr("tinykv._retry._Backoff._next_warning", 0.0)
    rivals = list(range(12))

    @tinykv.transactional
    def write(txn):
        txn.put("secret", "mine")
        if rivals:
            tinykv_client.put("secret", str(rivals.pop()))

    write(tinykv_client)
    [warning] = caplog.messages
    assert "10 conflicts" in warning
    assert "secret" not in warning


def test_one_line_calls(client):
    for key in ("a", "a/1", "a/2", "b"):
        client.put(key, "1")
    client.delete("b")
    with pytest.raises(TypeError):
        client.put("a", None)

    assert (client.get("a"), client.get("b")) == (b"1", None)
    values = client.batch_get(["a", "b"])
    assert (values["a"], values.get("a"), "a" in values, "b" in values) == (b"1", b"1", True, False)

    with client.transaction() as txn:
        txn.put("a/3", "1")
        assert txn.delete_range(prefix="a/") == 3
    assert list(client.scan()) == [(b"a", b"1")]


def test_arguments_in_their_usual_forms(client):
    client.raw.batch_put([["r", "1"]])
    with client.watch(key="a") as watch:
        client.put("token", watch.token)
        with pytest.raises(TimeoutError):
            list(iter(lambda: watch.poll(0), None))
    commit_ts = put(client, "a", "1")
    client.put("a0", "1")

    events = client.watch(key="a", since=client.get("token"), once=True)
    assert [it.key for it in events if isinstance(it, Put)] == [b"a"]
    for time in (tinykv.to_datetime(commit_ts), datetime.now()):
        with client.snapshot(time) as snapshot:
            assert snapshot.get("a") == b"1"
    with pytest.raises(ValueError, match="Unix time"), client.snapshot(1_800_000_000):
        pass
    assert tinykv.__version__ == importlib.metadata.version("tinykv")


def test_decorator_takes_keywords_and_snapshots(tinykv_client):
    read = tinykv.transactional(timeout=timedelta(minutes=1))(lambda txn: txn.get("n"))
    increment(key="n", txn=tinykv_client)
    with tinykv_client.snapshot() as snapshot:
        increment(tinykv_client, "n")
        assert (read(snapshot), read(tinykv_client)) == (b"1", b"2")


@pytest.mark.parametrize("declared", ["serializable", "optimistic"])
def test_function_keeps_its_isolation_in_a_pessimistic_transaction(tinykv_client, declared):
    txn = tinykv_client.begin("pessimistic")
    increment(tinykv_client, "n")
    tinykv.transactional(mode=declared)(lambda txn: txn.put("copy", txn.get("n") or "0"))(txn)
    with pytest.raises(tinykv.ConflictError):
        txn.commit()


def test_scan_sees_its_transaction_as_of_its_start(client):
    with client.transaction() as txn:
        for n in range(3000):
            txn.put(b"%04d" % n, "job")
        jobs = txn.scan()
        txn.put("0000/late", "job")
        assert len([txn.put(b"z" + key, value) for key, value in jobs]) == 3000
        txn.rollback()


def test_lone_bound_is_rejected(client):
    client.raw.put("b", "1")
    with client.transaction() as txn:
        methods = [client.raw.delete_range, client.raw.watch, client.watch, txn.delete_range]
        methods += [client.count, txn.count]
        for method in methods:
            with pytest.raises(ValueError, match="prefix"):
                method("a")
        assert client.raw.get("b") == b"1"

        for method in methods:
            method("a", None)
            method("a", end=None)
        assert client.raw.get("b") is None


def test_missed_kind_of_key_is_logged(client, caplog):
    client.put("a", "1")
    client.raw.put("b", "1")
    assert (client.raw.get("a"), list(client.scan("b")), client.get("c")) == (None, [], None)
    assert [text.split()[1] for text in caplog.messages] == ["transactional", "raw"]


def test_closing_ends_all_that_the_client_owns(client, tinykv_client):
    raw, watch, scan = client.raw, client.watch(), client.scan()
    txn = client.begin("pessimistic")
    txn.put("a", "1")
    client.close()

    assert list(watch) == []
    for call in (txn.commit, lambda: txn.get("a"), lambda: raw.get("a"), lambda: list(scan)):
        with pytest.raises(tinykv.RejectedError, match="closed"):
            call()
    assert put(tinykv_client, "a", "2", "pessimistic")


ENDING_PROGRAM = """
import atexit, multiprocessing, threading, tinykv
atexit.register(lambda: client.put("signed off", "1"))
client = tinykv.Client("127.0.0.1:2379")

def lock(key):
    txn = client.begin("pessimistic")
    txn.put(key, "1")
    return txn

multiprocessing.get_context("fork").Process(target=lambda: lock("a").rollback()).start()
left_open = lock("b")
with tinykv.Client("127.0.0.1:2379") as other:
    threading.Thread(target=list, args=[other.watch()]).start()
"""


def test_program_ends_without_locks(tinykv_client, tinykv_cluster):
    with python(ENDING_PROGRAM, tinykv_cluster) as process:
        assert process.wait(60) == 0
    assert read_all(tinykv_client) == {b"signed off": b"1"}
    for key in "ab":
        assert put(tinykv_client, key, "2", "pessimistic")


def test_ready_calls_let_other_tasks_run(tinykv_cluster):
    async def longest_run(items):
        runs = [0]
        async for _ in items:
            if runs[-1] == 0:
                asyncio.get_running_loop().call_soon(runs.append, 0)
            runs[-1] += 1
        assert sum(runs) >= 5000
        return max(runs)

    async def main():
        async with tinykv.AsyncClient(tinykv_cluster.endpoints, timeout=60) as client:
            async with client.transaction() as txn:
                assert await longest_run(await txn.put(str(n), "") for n in range(5000)) <= 1024
                assert await longest_run(txn.scan()) <= 1024
            assert await longest_run(await client.watch(since=txn.start_ts, once=True)) <= 1024

    asyncio.run(main())
