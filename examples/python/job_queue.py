"""A job queue that survives crashes of its workers.

Jobs are ordered by the time at which they are due. Taking a job postpones it by a lease, so it
returns if its worker dies. A job can therefore run twice, but only one worker can finish it.
"""

from __future__ import annotations

import uuid
from datetime import timedelta
from typing import NamedTuple

import tinykv


class Job(NamedTuple):
    key: bytes
    payload: bytes


class JobQueue:
    def __init__(self, name: str) -> None:
        self._prefix = f"queue/{name}/"

    @tinykv.transactional
    def push(self, txn: tinykv.Transaction, payload: tinykv.Data) -> None:
        txn.put(self._new_key(txn.start_ts), payload)

    @tinykv.transactional
    def take(self, txn: tinykv.Transaction, lease: timedelta) -> Job | None:
        """Returns the oldest job that is due. The cluster's clock times the lease."""
        for key, payload in txn.scan(self._prefix, self._new_key(txn.start_ts), limit=1):
            due = tinykv.to_timestamp(tinykv.to_datetime(txn.start_ts) + lease)
            job = Job(self._new_key(due), payload)
            txn.delete(key)
            txn.put(*job)
            return job
        return None

    @tinykv.transactional
    def finish(self, txn: tinykv.Transaction, job: Job) -> bool:
        """Returns False if another worker has taken over. Store the result in the same `txn`."""
        is_held = txn.get(job.key) is not None
        if is_held:
            txn.delete(job.key)
        return is_held

    def _new_key(self, due: int) -> bytes:
        return f"{self._prefix}{due:020}/{uuid.uuid4().hex}".encode()
