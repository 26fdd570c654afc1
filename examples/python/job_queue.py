"""A job queue that survives crashes of its workers.

Jobs are ordered by the time at which they are due. Taking a job postpones it by a lease, so it
returns if its worker dies. A job can therefore run twice, but only one worker can finish it.

If all workers took the oldest job, all but one would conflict. They choose at random among the
oldest jobs instead. That window grows with each conflict, so a single worker keeps the order.
"""

from __future__ import annotations

import itertools
import random
import uuid
from collections.abc import Iterator
from datetime import timedelta
from typing import NamedTuple
from urllib.parse import quote

import tinykv

WINDOW_MAX = 256


class Job(NamedTuple):
    key: bytes
    payload: bytes


class _Queue:
    def __init__(self, name: str) -> None:
        # Without quoting, the queue "mail" would contain the jobs of "mail/0".
        self._prefix = f"queue/{quote(name, safe='')}/"
        self._window = 1.0

    def _windows(self) -> Iterator[int]:
        """Yields the number of jobs to choose from, for each attempt to take one."""
        for factor in itertools.chain([0.9], itertools.repeat(2.0)):
            self._window = min(max(self._window * factor, 1), WINDOW_MAX)
            yield int(self._window)

    def _new_key(self, due: int) -> bytes:
        return f"{self._prefix}{due:020}/{uuid.uuid4().hex}".encode()

    def _leased_key(self, now: int, lease: timedelta) -> bytes:
        return self._new_key(tinykv.to_timestamp(tinykv.to_datetime(now) + lease))


class JobQueue(_Queue):
    @tinykv.transactional
    def push(self, txn: tinykv.Transaction, payload: tinykv.Data) -> None:
        txn.put(self._new_key(txn.start_ts), payload)

    def take(self, source: tinykv.Client | tinykv.Transaction, lease: timedelta) -> Job | None:
        """Returns one of the oldest jobs that are due. The cluster's clock times the lease."""
        return self._take(source, lease, self._windows())

    # Two takers of one job both delete it, so snapshot isolation is enough. A serializable scan
    # would also conflict with the takers of the other jobs.
    @tinykv.transactional(mode="optimistic")
    def _take(
        self, txn: tinykv.Transaction, lease: timedelta, windows: Iterator[int]
    ) -> Job | None:
        due = list(txn.scan(self._prefix, self._new_key(txn.start_ts), limit=next(windows)))
        if not due:
            return None

        key, payload = random.choice(due)
        job = Job(self._leased_key(txn.start_ts, lease), payload)
        txn.delete(key)
        txn.put(*job)
        return job

    @tinykv.transactional
    def finish(self, txn: tinykv.Transaction, job: Job) -> bool:
        """Returns False if another worker has taken over. Store the result in the same `txn`."""
        is_held = txn.get(job.key) is not None
        if is_held:
            txn.delete(job.key)
        return is_held


class AsyncJobQueue(_Queue):
    """The same queue for an AsyncClient."""

    @tinykv.transactional
    async def push(self, txn: tinykv.AsyncTransaction, payload: tinykv.Data) -> None:
        await txn.put(self._new_key(txn.start_ts), payload)

    async def take(
        self, source: tinykv.AsyncClient | tinykv.AsyncTransaction, lease: timedelta
    ) -> Job | None:
        return await self._take(source, lease, self._windows())

    @tinykv.transactional(mode="optimistic")
    async def _take(
        self, txn: tinykv.AsyncTransaction, lease: timedelta, windows: Iterator[int]
    ) -> Job | None:
        scan = txn.scan(self._prefix, self._new_key(txn.start_ts), limit=next(windows))
        due = [pair async for pair in scan]
        if not due:
            return None

        key, payload = random.choice(due)
        job = Job(self._leased_key(txn.start_ts, lease), payload)
        await txn.delete(key)
        await txn.put(*job)
        return job

    @tinykv.transactional
    async def finish(self, txn: tinykv.AsyncTransaction, job: Job) -> bool:
        is_held = await txn.get(job.key) is not None
        if is_held:
            await txn.delete(job.key)
        return is_held
