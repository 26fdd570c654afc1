"""The blocking client."""

from __future__ import annotations

import time
from collections import deque
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Iterable, Iterator

from ._arguments import (
    check_bounded,
    read_timestamp,
    rejects_lone_bound,
    to_list,
    to_token,
    watched,
)
from ._errors import UnavailableError
from ._session import INTERRUPTIONS, WATCH_RETRY_SECONDS, log, new_connection, on_released
from ._types import (
    TLS,
    Bound,
    Checkpoint,
    Data,
    Event,
    Mode,
    Pair,
    Pairs,
    Seconds,
    Since,
    Sum,
    Swap,
    Values,
    Versioned,
)

if TYPE_CHECKING:
    from . import _native


class _Reads:
    def __init__(self, reader: _native.Reader) -> None:
        self._reader = reader

    def get(self, key: Data) -> bytes | None:
        """Returns the value of `key`, or None if the key does not exist."""
        return self._reader.get(key).wait()

    def batch_get(self, keys: Iterable[Data]) -> Values:
        """Returns the values of those keys that exist."""
        return Values(self._reader.batch_get(keys).wait())

    def scan(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Iterator[Pair]:
        """Lazily reads the pairs from `start` up to `end`. With `keys_only`, values are empty.

        Only a raw scan can see the writes that follow this call.
        """
        return _Scan(self._reader.scan((start, end, prefix), limit, reverse, keys_only))

    @rejects_lone_bound
    def count(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> int:
        """Returns the number of keys that a scan with the same bounds returns."""
        return self._reader.count((start, end, prefix)).wait()

    def ttl(self, key: Data) -> int | None:
        """Returns the remaining seconds, or None without a TTL. A missing key raises KeyError."""
        return self._reader.ttl(key).wait()


class _VersionedReads(_Reads):
    def get_versioned(self, key: Data) -> Versioned | None:
        """Returns the value, version and expiry time of `key`, or None if it does not exist."""
        return self._reader.get_versioned(key).wait()


class Client(_VersionedReads):
    """A connection to a cluster. Threads can share it, and it reconnects after a fork.

    `endpoints` are the addresses of schedulers. They default to TINYKV_ENDPOINTS, or else to
    127.0.0.1:2379. `timeout` limits each call, including its retries.

    A raw write whose response is lost raises UndeterminedError. `resend_writes` resends it instead,
    which is safe only if no other client writes the same keys.

    Each read or write of the client itself is a transaction of its own. A write retries its
    conflicts, and returns its commit timestamp, which is the new version of the key.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        tls: TLS | None = None,
        keyspace: str | None = None,
        timeout: Seconds = 10.0,
        resend_writes: bool = False,
    ) -> None:
        self._connection = new_connection(endpoints, tls, keyspace, timeout, resend_writes)
        super().__init__(self._connection.reader(raw=False))
        self._connection.connect().wait()

    @property
    def raw(self) -> RawKeys:
        """The API for raw keys, which have no transactions."""
        return RawKeys(self._connection)

    def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> int:
        """Sets `key`. Without `ttl`, the key never expires, even if it had a TTL."""
        return self._connection.put(key, value, ttl).wait()

    def insert(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> int:
        """Creates `key`, or raises KeyExistsError."""
        return self._connection.insert(key, value, ttl).wait()

    def delete(self, key: Data) -> int:
        """Deletes `key` if it exists."""
        return self._connection.delete(key).wait()

    def put_if_version(
        self, key: Data, version: int | None, value: Data | None, *, ttl: Seconds | None = None
    ) -> int | None:
        """Sets `key` if it has `version`, and otherwise returns None.

        The version None requires that the key does not exist. The value None deletes the key.
        """
        return self._connection.put_if_version(key, version, value, ttl).wait()

    def set_ttl(self, key: Data, ttl: Seconds | None) -> int | None:
        """Makes `key` expire after `ttl`, or never. Returns None if the key does not exist."""
        return self._connection.set_ttl(key, ttl).wait()

    def add(self, key: Data, amount: int = 1, *, ttl: Seconds | None = None) -> Sum:
        """Adds to a decimal counter, and returns the sum. `ttl` applies only to a new key."""
        return self._connection.add(key, amount, ttl).wait()

    def create_keyspace(self, name: str, *, exist_ok: bool = False) -> None:
        """Creates a keyspace. This needs API mode v2, and the role `admin` if roles apply."""
        self._connection.create_keyspace(name, exist_ok).wait()

    def begin(self, mode: Mode = "serializable") -> Transaction:
        """Begins a transaction, which the caller must commit or roll back."""
        return Transaction(mode, self._connection.begin(mode).wait())

    @contextmanager
    def transaction(self, mode: Mode = "serializable") -> Iterator[Transaction]:
        """Commits at the end of the block, or rolls back after an exception. Does not retry."""
        with self.begin(mode) as txn:
            yield txn

    @contextmanager
    def snapshot(self, timestamp: int | datetime | None = None) -> Iterator[Snapshot]:
        """Reads the data of one timestamp, by default the present, for the length of a block."""
        reader, read_ts = self._connection.snapshot(read_timestamp(timestamp)).wait()
        try:
            yield Snapshot(reader, read_ts)
        finally:
            reader.close()

    @rejects_lone_bound
    def watch(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        key: Bound = None,
        since: Since = None,
        snapshot: bool = False,
        once: bool = False,
    ) -> Watch:
        """Follows the changes to a range of transactional keys, or to one `key`.

        The watch starts now, `since` a token or a timestamp, or with a `snapshot` of the keys. With
        `once`, it ends when it has caught up.
        """
        keys = watched(start, end, prefix, key)
        call = self._connection.watch(keys, to_token(since), snapshot, once, raw=False)
        return Watch(*call.wait())

    def close(self) -> None:
        """Ends all transactions, scans and watches, and waits briefly for their locks to go."""
        on_released(self._connection.close().wait())

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Scan(Iterator[Pair]):
    """Unlike a generator, this iterator continues after an exception instead of ending early."""

    def __init__(self, native: _native.Scan) -> None:
        self._native = native
        self._page: deque[Pair] = deque()

    def __next__(self) -> Pair:
        if not self._page:
            self._page.extend(self._native.next_page().wait())
        if not self._page:
            raise StopIteration
        return self._page.popleft()


class RawKeys(_Reads):
    """Reads and writes raw keys. Batches and ranges are not atomic."""

    def __init__(self, connection: _native.Connection) -> None:
        super().__init__(connection.reader(raw=True))
        self._connection = connection

    def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Sets `key`. A TTL is rounded up to seconds, and needs API mode v1ttl or v2."""
        self._connection.raw_put(key, value, ttl).wait()

    def batch_put(self, pairs: Pairs, *, ttl: Seconds | None = None) -> None:
        """Writes a mapping, or an iterable of pairs."""
        self._connection.raw_batch_put(to_list(pairs), ttl).wait()

    def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        self._connection.raw_delete(key).wait()

    def batch_delete(self, keys: Iterable[Data]) -> None:
        """Deletes those keys that exist."""
        self._connection.raw_batch_delete(keys).wait()

    @rejects_lone_bound
    def delete_range(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> None:
        """Deletes the keys that a scan with the same bounds returns."""
        check_bounded(start, end, prefix)
        self._connection.raw_delete_range((start, end, prefix)).wait()

    def compare_and_swap(
        self, key: Data, expected: Data | None, value: Data | None, *, ttl: Seconds | None = None
    ) -> Swap:
        """Sets `key` if it has the `expected` value. None stands for a key that does not exist."""
        return Swap(*self._connection.raw_compare_and_swap(key, expected, value, ttl).wait())

    @rejects_lone_bound
    def watch(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        key: Bound = None,
        snapshot: bool = False,
        once: bool = False,
    ) -> Watch:
        """Follows raw keys. They have no history, so the watch can skip intermediate values."""
        keys = watched(start, end, prefix, key)
        call = self._connection.watch(keys, None, snapshot, once, raw=True)
        return Watch(*call.wait())


class Snapshot(_VersionedReads):
    """The transactional data at `timestamp`."""

    def __init__(self, reader: _native.Reader, timestamp: int) -> None:
        super().__init__(reader)
        self.timestamp = timestamp


class Transaction(_VersionedReads):
    """Reads the data at `start_ts` and its own writes. A commit with writes sets `commit_ts`."""

    def __init__(self, mode: Mode, native: _native.Transaction) -> None:
        super().__init__(native.reader())
        self._native = native
        self._mode = mode
        self._has_ended = False
        self.start_ts = native.start_ts
        self.commit_ts: int | None = None

    def get_for_update(self, key: Data) -> bytes | None:
        """Reads and locks `key`. A pessimistic transaction gets the latest value."""
        return self._native.get_for_update(key).wait()

    def lock(self, keys: Iterable[Data]) -> None:
        """Ensures that no other transaction writes `keys` before this one commits."""
        self._native.lock(keys).wait()

    def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Sets `key`. A TTL counts from the commit. Without one, the key never expires."""
        self._native.put(key, value, ttl).wait()

    def insert(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Creates `key`. If it exists, this call or the commit raises KeyExistsError."""
        self._native.insert(key, value, ttl).wait()

    def set_ttl(self, key: Data, ttl: Seconds | None) -> bool:
        """Makes `key` expire after `ttl`, or never. Returns whether the key exists."""
        return self._native.set_ttl(key, ttl).wait()

    def add(self, key: Data, amount: int = 1, *, ttl: Seconds | None = None) -> int:
        """Locks a decimal counter, adds to it, and returns the sum.

        `ttl` applies only to a new key.
        """
        return self._native.add(key, amount, ttl).wait()

    def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        self._native.delete(key).wait()

    @rejects_lone_bound
    def delete_range(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> int:
        """Deletes the keys that a scan with the same bounds returns, and returns their number."""
        check_bounded(start, end, prefix)
        return self._native.delete_range((start, end, prefix)).wait()

    def _join(self, mode: Mode) -> None:
        """Gives a function at least the isolation of `mode`."""
        if mode not in (self._mode, "pessimistic") and self._mode != "serializable":
            self._native.make_serializable().wait()
            self._mode = "serializable"

    def commit(self) -> int | None:
        """Commits. After UndeterminedError or an interruption, the outcome is unknown."""
        self._has_ended = True
        try:
            self.commit_ts = self._native.commit().wait()
        except INTERRUPTIONS:
            # The commit may not have started.
            self._native.rollback()
            raise
        return self.commit_ts

    def rollback(self) -> None:
        """Discards the writes and releases the locks, unless the transaction has ended."""
        self._has_ended = True
        on_released(self._native.rollback().wait())

    def __enter__(self) -> Transaction:
        return self

    def __exit__(self, error_type: object, error: object, *_: object) -> None:
        if isinstance(error, INTERRUPTIONS):
            self._native.rollback()
        elif error_type is not None:
            self.rollback()
        elif not self._has_ended:
            self.commit()


class Watch(Iterator[Event]):
    """An iterator of events, which waits out outages. `token` resumes it at any point."""

    def __init__(self, native: _native.Watch, token: str) -> None:
        self._native = native
        self.token = token

    def poll(self, timeout: Seconds | None) -> Event | None:
        """Returns the next event, or None at the end.

        Raises TimeoutError after `timeout`, and UnavailableError in an outage. No event is lost.
        """
        event = self._native.try_next() or self._native.next(timeout).wait()
        if isinstance(event, Checkpoint):
            self.token = event.token
        return event

    def __next__(self) -> Event:
        while True:
            try:
                event = self.poll(None)
            except UnavailableError as error:
                log.warning("the watch is waiting for the cluster: %s", error)
                time.sleep(WATCH_RETRY_SECONDS)
                continue

            if event is None:
                raise StopIteration
            return event

    def close(self) -> None:
        """Ends the iteration. Any thread or task can call this."""
        self._native.close()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
