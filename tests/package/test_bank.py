"""Threads and asyncio tasks transfer money over TLS, while each store is killed in turn.

Each worker also counts its transfers in the database, which exposes a lost or repeated commit.
"""

import asyncio
import random
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import Cluster, certificates

import tinykv

ACCOUNTS = [f"account/{number:02}" for number in range(20)]
MODES = ["serializable", "optimistic", "pessimistic"]


class Worker:
    def __init__(self, name, mode, stopping):
        self.key = f"count/{name}/{mode}"
        self.transactional = tinykv.transactional(mode=mode)
        self.stopping = stopping
        self.committed = 0
        self.undetermined = 0

    def changes(self):
        return [*zip(random.sample(ACCOUNTS, 2), (-7, 7), strict=False), (self.key, 1)]

    def run(self, client):
        @self.transactional
        def transfer(txn):
            for key, amount in self.changes():
                txn.put(key, str(int(txn.get_for_update(key) or 0) + amount))

        while not self.stopping.is_set():
            try:
                transfer(client)
                self.committed += 1
            except tinykv.UndeterminedError:
                self.undetermined += 1

    async def run_async(self, client):
        @self.transactional
        async def transfer(txn):
            for key, amount in self.changes():
                await txn.put(key, str(int(await txn.get_for_update(key) or 0) + amount))

        while not self.stopping.is_set():
            try:
                await transfer(client)
                self.committed += 1
            except tinykv.UndeterminedError:
                self.undetermined += 1


async def run_tasks(workers, endpoints, tls):
    async with tinykv.AsyncClient(endpoints, tls=tls) as client:
        await asyncio.gather(*(worker.run_async(client) for worker in workers))


@tinykv.transactional
def total(txn, prefix):
    return sum(int(value) for _, value in txn.scan(prefix=prefix))


def audit_until_progress(client, workers, futures):
    for worker, goal in [(worker, worker.committed + 10) for worker in workers]:
        while worker.committed < goal:
            assert total(client, "account/") == 0
            assert not [future.result() for future in futures if future.done()]


@pytest.fixture
def secure(tmp_path):
    settings, files = certificates(tinykv.program(), tmp_path / "tls")
    with Cluster(tinykv.program(), tmp_path / "data", 3, [*settings, "memory.limit=256MiB"]) as it:
        yield it, tinykv.TLS(*files)


def run_cli(cluster, tls, *args):
    files = [f"--config=security.{name}-path={path}" for name, path in tls._asdict().items()]
    subprocess.run([tinykv.program(), "-e", cluster.endpoints, *files, *args], check=True)


def wait_until_dispensable(cluster, tls, store):
    address = store.command[store.command.index("--addr") + 1]
    run_cli(cluster, tls, "ok-to-stop", "--store", address, "--wait", "3m")


@pytest.mark.tinykv(stores=1)
def test_tls_variables_apply_only_to_their_cluster(secure, tinykv_cluster, monkeypatch):
    cluster, tls = secure
    monkeypatch.setenv("TINYKV_ENDPOINTS", cluster.endpoints)
    for name, path in tls._asdict().items():
        monkeypatch.setenv(f"TINYKV_SECURITY__{name.upper()}_PATH", str(path))

    for endpoints in (None, cluster.endpoints, tinykv_cluster.endpoints):
        with tinykv.Client(endpoints, timeout=60) as client:
            assert client.get("missing") is None

    monkeypatch.delenv("TINYKV_SECURITY__KEY_PATH")
    with pytest.raises(ValueError, match="KEY_PATH"):
        tinykv.Client()


def test_bank_keeps_its_total(secure):
    cluster, tls = secure
    with pytest.raises(tinykv.RejectedError, match="TLS"):
        tinykv.Client(cluster.endpoints)

    # A new cluster's first store becomes dispensable only once the region has three voters.
    for store in cluster.stores:
        wait_until_dispensable(cluster, tls, store)

    stopping = threading.Event()
    threads, tasks = ([Worker(it, mode, stopping) for mode in MODES] for it in ("thread", "task"))
    client = tinykv.Client(cluster.endpoints, tls=tls)
    with ThreadPoolExecutor(len(threads) + 1) as pool:
        futures = [pool.submit(worker.run, client) for worker in threads]
        futures.append(pool.submit(asyncio.run, run_tasks(tasks, cluster.endpoints, tls)))
        try:
            for store in cluster.stores:
                wait_until_dispensable(cluster, tls, store)
                store.kill()
                audit_until_progress(client, threads + tasks, futures)
                store.start()
                store.ready()
        finally:
            stopping.set()

    assert [future.exception() for future in futures] == [None] * len(futures)
    assert total(client, "account/") == 0
    for worker in threads + tasks:
        assert 0 <= total(client, worker.key) - worker.committed <= worker.undetermined
