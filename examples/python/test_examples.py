"""Tests the examples beside this file."""

import asyncio
import importlib
import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from http.client import HTTPConnection
from wsgiref.simple_server import make_server

import pytest
from job_queue import AsyncJobQueue, JobQueue

import tinykv

pytestmark = pytest.mark.tinykv(stores=1)

LONG = timedelta(hours=1)
EXPIRED = timedelta(seconds=-1)


def in_threads(function, arguments):
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(function, arguments))


def test_each_job_is_finished_once(tinykv_client):
    queue = JobQueue("mail")
    for n in range(30):
        queue.push(tinykv_client, str(n))
    abandoned = queue.take(tinykv_client, EXPIRED)

    jobs = in_threads(lambda _: queue.take(tinykv_client, LONG), range(30))
    assert sorted(int(job.payload) for job in jobs) == list(range(30))
    assert queue.take(tinykv_client, LONG) is None
    assert not queue.finish(tinykv_client, abandoned)
    assert all(queue.finish(tinykv_client, job) for job in jobs)
    assert list(tinykv_client.scan()) == []


def test_single_worker_takes_only_its_queue_in_order(tinykv_client):
    JobQueue("mail/0").push(tinykv_client, "other")
    queue = JobQueue("mail")
    for n in range(10):
        queue.push(tinykv_client, str(n))

    jobs = iter(lambda: queue.take(tinykv_client, LONG), None)
    assert [job.payload for job in jobs] == [b"%d" % n for n in range(10)]


def test_many_workers_rarely_conflict(tinykv_cluster, caplog):
    caplog.set_level("DEBUG", "tinykv")
    queue = AsyncJobQueue("mail")
    finished = []

    async def work(client):
        while job := await queue.take(client, LONG):
            assert await queue.finish(client, job)
            finished.append(int(job.payload))

    async def main():
        async with tinykv.AsyncClient(tinykv_cluster.endpoints) as client:
            async with client.transaction() as txn:
                for n in range(300):
                    await queue.push(txn, str(n))
            await asyncio.gather(*(work(client) for _ in range(16)))

    asyncio.run(main())
    assert sorted(finished) == list(range(300))
    assert 0 < caplog.text.count("retrying a transaction") < 300


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_workers_take_a_repeated_order_once(tinykv_cluster, monkeypatch, request):
    monkeypatch.setenv("TINYKV_ENDPOINTS", tinykv_cluster.endpoint)
    service = importlib.import_module("web_service")
    with make_server("127.0.0.1", 0, service.app) as server:
        for _ in range(3):
            worker = multiprocessing.get_context("fork").Process(target=server.serve_forever)
            worker.start()
            request.addfinalizer(worker.kill)

    def call(*arguments):
        with closing(HTTPConnection(*server.server_address, timeout=60)) as connection:
            connection.request(*arguments)
            response = connection.getresponse()
            return response.status, response.read()

    statuses = in_threads(lambda n: call("PUT", f"/orders/{n // 2}", b"tea")[0], range(40))
    assert sorted(statuses) == [200] * 20 + [201] * 20
    assert call("PUT", "/orders/1", b"coffee")[0] == 409
    assert [call("GET", "/orders"), call("GET", "/orders/1")] == [(200, b"20\n"), (200, b"tea")]
    assert len(list(service.client.scan(prefix="queue/"))) == 20
