"""The asyncio client. A test checks that it has the methods of the blocking client."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import asynccontextmanager
from datetime import datetime
from typing import TYPE_CHECKING, AsyncIterator, Iterable

from ._arguments import (
    check_bounded,
    read_timestamp,
    rejects_lone_bound,
    to_list,
    to_token,
    watched,
)
from ._errors import UnavailableError
from ._loop import CALLS_PER_TURN, run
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

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of `key`, or None if the key does not exist."""
        return await run(self._reader.get(key))

    async def batch_get(self, keys: Iterable[Data]) -> Values:
        """Returns the values of those keys that exist."""
        return Values(await run(self._reader.batch_get(keys)))

    def scan(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[Pair]:
        """Lazily reads the pairs from `start` up to `end`. With `keys_only`, values are empty.

        Only a raw scan can see the writes that follow this call.
        """
        return _Scan(self._reader.scan((start, end, prefix), limit, reverse, keys_only))

    @rejects_lone_bound
    async def count(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> int:
        """Returns the number of keys that a scan with the same bounds returns."""
        return await run(self._reader.count((start, end, prefix)))

    async def ttl(self, key: Data) -> int | None:
        """Returns the remaining seconds, or None without a TTL. A missing key raises KeyError."""
        return await run(self._reader.ttl(key))


class _VersionedReads(_Reads):
    async def get_versioned(self, key: Data) -> Versioned | None:
        """Returns the value, version and expiry time of `key`, or None if it does not exist."""
        return await run(self._reader.get_versioned(key))


class AsyncClient(_VersionedReads):
    """A client for asyncio. It connects in `async with`, or else at its first call.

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

    @property
    def raw(self) -> AsyncRawKeys:
        """The API for raw keys, which have no transactions."""
        return AsyncRawKeys(self._connection)

    async def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> int:
        """Sets `key`. Without `ttl`, the key never expires, even if it had a TTL."""
        return await run(self._connection.put(key, value, ttl))

    async def insert(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> int:
        """Creates `key`, or raises KeyExistsError."""
        return await run(self._connection.insert(key, value, ttl))

    async def delete(self, key: Data) -> int:
        """Deletes `key` if it exists."""
        return await run(self._connection.delete(key))

    async def put_if_version(
        self, key: Data, version: int | None, value: Data | None, *, ttl: Seconds | None = None
    ) -> int | None:
        """Sets `key` if it has `version`, and otherwise returns None.

        The version None requires that the key does not exist. The value None deletes the key.
        """
        return await run(self._connection.put_if_version(key, version, value, ttl))

    async def set_ttl(self, key: Data, ttl: Seconds | None) -> int | None:
        """Makes `key` expire after `ttl`, or never. Returns None if the key does not exist."""
        return await run(self._connection.set_ttl(key, ttl))

    async def add(self, key: Data, amount: int = 1, *, ttl: Seconds | None = None) -> Sum:
        """Adds to a decimal counter, and returns the sum. `ttl` applies only to a new key."""
        return await run(self._connection.add(key, amount, ttl))

    async def create_keyspace(self, name: str, *, exist_ok: bool = False) -> None:
        """Creates a keyspace. This needs API mode v2, and the role `admin` if roles apply."""
        await run(self._connection.create_keyspace(name, exist_ok))

    async def begin(self, mode: Mode = "serializable") -> AsyncTransaction:
        """Begins a transaction, which the caller must commit or roll back."""
        return AsyncTransaction(mode, await run(self._connection.begin(mode)))

    @asynccontextmanager
    async def transaction(self, mode: Mode = "serializable") -> AsyncIterator[AsyncTransaction]:
        """Commits at the end of the block, or rolls back after an exception. Does not retry."""
        async with await self.begin(mode) as txn:
            yield txn

    @asynccontextmanager
    async def snapshot(
        self, timestamp: int | datetime | None = None
    ) -> AsyncIterator[AsyncSnapshot]:
        """Reads the data of one timestamp, by default the present, for the length of a block."""
        reader, read_ts = await run(self._connection.snapshot(read_timestamp(timestamp)))
        try:
            yield AsyncSnapshot(reader, read_ts)
        finally:
            reader.close()

    @rejects_lone_bound
    async def watch(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        key: Bound = None,
        since: Since = None,
        snapshot: bool = False,
        once: bool = False,
    ) -> AsyncWatch:
        """Follows the changes to a range of transactional keys, or to one `key`.

        The watch starts now, `since` a token or a timestamp, or with a `snapshot` of the keys. With
        `once`, it ends when it has caught up.
        """
        keys = watched(start, end, prefix, key)
        call = self._connection.watch(keys, to_token(since), snapshot, once, raw=False)
        return AsyncWatch(*await run(call))

    async def close(self) -> None:
        """Ends all transactions, scans and watches, and waits briefly for their locks to go."""
        on_released(await run(self._connection.close()))

    async def __aenter__(self) -> AsyncClient:
        await run(self._connection.connect())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _Scan(AsyncIterator[Pair]):
    """Unlike a generator, this iterator continues after an exception instead of ending early."""

    def __init__(self, native: _native.Scan) -> None:
        self._native = native
        self._page: deque[Pair] = deque()

    async def __anext__(self) -> Pair:
        if not self._page:
            # A page of buffered writes is ready at once.
            await asyncio.sleep(0)
            self._page.extend(await run(self._native.next_page()))
        if not self._page:
            raise StopAsyncIteration
        return self._page.popleft()


class AsyncRawKeys(_Reads):
    """Reads and writes raw keys. Batches and ranges are not atomic."""

    def __init__(self, connection: _native.Connection) -> None:
        super().__init__(connection.reader(raw=True))
        self._connection = connection

    async def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Sets `key`. A TTL is rounded up to seconds, and needs API mode v1ttl or v2."""
        await run(self._connection.raw_put(key, value, ttl))

    async def batch_put(self, pairs: Pairs, *, ttl: Seconds | None = None) -> None:
        """Writes a mapping, or an iterable of pairs."""
        await run(self._connection.raw_batch_put(to_list(pairs), ttl))

    async def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        await run(self._connection.raw_delete(key))

    async def batch_delete(self, keys: Iterable[Data]) -> None:
        """Deletes those keys that exist."""
        await run(self._connection.raw_batch_delete(keys))

    @rejects_lone_bound
    async def delete_range(
        self, start: Bound = None, end: Bound = None, *, prefix: Bound = None
    ) -> None:
        """Deletes the keys that a scan with the same bounds returns."""
        check_bounded(start, end, prefix)
        await run(self._connection.raw_delete_range((start, end, prefix)))

    async def compare_and_swap(
        self, key: Data, expected: Data | None, value: Data | None, *, ttl: Seconds | None = None
    ) -> Swap:
        """Sets `key` if it has the `expected` value. None stands for a key that does not exist."""
        return Swap(*await run(self._connection.raw_compare_and_swap(key, expected, value, ttl)))

    @rejects_lone_bound
    async def watch(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        key: Bound = None,
        snapshot: bool = False,
        once: bool = False,
    ) -> AsyncWatch:
        """Follows raw keys. They have no history, so the watch can skip intermediate values."""
        keys = watched(start, end, prefix, key)
        call = self._connection.watch(keys, None, snapshot, once, raw=True)
        return AsyncWatch(*await run(call))


class AsyncSnapshot(_VersionedReads):
    """The transactional data at `timestamp`."""

    def __init__(self, reader: _native.Reader, timestamp: int) -> None:
        super().__init__(reader)
        self.timestamp = timestamp


class AsyncTransaction(_VersionedReads):
    """Reads the data at `start_ts` and its own writes. A commit with writes sets `commit_ts`."""

    def __init__(self, mode: Mode, native: _native.Transaction) -> None:
        super().__init__(native.reader())
        self._native = native
        self._mode = mode
        self._has_ended = False
        self.start_ts = native.start_ts
        self.commit_ts: int | None = None

    async def get_for_update(self, key: Data) -> bytes | None:
        """Reads and locks `key`. A pessimistic transaction gets the latest value."""
        return await run(self._native.get_for_update(key))

    async def lock(self, keys: Iterable[Data]) -> None:
        """Ensures that no other transaction writes `keys` before this one commits."""
        await run(self._native.lock(keys))

    async def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Sets `key`. A TTL counts from the commit. Without one, the key never expires."""
        await run(self._native.put(key, value, ttl))

    async def insert(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Creates `key`. If it exists, this call or the commit raises KeyExistsError."""
        await run(self._native.insert(key, value, ttl))

    async def set_ttl(self, key: Data, ttl: Seconds | None) -> bool:
        """Makes `key` expire after `ttl`, or never. Returns whether the key exists."""
        return await run(self._native.set_ttl(key, ttl))

    async def add(self, key: Data, amount: int = 1, *, ttl: Seconds | None = None) -> int:
        """Locks a decimal counter, adds to it, and returns the sum.

        `ttl` applies only to a new key.
        """
        return await run(self._native.add(key, amount, ttl))

    async def delete(self, key: Data) -> None:
        """Deletes `key` if it exists."""
        await run(self._native.delete(key))

    @rejects_lone_bound
    async def delete_range(
        self, start: Bound = None, end: Bound = None, *, prefix: Bound = None
    ) -> int:
        """Deletes the keys that a scan with the same bounds returns, and returns their number."""
        check_bounded(start, end, prefix)
        return await run(self._native.delete_range((start, end, prefix)))

    async def _join(self, mode: Mode) -> None:
        """Gives a function at least the isolation of `mode`."""
        if mode not in (self._mode, "pessimistic") and self._mode != "serializable":
            await run(self._native.make_serializable())
            self._mode = "serializable"

    async def commit(self) -> int | None:
        """Commits. After UndeterminedError or an interruption, the outcome is unknown."""
        self._has_ended = True
        try:
            self.commit_ts = await run(self._native.commit())
        except INTERRUPTIONS:
            # The commit may not have started.
            self._native.rollback()
            raise
        return self.commit_ts

    async def rollback(self) -> None:
        """Discards the writes and releases the locks, unless the transaction has ended."""
        self._has_ended = True
        on_released(await run(self._native.rollback()))

    async def __aenter__(self) -> AsyncTransaction:
        return self

    async def __aexit__(self, error_type: object, error: object, *_: object) -> None:
        if isinstance(error, INTERRUPTIONS):
            self._native.rollback()
        elif error_type is not None:
            await self.rollback()
        elif not self._has_ended:
            await self.commit()


class AsyncWatch(AsyncIterator[Event]):
    """An iterator of events, which waits out outages. `token` resumes it at any point."""

    def __init__(self, native: _native.Watch, token: str) -> None:
        self._native = native
        self._polls = 0
        self.token = token

    async def poll(self, timeout: Seconds | None) -> Event | None:
        """Returns the next event, or None at the end.

        Raises TimeoutError after `timeout`, and UnavailableError in an outage. No event is lost.
        """
        # A backlog must not starve the other tasks.
        self._polls += 1
        if self._polls % CALLS_PER_TURN == 0:
            await asyncio.sleep(0)

        event = self._native.try_next() or await run(self._native.next(timeout))
        if isinstance(event, Checkpoint):
            self.token = event.token
        return event

    async def __anext__(self) -> Event:
        while True:
            try:
                event = await self.poll(None)
            except UnavailableError as error:
                log.warning("the watch is waiting for the cluster: %s", error)
                await asyncio.sleep(WATCH_RETRY_SECONDS)
                continue

            if event is None:
                raise StopAsyncIteration
            return event

    def close(self) -> None:
        """Ends the iteration. Any thread or task can call this."""
        self._native.close()

    async def __aenter__(self) -> AsyncWatch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
