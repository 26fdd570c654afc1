"""A lock with a lease and a fencing token.

A holder can pause until its lease has ended, and then continue. Each holder therefore gets a larger
token. Call `check` in the transaction that writes. Another system must instead reject any token
below the largest that it has seen.
"""

from __future__ import annotations

from datetime import timedelta

import tinykv


class LockLostError(Exception):
    """The lock was released, or has a later holder."""


class FencedLock:
    def __init__(self, name: str) -> None:
        self._key = f"lock/{name}"

    @tinykv.transactional
    def acquire(self, txn: tinykv.Transaction, lease: timedelta) -> int | None:
        """Returns a new token, or None if the lock is held."""
        _, expiry = self._read(txn)
        if expiry > txn.start_ts:
            return None

        # This transaction has seen the previous holder's commit, so its timestamp is larger.
        self._write(txn, txn.start_ts, lease)
        return txn.start_ts

    @tinykv.transactional
    def check(self, txn: tinykv.Transaction, token: int) -> None:
        """Ensures that the writes of `txn` commit only while `token` is the current one."""
        if self._read(txn)[0] != token:
            raise LockLostError(self._key)

    @tinykv.transactional
    def renew(self, txn: tinykv.Transaction, token: int, lease: timedelta) -> None:
        self.check(txn, token)
        self._write(txn, token, lease)

    @tinykv.transactional
    def release(self, txn: tinykv.Transaction, token: int) -> None:
        self.check(txn, token)
        txn.delete(self._key)

    def _read(self, txn: tinykv.Transaction) -> tuple[int, int]:
        token, expiry = (txn.get(self._key) or b"0 0").split()
        return int(token), int(expiry)

    def _write(self, txn: tinykv.Transaction, token: int, lease: timedelta) -> None:
        expiry = tinykv.to_timestamp(tinykv.to_datetime(txn.start_ts) + lease)
        txn.put(self._key, f"{token} {expiry}")
